//! Barriers finish when every live member has the write, and not before.

use std::{collections::BTreeSet, time::Duration};

use super::net::{APP, TestNetwork};
use crate::{
    model::NodeId,
    netdb::{BarrierId, BarrierResult, PutMode, WriteId},
};

fn wait(net: &mut TestNetwork, node: u64, version: WriteId, limit: Duration) -> BarrierId {
    let now = net.now;
    net.dbs
        .get_mut(&node)
        .unwrap()
        .applied(now, version, now.instant + limit)
}

fn ended(net: &mut TestNetwork, node: u64) -> Option<(BarrierId, BarrierResult)> {
    let db = net.dbs.get_mut(&node)?;
    db.poll_barrier()
}

fn with_members(nodes: u64) -> TestNetwork {
    let mut net = TestNetwork::new(nodes);
    for node in 1..=nodes {
        net.attach([node], APP);
    }
    net.run(Duration::from_secs(4));
    net
}

#[test]
fn barrier_finishes_when_all_members_have_the_write() {
    let mut net = with_members(4);
    let version = net.try_put(1, "k", "v", PutMode::Create).unwrap();

    let id = wait(&mut net, 1, version, Duration::from_secs(5));
    net.run(Duration::from_millis(20));

    assert_eq!(ended(&mut net, 1), Some((id, BarrierResult::Everywhere)));
    assert_eq!(net.seen(4, "k").as_deref(), Some("v"));
}

#[test]
fn expired_barrier_returns_members_without_the_write() {
    let mut net = with_members(3);
    net.cut.push(3);
    let version = net.try_put(1, "k", "v", PutMode::Create).unwrap();

    let id = wait(&mut net, 1, version, Duration::from_millis(300));
    net.run(Duration::from_millis(200));
    assert_eq!(ended(&mut net, 1), None);
    net.run(Duration::from_millis(200));

    let lagging = BTreeSet::from([NodeId(3)]);
    assert_eq!(
        ended(&mut net, 1),
        Some((id, BarrierResult::TimedOut(lagging)))
    );
}

#[test]
fn barrier_ignores_members_that_go_down() {
    let mut net = with_members(4);
    net.cut.push(3);
    net.cut.push(4);
    let version = net.try_put(1, "k", "v", PutMode::Create).unwrap();
    let id = wait(&mut net, 1, version, Duration::from_secs(5));
    net.run(Duration::from_millis(100));
    assert_eq!(ended(&mut net, 1), None);

    net.down(3);
    net.down(4);

    assert_eq!(ended(&mut net, 1), Some((id, BarrierResult::Everywhere)));
}

#[test]
fn member_without_the_write_pulls_it_when_asked() {
    let mut net = with_members(3);
    net.hold = true;
    let version = net.try_put(1, "k", "v", PutMode::Create).unwrap();
    net.delayed.clear();
    net.hold = false;

    wait(&mut net, 1, version, Duration::from_secs(5));
    net.run(Duration::from_millis(60));

    assert!(matches!(
        ended(&mut net, 1),
        Some((_, BarrierResult::Everywhere))
    ));
    assert_eq!(net.seen(3, "k").as_deref(), Some("v"));
}

#[test]
fn node_can_wait_for_a_write_of_another_owner() {
    let mut net = with_members(3);
    let version = net.try_put(1, "k", "v", PutMode::Create).unwrap();

    let id = wait(&mut net, 2, version, Duration::from_secs(5));
    net.run(Duration::from_millis(60));

    assert_eq!(ended(&mut net, 2), Some((id, BarrierResult::Everywhere)));
}

#[test]
fn barrier_of_the_only_member_finishes_immediately() {
    let mut net = with_members(1);
    let version = net.try_put(1, "k", "v", PutMode::Create).unwrap();

    let id = wait(&mut net, 1, version, Duration::from_secs(5));

    assert_eq!(ended(&mut net, 1), Some((id, BarrierResult::Everywhere)));
}

#[test]
fn deletion_before_a_restart_is_acknowledged_only_with_the_new_generation() {
    let mut net = with_members(3);
    net.put(1, "k", "v");
    net.cut.push(3);
    net.restart(1, 2);
    net.ready(1);
    net.attach([1], APP);
    net.run(Duration::from_secs(1));

    let acknowledged = |net: &mut TestNetwork| -> Vec<NodeId> {
        for write in net.dbs[&1].unacknowledged_ready_writes() {
            wait(net, 1, write, Duration::from_secs(1));
        }
        net.run(Duration::from_secs(1));
        net.dbs[&1].acknowledged(APP, 0).collect()
    };

    assert_eq!(acknowledged(&mut net), [NodeId(2)]);
    assert_eq!(net.seen(3, "k").as_deref(), Some("v"));
    net.cut.clear();
    assert_eq!(acknowledged(&mut net), [NodeId(2), NodeId(3)]);
    assert_eq!(net.seen(3, "k"), None);
}
