//! A container of `ctr`, and the calls of `nerdctl`, with the configuration of `weft cni install`.

use std::{path::Path, process::Command};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Underlay, run};

use super::{WEFT, endpoint};

const SCRIPT: &str = include_str!("containerd.sh");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, containerd and the CNI plugins"]
async fn containerd_container_reaches_other_hosts_and_the_outside() -> anyhow::Result<()> {
    let has_plugins = ["/usr/lib/cni/bridge", "/usr/libexec/cni/bridge"]
        .iter()
        .any(|plugin| Path::new(plugin).exists());
    anyhow::ensure!(
        has_plugins,
        "the package containernetworking-plugins is missing"
    );
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    cluster.create_network(0, "app").await?;
    let (sandbox, there) = endpoint(&cluster, 1, "there").await?;
    // A host without a route to the container.
    let outside = cluster.underlay()?.address(1).to_string();
    let directory = tempfile::tempdir()?;

    let mut script = Command::new("nsenter");
    script
        .env("WEFT_SOCKET", cluster[0].client().socket())
        .arg(format!(
            "--net={}",
            cluster.underlay()?.host(0).path().display()
        ))
        .args(["unshare", "--mount", "sh", "-ec", SCRIPT, "containerd.sh"])
        .args([directory.path(), Path::new(WEFT)])
        .args([&there, &outside]);
    let ran = run(script.into(), b"").await?;
    let output = ran.done()?;

    for expected in [&there, &outside] {
        ensure!(output.contains(&format!("reached {expected}")), "{ran:?}");
    }
    for expected in [
        "eth0    inet 10.0.0.",
        "uplink0    inet 172.30.",
        "listed shop ",
        "page of shop",
        "CNI plugin bridge of the uplink",
        "rules left: 0",
        "internal: 0 uplinks",
        &format!("there is {there}"),
    ] {
        ensure!(output.contains(expected), "{ran:?}");
    }
    ensure!(
        !output.lines().any(|line| line.starts_with("172.30.")),
        "{ran:?}"
    );
    let left = cluster[0].client().endpoints(Some("app")).await?;
    ensure!(
        left.len() == 1,
        "the container's endpoint remains: {left:?}"
    );
    drop(sandbox);
    cluster.end().await
}
