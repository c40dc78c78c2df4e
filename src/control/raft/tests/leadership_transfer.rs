//! Tests of leadership transfers.

use std::time::Duration;

use super::cluster::RaftRig;
use crate::core::{allocator::Action, model::NodeId};

/// A lease that does not expire during a test: a new leader must be the result of a transfer.
const NEVER: Duration = Duration::from_secs(600);

#[tokio::test]
async fn stopping_leader_transfers_leadership_without_waiting_for_the_lease() {
    let mut cluster = RaftRig::new(3, NEVER);
    cluster.init_cluster(3).await;
    cluster.create(1, "before").await;
    let leader = cluster.leader().unwrap();
    let term = cluster.raft(leader).status().term;

    cluster.stop(leader).await;

    let next = cluster
        .leader()
        .expect("a new leader exists before the old one has stopped");
    assert_ne!(next, leader);
    assert_eq!(cluster.raft(next).status().term, term + 1);
    let other = (1..=3).find(|node| ![leader, next].contains(node)).unwrap();
    cluster.create(other, "after").await;
    assert_eq!(cluster.raft(next).status().leader, Some(NodeId(next)));
    assert_eq!(
        cluster.networks(next),
        ["after".to_owned(), "before".to_owned()].into()
    );
}

#[tokio::test]
async fn leadership_is_transferred_with_one_voter_down() {
    let mut cluster = RaftRig::new(3, NEVER);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let dead = (1..=3).find(|node| *node != leader).unwrap();
    cluster.kill(dead).await;
    // After this entry only one other voter has the complete log.
    cluster.create(leader, "app").await;
    let target = (1..=3).find(|node| ![leader, dead].contains(node)).unwrap();

    cluster.stop(leader).await;

    assert_eq!(cluster.leader(), Some(target));
}

#[tokio::test]
async fn proposal_during_a_transfer_is_applied_once() {
    let mut cluster = RaftRig::new(3, NEVER);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let other = (1..=3).find(|node| *node != leader).unwrap();

    let names: Vec<String> = (0..20).map(|number| format!("net{number}")).collect();
    let proposals = async {
        for called in &names {
            cluster.create(other, called).await;
        }
    };
    tokio::join!(proposals, cluster.stop(leader));

    assert_eq!(
        cluster.networks(cluster.leader().unwrap()).len(),
        names.len()
    );
}

#[tokio::test]
async fn former_leader_can_become_leader_again() {
    let mut cluster = RaftRig::new(3, NEVER);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let other = (1..=3).find(|node| *node != leader).unwrap();
    let term = cluster.raft(leader).status().term;

    let transferred = cluster
        .raft(other)
        .transfer_leadership(NodeId(leader))
        .await;
    cluster
        .until("there is a new leader", || cluster.leader().is_some())
        .await;
    let next = cluster.leader().unwrap();
    cluster.create(leader, "between").await;
    let again = cluster.raft(next).transfer_leadership(NodeId(next)).await;
    let unknown = cluster.raft(other).transfer_leadership(NodeId(99)).await;

    assert!(transferred && again && unknown);
    assert_ne!(next, leader);
    cluster
        .until("the third term has started", || {
            let third = |node: u64| cluster.raft(node).status().term == term + 2;
            (1..=3).all(third) && cluster.leader().is_some_and(|now| now != next)
        })
        .await;
    cluster.create(next, "after").await;
    assert_eq!(cluster.networks(cluster.leader().unwrap()).len(), 2);
}

/// openraft accepts no membership change from a leader that has removed its own vote.
#[tokio::test]
async fn removed_leader_transfers_leadership_and_loses_its_vote() {
    let mut cluster = RaftRig::new(3, Duration::from_millis(600));
    cluster.init_cluster(3).await;
    cluster.add(4).await;
    for _ in 0..2 {
        let leader = cluster.leader().unwrap();
        let node = NodeId(leader);
        let other = (1..=4).find(|node| *node != leader && cluster.runs(*node));

        let asked = cluster.raft(other.unwrap());
        let removal = asked.propose(Action::RemoveMember { node });
        removal.await.unwrap();

        cluster
            .until(
                "another node is the leader, and the removed node is no voter",
                || {
                    cluster.update_members();
                    cluster.leader().is_some_and(|now| {
                        now != leader && !cluster.raft(now).status().voters.contains(&node)
                    })
                },
            )
            .await;
        cluster.kill(leader).await;
        let now = cluster.leader();
        cluster
            .until("there is a leader", || cluster.leader().is_some())
            .await;
        cluster
            .create(now.unwrap(), &format!("without{leader}"))
            .await;
    }
    let leader = cluster.leader().unwrap();
    assert_eq!(cluster.networks(leader).len(), 2);
}

/// The other nodes ignore a removed node, so its vote must not be needed any more.
#[tokio::test]
async fn voters_release_their_votes_before_they_leave() {
    let mut cluster = RaftRig::new(3, Duration::from_millis(600));
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let stays = (1..=3).find(|node| *node != leader).unwrap();
    let leaving: Vec<u64> = (1..=3).filter(|node| *node != stays).collect();

    // The leader and another voter, at the same time.
    let [first, second] = [leaving[0], leaving[1]].map(|node| {
        let raft = cluster.raft(node);
        async move { raft.release_vote(NodeId(node)).await }
    });
    let released = tokio::join!(first, second);
    assert_eq!(released, (Ok(()), Ok(())));
    for node in leaving {
        cluster.kill(node).await;
    }

    cluster
        .until("the last voter leads", || cluster.leader() == Some(stays))
        .await;
    cluster.create(stays, "alone").await;
}

#[tokio::test]
async fn vote_is_not_released_without_another_node_and_is_kept() {
    let mut cluster = RaftRig::new(1, Duration::from_millis(600));
    cluster.init_cluster(1).await;
    cluster.add(2).await;
    cluster.kill(2).await;

    let released = cluster.raft(1).release_vote(NodeId(1)).await;

    assert!(released.is_err(), "{released:?}");
    cluster.create(1, "still").await;
    assert_eq!(cluster.raft(1).status().voters, [NodeId(1)]);
}
