//! A node notices that its copy stays behind, and only that node.

use std::time::Duration;

use super::net::{APP, TestNetwork};
use crate::{model::NodeId, netdb::SyncFailure};

const LARGE: usize = 5_000;
const LIMIT: Duration = Duration::from_secs(20);

#[test]
fn announced_entry_that_cannot_be_fetched_is_reported_until_it_arrives() {
    let mut net = without_streams(2);

    net.put(1, "large", &"x".repeat(LARGE));
    net.run(LIMIT);

    let lags = net.dbs[&2].lags();
    assert_eq!(
        (lags[0].network, lags[0].member, lags[0].failure),
        (APP, NodeId(1), Some(SyncFailure::Unanswered))
    );
    assert_eq!(behind(&net), [2]);
    assert!(!lags[0].is_members_fault);
    net.mute.clear();
    net.run(Duration::from_secs(2));
    assert_eq!(net.dbs[&2].lags(), []);
}

#[test]
fn entry_whose_announcement_was_lost_is_reported() {
    let mut net = without_streams(2);
    for key in 0..100 {
        net.put(1, &key.to_string(), "v");
    }

    net.hold = true;
    net.put(1, "large", &"x".repeat(LARGE));
    net.run(Duration::from_secs(5));
    net.delayed.clear();
    net.hold = false;
    net.run(LIMIT + Duration::from_secs(5));

    assert_eq!(behind(&net), [2]);
}

#[test]
fn entries_of_an_owner_that_is_down_are_not_missed() {
    let mut net = without_streams(2);
    net.put(1, "large", &"x".repeat(LARGE));

    net.cut(1);
    net.run(LIMIT);

    assert_eq!(net.dbs[&2].lags(), []);
}

#[test]
fn nodes_that_cannot_call_one_member_are_not_behind() {
    let mut net = TestNetwork::new(4);
    net.attach([1, 2, 3, 4], APP);
    net.mute = vec![4];

    for round in 0..60 {
        net.put(1 + round % 3, &round.to_string(), &"x".repeat(LARGE));
        net.run(Duration::from_millis(500));
    }

    assert_eq!(behind(&net), [0_u64; 0]);
}

#[test]
fn entry_that_no_other_member_gets_is_the_fault_of_its_owner() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    net.run(Duration::from_secs(5));
    net.mute = vec![3];

    net.put(3, "large", &"x".repeat(LARGE));
    net.run(LIMIT + Duration::from_secs(5));

    for node in [1, 2] {
        let lag = net.dbs[&node].lags()[0];
        assert_eq!((lag.member, lag.is_members_fault), (NodeId(3), true));
    }
}

#[test]
fn entry_that_two_members_cannot_pass_on_is_no_fault_of_its_owner() {
    let mut net = TestNetwork::new(4);
    net.attach([1, 2, 3, 4], APP);
    net.run(Duration::from_secs(5));
    net.mute = vec![3, 4];

    for owner in [3, 4] {
        net.put(owner, &owner.to_string(), &"x".repeat(LARGE));
    }
    net.run(LIMIT + Duration::from_secs(5));

    for node in [1, 2] {
        assert!(!net.dbs[&node].lags()[0].is_members_fault);
    }
}

fn without_streams(nodes: u64) -> TestNetwork {
    let mut net = TestNetwork::new(nodes);
    net.attach([1, 2], APP);
    net.run(Duration::from_secs(5));
    net.mute = (1..=nodes).collect();
    net
}

fn behind(net: &TestNetwork) -> Vec<u64> {
    let dbs = net.dbs.iter();
    let behind = dbs.filter(|(_, db)| {
        let lags = db.lags();
        lags.iter().any(|lag| lag.since + LIMIT <= net.now.instant)
    });
    behind.map(|(node, _)| *node).collect()
}
