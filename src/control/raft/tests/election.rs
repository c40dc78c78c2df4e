//! Tests of elections and pre-votes.

use std::time::Duration;

use openraft::testing::log_id;
use tokio::time::Instant;

use super::cluster::RaftRig;
use crate::{RaftHint, Role, core::model::NodeId};

const LEASE: Duration = Duration::from_millis(600);

#[tokio::test]
async fn isolated_voter_does_not_raise_the_term_or_depose_the_leader() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let term = cluster.raft(leader).status().term;
    let deaf = (1..=3).find(|node| *node != leader).unwrap();

    cluster.isolate(deaf, true);
    let since = Instant::now();
    cluster
        .until("the voter has missed several leases", || {
            since.elapsed() > LEASE * 5
        })
        .await;
    let alone = cluster.raft(deaf).status();
    let known_leader = cluster.raft(deaf).leader();
    cluster.create(leader, "meanwhile").await;
    cluster.isolate(deaf, false);
    cluster
        .until("the voter has caught up", || {
            cluster.networks(deaf).contains("meanwhile")
        })
        .await;

    assert_eq!((alone.role, alone.term), (Role::Follower, term));
    assert_eq!((alone.leader, known_leader), (None, None));
    cluster
        .until("the voter knows the leader again", || {
            cluster.raft(deaf).leader() == Some(NodeId(leader))
        })
        .await;
    assert_eq!(cluster.leader(), Some(leader));
    assert_eq!(cluster.raft(leader).status().term, term);
}

#[tokio::test]
async fn idle_follower_receives_at_most_three_heartbeats_per_lease() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    let since = Instant::now();
    let before = cluster.requests_to(follower);

    tokio::time::sleep(LEASE * 8).await;

    let received = cluster.requests_to(follower) - before;
    let expected = 3.0 * since.elapsed().div_duration_f64(LEASE);
    // A few requests of the set-up may have been pending.
    assert!(f64::from(received) <= expected + 5.0, "{received}");
}

#[tokio::test]
async fn failed_leader_is_replaced() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let term = cluster.raft(leader).status().term;

    cluster.kill(leader).await;

    cluster
        .until("another node is the leader", || cluster.leader().is_some())
        .await;
    let next = cluster.leader().unwrap();
    assert!(cluster.raft(next).status().term > term);
    cluster.create(next, "after").await;
}

#[tokio::test]
async fn voter_that_was_replaced_in_its_absence_learns_it() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.replace_voters_after(Duration::from_millis(200));
    cluster.init_cluster(4).await;
    let leader = cluster.raft(cluster.leader().unwrap());
    let mut voters = leader.status().voters.into_iter();
    let absent = voters.find(|it| Some(it.0) != cluster.leader()).unwrap();
    let is_forgotten = || {
        let status = leader.status();
        !status.voters.contains(&absent) && status.learners.is_empty()
    };
    cluster.kill(absent.0).await;
    cluster.until("it is replaced", is_forgotten).await;

    let returned = cluster.start(absent.0).await;

    let knows_voters = || returned.status().voters == leader.status().voters;
    cluster.until("it knows the voters", knows_voters).await;
    cluster.until("it gets no more log", is_forgotten).await;
    assert_eq!(returned.status().role, Role::Learner);
}

#[tokio::test]
async fn former_voter_that_knows_no_current_voter_asks_the_leader_of_the_hint() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.replace_voters_after(Duration::from_millis(200));
    cluster.init_cluster(6).await;
    let first = cluster.raft(cluster.leader().unwrap()).status().voters;
    for voter in &first {
        cluster.kill(voter.0).await;
        cluster.until_voting(3).await;
    }
    let leader = NodeId(cluster.leader().unwrap());
    let voters = cluster.raft(leader.0).status().voters;

    let returned = cluster.start(first[0].0).await;
    returned.hint(RaftHint {
        leader: Some(leader),
        voters: voters.clone(),
    });

    let knows_voters = || returned.status().voters == voters;
    cluster.until("it knows the voters", knows_voters).await;
}

#[tokio::test]
async fn pre_vote_is_refused_with_a_live_leader_or_for_an_old_log() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let follower = (1..=3).find(|node| *node != leader).unwrap();
    let ahead = Some(log_id(1 << 20, 9, 1 << 20));
    let asked = |node: u64, last| {
        let raft = cluster.raft(node);
        async move { raft.inner.elections.grants_pre_vote(last).await }
    };

    let hearing = [asked(leader, ahead).await, asked(follower, ahead).await];
    let other = (1..=3).find(|node| ![leader, follower].contains(node));
    cluster.kill(other.unwrap()).await;
    cluster.kill(leader).await;
    let since = Instant::now();
    cluster
        .until("the lease has expired", || since.elapsed() > LEASE * 2)
        .await;
    let silent = [asked(follower, ahead).await, asked(follower, None).await];

    assert_eq!(hearing, [false, false]);
    assert_eq!(silent, [true, false]);
}

#[tokio::test]
async fn only_voter_leads_immediately_after_a_restart() {
    let mut cluster = RaftRig::new(1, LEASE);
    cluster.init_cluster(1).await;
    cluster.create(1, "before").await;
    cluster.kill(1).await;

    let restarted = cluster.start(1).await;

    assert_eq!(restarted.status().voters, [NodeId(1)]);
    cluster
        .until("node 1 is the leader", || cluster.leader() == Some(1))
        .await;
    cluster.create(1, "after").await;
    assert_eq!(cluster.networks(1).len(), 2);
}

#[tokio::test]
async fn failed_voter_is_replaced_after_the_timeout_and_stays_a_member() {
    let gone = Duration::from_secs(1);
    let mut cluster = RaftRig::new(3, Duration::from_millis(600));
    cluster.replace_voters_after(gone);
    cluster.init_cluster(3).await;
    cluster.add(4).await;
    let leader = cluster.leader().unwrap();
    let dead = (1..=3).find(|node| *node != leader).unwrap();
    let begun = Instant::now();

    cluster.kill(dead).await;
    cluster.until_voting(3).await;

    assert!(begun.elapsed() >= gone);
    let raft = cluster.raft(cluster.leader().unwrap());
    let voters = raft.status().voters;
    assert!(voters.contains(&NodeId(4)) && !voters.contains(&NodeId(dead)));
    assert!(raft.read(|state| state.members().contains_key(&NodeId(dead))));
}
