//! Recovery with one survivor of five voters, and the return of the others.

use std::{collections::BTreeSet, time::Duration};

use super::cluster::RaftRig;
use crate::{
    RecoverError, Recovery, Role,
    core::{
        allocator::Action,
        model::{Family, Hlc, NodeId},
    },
    store::Store,
};

const LEASE: Duration = Duration::from_millis(600);
const NOW: (Hlc, u128) = (Hlc(9), 99);

#[tokio::test]
async fn survivor_keeps_the_committed_state_and_ignores_the_lost_voters() {
    let mut cluster = RaftRig::new(5, LEASE);
    cluster.init_cluster(5).await;
    let app = cluster.create(1, "app").await;
    let lease = Action::LeaseBlock {
        family: Family::V4,
        network: app,
        node: NodeId(2),
    };
    cluster.raft(1).propose(lease).await.unwrap();
    cluster.until_voting(5).await;
    let before = cluster.raft(2).read(Clone::clone);
    for node in 1..=5 {
        cluster.kill(node).await;
    }

    let found = Recovery::inspect(cluster.store(2), NodeId(2)).unwrap();
    assert_eq!(found.others().len(), 4);
    assert_eq!(found.state(), &before);
    let keep = BTreeSet::from([NodeId(3)]);
    let lost = found.perform(cluster.store(2), &keep, NOW).unwrap();

    assert_eq!(lost, [NodeId(1), NodeId(4), NodeId(5)]);
    let survivor = cluster.start(2).await;
    cluster
        .until("the survivor is the leader", || cluster.leader() == Some(2))
        .await;
    let term = survivor.status().term;
    assert_eq!(term >> 32, 1);
    let blocks = survivor.read(|state| state.blocks().count());
    assert_eq!(blocks, 0, "each node must report its leases again");
    let (ring, was) = (survivor.read(|state| state.ring()), before.ring());
    let (ring, was) = (ring.unwrap(), was.unwrap());
    assert_eq!(ring.keys, was.keys);
    assert!(
        ring.version > was.version,
        "the lost voters may have created newer keys"
    );
    let more = cluster.create(2, "more").await;
    assert!(
        more.0 > app.0 + 500,
        "{more}: the lost voters may have allocated the next ids"
    );

    // The kept node replaces its state with the survivor's.
    cluster.start(3).await;
    let same = |cluster: &RaftRig| {
        let ours = survivor.read(Clone::clone);
        cluster.raft(3).read(|state| *state == ours)
    };
    cluster
        .until("the kept node follows", || {
            cluster.update_members();
            cluster.raft(3).status().leader == Some(NodeId(2)) && same(&cluster)
        })
        .await;

    // The other three were a majority of the old voters. The survivor is independent of their elections.
    for node in [1, 4, 5] {
        cluster.start(node).await;
    }
    cluster
        .until("the lost voters have elected a leader", || {
            [1, 4, 5].iter().any(|node| {
                let status = cluster.raft(*node).status();
                status.role == Role::Leader && status.term >> 32 == 0
            })
        })
        .await;
    assert_eq!(survivor.status().role, Role::Leader);
    assert_eq!(survivor.status().term >> 32, 1);
    cluster.create(3, "still").await;
    assert!(cluster.networks(2).contains("still"));
}

#[tokio::test]
async fn recovery_works_once_and_only_on_a_node_with_the_log() {
    let mut cluster = RaftRig::new(3, LEASE);
    cluster.init_cluster(3).await;
    for node in 1..=3 {
        cluster.kill(node).await;
    }
    let directory = tempfile::tempdir().unwrap();
    let empty = Store::open(directory.path()).unwrap();

    let nowhere = Recovery::inspect(&empty, NodeId(9));
    let foreign = Recovery::inspect(cluster.store(1), NodeId(9));
    let keep = BTreeSet::from([NodeId(9)]);
    let found = Recovery::inspect(cluster.store(1), NodeId(1)).unwrap();
    let kept = found.perform(cluster.store(1), &keep, NOW);

    assert!(matches!(nowhere, Err(RecoverError::NoLog)), "{nowhere:?}");
    assert!(
        matches!(foreign, Err(RecoverError::NoVoter(_))),
        "{foreign:?}"
    );
    assert!(
        matches!(kept, Err(RecoverError::NotVoting(NodeId(9)))),
        "{kept:?}"
    );
    let found = Recovery::inspect(cluster.store(1), NodeId(1)).unwrap();
    assert!(!found.is_done());
    found
        .perform(cluster.store(1), &BTreeSet::new(), NOW)
        .unwrap();
    let again = Recovery::inspect(cluster.store(1), NodeId(1)).unwrap();
    assert!(again.is_done());
    assert_eq!(again.state().members().len(), 1);
}
