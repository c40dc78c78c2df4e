//! Containers of systemd-nspawn and LXC, which use the network namespace of an endpoint.

use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Underlay, run};

use super::{WEFT, endpoint, require};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, systemd-nspawn and LXC"]
async fn nspawn_and_lxc_containers_reach_other_hosts() -> anyhow::Result<()> {
    require(&["systemd-nspawn", "lxc-execute"])?;
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    cluster.create_network(0, "app").await?;
    let (sandbox, there) = endpoint(&cluster, 1, "there").await?;
    let (own, _address) = endpoint(&cluster, 0, "web").await?;
    let directory = tempfile::tempdir()?;
    let root = directory.path().join("root");
    fill(&root)?;
    let (root, namespace) = (root.display(), own.path());
    let namespace = namespace.display();

    let mut nspawn = Command::new("systemd-nspawn");
    nspawn.args(["--quiet", "--register=no", "--keep-unit"]);
    nspawn.arg(format!("--directory={root}"));
    nspawn.arg(format!("--network-namespace-path={namespace}"));
    let configuration = directory.path().join("lxc.conf");
    let options = format!("lxc.rootfs.path = dir:{root}\nlxc.namespace.share.net = {namespace}\n");
    fs::write(&configuration, options)?;
    let mut lxc = Command::new("lxc-execute");
    lxc.args(["--name", "weft-test", "--rcfile"]);
    lxc.arg(configuration).arg("--");

    for mut container in [nspawn, lxc] {
        container.args(["/bin/ping", "-c", "1", "-W", "5", &there]);
        let ran = run(container.into(), b"").await?;
        ensure!(ran.done()?.contains("1 packets received"), "{ran:?}");
    }
    drop((own, sandbox));
    cluster.end().await
}

/// Creates a root file system with `ping`.
fn fill(root: &Path) -> anyhow::Result<()> {
    for name in ["bin", "dev", "etc", "proc", "run", "sys", "tmp", "usr"] {
        fs::create_dir_all(root.join(name))?;
    }
    fs::write(root.join("etc/os-release"), "")?;
    fs::copy("/bin/busybox", root.join("bin/busybox"))?;
    symlink("busybox", root.join("bin/ping"))?;
    Ok(())
}
