//! Network allocation by Python plugins: every node has one, and only that of the leader's node allocates.

use std::path::Path;

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Node, Observation, Plugin, Profile, python};
use serde_json::{Value, json};
use weft::core::model::NodeId;

use crate::WEFT;

/// The leader's node requests a lane from its plugin, the drivers of all nodes receive it, and it is released with the
/// network. The plugins store lanes only in memory, so a new leader first sends its plugin the lanes in use.
#[tokio::test]
#[ignore = "needs python3"]
async fn lanes_allocated_by_the_leader_reach_all_nodes_and_survive_its_failure()
-> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = Cluster::start(WEFT, 3).await?;
    let mut lanes = Vec::new();
    for at in 0..3 {
        lanes.push(start(&python, &cluster[at], &json!({})).await?);
    }
    // The requests go through two different nodes, so at least one is not the leader.
    create(&cluster[1], "a", &["-o", "colour=red"])
        .await?
        .done()?;
    create(&cluster[2], "b", &[]).await?.done()?;

    let leader = leader(&cluster).await?;
    for (at, plugin) in lanes.iter().enumerate() {
        plugin
            .until("the plugin has both networks with their lanes", |state| {
                let set_up = [
                    &json!({"colour": "red", "lane": "100"}),
                    &json!({"lane": "101"}),
                ];
                options(state) == set_up
            })
            .await?;
        let calls = count(&plugin.state()?, "AllocateNetwork");
        assert_eq!(calls, if at == leader { 2 } else { 0 }, "node {at}");
    }
    cluster[1].client().network_remove("a").await?;
    lanes[leader]
        .until("the lane is released", |state| {
            allocated_ids(state) == [101]
        })
        .await?;

    let former = cluster[leader].id().await?;
    cluster[leader].kill().await?;
    let other = (leader + 1) % 3;
    until_new_leader(&cluster, former).await?;
    create(&cluster[other], "c", &[]).await?.done()?;
    let third = options_of(&cluster[other], "c").await?;
    assert_eq!(third["lane"], "100");
    create(&cluster[other], "d", &[]).await?.done()?;
    let fourth = options_of(&cluster[other], "d").await?;
    assert_eq!(fourth["lane"], "102", "lane 101 belongs to network b");
    cluster.end().await
}

/// The user sees the plugin's error message. A failed creation leaves no network, lane or subnet.
#[tokio::test]
#[ignore = "needs python3"]
async fn failed_allocation_creates_no_network() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;
    let node = &cluster[0];
    let lanes = start(&python, node, &json!({})).await?;
    create(node, "a", &["-o", "lane=7"]).await?.done()?;

    create(node, "b", &["-o", "lane=7"]).await?.refused(
        1,
        &[
            "network b was not created",
            "driver lanes",
            "AllocateNetwork: lane 7 is in use",
        ],
    )?;

    assert_eq!(names(node).await?, ["a"]);
    create(node, "b", &["-o", "lane=8"]).await?.done()?;
    assert_eq!(allocated_ids(&lanes.state()?), [7, 8]);
    create(node, "c", &["-o", "weft.allocation=made"])
        .await?
        .refused(2, &["weft.allocation", "are reserved"])?;

    drop(lanes);
    let bad = [
        ("<html>", "invalid response"),
        (r#"{"Options": {"lane": 7}}"#, "invalid response"),
        (r#"{"Options": {"weft.x": "7"}}"#, "is Weft's own"),
        (r#"{"Err": "no lane is left"}"#, "no lane is left"),
    ];
    for (answer, wrong) in bad {
        let lanes = start(&python, node, &json!({"answer": answer})).await?;
        create(node, "bad", &[])
            .await?
            .refused(1, &["driver lanes", "NetworkDriver.AllocateNetwork", wrong])?;
        assert_eq!(names(node).await?, ["a", "b"], "{answer}");
        drop(lanes);
    }
    let silent = start(&python, node, &json!({"silent": true})).await?;
    create(node, "plain", &[]).await?.done()?;
    node.client().network_remove("plain").await?;
    silent
        .until("the plugin has both networks again", |state| {
            count(state, "CreateNetwork") == 3
        })
        .await?;
    cluster.end().await
}

/// The leader fails while its plugin processes a request. The next leader asks its own plugin, and the network is created
/// once.
#[tokio::test]
#[ignore = "needs python3"]
async fn next_leader_repeats_an_interrupted_allocation() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = Cluster::start(WEFT, 3).await?;
    let leader = leader(&cluster).await?;
    let mut lanes = Vec::new();
    for at in 0..3 {
        let hangs = json!({"hang": at == leader});
        lanes.push(start(&python, &cluster[at], &hangs).await?);
    }
    let other = (leader + 1) % 3;

    let (created, killed) = {
        let asked = lanes[leader].until("the request", |state| count(state, "AllocateNetwork") > 0);
        let node = &cluster[other];
        let created = create(node, "a", &[]);
        tokio::pin!(created);
        tokio::select! {
            ran = &mut created => anyhow::bail!("the command did not wait for the plugin: {ran:?}"),
            asked = asked => asked?,
        }
        let pid = cluster[leader].pid().context("the node is not running")?;
        let killed = tokio::process::Command::new("kill")
            .args(["-9", &pid.to_string()])
            .status()
            .await?;
        (created.await?, killed)
    };

    assert!(killed.success());
    created.done()?;
    assert_eq!(options_of(&cluster[other], "a").await?["lane"], "100");
    // The process was already killed; this updates the state of the test harness.
    cluster[leader].kill().await?;
    let asked = lanes.iter().enumerate().filter(|(at, _)| *at != leader);
    let mut calls = 0;
    for (_, plugin) in asked {
        calls += count(&plugin.state()?, "AllocateNetwork");
    }
    assert!(calls > 0, "no other plugin received a request");
    cluster.end().await
}

async fn start(python: &Path, node: &Node, options: &Value) -> anyhow::Result<Plugin> {
    Plugin::start(python, node, "lanes", &[options.to_string().into()]).await
}

async fn create(
    node: &Node,
    name: &str,
    more: &[&str],
) -> anyhow::Result<cluster_tests::cluster::CommandOutput> {
    let line = [&["network", "create", name, "-d", "lanes"], more].concat();
    node.run(&line).await
}

async fn names(node: &Node) -> anyhow::Result<Vec<String>> {
    let networks: Value = node.run(&["--json", "network", "ls"]).await?.json()?;
    let networks = networks.as_array().context("a list")?.iter();
    let names = networks.filter_map(|network| network["name"].as_str());
    Ok(names.map(str::to_owned).collect())
}

async fn options_of(
    node: &Node,
    network: &str,
) -> anyhow::Result<std::collections::BTreeMap<String, String>> {
    Ok(node.client().network(network).await?.network.options)
}

/// Returns the index of the leader, as known to the first running node.
async fn leader(cluster: &Cluster) -> anyhow::Result<usize> {
    let running = cluster.running();
    let first = *running.first().context("a node")?;
    let leader = cluster[first].client().status().await?.leader;
    for at in running {
        if Some(cluster[at].id().await?) == leader {
            return Ok(at);
        }
    }
    anyhow::bail!("no leader")
}

/// Waits until all running nodes follow a leader other than `former`.
async fn until_new_leader(cluster: &Cluster, former: NodeId) -> anyhow::Result<()> {
    let running = cluster.running();
    cluster
        .until_on(&running, "another node leads", async |node| {
            let leader = node.client().status().await?.leader;
            let another = leader.is_some_and(|leader| leader != former);
            Ok(Observation::when(another, || format!("{leader:?}")))
        })
        .await
}

/// Returns the options of the networks that exist on a plugin's node, sorted by lane.
fn options(state: &Value) -> Vec<&Value> {
    let networks = state["networks"].as_object().into_iter().flatten();
    let mut options: Vec<&Value> = networks.map(|(_, options)| options).collect();
    options.sort_by_key(|options| options["lane"].to_string());
    options
}

fn allocated_ids(state: &Value) -> Vec<u64> {
    let lanes = state["lanes"].as_object().into_iter().flatten();
    let mut lanes: Vec<u64> = lanes.filter_map(|(_, lane)| lane.as_u64()).collect();
    lanes.sort_unstable();
    lanes
}

fn count(state: &Value, call: &str) -> usize {
    let calls = state["calls"].as_array().into_iter().flatten();
    calls.filter(|made| *made == call).count()
}
