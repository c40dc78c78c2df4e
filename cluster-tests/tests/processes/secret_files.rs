//! Commands that write secrets replace no other file, and a bundle has no values of the user.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, CommandOutput, run};
use tokio::process::Command;

use crate::WEFT;

#[tokio::test]
async fn backup_replaces_only_a_backup_and_streams_with_a_dash() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let file = |name| cluster.place().join(name);
    fs::write(file("notes"), "mine")?;
    fs::write(file("empty"), "")?;
    symlink("notes", file("link"))?;
    symlink("empty", file("stream"))?;

    for name in ["notes", "link", "stream", "."] {
        let refused = shell(&cluster, &format!("weft cluster backup {name}")).await?;
        refused.refused(2, &[name])?;
    }
    for name in ["notes", "-"] {
        for command in ["init", "up --init --listen 127.0.0.1:0 --dataplane none"] {
            let init = format!("weft {command} --data-dir new --token-file {name}");
            shell(&cluster, &init).await?.refused(2, &[name])?;
        }
    }
    let refresh = "weft cluster backup empty; weft cluster backup empty";
    shell(&cluster, refresh).await?.done()?;
    let pipe = "weft cluster backup - | weft cluster restore - --data-dir restored --yes";
    shell(&cluster, pipe).await?.done()?;

    assert_eq!(fs::read_to_string(file("link"))?, "mine");
    assert!(fs::read(file("empty"))?.starts_with(b"weft backup"));
    assert_eq!(
        file("empty").metadata()?.permissions().mode() & 0o777,
        0o600
    );
    assert!(!file("-").exists());
    cluster.end().await
}

#[tokio::test]
async fn bundle_has_no_values_of_options_and_labels() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let configure = "weft network create app --option org.example.key=hush1 --option mtu=1333
        weft node label rack=hush2; weft node label rack=hush3 zone=hush4";
    shell(&cluster, configure).await?.done()?;
    // The node of the test logs to a file.
    let journal = cluster.place().join("journalctl");
    fs::write(cluster.place().join("journal"), cluster[0].logged())?;
    fs::write(&journal, "#!/bin/sh\ncat journal\n")?;
    fs::set_permissions(journal, Permissions::from_mode(0o755))?;

    let bundle = shell(&cluster, "weft debug bundle - | tar -xzO").await?;

    let content = bundle.done()?;
    for kept in [
        "org.example.key",
        "1333",
        "rack",
        "labels of this node changed",
    ] {
        ensure!(content.contains(kept), "the bundle lacks {kept}");
    }
    let leaked: Vec<&str> = content
        .lines()
        .filter(|line| line.contains("hush"))
        .collect();
    ensure!(leaked.is_empty(), "{leaked:?}");
    cluster.end().await
}

/// Runs a script in the directory of the cluster, with `weft` as a client of its first node.
async fn shell(cluster: &Cluster, script: &str) -> anyhow::Result<CommandOutput> {
    let mut command = Command::new("sh");
    let script = format!("PATH=$PWD:$PATH; weft() {{ \"$0\" \"$@\"; }}\n{script}");
    command.args(["-ec", &script]).arg(WEFT);
    command.env("WEFT_SOCKET", cluster[0].client().socket());
    command.current_dir(cluster.place());
    run(command, b"").await
}
