//! Tests of snapshots that are received from the leader.

use std::{collections::BTreeMap, time::Duration};

use super::rig::{RaftRig, network};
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
    let mut rig = RaftRig::new(3, Duration::from_millis(600));
    rig.snapshot_every(16);
    rig.init_cluster(3).await;
    let leader = rig.leader().unwrap();
    let mut others = (1..=3).filter(|node| *node != leader);
    let (late, other) = (others.next().unwrap(), others.next().unwrap());
    let had = rig.raft(late).status().last_log;
    rig.kill(late).await;
    for n in 0..NETWORKS {
        create_heavy(&rig, leader, n).await;
    }
    rig.until(
        "the logs are purged beyond the late voter's last entry",
        || {
            [leader, other]
                .iter()
                .all(|node| rig.raft(*node).status().purged > had)
        },
    )
    .await;

    rig.limit_pages(2);
    rig.start(late).await;
    rig.until("the first chunks have been sent", || rig.pages() == 2)
        .await;
    let during = rig.networks(late);
    rig.kill(leader).await;
    rig.limit_pages(usize::MAX);

    assert!(during.len() < NETWORKS, "{during:?}");
    rig.until(
        "the late voter has all networks from the next leader",
        || rig.leader() == Some(other) && rig.networks(late).len() == NETWORKS,
    )
    .await;
    assert!(rig.pages() > 4, "{}", rig.pages());
    rig.create(late, "after").await;
    rig.until("both nodes have the same state", || {
        let theirs = rig.raft(other).read(Clone::clone);
        rig.raft(late).read(|state| *state == theirs)
    })
    .await;
}

async fn create_heavy(rig: &RaftRig, through: u64, n: usize) {
    let Action::AllocateNetwork(requested) = network(&format!("heavy{n}")) else {
        unreachable!("`network` returns AllocateNetwork")
    };
    let options = BTreeMap::from([("weight".to_owned(), "x".repeat(RECORD_LEN))]);
    let heavy = Action::AllocateNetwork(NetworkSpec {
        options,
        ..requested
    });
    rig.raft(through).propose(heavy).await.unwrap();
}

#[tokio::test]
async fn too_long_snapshot_is_rejected() {
    let mut rig = RaftRig::new(1, Duration::from_millis(600));
    rig.init_cluster(1).await;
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

    let answer = rig
        .raft(1)
        .handle_raft(NodeId(2), wire::encode(&page))
        .await;

    let reply: RaftReply = wire::decode(&answer).unwrap();
    assert!(
        matches!(&reply, RaftReply::Refused(why) if why.contains("too long")),
        "{reply:?}"
    );
}
