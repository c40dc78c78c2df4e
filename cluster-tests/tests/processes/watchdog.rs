//! The daemon feeds the watchdog of systemd unless it hangs. A socket of the test stands in for systemd.

use std::{
    fs::File,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Profile, Strace};
use tokio::{net::UnixDatagram, time::timeout};

use crate::WEFT;

/// `WatchdogSec`.
const LIMIT: Duration = Duration::from_secs(2);
const DEADLINE: Duration = Duration::from_secs(60);
const FED: &str = "WATCHDOG=1";

#[tokio::test]
async fn watchdog_is_fed_during_a_join_that_does_not_end() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let systemd = add_watched_node(&mut cluster)?;
    let mut up = cluster[0].up();
    up.args(["--join", "127.0.0.1:1", "--token-file"]);
    up.arg(cluster.place().join("missing"));

    cluster[0].start_as(up)?;

    for _ in 0..3 {
        until_received(&systemd, FED).await?;
    }
    cluster[0].kill().await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and strace"]
async fn watchdog_is_not_fed_while_the_event_loop_or_the_control_api_hangs() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let systemd = add_watched_node(&mut cluster)?;
    cluster.init_at(0).await?;
    until_received(&systemd, "READY=1").await?;
    let parts: [fn(&str) -> bool; 2] = [
        |name| name == "weft-gossip",
        |name| name.starts_with("tokio"),
    ];

    for is_part in parts {
        let blocked = Strace::blocking_threads(&cluster[0], is_part).await?;
        until_received(&systemd, "does not answer").await?;
        let fed = timeout(LIMIT, until_received(&systemd, FED)).await;
        blocked.end().await?;

        ensure!(fed.is_err(), "the watchdog was fed");
        until_received(&systemd, "STATUS=this node is up").await?;
        until_received(&systemd, FED).await?;
    }
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root, mkfs.ext4 and fsfreeze"]
async fn node_with_frozen_disk_and_log_stays_alive_and_is_not_restarted() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let systemd = add_watched_node(&mut cluster)?;
    let data = cluster[0].data_dir();
    let disk = LoopDisk::mount(
        &cluster.place().join("disk"),
        data.parent().context("no parent")?,
    )?;
    std::fs::create_dir(cluster[0].plugin_dir())?;
    cluster[0].set("WEFT_LOG", "debug");
    cluster.init_at(0).await?;
    cluster.join().await?;
    cluster.until_members(2).await?;
    cluster.create_network(0, "app").await?;

    run("fsfreeze", &["--freeze".as_ref(), &disk.0])?;
    // Each request blocks a thread, in the data file or in the log.
    let writes = (0..8).map(async |number| {
        cluster
            .create_endpoint(0, "app", &format!("web{number}"))
            .await
    });
    let _blocked = timeout(LIMIT, futures_util::future::join_all(writes)).await;
    // Makes the thread of the failure detector write to the log.
    cluster[1].kill().await?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    while systemd.try_recv(&mut [0; 256]).is_ok() {}
    for _ in 0..6 {
        until_received(&systemd, FED).await?;
    }
    let members = cluster[1].client().status().await?.members;
    run("fsfreeze", &["--unfreeze".as_ref(), &disk.0])?;

    ensure!(members.down == 0, "{members:?}");
    cluster.stop().await?;
    drop(disk);
    cluster.end().await
}

/// A mounted file system that can be frozen.
struct LoopDisk(PathBuf);

impl LoopDisk {
    fn mount(image: &Path, at: &Path) -> anyhow::Result<Self> {
        File::create(image)?.set_len(64 << 20)?;
        run("mkfs.ext4", &["-q".as_ref(), image])?;
        run("mount", &["-oloop".as_ref(), image, at])?;
        Ok(Self(at.to_owned()))
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _not_frozen = run("fsfreeze", &["--unfreeze".as_ref(), &self.0]);
        let _failed = run("umount", &["--lazy".as_ref(), &self.0]);
    }
}

fn run(program: &str, arguments: &[&Path]) -> anyhow::Result<()> {
    let output = std::process::Command::new(program)
        .args(arguments)
        .output()?;
    ensure!(output.status.success(), "{program}: {output:?}");
    Ok(())
}

/// Adds the first node, and returns the socket that receives its notifications.
fn add_watched_node(cluster: &mut Cluster) -> anyhow::Result<UnixDatagram> {
    let at = cluster.add()?;
    let path = cluster.place().join("notify");
    cluster[at].set("NOTIFY_SOCKET", &path.to_string_lossy());
    cluster[at].set("WATCHDOG_USEC", &LIMIT.as_micros().to_string());
    Ok(UnixDatagram::bind(path)?)
}

async fn until_received(systemd: &UnixDatagram, text: &str) -> anyhow::Result<()> {
    let received = async {
        let mut message = [0; 256];
        loop {
            let length = systemd.recv(&mut message).await?;
            if String::from_utf8_lossy(&message[..length]).contains(text) {
                return Ok(());
            }
        }
    };
    timeout(DEADLINE, received)
        .await
        .with_context(|| format!("no notification with {text:?}"))?
}
