//! Containers of Podman 5, in the root file system that `.ci/engines` creates.

use std::{path::Path, process::Command};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Underlay, run};

use super::{WEFT, endpoint};

const SCRIPT: &str = include_str!("podman.sh");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and Podman"]
async fn podman_containers_use_a_network_of_the_cluster() -> anyhow::Result<()> {
    let root = std::env::var_os("WEFT_PODMAN_ROOT");
    let root = root.context("set WEFT_PODMAN_ROOT to the output of `.ci/engines trixie`")?;
    // Podman runs on the third host, with a node of its own: both need the same directory of network namespaces.
    let underlay = Underlay::create(3)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    cluster.create_network(0, "app").await?;
    let (sandbox, there) = endpoint(&cluster, 1, "there").await?;
    let underlay = cluster.underlay()?;
    let address = |host| underlay.address(host).to_string();
    let seed = cluster[0].client().status().await?.address.to_string();
    let token = cluster[0].client().token().await?.token;
    let directory = tempfile::tempdir()?;

    let mut script = Command::new("nsenter");
    script
        .arg(format!("--net={}", underlay.host(2).path().display()))
        .args(["unshare", "--mount", "sh", "-ec", SCRIPT, "podman.sh"])
        .args([Path::new(&root), directory.path(), Path::new(WEFT)])
        .args([&address(2), &seed, &token])
        .args([&there, &address(1)]);
    let ran = run(script.into(), b"").await?;
    let output = ran.done()?;

    for expected in [
        "\"name\": \"web\"",
        "\"mac\": \"02:00:00:00:00:99\"",
        "inspect 10.0.0.99",
        "web is 10.0.0.99",
        "www is 10.0.0.99",
        &format!("there is {there}"),
        "host is 10.0.0.99",
        "local is 10.89.",
        "1 name server",
        &format!("PING there ({there})"),
        "reached 10.0.0.99",
        &format!("reached {there}"),
        &format!("reached {}", address(1)),
    ] {
        ensure!(output.contains(expected), "{expected}: {ran:?}");
    }
    let last = output.lines().last().unwrap_or_default();
    ensure!(last.starts_with("there "), "endpoints remain: {ran:?}");
    drop(sandbox);
    cluster.end().await
}
