//! Daemons that form their cluster from a secret.

use std::{fs, net::SocketAddr, process::Command, time::SystemTime};

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Node, Observation, Profile, Release, run, until};
use nix::sys::signal::Signal;
use weft::store::{NodeIdentity, Store};

use crate::{WEFT, tables::succeed};

pub(crate) const OLD: &str = cluster_tests::cluster::SECRET;
pub(crate) const NEW: &str = "5d19c7e3a80b46f2d97e1c53b8a4602fe7d3914ac05b8e6f27a1d9c4e0836b75";
/// All nodes have the same seeds before any of them runs. Each cluster has loopback addresses of its own.
const PORT: u16 = 19_338;

#[tokio::test]
async fn replicas_start_at_once_and_again_after_all_were_killed() -> anyhow::Result<()> {
    let mut cluster = replicas(5)?;

    for _ in 0..2 {
        for at in 0..5 {
            cluster[at].set("WEFT_EPHEMERAL", "true");
            cluster[at].start()?;
        }
        for at in 0..5 {
            cluster[at].until_ready().await?;
            succeed(&cluster[at], &format!("table put _cluster t {at} v")).await?;
        }

        until_entries(&cluster, 5).await?;
        assert_eq!(cluster[0].client().members().await?.len(), 5);
        assert!(!cluster[0].data_dir().exists());
        cluster[4].stop().await?;
        cluster
            .until_on(&[0], "the node has left", async |node| {
                let members = node.client().members().await?;
                Ok(Observation::when(members.len() == 4, || {
                    format!("{members:?}")
                }))
            })
            .await?;
        for at in 0..4 {
            cluster[at].kill().await?;
        }
    }
    cluster.end().await
}

#[tokio::test]
async fn cluster_without_an_allocator_is_healthy_and_refuses_what_needs_one() -> anyhow::Result<()>
{
    let mut cluster = replicas(2)?;
    let printed = cluster[0].run(&["secret"]).await?;
    let secret = printed.done()?.trim();
    let file = cluster.place().join("secret");
    fs::write(&file, format!("\u{feff} {secret} \r\n"))?;
    for at in 0..2 {
        cluster[at].unset("WEFT_SECRET");
        cluster[at].set("WEFT_SECRET_FILE", &file.to_string_lossy());
        cluster[at].set("WEFT_LOG", "trace");
        cluster[at].start()?;
    }
    until_entries(&cluster, 0).await?;
    let node = &cluster[0];

    for line in [
        "status --all --check",
        "network ls",
        "endpoint ls",
        "service ls",
        "ipam status",
        "keys ls",
        "table put _cluster t k v --wait",
        "debug verify",
        "bench convergence --count 3",
    ] {
        let ran = node.run_line(line).await?;
        assert!(
            !(ran.done()?.to_owned() + &ran.stderr).contains("no leader"),
            "{line}"
        );
    }
    assert!(
        node.run_line("status --check")
            .await?
            .done()?
            .contains("allocator  none")
    );
    let checked = node.run_line("doctor").await?.stdout;
    assert!(checked.contains("the cluster has no allocator") && !checked.contains("no leader"));
    node.client().healthy().await?;
    let metrics = node.client().metrics().await?;
    assert!(metrics.contains("\nweft_has_allocator 0") && !metrics.contains("\nweft_has_leader"));
    for line in [
        "network create app",
        "network ls --confirmed",
        "cluster voters",
        "cluster backup -",
        "bench endpoints",
    ] {
        node.run_line(line)
            .await?
            .refused(6, &["has no allocator"])?;
    }
    for line in [
        "token",
        "keys rotate",
        "cluster rotate-ca",
        "node rm n2",
        "node add 127.0.0.1:1",
    ] {
        node.run_line(line)
            .await?
            .refused(6, &["replace the secret"])?;
    }
    for line in ["endpoint create app web", "table ls app"] {
        node.run_line(line)
            .await?
            .refused(4, &["has no allocator"])?;
    }
    let bundle = cluster.place().join("bundle.tar.gz");
    node.run(&["debug", "bundle", &bundle.to_string_lossy()])
        .await?
        .done()?;
    let bundle = Command::new("gzip").arg("-dc").arg(bundle).output()?.stdout;
    let data = fs::read(node.data_dir().join("weft.redb"))?;
    assert!(!bundle.is_empty());
    for bytes in [bundle, data, node.logged().into_bytes()] {
        assert!(!String::from_utf8_lossy(&bytes).contains(&secret[..16]));
    }
    succeed(node, "leave").await?;
    assert!(cluster[0].until_ended().await?.success());
    until_entries(&cluster, 0).await?;
    cluster.end().await
}

#[tokio::test]
async fn secret_is_replaced_without_an_outage_and_the_old_one_stays_out() -> anyhow::Result<()> {
    let mut cluster = replicas(3)?;
    for at in 0..2 {
        cluster[at].start()?;
    }
    for at in 0..2 {
        cluster[at].until_ready().await?;
        succeed(&cluster[at], &format!("table put _cluster t {at} v")).await?;
    }

    replace_secret(&mut cluster, async |node, at| {
        assert_eq!(node.client().entries("_cluster", "t").await?.len(), 2);
        let put = format!("table put _cluster t {at} w --wait --min-nodes 1");
        succeed(node, &put).await.map(drop)
    })
    .await?;

    cluster[2].start()?;
    until_fault(&cluster[2], "has another secret").await?;
    assert!(cluster[2].run_line("status --check").await?.done().is_err());
    until_fault(&cluster[0], "has another secret").await?;
    succeed(&cluster[0], "status --check").await?;
    assert_eq!(cluster[0].client().status().await?.members.alive, 2);
    cluster.end().await
}

#[tokio::test]
async fn node_that_was_cut_off_returns_with_its_id_and_its_deletions() -> anyhow::Result<()> {
    let mut cluster = replicas(2)?;
    for at in 0..2 {
        cluster[at].set("WEFT_EPHEMERAL", "true");
        cluster[at].start()?;
    }
    for at in 0..2 {
        cluster[at].until_ready().await?;
        succeed(
            &cluster[at],
            &format!("table put _cluster t {at} v --wait --min-nodes 1"),
        )
        .await?;
    }
    let id = cluster[1].id().await?;

    cluster[1].signal(Signal::SIGSTOP)?;
    until("the entry of the paused node is hidden", async || {
        let entries = cluster[0].client().entries("_cluster", "t").await?;
        Ok(Observation::when(entries.len() == 1, String::new))
    })
    .await?;
    succeed(&cluster[0], "table rm _cluster t 0").await?;
    cluster[1].signal(Signal::SIGCONT)?;

    until_entries(&cluster, 1).await?;
    assert_eq!(
        cluster[0].client().entries("_cluster", "t").await?[0].owner,
        id
    );
    cluster.end().await
}

#[tokio::test]
async fn node_reports_a_later_start_of_its_id() -> anyhow::Result<()> {
    let mut cluster = replicas(3)?;
    cluster[0].start()?;
    cluster[1].start()?;
    until_entries(&cluster, 0).await?;
    cluster[1].signal(Signal::SIGSTOP)?;
    fs::create_dir(cluster[2].data_dir())?;
    fs::copy(
        cluster[1].data_dir().join("weft.redb"),
        cluster[2].data_dir().join("weft.redb"),
    )?;
    cluster[2].start()?;
    cluster[2].until_ready().await?;
    succeed(&cluster[2], "table put _cluster t k v --wait --min-nodes 1").await?;

    cluster[1].signal(Signal::SIGCONT)?;

    until_fault(&cluster[1], "has the id of this one").await?;
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test]
async fn copies_of_one_data_directory_report_each_other() -> anyhow::Result<()> {
    let mut cluster = replicas(2)?;
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster[0].stop().await?;
    let store = Store::open(&cluster[0].data_dir())?;
    let identity = store.identity()?.context("no identity")?;
    // Without the address of the original, no copy refuses to start.
    store.clear()?;
    store.set_identity_with_secret(&identity)?;
    drop(store);
    fs::create_dir(cluster[1].data_dir())?;
    fs::copy(
        cluster[0].data_dir().join("weft.redb"),
        cluster[1].data_dir().join("weft.redb"),
    )?;

    cluster[0].start()?;
    cluster[1].start()?;

    for at in 0..2 {
        until_fault(&cluster[at], "has the id of this one").await?;
    }
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test]
async fn node_without_a_disk_gets_a_new_id_if_another_one_has_its_id() -> anyhow::Result<()> {
    let mut cluster = replicas(3)?;
    cluster[1].set("WEFT_EPHEMERAL", "true");
    for at in 0..3 {
        cluster[at].start()?;
    }
    until_entries(&cluster, 0).await?;
    succeed(&cluster[1], "table put _cluster t k v").await?;
    let id = cluster[1].id().await?;
    cluster[2].stop().await?;
    let store = Store::open(&cluster[2].data_dir())?;
    let identity = store.identity()?.context("no identity")?;
    store.clear()?;
    store.set_identity_with_secret(&NodeIdentity {
        node: id,
        ..identity
    })?;
    store.start(SystemTime::UNIX_EPOCH.elapsed()?.as_secs() + 2)?;
    drop(store);

    cluster[2].start()?;

    until("the older node has a new id", async || {
        Ok(Observation::when(cluster[1].id().await? != id, String::new))
    })
    .await?;
    until_entries(&cluster, 1).await?;
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test]
async fn wrong_settings_are_refused_without_showing_the_secret() -> anyhow::Result<()> {
    let mut cluster = replicas(2)?;
    // A mistyped name can be corrected.
    cluster[0].set("WEFT_CLUSTER", "mistyped");
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster[0].stop().await?;
    cluster[0].unset("WEFT_CLUSTER");
    cluster[0].start()?;
    cluster[1].start()?;
    until_entries(&cluster, 0).await?;
    cluster[0].stop().await?;
    cluster[0].unset("WEFT_JOIN");
    cluster[0].unset("WEFT_SECRET");
    let file = cluster.place().join("weft.toml");
    let cases = [
        (String::new(), "", 5, "belongs to a cluster with a secret"),
        (
            format!("secret = '{OLD}'\ncluster = 'other'"),
            "",
            5,
            "another name",
        ),
        (
            format!("secret = ['{OLD}', '{NEW}']"),
            "--init",
            2,
            "no first node",
        ),
        (
            format!("secret = '{OLD}'\ntoken = 't'"),
            "",
            2,
            "either a secret or a join token",
        ),
        (format!("secret = {OLD}"), "", 2, "quotation marks"),
        (format!("secret = ['{OLD}', 1]"), "", 2, "a list of two"),
        (format!("secret = '{OLD}0'"), "", 2, "32 random bytes"),
        (
            format!("secret-file = '{OLD}'"),
            "",
            2,
            "the path of a file",
        ),
        ("ephemeral = true".to_owned(), "", 2, "needs a secret"),
    ];

    for (settings, flag, code, cause) in cases {
        fs::write(&file, settings)?;
        let mut up = cluster[0].up();
        up.arg("--config").arg(&file).args(flag.split_whitespace());
        let ran = run(up.into(), b"").await?;

        assert!(!ran.stderr.contains(&OLD[..8]), "{}", ran.stderr);
        ran.refused(code, &[cause])?;
    }
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs the program of the previous release"]
async fn previous_release_refuses_a_secret_and_ignores_the_built_in_network() -> anyhow::Result<()>
{
    let previous = Release::PREVIOUS.program()?;
    let mut with_secret = replicas(1)?;
    with_secret[0].start()?;
    with_secret[0].until_ready().await?;
    with_secret[0].stop().await?;
    with_secret[0].run_program(previous.as_ref());
    run(with_secret[0].up().into(), b"")
        .await?
        .refused(1, &["has format 3"])?;
    with_secret.end().await?;
    let mut cluster = Cluster::start(WEFT, 3).await?;
    succeed(
        &cluster[2],
        "table put _cluster t stored v --wait --min-nodes 2",
    )
    .await?;

    cluster[2].restart_with(previous.as_ref()).await?;
    cluster.until_members(3).await?;

    succeed(&cluster[0], "table put _cluster t k v --wait --min-nodes 1").await?;
    assert_eq!(cluster[1].client().entries("_cluster", "t").await?.len(), 1);
    cluster[2]
        .run_line("table ls _cluster")
        .await?
        .refused(4, &[])?;
    for at in [0, 2] {
        succeed(&cluster[at], "debug verify").await?;
    }
    cluster[2].restart_with(WEFT.as_ref()).await?;
    until_entries(&cluster, 2).await?;
    cluster.end().await
}

/// Returns stopped nodes with one secret, and all of them as seeds.
pub(crate) fn replicas(count: usize) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let mut seeds = Vec::new();
    for _ in 0..count {
        let at = cluster.add()?;
        let address = SocketAddr::new(cluster[at].address().ip(), PORT);
        cluster[at].listen_at(address);
        seeds.push(address.to_string());
    }
    for at in 0..count {
        cluster[at].set("WEFT_SECRET", OLD);
        cluster[at].set("WEFT_JOIN", &seeds.join(","));
    }
    Ok(cluster)
}

/// Moves the first two nodes from the old secret to the new one, and checks each after each of its restarts.
pub(crate) async fn replace_secret(
    cluster: &mut Cluster,
    check: impl AsyncFn(&Node, usize) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for list in [&format!("{OLD},{NEW}"), &format!("{NEW},{OLD}"), NEW] {
        for at in 0..2 {
            cluster[at].stop().await?;
            cluster[at].set("WEFT_SECRET", list);
            cluster[at].start()?;
            cluster[at].until_ready().await?;
            check(&cluster[at], at).await?;
        }
    }
    Ok(())
}

/// Waits until all running nodes see each other, and have this number of entries.
pub(crate) async fn until_entries(cluster: &Cluster, count: usize) -> anyhow::Result<()> {
    let running = cluster.running();
    cluster
        .until_on(&running, "the nodes have all entries", async |node| {
            let entries = node.client().entries("_cluster", "t").await?.len();
            let alive = node.client().status().await?.members.alive;
            Ok(Observation::when(
                entries == count && alive == running.len() as u64,
                || format!("{entries} entries, {alive} members"),
            ))
        })
        .await
}

pub(crate) async fn until_fault(node: &Node, text: &str) -> anyhow::Result<()> {
    until(&format!("{} reports a fault", node.name()), async || {
        let status = node.client().status().await?;
        let faults = [status.problems, status.warnings].concat();
        Ok(Observation::when(
            faults.iter().any(|fault| fault.contains(text)),
            || format!("{faults:?}"),
        ))
    })
    .await
}
