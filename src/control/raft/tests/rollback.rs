//! Restarts with an older state of the disk, and of a former leader.

use std::{fs, time::Duration};

use openraft::storage::RaftLogStorage;
use tempfile::TempDir;

use super::{
    super::types::Vote,
    cluster::{ConnectionFault, RaftRig},
    log_store,
};
use crate::{
    Role,
    core::model::NodeId,
    log_store::{create_tables, log_state},
    store::{FILE_NAME, Store},
    wire::{self, RaftMessage, RaftReply, WireVote},
};

/// One of three voters may lack the last committed entries. If the disk of another one is rolled back, both could elect a leader
/// without these entries.
#[tokio::test]
async fn rolled_back_voter_votes_only_for_logs_with_its_acknowledged_entries() {
    let lease = Duration::from_millis(600);
    let mut cluster = RaftRig::new(3, lease);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let mut others = (1..=3).filter(|node| *node != leader);
    let (restored, behind) = (others.next().unwrap(), others.next().unwrap());
    let backup = back_up(&mut cluster, restored).await;
    cluster.kill(behind).await;
    let behind = log_state(cluster.store(behind)).unwrap().last_log_id;
    let end = commit(&mut cluster, leader, restored).await;

    restore(&mut cluster, restored, backup).await;
    // The voter does not get the missing entries yet.
    cluster.set_fault(leader, restored, Some(ConnectionFault::Blocked));
    let raft = cluster.start(restored).await;
    cluster
        .until("the voter knows its position", || {
            !raft.inner.log.may_lead_with(behind) && raft.inner.log.may_lead_with(end)
        })
        .await;
    let term = raft.status().term + 1;
    let mut granted = Vec::new();
    for last in [behind, end] {
        let vote = WireVote {
            term,
            node: 9,
            committed: false,
        };
        let last = last.as_ref().map(Into::into);
        let request = wire::encode(&RaftMessage::PreVote { vote, last });
        let answer = raft.handle_raft(NodeId(9), request).await;
        granted.push(!matches!(
            wire::decode(&answer).unwrap(),
            RaftReply::Refused(_)
        ));
    }

    assert!(log_state(cluster.store(restored)).unwrap().last_log_id < end);
    assert_eq!(granted, [false, true]);
    cluster.set_fault(leader, restored, None);
    cluster
        .until("the voter has the missing entries again", || {
            cluster.networks(restored).contains("committed")
        })
        .await;
    cluster.create(restored, "after").await;
}

#[tokio::test]
async fn rollback_is_detected_before_the_leader_repairs_the_log() {
    let mut cluster = RaftRig::new(3, Duration::from_millis(1500));
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let restored = leader % 3 + 1;
    let backup = back_up(&mut cluster, restored).await;
    let end = commit(&mut cluster, leader, restored).await;
    restore(&mut cluster, restored, backup).await;

    // The first request of the voter fails.
    let links = [(restored, leader), (leader, restored)];
    for (from, to) in links {
        cluster.set_fault(from, to, Some(ConnectionFault::Blocked));
    }
    let raft = cluster.start(restored).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    for (from, to) in links {
        cluster.set_fault(from, to, None);
    }

    cluster
        .until("the rollback is detected", || raft.inner.log.lost() >= end)
        .await;
}

/// Returns a copy of a voter's data directory, made during a restart.
async fn back_up(cluster: &mut RaftRig, voter: u64) -> TempDir {
    cluster.kill(voter).await;
    let backup = copy(cluster.store(voter));
    cluster.start(voter).await;
    cluster.until_voting(3).await;
    backup
}

/// Commits an entry, and returns it when the leader has recorded the voter's acknowledgement.
async fn commit(cluster: &mut RaftRig, leader: u64, voter: u64) -> Option<crate::types::LogId> {
    cluster.create(leader, "committed").await;
    let end = log_state(cluster.store(leader)).unwrap().last_log_id;
    cluster
        .until("the leader knows the position of the other voter", || {
            cluster.raft(leader).inner.peer_logs.get(NodeId(voter)) == end
        })
        .await;
    end
}

async fn restore(cluster: &mut RaftRig, voter: u64, backup: TempDir) {
    cluster.kill(voter).await;
    let store = Store::open(backup.path()).unwrap();
    cluster.add_disk(voter, backup, store);
}

fn copy(store: &Store) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    fs::copy(store.path(), directory.path().join(FILE_NAME)).unwrap();
    directory
}

/// It would continue its term, in which it does not know the last committed entries, and confirm reads of an older state.
#[tokio::test]
async fn restarted_leader_must_be_elected_again() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    create_tables(&store).unwrap();
    // The node of this log store is 9.
    let mut log = log_store(&store);

    log.save_vote(&Vote::new_committed(3, 9)).await.unwrap();
    let ours = log.read_vote().await.unwrap();
    log.save_vote(&Vote::new_committed(3, 8)).await.unwrap();
    let other = log.read_vote().await.unwrap();

    assert_eq!(ours, Some(Vote::new(3, 9)));
    assert_eq!(other, Some(Vote::new_committed(3, 8)));
}

#[tokio::test]
async fn leader_that_restarts_after_a_crash_does_not_continue_its_term() {
    let mut cluster = RaftRig::new(3, Duration::from_millis(600));
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let term = cluster.raft(leader).status().term;

    let crashed = copy(cluster.store(leader));
    cluster.kill(leader).await;
    let store = Store::open(crashed.path()).unwrap();
    cluster.add_disk(leader, crashed, store);
    let raft = cluster.start(leader).await;
    raft.until_loaded().await;

    let restarted = raft.status();
    assert!(
        restarted.role != Role::Leader || restarted.term > term,
        "{restarted:?}"
    );
    cluster
        .until("a leader is elected", || cluster.leader().is_some())
        .await;
    let next = cluster.leader().unwrap();
    assert!(cluster.raft(next).status().term > term);
}
