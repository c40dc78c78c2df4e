//! Tests of leadership transfers.

use std::time::Duration;

use super::rig::RaftRig;
use crate::core::{allocator::Action, model::NodeId};

/// A lease that does not expire during a test: a new leader must be the result of a transfer.
const NEVER: Duration = Duration::from_secs(600);

#[tokio::test]
async fn stopping_leader_transfers_leadership_without_waiting_for_the_lease() {
    let mut rig = RaftRig::new(3, NEVER);
    rig.init_cluster(3).await;
    rig.create(1, "before").await;
    let leader = rig.leader().unwrap();
    let term = rig.raft(leader).status().term;

    rig.stop(leader).await;

    let next = rig
        .leader()
        .expect("a new leader exists before the old one has stopped");
    assert_ne!(next, leader);
    assert_eq!(rig.raft(next).status().term, term + 1);
    let other = (1..=3).find(|node| ![leader, next].contains(node)).unwrap();
    rig.create(other, "after").await;
    assert_eq!(rig.raft(next).status().leader, Some(NodeId(next)));
    assert_eq!(
        rig.networks(next),
        ["after".to_owned(), "before".to_owned()].into()
    );
}

#[tokio::test]
async fn leadership_is_transferred_with_one_voter_down() {
    let mut rig = RaftRig::new(3, NEVER);
    rig.init_cluster(3).await;
    let leader = rig.leader().unwrap();
    let dead = (1..=3).find(|node| *node != leader).unwrap();
    rig.kill(dead).await;
    // After this entry only one other voter has the complete log.
    rig.create(leader, "app").await;
    let target = (1..=3).find(|node| ![leader, dead].contains(node)).unwrap();

    rig.stop(leader).await;

    assert_eq!(rig.leader(), Some(target));
}

#[tokio::test]
async fn proposal_during_a_transfer_is_applied_once() {
    let mut rig = RaftRig::new(3, NEVER);
    rig.init_cluster(3).await;
    let leader = rig.leader().unwrap();
    let other = (1..=3).find(|node| *node != leader).unwrap();

    let names: Vec<String> = (0..20).map(|number| format!("net{number}")).collect();
    let proposals = async {
        for called in &names {
            rig.create(other, called).await;
        }
    };
    tokio::join!(proposals, rig.stop(leader));

    assert_eq!(rig.networks(rig.leader().unwrap()).len(), names.len());
}

#[tokio::test]
async fn former_leader_can_become_leader_again() {
    let mut rig = RaftRig::new(3, NEVER);
    rig.init_cluster(3).await;
    let leader = rig.leader().unwrap();
    let other = (1..=3).find(|node| *node != leader).unwrap();
    let term = rig.raft(leader).status().term;

    let transferred = rig.raft(other).transfer_leadership(NodeId(leader)).await;
    rig.until("there is a new leader", || rig.leader().is_some())
        .await;
    let next = rig.leader().unwrap();
    rig.create(leader, "between").await;
    let again = rig.raft(next).transfer_leadership(NodeId(next)).await;
    let unknown = rig.raft(other).transfer_leadership(NodeId(99)).await;

    assert!(transferred && again && unknown);
    assert_ne!(next, leader);
    rig.until("the third term has started", || {
        let third = |node: u64| rig.raft(node).status().term == term + 2;
        (1..=3).all(third) && rig.leader().is_some_and(|now| now != next)
    })
    .await;
    rig.create(next, "after").await;
    assert_eq!(rig.networks(rig.leader().unwrap()).len(), 2);
}

/// openraft accepts no membership change from a leader that has removed its own vote.
#[tokio::test]
async fn removed_leader_transfers_leadership_and_loses_its_vote() {
    let mut rig = RaftRig::new(3, Duration::from_millis(600));
    rig.init_cluster(3).await;
    rig.add(4).await;
    for _ in 0..2 {
        let leader = rig.leader().unwrap();
        let node = NodeId(leader);
        let other = (1..=4).find(|node| *node != leader && rig.runs(*node));

        let asked = rig.raft(other.unwrap());
        let removal = asked.propose(Action::RemoveMember { node });
        removal.await.unwrap();

        rig.until(
            "another node is the leader, and the removed node is no voter",
            || {
                rig.update_members();
                rig.leader().is_some_and(|now| {
                    now != leader && !rig.raft(now).status().voters.contains(&node)
                })
            },
        )
        .await;
        rig.kill(leader).await;
        let now = rig.leader();
        rig.until("there is a leader", || rig.leader().is_some())
            .await;
        rig.create(now.unwrap(), &format!("without{leader}")).await;
    }
    let leader = rig.leader().unwrap();
    assert_eq!(rig.networks(leader).len(), 2);
}

/// The other nodes ignore a removed node, so its vote must not be needed any more.
#[tokio::test]
async fn voters_release_their_votes_before_they_leave() {
    let mut rig = RaftRig::new(3, Duration::from_millis(600));
    rig.init_cluster(3).await;
    let leader = rig.leader().unwrap();
    let stays = (1..=3).find(|node| *node != leader).unwrap();
    let leaving: Vec<u64> = (1..=3).filter(|node| *node != stays).collect();

    // The leader and another voter, at the same time.
    let [first, second] = [leaving[0], leaving[1]].map(|node| {
        let raft = rig.raft(node);
        async move { raft.release_vote(NodeId(node)).await }
    });
    let released = tokio::join!(first, second);
    assert_eq!(released, (Ok(()), Ok(())));
    for node in leaving {
        rig.kill(node).await;
    }

    rig.until("the last voter leads", || rig.leader() == Some(stays))
        .await;
    rig.create(stays, "alone").await;
}

#[tokio::test]
async fn vote_is_not_released_without_another_node_and_is_kept() {
    let mut rig = RaftRig::new(1, Duration::from_millis(600));
    rig.init_cluster(1).await;
    rig.add(2).await;
    rig.kill(2).await;

    let released = rig.raft(1).release_vote(NodeId(1)).await;

    assert!(released.is_err(), "{released:?}");
    rig.create(1, "still").await;
    assert_eq!(rig.raft(1).status().voters, [NodeId(1)]);
}
