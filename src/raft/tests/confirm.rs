//! Tests of linearizable reads.

use std::time::Duration;

use super::rig::{ConnectionFault, RaftRig};
use crate::{Confirmed, core::model::NodeId};

#[tokio::test]
async fn every_node_gets_the_confirmed_log_end_but_not_from_a_partitioned_leader() {
    let mut rig = RaftRig::new(3, Duration::from_millis(600));
    rig.init_cluster(3).await;
    let leader = rig.leader().unwrap();
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    rig.create(others[0], "before").await;

    let before = rig.raft(leader).read(|state| state.last_entry_seq());
    let asked = [
        rig.raft(leader).confirmed().await,
        rig.raft(others[0]).confirmed().await,
        rig.raft(others[1]).confirmed().await,
    ];
    for other in &others {
        rig.set_fault(leader, *other, Some(ConnectionFault::Blocked));
        rig.set_fault(*other, leader, Some(ConnectionFault::Blocked));
    }
    rig.until("another node is the leader", || {
        let is_leader = |node: &u64| {
            rig.raft(*node)
                .status()
                .leader
                .is_some_and(|of| of.0 != leader)
        };
        others.iter().all(is_leader)
    })
    .await;
    rig.create(others[0], "after").await;
    let (old, new) = (
        rig.raft(leader).confirmed().await,
        rig.raft(others[1]).confirmed().await,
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
