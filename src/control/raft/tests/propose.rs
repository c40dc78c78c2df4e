//! Proposals while the leader is unreachable or does not answer: the reported result must be true.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::cluster::{ConnectionFault, RaftRig, network};
use crate::{
    ProposeError, RaftHint,
    core::{
        allocator::{ACTIONS_VERSION, Action, AllocatorError},
        model::NodeId,
    },
};

const LEASE: Duration = Duration::from_millis(600);
const PROPOSE: Duration = Duration::from_secs(20);

#[tokio::test]
async fn partitioned_node_reports_no_leader_before_the_timeout_and_then_immediately() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.propose_within(PROPOSE);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let alone = (1..=3).find(|node| *node != leader).unwrap();
    for other in (1..=3).filter(|other| *other != alone) {
        cluster.set_fault(alone, other, Some(ConnectionFault::Blocked));
        cluster.set_fault(other, alone, Some(ConnectionFault::Blocked));
    }
    let raft = cluster.raft(alone);
    raft.set_members(
        &[NodeId(alone)],
        &[NodeId(1), NodeId(2), NodeId(3)],
        &BTreeMap::new(),
    );
    let begun = Instant::now();

    let first = raft.propose(network("first")).await;
    let took = begun.elapsed();
    let begun = Instant::now();
    let second = raft.propose(network("second")).await;

    assert_eq!(first, Err(ProposeError::NoLeader));
    assert!(took < PROPOSE / 2, "{took:?}");
    assert_eq!(second, Err(ProposeError::NoLeader));
    assert!(begun.elapsed() < LEASE, "{:?}", begun.elapsed());
    assert!(cluster.networks(leader).is_empty());
}

#[tokio::test]
async fn proposal_with_a_lost_answer_is_applied_once_and_reported_as_timeout() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.propose_within(Duration::from_secs(2));
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let proposer = (1..=3).find(|node| *node != leader).unwrap();
    for other in (1..=3).filter(|other| *other != proposer) {
        cluster.set_fault(proposer, other, Some(ConnectionFault::AnswerLost));
    }

    let answer = cluster.raft(proposer).propose(network("app")).await;

    assert_eq!(answer, Err(ProposeError::Timeout));
    assert_eq!(cluster.networks(leader), ["app".to_owned()].into());
}

#[tokio::test]
async fn proposal_without_a_reachable_node_is_not_applied() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.propose_within(Duration::from_secs(2));
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let proposer = (1..=3).find(|node| *node != leader).unwrap();
    for other in (1..=3).filter(|other| *other != proposer) {
        cluster.set_fault(proposer, other, Some(ConnectionFault::Blocked));
    }

    let answer = cluster.raft(proposer).propose(network("app")).await;

    assert_eq!(answer, Err(ProposeError::NoLeader));
    assert!(cluster.networks(leader).is_empty());
}

/// The entry is in the leader's log, and may still be replicated.
#[tokio::test]
async fn proposal_to_a_leader_that_stops_has_an_unknown_result() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.propose_within(PROPOSE);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    for other in (1..=3).filter(|other| *other != leader) {
        cluster.set_fault(leader, other, Some(ConnectionFault::Blocked));
    }
    let raft = cluster.raft(leader);
    let before = raft.status().last_log;

    let (answer, ()) = tokio::join!(raft.propose(network("app")), async {
        cluster
            .until("the entry is in the log", || {
                raft.status().last_log > before
            })
            .await;
        cluster.stop(leader).await;
    });
    let stopped = raft.propose(network("late")).await;

    assert_eq!(answer, Err(ProposeError::Timeout));
    assert_eq!(stopped, Err(ProposeError::Stopped));
}

#[tokio::test]
async fn non_voter_reports_no_leader_immediately_when_most_voters_are_down() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.propose_within(PROPOSE);
    cluster.init_cluster(3).await;
    for spare in [4, 5] {
        cluster.add(spare).await;
    }
    let all = [1, 2, 3, 4, 5].map(NodeId);
    let voters: Vec<NodeId> = cluster.raft(1).status().voters;
    for node in 1..=3 {
        cluster.kill(node).await;
    }
    let raft = cluster.raft(4);
    raft.hint(RaftHint {
        leader: None,
        voters: voters.clone(),
    });
    let up = [voters[0], NodeId(4), NodeId(5)];
    raft.set_members(&up, &all, &BTreeMap::new());
    let begun = Instant::now();

    let first = raft.propose(network("first")).await;
    let took = begun.elapsed();
    let begun = Instant::now();
    let second = raft.propose(network("second")).await;
    let at_once = begun.elapsed();
    // With all nodes up there may be a leader, so the proposal is retried.
    raft.set_members(&all[..], &all, &BTreeMap::new());
    let begun = Instant::now();
    let waits = tokio::time::timeout(LEASE * 4, raft.propose(network("third"))).await;

    assert_eq!(
        (first, second),
        (Err(ProposeError::NoLeader), Err(ProposeError::NoLeader))
    );
    assert!(took < PROPOSE / 2, "{took:?}");
    assert!(at_once < LEASE, "{at_once:?}");
    assert!(waits.is_err(), "{:?}", begun.elapsed());
}

#[tokio::test]
async fn error_names_a_leader_that_cannot_decode_the_proposal() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let proposer = (1..=3).find(|node| *node != leader).unwrap();
    for other in (1..=3).filter(|other| *other != proposer) {
        cluster.set_fault(proposer, other, Some(ConnectionFault::OldVersion));
    }

    let answer = cluster.raft(proposer).propose(network("app")).await;

    assert_eq!(answer, Err(ProposeError::Older(NodeId(leader))));
}

/// That voter could not apply the log any further, and with a second one there would be no majority.
#[tokio::test]
async fn action_that_a_voter_cannot_decode_is_rejected_and_the_voter_is_named() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let old = (1..=3).find(|node| *node != leader).unwrap();
    let proposer = (1..=3).find(|node| ![leader, old].contains(node)).unwrap();
    let set_version = |version| {
        for node in 1..=3 {
            let versions = BTreeMap::from([(NodeId(old), version)]);
            cluster.raft(node).set_versions(versions);
        }
    };

    set_version(Action::ForceCaRotation.version() - 1);
    let early = cluster
        .raft(proposer)
        .propose(Action::ForceCaRotation)
        .await;
    cluster.create(proposer, "app").await;
    set_version(ACTIONS_VERSION);
    let late = cluster
        .raft(proposer)
        .propose(Action::ForceCaRotation)
        .await;

    assert_eq!(early, Err(ProposeError::Older(NodeId(old))));
    let changed = AllocatorError::AuthoritiesChanged;
    assert_eq!(late, Err(ProposeError::Refused(changed)));
}
