//! Gossip and Raft continue while the rest of the daemon is blocked in the kernel.

use std::time::Duration;

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Strace, Underlay};
use tokio::time::sleep;

use super::{WEFT, join, leave_all};

/// Several times the time in which a failure is detected.
const BLOCKED_FOR: Duration = Duration::from_secs(10);

/// The real RTNL lock would stop all other tests, too. So one part of this test shows that the threads of gossip and Raft neither take it
/// nor use the disk, and the other part blocks all remaining threads.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and strace"]
async fn node_stays_alive_and_leads_while_netlink_disk_and_log_block() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 3).await?;
    let leader = cluster.until_leader().await?;
    let others = cluster.others(leader);
    let recording = Strace::recording_threads(&cluster[leader], is_protocol_thread).await?;
    cluster.create_network(others[0], "app").await?;
    let mut sandboxes = Vec::new();
    for at in 0..3 {
        sandboxes.push(join(&cluster, at, "app", "web").await?);
    }
    let calls = recording.into_output().await?;
    ensure!(calls.contains("<UDP") && calls.contains("<TCP"), "{calls}");
    let directory = cluster.place().to_string_lossy().into_owned();
    for blocking in ["NETLINK", "setns(", "sync(", &directory] {
        let call = calls.lines().find(|call| call.contains(blocking));
        ensure!(call.is_none(), "{call:?}");
    }

    let leader = cluster.until_leader().await?;
    let others = cluster.others(leader);
    let id = cluster[leader].id().await?;
    let logged = cluster[others[0]].logged().len();
    let blocked =
        Strace::blocking_threads(&cluster[leader], |name| !is_protocol_thread(name)).await?;
    sleep(BLOCKED_FOR).await;
    let status = cluster[others[0]].client().status().await?;
    let logged = cluster[others[0]].logged().split_off(logged);
    blocked.end().await?;

    ensure!(!logged.contains("member is down"), "{logged}");
    ensure!(
        status.members.alive + status.members.suspect == 3,
        "{status:?}"
    );
    ensure!(status.leader == Some(id), "{status:?}");
    leave_all(&cluster).await?;
    drop(sandboxes);
    cluster.end().await
}

fn is_protocol_thread(name: &str) -> bool {
    ["weft-gossip", "weft-streams"].contains(&name)
}
