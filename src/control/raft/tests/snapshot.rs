//! Tests of snapshots that are received from the leader.

use std::{collections::BTreeMap, time::Duration};

use super::cluster::{RaftRig, network};
use crate::{
    core::{
        allocator::{Action, NetworkSpec},
        model::NodeId,
    },
    handle::SNAPSHOT_MAX,
    types::SnapshotMeta,
    wire::{self, RaftMessage, RaftReply, WireMeta, WireVote},
};

/// Size of each network record in bytes: together they need a snapshot of several chunks.
const RECORD_LEN: usize = 60_000;
const NETWORKS: usize = 60;

#[tokio::test]
async fn snapshot_transfer_continues_after_a_leader_change() {
    let mut cluster = RaftRig::new(3, Duration::from_millis(600));
    cluster.snapshot_every(16);
    cluster.init_cluster(3).await;
    let leader = cluster.leader().unwrap();
    let mut others = (1..=3).filter(|node| *node != leader);
    let (late, other) = (others.next().unwrap(), others.next().unwrap());
    let had = cluster.raft(late).status().last_log;
    cluster.kill(late).await;
    for n in 0..NETWORKS {
        create_heavy(&cluster, leader, n).await;
    }
    cluster
        .until(
            "the logs are purged beyond the late voter's last entry",
            || {
                [leader, other]
                    .iter()
                    .all(|node| cluster.raft(*node).status().purged > had)
            },
        )
        .await;

    cluster.limit_pages(2);
    cluster.start(late).await;
    cluster
        .until("the first chunks have been sent", || cluster.pages() == 2)
        .await;
    let during = cluster.networks(late);
    cluster.kill(leader).await;
    cluster.limit_pages(usize::MAX);

    assert!(during.len() < NETWORKS, "{during:?}");
    cluster
        .until(
            "the late voter has all networks from the next leader",
            || cluster.leader() == Some(other) && cluster.networks(late).len() == NETWORKS,
        )
        .await;
    assert!(cluster.pages() > 4, "{}", cluster.pages());
    cluster.create(late, "after").await;
    cluster
        .until("both nodes have the same state", || {
            let theirs = cluster.raft(other).read(Clone::clone);
            cluster.raft(late).read(|state| *state == theirs)
        })
        .await;
}

async fn create_heavy(cluster: &RaftRig, through: u64, n: usize) {
    let Action::AllocateNetwork(requested) = network(&format!("heavy{n}")) else {
        unreachable!("`network` returns AllocateNetwork")
    };
    let options = BTreeMap::from([("weight".to_owned(), "x".repeat(RECORD_LEN))]);
    let heavy = Action::AllocateNetwork(NetworkSpec {
        options,
        ..requested
    });
    cluster.raft(through).propose(heavy).await.unwrap();
}

#[tokio::test]
async fn too_long_snapshot_is_rejected() {
    let mut cluster = RaftRig::new(1, Duration::from_millis(600));
    cluster.init_cluster(1).await;
    let page = RaftMessage::Snapshot {
        vote: WireVote {
            term: 9,
            node: 2,
            committed: true,
        },
        meta: WireMeta::from(&SnapshotMeta::default()),
        offset: SNAPSHOT_MAX,
        data: vec![1],
        done: false,
    };

    let answer = cluster
        .raft(1)
        .handle_raft(NodeId(2), wire::encode(&page))
        .await;

    let reply: RaftReply = wire::decode(&answer).unwrap();
    assert!(
        matches!(&reply, RaftReply::Refused(why) if why.contains("too long")),
        "{reply:?}"
    );
}
