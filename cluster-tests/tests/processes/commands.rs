//! The command line as new operators use it: habits from `docker`, mistakes, and nodes that wait.

use std::{
    ffi::OsStr,
    os::unix::{ffi::OsStrExt, process::CommandExt},
};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Observation, Underlay, run, until};
use nix::sys::signal::Signal;

use crate::{WEFT, plugin_faults::until_shown};

#[tokio::test]
async fn status_shows_what_a_starting_node_waits_for() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 1).await?;
    let (seed, token) = (
        cluster[0].address(),
        cluster[0].client().token().await?.token,
    );
    cluster[0].stop().await?;
    let (at, file) = (cluster.add()?, cluster.place().join("late-token"));
    let mut up = cluster[at].up();
    up.args(["--join", &seed.to_string(), "--token-file"])
        .arg(&file);

    cluster[at].start_as(up)?;

    until_shown(
        &cluster[at],
        "status",
        6,
        "late-token: the file does not exist",
    )
    .await?;
    std::fs::write(&file, token)?;
    until_shown(
        &cluster[at],
        "status",
        6,
        &format!("joining through {seed}: "),
    )
    .await?;
    let waiting = run(
        {
            let mut it = cluster[at].weft();
            it.args(["network", "ls"]);
            it.into()
        },
        b"",
    );
    let (listed, started) = tokio::join!(waiting, async {
        tokio::time::sleep(std::time::Duration::from_secs(6)).await;
        cluster[0].start()
    });
    let listed = started.and(listed)?;
    listed.done()?;
    ensure!(
        listed
            .stderr
            .contains("waiting for the daemon: the node is starting: joining"),
        "{listed:?}"
    );
    cluster.end().await
}

#[tokio::test]
async fn habits_of_docker_users_are_accepted() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let node = &cluster[0];
    let done = async |line: &str| anyhow::Ok(node.run_line(line).await?.done()?.to_owned());

    done("network create app --opt mtu=1400 --subnet 10.7.0.0/24").await?;
    done("network create second -o com.example.flag").await?;
    ensure!(
        done("endpoint create app web --ip 10.7.0.9")
            .await?
            .contains("10.7.0.9")
    );
    done("endpoint create app db").await?;
    let ids = done("endpoint ls -q").await?;
    let short: Vec<&str> = ids.lines().map(|id| &id[..12]).collect();
    let inspected = done(&format!("endpoint inspect app {}", short.join(" "))).await?;
    ensure!(
        inspected.contains("web") && inspected.contains("db"),
        "{inspected}"
    );
    done(&format!("endpoint remove app {}", short.join(" "))).await?;
    let own = done("node ls -q").await?;
    assert_eq!(
        done(&format!("node inspect self {}", &own[..8]))
            .await?
            .matches(own.trim())
            .count(),
        2
    );
    assert_eq!(done("network ls -q").await?, "1\n2\n");
    let removed = node.run_line("network delete app missing second").await?;

    assert_eq!(
        (removed.code, removed.stdout.lines().count()),
        (Some(4), 2),
        "{removed:?}"
    );
    assert_eq!(done("network ls -q").await?, "");
    let reserved = node.run_line("network create bridge").await?;
    ensure!(
        reserved
            .stderr
            .contains("warning: Docker has a network bridge"),
        "{reserved:?}"
    );
    let manual = done(&format!("--json man {}/man", cluster.place().display())).await?;
    ensure!(manual.contains("directory"));
    for (line, hint) in [
        ("join 10.1.0.1", "weft up --join"),
        ("stop", "systemctl stop weft"),
        ("logs", "journalctl"),
        ("info", "weft status"),
        ("setup docker", "weft docker setup"),
        ("network ls -o json", "--json"),
        ("network create third -o json", "--json"),
    ] {
        let mut typed = node.weft();
        typed.arg0("weft").args(line.split(' '));
        let refused = run(typed.into(), b"").await?;
        ensure!(
            refused.code == Some(2) && refused.stderr.contains(hint),
            "{refused:?}"
        );
    }
    cluster.end().await
}

#[tokio::test]
async fn bad_arguments_give_short_errors_without_secrets_or_control_characters()
-> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    cluster.create_network(0, "app").await?;
    let token = cluster[0].client().token().await?.token;
    let long = "a".repeat(70_000);
    let values = [
        &b"caf\xe9"[..],
        b"",
        long.as_bytes(),
        b"a\n\x1b]0;title\x07",
        token.as_bytes(),
    ];
    let lines = [
        "?",
        "network inspect ?",
        "network rm ?",
        "network create ?",
        "network create x --driver ?",
        "endpoint rm app ?",
        "endpoint join app web --netns ?",
        "table get app ? k",
        "table get app t ?",
        "driver inspect ?",
        "plugin inspect ?",
        "node rm ?",
        "node label ?",
        "--socket ? status",
        "bench show ?",
        "up --listen ?",
    ];

    for (line, value) in lines
        .iter()
        .flat_map(|line| values.map(|value| (line, value)))
    {
        let mut command = cluster[0].weft();
        command.args(line.split(' ').map(|word| {
            if word == "?" {
                OsStr::from_bytes(value)
            } else {
                word.as_ref()
            }
        }));
        // On a terminal, escape sequences are not removed.
        command.env_remove("NO_COLOR").env("CLICOLOR_FORCE", "1");
        let refused = run(command.into(), b"").await?;

        let text = &refused.stderr;
        let is_clean = text.len() < 4_000
            && !text.contains("\x1b]")
            && !text.contains(&token[token.len() - 16..]);
        ensure!(
            matches!(refused.code, Some(1..=4)) && is_clean,
            "{line}: {:?} {text:.500}",
            refused.code
        );
        ensure!(
            !text.contains("Invalid URL") && !text.contains("no route"),
            "{line}: {text}"
        );
    }
    cluster.end().await
}

#[tokio::test]
async fn isolated_node_reports_true_reasons_and_logs_names() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 3).await?;
    cluster.create_network(0, "app").await?;
    until("three nodes vote", async || {
        let voters = cluster[0].client().status().await?.raft.voters;
        Ok(Observation::when(voters.len() == 3, || {
            format!("{voters:?}")
        }))
    })
    .await?;
    let node = &cluster[0];

    for at in [1, 2] {
        cluster[at].signal(Signal::SIGSTOP)?;
    }

    until_shown(node, "status", 0, "2 down").await?;
    until_shown(
        node,
        "status",
        0,
        "none: networks and registered members cannot be changed",
    )
    .await?;
    let status = node.run_line("status").await?;
    ensure!(!status.stdout.contains("raft       leader"), "{status:?}");
    node.run_line("leave")
        .await?
        .refused(5, &["the others are down or unreachable"])?;
    let refused = node.run_line("endpoint create app web").await?;
    ensure!(
        refused.code == Some(6) && !refused.stderr.contains("restarted"),
        "{refused:?}"
    );
    let members = node.run_line("members").await?;
    ensure!(
        !members
            .stdout
            .lines()
            .any(|line| line.contains("down") && line.contains('%')),
        "{members:?}"
    );
    let log = node.logged();
    ensure!(
        log.contains("member is down node=n2") && log.contains("step=add learner n"),
        "{log}"
    );
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn subnet_of_the_host_causes_a_warning_and_namespaces_have_names() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 1).await?;
    let sandbox = cluster.underlay()?.host(1).path();
    let name = sandbox.file_name().unwrap().to_str().unwrap();

    let created = cluster[0]
        .run_line("network create lan --subnet 192.0.2.0/25")
        .await?;
    cluster[0]
        .run_line("network create app -o encrypted")
        .await?
        .done()?;
    let joined = cluster[0]
        .run_line(&format!("endpoint create app web --join --netns {name}"))
        .await?;

    ensure!(
        created.code == Some(0) && created.stderr.contains("overlaps the route of this host"),
        "{created:?}"
    );
    joined.done()?;
    ensure!(
        cluster[0]
            .client()
            .network("app")
            .await?
            .encryption
            .is_some()
    );
    cluster.end().await
}
