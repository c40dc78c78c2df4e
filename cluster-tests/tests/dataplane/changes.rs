//! Changes of the host by other programs while a network exists: deleted forwarding entries, another underlay MTU,
//! sandboxes that disappear while the daemon is stopped, conflicting tunnels. Also the cleanup of the kernel state when a
//! node leaves.

use std::process::Command;

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, CommandOutput, Namespace, Observation, Underlay, inside, run, until,
};
use serde_json::Value;
use weft::api::http::dataplane::{KernelObjectKind, NetworkDataplane};

use super::{WEFT, join, leave_all};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn deleted_forwarding_entry_is_reported_until_it_is_restored() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    let network = cluster.create_network(0, "app").await?;
    let vni = network.subnets[0].vni.context("no VNI")?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    here.until_reaches(&there).await?;
    let place = cluster[0].namespaces().join(network.id.to_string());
    let (tunnel, mac) = (format!("vx-{vni}"), there.mac.to_string());
    let vtep = cluster.underlay()?.address(1).to_string();
    let delete = ["bridge", "fdb", "del", &mac, "dev", &tunnel, "dst", &vtep];
    let show = ["debug", "dataplane", "app", "--json"];
    until_as_desired(&cluster, 0).await?;

    // The daemon may restore the entry before the command reads the state, so this is repeated.
    let shown = until("the deleted entry is reported", async || {
        inside(&place, &delete)?;
        let ran = cluster[0].run(&show).await?;
        Ok(match ran.code {
            Some(1) => Observation::Satisfied(ran),
            other => Observation::NotYet(format!("{other:?}: {}", ran.stdout)),
        })
    })
    .await?;

    let all: Vec<NetworkDataplane> = serde_json::from_str(&shown.stdout)?;
    let differing = all[0].items.iter().filter(|item| item.differs);
    let [entry] = differing.collect::<Vec<_>>()[..] else {
        anyhow::bail!("expected exactly one different entry: {}", shown.stdout)
    };
    assert_eq!(entry.kind, KernelObjectKind::Fdb);
    assert!(entry.name.contains(&mac), "{entry:?}");
    assert_eq!((&entry.desired, &entry.actual), (&Some(vtep), &None));
    until_as_desired(&cluster, 0).await?;
    let short = cluster[0].client().network("app").await?.driver_state;
    assert_eq!(short["dataplane"]["as_desired"], true);
    cluster[0]
        .run(&["debug", "dataplane", "nope"])
        .await?
        .refused(4, &["nope"])?;
    leave_all(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn mtu_of_all_sandboxes_follows_the_smallest_underlay() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    let network = cluster.create_network(0, "app").await?;
    let vni = network.subnets[0].vni.context("no VNI")?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    here.until_reaches(&there).await?;
    let place = cluster[0].namespaces().join(network.id.to_string());
    let tunnel = format!("vx-{vni}");

    for (under, within) in [("1400", "mtu 1350 "), ("1500", "mtu 1450 ")] {
        let host = cluster.underlay()?.host(0);
        host.ip(&["link", "set", "u0", "mtu", under])?;

        until("the MTU is the underlay's minus 50", async || {
            let tunnel = inside(&place, &["ip", "link", "show", &tunnel])?;
            let mut links = vec![tunnel];
            for sandbox in [&here.sandbox, &there.sandbox] {
                links.push(sandbox.ip(&["link", "show", "eth0"])?);
            }
            let all = links.iter().all(|link| link.contains(within));
            Ok(Observation::when(all, || links.concat()))
        })
        .await?;
        here.until_reaches(&there).await?;
        until_as_desired(&cluster, 0).await?;
    }
    leave_all(&cluster).await?;
    cluster.end().await
}

/// After a failed neighbour lookup the kernel waits a second before it retries. A lookup during a link failure must not
/// delay the reconnection.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn failed_neighbour_lookups_are_cleared_when_the_link_returns() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    let (underlay, host) = (cluster.underlay()?, cluster.underlay()?.host(0));
    let absent = underlay.address(7);
    let socket = host.udp(underlay.address(0))?;
    let is_unresolved = || -> anyhow::Result<bool> {
        let shown = host.ip(&["neigh", "show", "to", &absent.to_string(), "dev", "u0"])?;
        let states = ["INCOMPLETE", "FAILED"];
        Ok(states.iter().any(|state| shown.contains(state)))
    };

    // The lookup does not end by itself, so the kernel does not remove its entry.
    inside(
        &host.path(),
        &["sysctl", "-w", "net.ipv4.neigh.u0.mcast_solicit=3600"],
    )?;

    underlay.plug(0, false)?;
    until("the kernel has an unresolved neighbour", async || {
        socket.send_to(b"anybody?", (absent, 9)).await?;
        Ok(Observation::when(is_unresolved()?, || "not yet".to_owned()))
    })
    .await?;
    underlay.plug(0, true)?;

    until("the unresolved neighbour is removed", async || {
        Ok(Observation::when(!is_unresolved()?, || {
            "unresolved".to_owned()
        }))
    })
    .await?;
    cluster.until_members(2).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn endpoint_leaves_when_its_sandbox_disappears_around_a_restart() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let mut cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    cluster.create_network(0, "app").await?;
    let stays = join(&cluster, 0, "app", "stays").await?;
    let during = join(&cluster, 0, "app", "during").await?;
    let after = join(&cluster, 0, "app", "after").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    stays.until_reaches(&there).await?;

    cluster[0].kill().await?;
    drop(during);
    cluster[0].start()?;
    cluster[0].until_ready().await?;

    until_gone(&cluster, "during").await?;
    drop(after);
    until_gone(&cluster, "after").await?;
    stays.until_reaches(&there).await?;
    leave_all(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn conflicting_foreign_tunnel_is_reported_with_its_name() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    let network = cluster.create_network(0, "app").await?;
    let vni = network.subnets[0].vni.context("no VNI")?.to_string();
    let host = cluster.underlay()?.host(0);
    let elsewhere = Namespace::create()?;
    let path = elsewhere.path();
    let name = path.file_name().context("no name")?.to_string_lossy();
    let tunnel = ["type", "vxlan", "id", &vni, "dstport", "4789"];
    host.ip(&[&["link", "add", "foreign0"][..], &tunnel].concat())?;
    host.ip(&["link", "set", "foreign0", "netns", &name])?;

    let refused = join(&cluster, 0, "app", "here").await;

    let refused = format!(
        "{:#}",
        refused
            .err()
            .context("the endpoint joined despite the conflict")?
    );
    for part in ["foreign0", &*name, &vni, "4789", "vxlan_port"] {
        ensure!(
            refused.contains(part),
            "the error does not contain {part:?}: {refused}"
        );
    }
    drop(elsewhere);
    let query = weft::api::http::types::JoinQuery::default();
    until(
        "the endpoint joins after the conflicting tunnel is removed",
        async || {
            let joined = cluster[0].client().endpoint_enter("app", "here", &query);
            Ok(Observation::when(joined.await.is_ok(), String::new))
        },
    )
    .await?;
    leave_all(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn kernel_state_left_by_a_node_is_reported_and_cleaned_up() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let mut cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    cluster.create_network(0, "app").await?;
    let _here = join(&cluster, 0, "app", "here").await?;
    let _there = join(&cluster, 1, "app", "there").await?;
    let refused = clean(&cluster, 0, &[]).await?;
    refused.refused(5, &["uses this kernel state", "weft leave"])?;

    // A node that leaves the cluster removes its kernel state.
    cluster[1].client().leave(false).await?;
    cluster[1].until_ended().await?;
    ensure_clean(&cluster, 1)?;

    // A killed node leaves its kernel state, and a start without data plane does not change it.
    cluster[0].kill().await?;
    cluster[0].disable_dataplane();
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    let logged = cluster[0].logged();
    ensure!(
        logged.contains("weft debug dataplane --clean"),
        "the log does not report the remaining kernel state: {logged}"
    );
    let shown: Value = clean(&cluster, 0, &["--json"]).await?.json()?;
    assert_eq!(shown["removed"].as_array().map(Vec::len), Some(1));
    ensure_clean(&cluster, 0)?;
    let again: Value = clean(&cluster, 0, &["--json"]).await?.json()?;
    assert_eq!(again["removed"].as_array().map(Vec::len), Some(0));
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn removed_node_cleans_up_its_kernel_state() -> anyhow::Result<()> {
    let underlay = Underlay::create(3)?;
    let mut cluster = Cluster::start_on(WEFT, underlay, 3).await?;
    cluster.create_network(0, "app").await?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    let late = join(&cluster, 2, "app", "late").await?;
    here.until_reaches(&there).await?;
    here.until_reaches(&late).await?;

    // One node learns of its removal immediately, the other one after its restart.
    cluster[2].kill().await?;
    for name in ["n2", "n3"] {
        cluster[0].client().member_remove(name, false).await?;
    }
    ensure!(!cluster[1].until_ended().await?.success());
    cluster[2].start()?;
    ensure!(!cluster[2].until_ended().await?.success());

    for at in [1, 2] {
        ensure_clean(&cluster, at)?;
        let logged = cluster[at].logged();
        ensure!(
            logged.contains("this node was removed from the cluster"),
            "the log does not contain the reason for the exit: {logged}"
        );
    }
    for (one, host) in [(&there, 1), (&late, 2)] {
        let links = one.sandbox.ip(&["link"])?;
        ensure!(
            !links.contains("eth0"),
            "interface left in the sandbox on host {host}: {links}"
        );
    }
    cluster[0].client().endpoint_leave("app", "here").await?;
    cluster.end().await
}

/// Runs `weft debug dataplane --clean` on a node's host.
async fn clean(cluster: &Cluster, at: usize, format: &[&str]) -> anyhow::Result<CommandOutput> {
    let host = cluster.underlay()?.host(at).path();
    let weft = cluster[at].weft();
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", host.display()));
    command.arg(weft.get_program());
    for (name, value) in weft.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command.args(["debug", "dataplane", "--clean"]);
    command.args(format);
    run(command.into(), b"").await
}

fn ensure_clean(cluster: &Cluster, at: usize) -> anyhow::Result<()> {
    let left: Vec<_> = std::fs::read_dir(cluster[at].namespaces())?.collect();
    ensure!(left.is_empty(), "remaining namespaces: {left:?}");
    let host = cluster.underlay()?.host(at);
    let links = host.ip(&["-oneline", "link"])?;
    ensure!(links.lines().count() == 2, "remaining links: {links}");
    let tables = inside(&host.path(), &["nft", "list", "tables"])?;
    ensure!(
        !tables.contains("weft"),
        "remaining nftables rules: {tables}"
    );
    Ok(())
}

async fn until_as_desired(cluster: &Cluster, at: usize) -> anyhow::Result<()> {
    until("the kernel state equals the desired state", async || {
        let ran = cluster[at].run(&["debug", "dataplane"]).await?;
        Ok(Observation::when(ran.code == Some(0), || {
            ran.stdout.clone()
        }))
    })
    .await
}

/// Waits until the other node no longer lists an endpoint.
async fn until_gone(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    // Uses the default time limit, because a restarted node must first rejoin before its changes are replicated.
    until("the endpoint has left", async || {
        let all = cluster[1].client().endpoints(Some("app")).await?;
        let there = all.iter().any(|endpoint| endpoint.name.as_str() == name);
        Ok(Observation::when(!there, || format!("{all:?}")))
    })
    .await
}
