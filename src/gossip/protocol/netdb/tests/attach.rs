//! Implicit attachments to listed networks.

use std::time::Duration;

use super::net::{APP, TestNetwork};
use crate::{
    model::{Boot, NetworkId, NodeId},
    netdb::{ATTACH_TABLE, BarrierResult, SyncState, WriteError},
};

#[test]
fn empty_network_is_synced_at_once_and_costs_no_message() {
    let mut net = carrying(4, &[1, 2, 3, 4]);
    let before = net.sent;

    attach_listed(&mut net, &[1, 2, 3, 4]);

    assert_eq!(net.sent, before);
    for node in 1..=4 {
        assert_eq!(net.state(node), SyncState::Synced);
        assert_eq!(net.dbs[&node].attached(APP).count(), 4);
    }
}

#[test]
fn first_write_attaches_only_its_owner_and_reaches_all() {
    let mut net = carrying(4, &[1, 2, 3, 4]);
    attach_listed(&mut net, &[1, 2, 3, 4]);
    assert_eq!(net.delete(1, "web"), Err(WriteError::NotFound));

    net.put(1, "web", "v");

    assert!((1..=4).all(|node| net.seen(node, "web").is_some()));
    assert_eq!(writers(&net, 4), [1]);
}

#[test]
fn late_member_delays_a_barrier_and_fetches_the_entries() {
    let mut net = carrying(3, &[1, 2, 3]);
    attach_listed(&mut net, &[1, 2]);
    net.put(1, "web", "v");
    let (now, writer) = (net.now, net.dbs.get_mut(&1).unwrap());
    let write = writer.written(APP).unwrap();
    let barrier = writer.applied(now, write, now.instant + Duration::from_secs(9));
    net.run(Duration::from_secs(1));
    let early = net.dbs.get_mut(&1).unwrap().poll_barrier();

    attach_listed(&mut net, &[3]);
    let seen = net.seen(3, "web");
    net.run(Duration::from_secs(1));

    assert_eq!((early, seen.as_deref()), (None, Some("v")));
    let ended = net.dbs.get_mut(&1).unwrap().poll_barrier();
    assert_eq!(ended, Some((barrier, BarrierResult::Everywhere)));
}

#[test]
fn entries_of_a_writer_that_is_not_known_as_alive_are_fetched() {
    let mut net = carrying(3, &[1, 2, 3]);
    attach_listed(&mut net, &[1, 3]);
    net.put(3, "web", "v");
    let (now, late) = (net.now.instant, net.dbs.get_mut(&2).unwrap());
    late.handle_member_down(now, NodeId(3));

    attach_listed(&mut net, &[2]);
    let late = net.dbs.get_mut(&2).unwrap();
    late.handle_members_up_at(now, &[(NodeId(3), Boot(1))]);

    // A read waits for that.
    assert!(late.is_catching_up(Some(APP), now));
    net.deliver_all();
    assert_eq!(net.seen(2, "web").as_deref(), Some("v"));
}

#[test]
fn attachments_are_explicit_beside_an_older_member() {
    let mut net = carrying(3, &[1, 2]);

    attach_listed(&mut net, &[1, 2]);

    assert_eq!(writers(&net, 3), [1, 2]);
}

#[test]
fn rollback_of_a_member_makes_attachments_explicit() {
    let mut net = carrying(3, &[1, 2, 3]);
    attach_listed(&mut net, &[1, 2, 3]);

    net.restart(3, 2);
    net.ready(3);
    net.run(Duration::from_secs(2));
    net.attach([3], APP);
    net.put(3, "web", "v");

    assert_eq!(writers(&net, 3), [1, 2, 3]);
    assert!((1..=3).all(|node| net.seen(node, "web").is_some()));
}

#[test]
fn attachments_are_implicit_after_the_upgrade_of_the_last_member() {
    let mut net = carrying(3, &[1, 2]);
    net.restart(3, 2);
    net.dbs.get_mut(&3).unwrap().carry_listed_networks();
    net.ready(3);
    net.run(Duration::from_secs(2));

    attach_listed(&mut net, &[1, 2, 3]);

    assert!(writers(&net, 1).is_empty());
}

#[test]
fn node_without_networks_is_only_on_the_ring_of_the_built_in_one() {
    let mut net = TestNetwork::new(3);
    net.dbs.get_mut(&1).unwrap().carry_listed_networks();
    net.dbs.get_mut(&2).unwrap().carry_listed_networks();
    net.dbs.get_mut(&3).unwrap().carry_only_built_in();
    (1..=3).for_each(|node| net.ready(node));
    net.run(Duration::from_secs(6));
    let now = net.now;

    for db in net.dbs.values_mut() {
        db.attach_listed(now, NetworkId::BUILT_IN).unwrap();
    }
    attach_listed(&mut net, &[1, 2]);

    let attached = |network| Vec::from_iter(net.dbs[&1].attached(network).map(|NodeId(id)| id));
    assert_eq!(attached(APP), [1, 2]);
    assert_eq!(attached(NetworkId::BUILT_IN), [1, 2, 3]);
    assert!(writers(&net, 1).is_empty(), "attachments are explicit");
}

#[test]
fn removal_of_an_empty_network_writes_no_entry() {
    let mut net = carrying(2, &[1, 2]);
    attach_listed(&mut net, &[1, 2]);
    let (now, db) = (net.now, net.dbs.get_mut(&1).unwrap());
    let before = db.written(NetworkId::CLUSTER).unwrap().seq;

    db.detach(now, APP).unwrap();

    assert_eq!(db.written(NetworkId::CLUSTER).unwrap().seq, before);
    assert_eq!(db.written(APP), Err(WriteError::NotAttached(APP)));
    assert_eq!(db.attached(APP).count(), 0);
}

#[test]
fn removal_hides_the_entries_of_a_writer() {
    let mut net = carrying(2, &[1, 2]);
    attach_listed(&mut net, &[1, 2]);
    net.put(1, "web", "v");

    let now = net.now;
    net.dbs.get_mut(&1).unwrap().detach(now, APP).unwrap();
    net.deliver_all();

    assert_eq!(net.seen(2, "web"), None);
    let scope = net.dbs[&2].list(NetworkId::CLUSTER, None);
    assert!(
        scope
            .iter()
            .all(|entry| entry.table.as_str() != ATTACH_TABLE)
    );
}

#[test]
fn all_networks_are_fetched_from_the_same_two_members() {
    let mut net = TestNetwork::new(12);
    let networks = (1..=8).map(NetworkId);
    for network in networks.clone() {
        net.attach([1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11], network);
    }
    let (now, db) = (net.now, net.dbs.get_mut(&12).unwrap());

    networks.for_each(|network| db.attach(now, network).unwrap());

    assert_eq!(std::iter::from_fn(|| db.poll_stream()).count(), 2);
}

/// Returns ready nodes, of which some carry all listed networks. The others behave as an earlier release.
fn carrying(nodes: u64, current: &[u64]) -> TestNetwork {
    let mut net = TestNetwork::new(nodes);
    for node in current {
        net.dbs.get_mut(node).unwrap().carry_listed_networks();
    }
    (1..=nodes).for_each(|node| net.ready(node));
    net.run(Duration::from_secs(6));
    net
}

fn attach_listed(net: &mut TestNetwork, nodes: &[u64]) {
    for node in nodes {
        let now = net.now;
        net.dbs
            .get_mut(node)
            .unwrap()
            .attach_listed(now, APP)
            .unwrap();
        while net.step() {}
    }
    net.deliver_all();
}

fn writers(net: &TestNetwork, node: u64) -> Vec<u64> {
    net.dbs[&node].writers(APP).map(|NodeId(id)| id).collect()
}
