//! A host with Podman and a host with Docker in one network. Needs the root file system of `.ci/engines`, which has both.

use std::fs;

use anyhow::ensure;
use cluster_tests::cluster::{Engines, IMAGE};

use super::{WEFT, until_driver};

/// Prepares Podman on a host whose directory is the first argument, and runs a container that contacts the second one by name.
const SCRIPT: &str = include_str!("podman.sh");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, Docker and Podman"]
async fn docker_and_podman_containers_share_a_network() -> anyhow::Result<()> {
    let has_root = std::env::var_os("WEFT_ENGINE_ROOT").is_some();
    ensure!(
        has_root,
        "set WEFT_ENGINE_ROOT to the output of `.ci/engines trixie`"
    );
    let mut engines = Engines::start(WEFT, 2).await?;
    engines.start_weft().await?;
    let [docker, podman] = engines.hosts() else {
        anyhow::bail!("there must be two hosts")
    };
    docker.weft(&["network", "create", "app"]).await?.done()?;
    until_driver(docker, "app", "weft").await?;
    let options = ["run", "--detach", "--network", "app", "--name", "web"];
    let command = [IMAGE, "httpd", "-f", "-h", "/www"];
    docker
        .docker(&[&options[..], &command].concat())
        .await?
        .done()?;
    let root = podman.directory().join("web/bin");
    fs::create_dir_all(&root)?;
    fs::copy("/bin/busybox", root.join("busybox"))?;

    let page = podman.shell(SCRIPT, &[("PROGRAM", WEFT)]).await?;

    ensure!(page == "hello from web\n", "{page}");
    engines.end()
}
