//! The capabilities of table drivers, with a plugin that routes real packets.

use std::fs;

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Observation, Plugin, Sandbox, Underlay, python, until};
use serde_json::Value;

use super::{Traffic, WEFT, join};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and python3"]
async fn entries_stay_while_only_the_daemon_is_away() -> anyhow::Result<()> {
    let (mut cluster, _plugins) = set_up().await?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 2, "app", "there").await?;
    let asks = Sandbox::join(&cluster[0], "app", "asks").await?;
    let mut ends = Sandbox::join(&cluster[2], "app", "ends").await?;
    here.until_reaches(&there).await?;
    until_resolved(&asks, &ends, true).await?;
    let traffic = Traffic::start(&here, &there)?;

    cluster[2].stop().await?;
    cluster.until_members(2).await?;
    cluster[0].restart_with(WEFT.as_ref()).await?;
    // The packets take longer than a node waits for a silent one.
    traffic.until_sent(6_000).await?;
    traffic.end().await?;
    until_resolved(&asks, &ends, true).await?;

    ends.remove_namespace();
    until_resolved(&asks, &ends, false).await?;
    ensure!(here.reaches(&there).await?, "the other endpoint is lost");

    cluster.underlay()?.plug(2, false)?;
    until("the route to the failed host is removed", async || {
        let routes = cluster
            .underlay()?
            .host(0)
            .ip(&["route", "show", "proto", "99"])?;
        Ok(Observation::when(routes.is_empty(), || routes))
    })
    .await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and python3"]
async fn update_of_a_network_replaces_the_entries_of_its_endpoints() -> anyhow::Result<()> {
    let (cluster, _plugins) = set_up().await?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;

    let refused = cluster[0]
        .run_line("network update app --option colour=pink")
        .await?;
    cluster[0]
        .run_line("network update app --option colour=blue")
        .await?
        .done()?;

    refused.refused(1, &["pink is not supported"])?;
    let all_blue = cluster.until_on(&[0, 1, 2], "the entries are replaced", async |node| {
        let entries = node.client().entries("app", "colours").await?;
        let blue = entries.iter().filter(|entry| &*entry.value.0 == b"blue");
        Ok(Observation::when(blue.count() == 2, || {
            format!("{entries:?}")
        }))
    });
    all_blue.await?;
    let not_joined = cluster[0]
        .run_line("network update app --option colour=grey")
        .await?;
    not_joined.refused(6, &["weft status"])?;
    let status = cluster[1].run_line("status").await?.stdout;
    ensure!(status.contains("grey is not available"), "{status}");
    let without_subnet = cluster[0]
        .run_line("network create other --driver capable --ipam-driver null")
        .await?;
    without_subnet.refused(1, &["needs an IPv4 subnet"])?;
    here.until_reaches(&there).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and python3"]
async fn plugin_receives_tables_of_the_cluster_scope() -> anyhow::Result<()> {
    let (mut cluster, plugins) = set_up().await?;
    let other = cluster[1].id().await?;
    let address = cluster.underlay()?.address(1).to_string();
    let until_known = async |wanted: &dyn Fn(&Value) -> bool| {
        until("the plugin knows the other node", async || {
            let text = fs::read_to_string(plugins[0].socket().with_extension("sock.json"))?;
            Ok(Observation::when(
                wanted(&serde_json::from_str(&text)?),
                || text,
            ))
        })
        .await
    };

    cluster[1].run_line("node label rack=7").await?.done()?;

    until_known(&|tables| {
        tables[format!("nodes {other}")]["Name"] == "n2"
            && tables[format!("labels {other}")]["Labels"]["rack"] == "7"
            && tables[format!("underlays {other}")]["Address"] == address
    })
    .await?;
    cluster[1].kill().await?;
    until_known(&|tables| tables[format!("nodes {other}")].is_null()).await?;
    cluster.end().await
}

async fn set_up() -> anyhow::Result<(Cluster, Vec<Plugin>)> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 3).await?;
    let mut plugins = Vec::new();
    for at in 0..3 {
        plugins.push(Plugin::start_of_tests(&python()?, &cluster[at], "capable").await?);
    }
    cluster[0]
        .run_line("network create app --driver capable")
        .await?
        .done()?;
    for at in 0..3 {
        cluster[at]
            .run_line("network inspect app --wait --timeout 60s")
            .await?
            .done()?;
    }
    Ok((cluster, plugins))
}

async fn until_resolved(asks: &Sandbox, other: &Sandbox, is_resolved: bool) -> anyhow::Result<()> {
    let has_state = async || {
        Ok(Observation::when(
            asks.resolves(other).await? == is_resolved,
            String::new,
        ))
    };
    until("the name has the expected state", has_state).await
}
