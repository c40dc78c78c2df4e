//! Rejected requests: one clear error line, the correct exit code, and no lost data.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Node, Observation, Profile, run, until_within};
use serde_json::Value;

use crate::WEFT;

#[tokio::test]
async fn commands_report_a_missing_daemon() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;

    for command in [
        &["status"][..],
        &["members"],
        &["network", "ls"],
        &["leave"],
    ] {
        let refused = cluster[at].run(command).await?;
        refused.refused(3, &["no weft daemon answers", "weft up"])?;
    }
    let in_json = cluster[at].run(&["--json", "status"]).await?;
    let reported: Value = serde_json::from_str(&in_json.stderr)?;
    assert_eq!(in_json.code, Some(3));
    assert_eq!(reported["error"]["code"], "no_daemon");
    let alone = run(cluster[at].up().into(), b"").await?;
    alone.refused(2, &["does not belong to a cluster yet", "--init", "--join"])?;
    cluster.end().await
}

#[tokio::test]
async fn existing_and_missing_objects_have_different_errors() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 2).await?;
    cluster.create_network(0, "app").await?;
    cluster.create_endpoint(0, "app", "web").await?;
    let cases: [(&[&str], i32, &str); 13] = [
        (&["network", "create", "app"], 5, "app exists"),
        (&["network", "inspect", "none"], 4, "no network none"),
        (&["network", "rm", "none"], 4, "no network none"),
        (&["network", "rm", "app"], 5, "in use"),
        (&["network", "create", "x", "--driver", "none"], 4, "none"),
        (
            &["network", "create", "x", "-o", "vxlan-port=4790"],
            2,
            "did you mean vxlan_port?",
        ),
        (
            &["network", "create", "x", "--subnet", "10.0.0.0/25"],
            5,
            "10.0.0.0/2",
        ),
        (&["endpoint", "create", "none", "web"], 4, "no network none"),
        (&["endpoint", "create", "app", "web"], 5, "web"),
        (&["endpoint", "join", "app", "none"], 4, "no endpoint none"),
        (
            &["table", "get", "app", "services", "none"],
            4,
            "no entry with this key",
        ),
        (
            &["table", "rm", "app", "services", "none"],
            4,
            "no entry with this key",
        ),
        (
            &["table", "put", "app", "overlay_peers", "k", "v"],
            2,
            "overlay_peers",
        ),
    ];

    for asked in [0, 1] {
        for (command, code, reported) in cases {
            let elsewhere = asked == 1 && command[..2] == ["endpoint", "create"];
            if elsewhere && command[2] == "app" {
                // Endpoint names are unique only on their node.
                continue;
            }
            cluster[asked]
                .run(command)
                .await?
                .refused(code, &[reported])?;
        }
    }
    cluster[0]
        .run(&["table", "put", "app", "services", "web", "80"])
        .await?
        .done()?;
    let foreign = cluster[0].run(&["table", "put", "app", "services", "web", "81", "--create"]);
    foreign.await?.refused(5, &["exists already"])?;
    cluster.end().await
}

#[tokio::test]
async fn endpoint_that_cannot_join_is_removed_by_the_command_that_created_it() -> anyhow::Result<()>
{
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    cluster.create_network(0, "app").await?;
    let create = ["endpoint", "create", "app", "web", "--join"];
    let nowhere = ["--netns", "/run/netns/none"];

    let refused = cluster[0].run(&[&create[..], &nowhere].concat()).await?;

    ensure!(refused.code != Some(0), "{refused:?}");
    let left = cluster[0].client().endpoints(Some("app")).await?;
    ensure!(left.is_empty(), "{left:?}");
    cluster.end().await
}

#[tokio::test]
async fn refused_connection_to_a_seed_is_logged_at_once_and_only_once() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    let token = cluster[0].client().token().await?.token;
    let seed = cluster[0].address().to_string();
    cluster[0].kill().await?;
    let at = cluster.add()?;
    let mut up = cluster[at].up();
    up.args(["--join", &seed]).env("WEFT_TOKEN", token);

    cluster[at].start_as(up)?;

    let reported = |node: &Node| node.logged().matches("Connection refused").count();
    let soon = Duration::from_secs(5);
    until_within(soon, "the refused connection is logged", async || {
        Ok(Observation::when(reported(&cluster[at]) > 0, || {
            cluster[at].logged()
        }))
    })
    .await?;
    // It is retried several times a second at first.
    tokio::time::sleep(Duration::from_secs(1)).await;
    ensure!(reported(&cluster[at]) == 1, "{}", cluster[at].logged());
    cluster[0].start()?;
    cluster[at].until_ready().await?;
    cluster.end().await
}

#[tokio::test]
async fn too_long_key_or_value_is_rejected_without_data_loss() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    cluster.create_network(0, "app").await?;
    let (key, long_key) = ("k".repeat(256), "k".repeat(257));
    let (value, long_value) = (vec![b'v'; 64 * 1024], vec![b'v'; 64 * 1024 + 1]);
    let node = &cluster[0];

    node.run_with(&["table", "put", "app", "t", &key, "-"], &value)
        .await?
        .done()?;
    let refused = node
        .run(&["table", "put", "app", "t", &long_key, "v"])
        .await?;
    refused.refused(2, &["256"])?;
    let refused = node
        .run_with(&["table", "put", "app", "t", &key, "-"], &long_value)
        .await?;
    refused.refused(2, &["65536"])?;
    let refused = node.run(&["table", "put", "app", "t", "", "v"]).await?;
    assert_ne!(refused.code, Some(101), "{}", refused.stderr);
    let refused = node.run(&["table", "get", "app", "t", &long_key]).await?;
    refused.refused(2, &["256"])?;

    let kept = node.run(&["table", "get", "app", "t", &key]).await?;
    assert_eq!(kept.done()?.as_bytes(), value);
    node.run(&["table", "put", "app", "t", "empty", ""])
        .await?
        .done()?;
    assert_eq!(
        node.run(&["table", "get", "app", "t", "empty"])
            .await?
            .done()?,
        ""
    );
    cluster.end().await
}

#[tokio::test]
async fn rejected_join_reports_the_reason() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;
    let token = cluster[0].client().token().await?.token;
    let seed = cluster[1].address().to_string();
    let at = cluster.add()?;
    let up = |cluster: &Cluster, token: &str, name: &str| {
        let mut up = cluster[at].up_as(name);
        up.args(["--log", "error", "--join", &seed]);
        up.env("WEFT_TOKEN", token);
        up
    };
    let other = |from: usize, len: usize| {
        let (before, after) = token.split_at(from);
        format!("{before}{}{}", "0".repeat(len), &after[len..])
    };
    let (digest, secret) = ("weft-1-".len(), token.len() - 32);

    let cases = [
        (
            other(secret, 32),
            "n3",
            1,
            "the token is not valid for this cluster",
        ),
        (
            other(digest, 64),
            "n3",
            1,
            "does not belong to the cluster of the token",
        ),
        ("weft-1-abc".to_owned(), "n3", 2, "token"),
        (token.clone(), "n2", 5, "already named n2"),
    ];
    for (token, name, code, reported) in cases {
        let refused = run(up(&cluster, &token, name).into(), b"").await?;
        refused.refused(code, &[reported])?;
        assert!(!refused.stderr.contains(&token), "{}", refused.stderr);
    }
    // The log of the seed node contains the reasons too.
    let logged = cluster[1].logged();
    for line in [
        "join request rejected",
        "the token is not valid for this cluster",
        "already named n2",
        "it rejects this node's certificate",
    ] {
        assert!(logged.contains(line), "{line}: {logged}");
    }
    let rotated = cluster[1].client().token_rotate().await?.token;
    let refused = run(up(&cluster, &token, "n3").into(), b"").await?;
    refused.refused(1, &["the token is not valid for this cluster"])?;
    let welcome = up(&cluster, &rotated, "n3");
    cluster[at].start_as(welcome)?;
    cluster[at].until_ready().await?;
    cluster.until_members(3).await?;
    cluster.end().await
}

#[tokio::test]
async fn copied_data_directory_of_a_running_node_is_rejected() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;
    cluster.create_network(0, "app").await?;
    let copy = cluster.add()?;
    cluster[1].stop().await?;
    copy_files(&cluster[1].data_dir(), &cluster[copy].data_dir())?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    cluster.until_members(2).await?;

    let mut up = cluster[copy].up();
    up.args([
        "--log",
        "error",
        "--join",
        &cluster[0].address().to_string(),
    ]);
    let refused = run(up.into(), b"").await?;

    assert_eq!(refused.code, Some(5), "{}", refused.stderr);
    assert!(refused.stderr.contains("copied"), "{}", refused.stderr);
    cluster.until_members(2).await?;
    cluster[1]
        .run(&["table", "put", "app", "t", "k", "v"])
        .await?
        .done()?;
    cluster.end().await
}

#[tokio::test]
async fn address_or_path_in_use_is_reported() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    let at = cluster.add()?;
    let taken = cluster[0].address();
    let found = |command: &mut Command| {
        command.args(["--log", "error", "--init"]);
    };

    let mut port = cluster[at].weft();
    port.args(["up", "--listen", &taken.to_string(), "--data-dir"]);
    port.arg(cluster[at].data_dir());
    found(&mut port);
    run(port.into(), b"")
        .await?
        .refused(5, &[&taken.to_string(), "in use"])?;
    let mut data = cluster[at].weft();
    data.args(["up", "--listen", "127.0.0.1:0", "--data-dir"]);
    data.arg(cluster[0].data_dir());
    found(&mut data);
    run(data.into(), b"")
        .await?
        .refused(5, &["another weft daemon"])?;
    let mut socket = cluster[0].weft();
    socket.args(["up", "--listen", "127.0.0.1:0", "--data-dir"]);
    socket.arg(cluster[at].data_dir());
    found(&mut socket);
    run(socket.into(), b"").await?.refused(5, &["sock"])?;

    // None of these attempts has initialised a cluster.
    let unfounded = run(cluster[at].up().into(), b"").await?;
    unfounded.refused(2, &["does not belong to a cluster yet"])?;
    cluster[0].run(&["status", "--check"]).await?.done()?;
    cluster.end().await
}

#[tokio::test]
async fn data_directory_that_is_a_file_is_reported() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    let file = cluster[at].data_dir();
    fs::write(&file, "text")?;

    for directory in [file.clone(), file.join("below")] {
        let mut up = cluster[at].weft();
        up.args(["up", "--init", "--listen", "127.0.0.1:0", "--data-dir"]);
        up.arg(directory);
        let cause = format!("{} is not a directory", file.display());
        run(up.into(), b"").await?.refused(1, &[&cause])?;
    }

    assert_eq!(fs::read(&file)?, b"text");
    cluster.end().await
}

#[tokio::test]
async fn damaged_or_foreign_data_file_is_reported_and_not_changed() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    let file = cluster[at].data_dir().join("weft.redb");
    fs::create_dir(cluster[at].data_dir())?;

    let foreign: [&[u8]; 3] = [b"x", b"SQLite format 3\0", &[0xa5; 100_000]];
    for bytes in foreign {
        fs::write(&file, bytes)?;
        let mut up = cluster[at].up();
        up.args(["--log", "error", "--init"]);
        let refused = run(up.into(), b"").await?;
        refused.refused(1, &["weft.redb", "not a weft data file"])?;
        assert_eq!(fs::read(&file)?, bytes);
    }
    fs::remove_file(&file)?;
    let mut up = cluster[at].up();
    up.arg("--init");
    cluster[at].start_as(up)?;
    cluster[at].until_ready().await?;
    cluster[at].stop().await?;
    let whole = fs::read(&file)?;
    let mut torn = whole.clone();
    torn[4096..].fill(0xff);
    let truncated = whole[..whole.len() / 3].to_vec();
    for bytes in [torn, truncated] {
        fs::write(&file, &bytes)?;
        let mut up = cluster[at].up();
        up.args(["--log", "error", "--init"]);
        let refused = run(up.into(), b"").await?;
        refused.refused(1, &["weft.redb", "damaged", "move it away"])?;
    }
    fs::write(&file, whole)?;
    cluster[at].start()?;
    cluster[at].until_ready().await?;
    cluster.end().await
}

fn copy_files(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}

#[tokio::test]
async fn missing_kernel_capabilities_are_reported() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    let mut up = up_without_privileges(&cluster[at]);
    up.args(["--dataplane", "kernel", "--log", "error"]);

    let refused = run(up.into(), b"").await?;

    refused.refused(
        1,
        &["the kernel data plane is not available", "CAP_SYS_ADMIN"],
    )?;
    cluster.end().await
}

#[tokio::test]
async fn node_without_a_data_plane_fails_its_health_check() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let at = cluster.add()?;
    let up = up_without_privileges(&cluster[at]);
    cluster[at].start_as(up)?;
    cluster[at].until_ready().await?;
    cluster.until_leader().await?;

    let checked = cluster[at].run(&["status", "--check"]).await?;
    let shown: Value = cluster[at].run(&["--json", "status"]).await?.json()?;
    cluster[at].stop().await?;
    let mut up = up_without_privileges(&cluster[at]);
    up.args(["--dataplane", "none"]);
    cluster[at].start_as(up)?;
    cluster[at].until_ready().await?;
    cluster.until_leader().await?;
    let disabled = cluster[at].run(&["status", "--check"]).await?;

    ensure!(checked.code == Some(6), "{checked:?}");
    ensure!(checked.stdout.contains("CAP_SYS_ADMIN"), "{checked:?}");
    assert_eq!(shown["dataplane"]["state"], "unavailable");
    disabled.done()?;
    cluster.end().await
}

/// Returns the command that founds a cluster as root without the rights that a data plane needs, or as a user who has none.
fn up_without_privileges(node: &Node) -> Command {
    let weft = node.weft();
    let mut up = Command::new("setpriv");
    up.args(["--bounding-set=-net_admin,-sys_admin", "--inh-caps=-all"]);
    up.arg(weft.get_program()).args(weft.get_args());
    up.args(["up", "--init", "--listen", &node.address().to_string()]);
    up.arg("--data-dir").arg(node.data_dir());
    for (name, value) in weft.get_envs() {
        match value {
            Some(value) => up.env(name, value),
            None => up.env_remove(name),
        };
    }
    up
}
