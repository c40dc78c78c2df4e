//! Nodes learn the public keys of other nodes from the certificates in the database.

use std::{cell::Cell, sync::Arc, time::Duration};

use super::net::{APP, TestNetwork};
use crate::{
    model::{NetworkId, NodeId},
    netdb::{
        logs::{IDENTITY_TABLE, LogHead, LogUpdate, SignedHead},
        write::CLUSTER_LOG,
    },
    wire::{
        codec,
        signature::{EMPTY_SIGNATURE, EmptySigner, PublicKey, Signature, Signer, hash},
    },
};

/// Signs for one node, and accepts the published identities of others.
#[derive(Debug)]
struct Certified(NodeId);

thread_local! {
    /// Number of certificates that the nodes of this test have verified.
    static VERIFIED: Cell<usize> = const { Cell::new(0) };
    /// The same for the heads of logs.
    static HEADS: Cell<usize> = const { Cell::new(0) };
}

fn signature(key: &[u8], message: &[u8]) -> Signature {
    let mut signature = [0; 64];
    signature[..16].copy_from_slice(&hash(&[key, message].concat()));
    signature
}

impl Signer for Certified {
    fn identity(&self) -> Option<Arc<[u8]>> {
        Some(self.0.0.to_be_bytes().as_slice().into())
    }

    fn sign(&self, signer: NodeId, message: &[u8]) -> Option<Signature> {
        (signer == self.0).then(|| signature(&signer.0.to_be_bytes(), message))
    }

    fn key_of(&self, node: NodeId, identity: Option<&[u8]>) -> Option<PublicKey> {
        let identity = identity.filter(|identity| **identity == node.0.to_be_bytes());
        VERIFIED.set(VERIFIED.get() + usize::from(identity.is_some()));
        identity.map(Arc::from)
    }

    fn has_signed(&self, by: (NodeId, &PublicKey), message: &[u8], signed: &Signature) -> bool {
        HEADS.set(HEADS.get() + 1);
        signature(by.1, message) == *signed
    }
}

fn net(nodes: u64) -> TestNetwork {
    TestNetwork::signed(nodes, |node| Arc::new(Certified(node)))
}

#[test]
fn every_node_publishes_its_identity_before_its_entries() {
    let mut net = net(4);
    net.attach([1, 2, 3], APP);
    net.put(1, "web", "v");
    net.restart(2, 2);
    net.attach([2], APP);
    net.put(2, "db", "v");

    net.attach([4], APP);
    net.run(Duration::from_millis(100));

    for node in 1..=4 {
        assert_eq!(net.seen(node, "web").as_deref(), Some("v"), "{node}");
        assert_eq!(net.seen(node, "db").as_deref(), Some("v"), "{node}");
        let identities = net.dbs[&node].list(NetworkId::CLUSTER, None);
        let identities = identities.iter();
        let identities = identities.filter(|entry| entry.table.as_str() == IDENTITY_TABLE);
        assert_eq!(identities.count(), 4);
        let stats = net.dbs[&node].stats();
        assert!(stats.faulty.is_empty(), "{stats:?}");
    }
}

#[test]
fn certificate_is_not_verified_again_after_a_restart_of_its_owner() {
    let mut net = net(2);
    net.attach([1], APP);
    assert_eq!(VERIFIED.get(), 1);

    net.restart(1, 2);
    net.attach([1], APP);
    net.put(1, "web", "v");
    net.run(Duration::from_secs(2));

    let logs = net.dbs[&2].logs();
    assert_eq!(logs.map(|(log, ..)| log.generation.0).max(), Some(2));
    assert_eq!(VERIFIED.get(), 1);
}

#[test]
fn writes_wait_for_the_identity_of_their_owner() {
    let mut net = net(2);
    net.attach([1], APP);
    net.hold = true;
    net.attach([2], APP);
    net.put(2, "web", "v");
    let (scope, of_app): (Vec<_>, Vec<_>) = std::mem::take(&mut net.delayed)
        .into_iter()
        .filter(|(from, sent)| (*from, sent.to) == (2, NodeId(1)))
        .partition(|(_, sent)| sent.body.first() == Some(&0));
    assert!(!scope.is_empty() && !of_app.is_empty());

    net.deliver(of_app);
    assert_eq!(net.seen(1, "web"), None);
    net.deliver(scope);

    assert_eq!(net.seen(1, "web").as_deref(), Some("v"));
}

#[test]
fn public_keys_are_reloaded_after_a_change_of_trust() {
    let mut net = net(2);
    net.attach([1, 2], APP);
    let now = net.now;

    net.dbs.get_mut(&1).unwrap().renew_trust(now).unwrap();
    net.put(2, "web", "v");

    assert_eq!(net.seen(1, "web").as_deref(), Some("v"));
}

#[test]
fn long_start_costs_one_signature_for_each_log() {
    let mut net = net(4);
    net.attach([1, 2, 3, 4], APP);
    net.restart(2, 2);
    net.dbs.get_mut(&2).unwrap().hold_without_limit();
    net.attach([2], APP);
    // Node 2 fetches the logs of the others.
    net.run(Duration::from_millis(1_500));
    let before = HEADS.get();

    for name in ["a", "b", "c"] {
        net.put(2, name, "v");
        net.run(Duration::from_secs(7));
    }
    let early = net.seen(1, "a");
    net.ready(2);

    assert_eq!(early, None);
    assert!((1..=4).all(|node| net.seen(node, "c").is_some()));
    assert_eq!(HEADS.get() - before, 3 * 2);
}

#[test]
fn writes_of_a_node_that_does_not_become_ready_are_sent_after_a_while() {
    let mut net = net(2);
    net.attach([1, 2], APP);
    net.dbs
        .get_mut(&2)
        .unwrap()
        .hold_until_ready(net.now.instant);
    net.put(2, "web", "v");

    net.run(Duration::from_millis(5_010));

    assert!(net.seen(1, "web").is_some());
}

#[test]
fn only_a_node_with_the_raft_log_signs_the_cluster_log_with_an_empty_signature() {
    let mut net = TestNetwork::signed(1, |node| Arc::new(EmptySigner::new(node)));
    let db = net.dbs.get_mut(&1).unwrap();
    let update = LogUpdate {
        entries: &[],
        through: 1,
        floor: 0,
        kept: None,
    };
    db.store.apply_update(CLUSTER_LOG, &update).unwrap();
    assert!(db.store.signed_head(&CLUSTER_LOG).is_none());

    db.handle_cluster_log(net.now, &[], 0, 2);

    assert!(db.store.signed_head(&CLUSTER_LOG).is_some());
}

#[test]
fn empty_signature_is_not_sent_and_another_one_keeps_its_encoding() {
    let head = LogHead {
        through: 300,
        floor: 2,
        entries: 5,
        root: [7; 16],
    };
    let heads = [EMPTY_SIGNATURE, [1; 64]].map(|signature| SignedHead { head, signature });

    let [empty, signed] = heads.map(|head| codec::encode(&head));

    assert_eq!(signed, codec::encode(&(head, [1_u8; 64])));
    assert_eq!(empty.len(), signed.len() - 63);
    assert_eq!(
        [empty, signed].map(|bytes| codec::decode::<SignedHead>(&bytes).unwrap()),
        heads
    );
}
