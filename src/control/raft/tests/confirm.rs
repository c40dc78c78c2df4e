//! Tests of linearizable reads.

use std::time::Duration;

use super::cluster::{ConnectionFault, RaftRig};
use crate::{Confirmed, core::model::NodeId};

#[tokio::test]
async fn every_node_gets_the_confirmed_log_end_but_not_from_a_partitioned_leader() {
    let mut cluster = RaftRig::new(3, Duration::from_millis(600));
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    cluster.create(others[0], "before").await;

    let before = cluster.raft(leader).read(|state| state.last_entry_seq());
    let asked = [
        cluster.raft(leader).confirmed().await,
        cluster.raft(others[0]).confirmed().await,
        cluster.raft(others[1]).confirmed().await,
    ];
    for other in &others {
        cluster.set_fault(leader, *other, Some(ConnectionFault::Blocked));
        cluster.set_fault(*other, leader, Some(ConnectionFault::Blocked));
    }
    cluster
        .until("another node is the leader", || {
            let is_leader = |node: &u64| {
                cluster
                    .raft(*node)
                    .status()
                    .leader
                    .is_some_and(|of| of.0 != leader)
            };
            others.iter().all(is_leader)
        })
        .await;
    cluster.create(others[0], "after").await;
    let (old, new) = (
        cluster.raft(leader).confirmed().await,
        cluster.raft(others[1]).confirmed().await,
    );

    let confirmed = Confirmed {
        leader: NodeId(leader),
        last_entry_seq: before,
    };
    assert_eq!(asked, [Some(confirmed); 3]);
    assert_eq!(old, None);
    assert!(
        new.is_some_and(|new| new.last_entry_seq > before),
        "{new:?}"
    );
}

#[tokio::test]
async fn leader_asks_again_if_the_voters_have_not_answered() {
    let mut cluster = RaftRig::new(3, Duration::from_secs(2));
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let raft = cluster.raft(leader);
    let voter = leader % 3 + 1;
    cluster.isolate(leader, true);
    let before = cluster.requests_to(voter);

    let (confirmed, ()) = tokio::join!(raft.confirmed(), async {
        let is_asked = || cluster.requests_to(voter) > before;
        cluster.until("the leader has asked", is_asked).await;
        cluster.isolate(leader, false);
    });

    assert_eq!(confirmed.map(|it| it.leader), Some(NodeId(leader)));
}
