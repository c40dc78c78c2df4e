//! Receivers of digests.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::net::TestNetwork;
use crate::{
    model::{NetworkId, NodeId},
    netdb::message::Digest,
    wire::{codec, record::RecordKind},
};

/// Runs for ten seconds without delivering messages, so that there are no responses. Returns the sender, the receiver
/// and the networks of each digest.
fn sent_digests(net: &mut TestNetwork) -> Vec<(u64, NodeId, Vec<NetworkId>)> {
    net.run(Duration::from_secs(5));
    net.hold = true;
    net.run(Duration::from_secs(10));
    net.hold = false;
    let delayed = std::mem::take(&mut net.delayed).into_iter();
    let digests = delayed.filter(|(_, record)| record.kind == RecordKind::DIGEST);
    digests
        .map(|(from, record)| {
            let digest: Digest = codec::decode(&record.body).unwrap();
            let networks = digest.roots.iter().map(|root| root.network);
            (from, record.to, networks.collect())
        })
        .collect()
}

#[test]
fn digests_per_second_do_not_grow_with_the_number_of_networks() {
    for networks in [1, 2, 9] {
        let mut net = TestNetwork::new(12);
        for number in 1..=networks {
            net.attach([1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12], NetworkId(number));
        }

        let sent_digests = sent_digests(&mut net);

        // The successor, and in every eighth round a random node.
        let a_second = sent_digests.len() as f64 / 12.0 / 10.0;
        assert!((0.9..=1.3).contains(&a_second), "{networks}: {a_second}");
        let of_all = sent_digests
            .iter()
            .filter(|(.., of)| of.len() == networks as usize + 1);
        assert_eq!(of_all.count(), sent_digests.len());
    }
}

#[test]
fn digests_of_a_network_go_only_to_its_members() {
    let mut net = TestNetwork::new(12);
    let few = NetworkId(7);
    net.attach([2, 5, 6, 9, 11], few);

    let sent_digests = sent_digests(&mut net);

    let mut senders: BTreeMap<NodeId, BTreeSet<u64>> = BTreeMap::new();
    for (from, to, _) in sent_digests.iter().filter(|(.., of)| of.contains(&few)) {
        senders.entry(*to).or_default().insert(*from);
    }
    let few: Vec<NodeId> = [2, 5, 6, 9, 11].map(NodeId).into();
    assert_eq!(senders.keys().copied().collect::<Vec<_>>(), few);
    assert!(senders.values().all(|from| !from.is_empty()), "{senders:?}");
}
