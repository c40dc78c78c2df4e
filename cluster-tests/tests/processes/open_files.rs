//! The limit of open files.

use std::{fs, time::Duration};

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Observation, Profile, run, until};
use tokio::{net::TcpStream, process::Command, time::sleep};

use crate::WEFT;

#[tokio::test]
async fn soft_limit_is_raised_to_the_hard_one() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    let script = r#"ulimit -Sn 128; ulimit -Hn 1000; exec "$@" --init"#;
    let up = cluster[at].up_under("sh", &["-ec", script, "sh"]);

    cluster[at].start_as(up)?;
    cluster[at].until_ready().await?;

    let pid = cluster[at].pid().context("no process id")?;
    let limits = fs::read_to_string(format!("/proc/{pid}/limits"))?;
    let line = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"));
    let line: Vec<_> = line.context("no limit")?.split_whitespace().collect();
    assert_eq!(line, ["1000", "1000", "files"]);
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs prlimit"]
async fn node_without_descriptors_does_not_flood_its_log() -> anyhow::Result<()> {
    const LINE: &str = "cannot accept connections";
    let cluster = Cluster::start(WEFT, 1).await?;
    let node = &cluster[0];
    let pid = node.pid().context("the node does not run")?;
    let limit_to = async |descriptors: u32| {
        let mut prlimit = Command::new("prlimit");
        prlimit.args([format!("--pid={pid}"), format!("--nofile={descriptors}:")]);
        run(prlimit, b"").await?.done().map(drop)
    };

    limit_to(3).await?;
    let _waiting = TcpStream::connect(node.address()).await?;
    until("the node logs the fault", async || {
        Ok(Observation::when(node.logged().contains(LINE), String::new))
    })
    .await?;
    // The node makes twenty attempts meanwhile.
    sleep(Duration::from_secs(1)).await;
    limit_to(1_024).await?;

    assert!(node.logged().matches(LINE).count() <= 2);
    node.client().healthy().await?;
    cluster.end().await
}
