//! Tests of elections and pre-votes.

use std::time::Duration;

use openraft::testing::log_id;
use tokio::time::Instant;

use super::rig::RaftRig;
use crate::{Role, core::model::NodeId};

const LEASE: Duration = Duration::from_millis(600);

#[tokio::test]
async fn isolated_voter_does_not_raise_the_term_or_depose_the_leader() {
    let mut rig = RaftRig::new(3, LEASE);
    rig.init_cluster(3).await;
    let leader = rig.leader().unwrap();
    let term = rig.raft(leader).status().term;
    let deaf = (1..=3).find(|node| *node != leader).unwrap();

    rig.isolate(deaf, true);
    let since = Instant::now();
    rig.until("the voter has missed several leases", || {
        since.elapsed() > LEASE * 5
    })
    .await;
    let alone = rig.raft(deaf).status();
    let known_leader = rig.raft(deaf).leader();
    rig.create(leader, "meanwhile").await;
    rig.isolate(deaf, false);
    rig.until("the voter has caught up", || {
        rig.networks(deaf).contains("meanwhile")
    })
    .await;

    assert_eq!((alone.role, alone.term), (Role::Follower, term));
    assert_eq!((alone.leader, known_leader), (None, None));
    rig.until("the voter knows the leader again", || {
        rig.raft(deaf).leader() == Some(NodeId(leader))
    })
    .await;
    assert_eq!(rig.leader(), Some(leader));
    assert_eq!(rig.raft(leader).status().term, term);
}

#[tokio::test]
async fn failed_leader_is_replaced() {
    let mut rig = RaftRig::new(3, LEASE);
    rig.init_cluster(3).await;
    let leader = rig.leader().unwrap();
    let term = rig.raft(leader).status().term;

    rig.kill(leader).await;

    rig.until("another node is the leader", || rig.leader().is_some())
        .await;
    let next = rig.leader().unwrap();
    assert!(rig.raft(next).status().term > term);
    rig.create(next, "after").await;
}

#[tokio::test]
async fn pre_vote_is_refused_with_a_live_leader_or_for_an_old_log() {
    let mut rig = RaftRig::new(3, LEASE);
    rig.init_cluster(3).await;
    let leader = rig.leader().unwrap();
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    let ahead = Some(log_id(1 << 20, 9, 1 << 20));
    let asked = |node: u64, last| {
        let raft = rig.raft(node);
        async move { raft.inner.elections.grants_pre_vote(last).await }
    };

    let hearing = [asked(leader, ahead).await, asked(follower, ahead).await];
    let other = (1..=3).find(|node| ![leader, follower].contains(node));
    rig.kill(other.unwrap()).await;
    rig.kill(leader).await;
    let since = Instant::now();
    rig.until("the lease has expired", || since.elapsed() > LEASE * 2)
        .await;
    let silent = [asked(follower, ahead).await, asked(follower, None).await];

    assert_eq!(hearing, [false, false]);
    assert_eq!(silent, [true, false]);
}

#[tokio::test]
async fn only_voter_leads_immediately_after_a_restart() {
    let mut rig = RaftRig::new(1, LEASE);
    rig.init_cluster(1).await;
    rig.create(1, "before").await;
    rig.kill(1).await;

    rig.start(1).await;

    rig.until("node 1 is the leader", || rig.leader() == Some(1))
        .await;
    rig.create(1, "after").await;
    assert_eq!(rig.networks(1).len(), 2);
}

#[tokio::test]
async fn failed_voter_is_replaced_after_the_timeout_and_stays_a_member() {
    let gone = Duration::from_secs(1);
    let mut rig = RaftRig::new(3, Duration::from_millis(600));
    rig.replace_voters_after(gone);
    rig.init_cluster(3).await;
    rig.add(4).await;
    let leader = rig.leader().unwrap();
    let dead = (1..=3).find(|node| *node != leader).unwrap();
    let begun = Instant::now();

    rig.kill(dead).await;
    rig.until_voting(3).await;

    assert!(begun.elapsed() >= gone);
    let raft = rig.raft(rig.leader().unwrap());
    let voters = raft.status().voters;
    assert!(voters.contains(&NodeId(4)) && !voters.contains(&NodeId(dead)));
    assert!(raft.read(|state| state.members().contains_key(&NodeId(dead))));
}
