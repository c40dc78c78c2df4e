//! Network driver plugins: real nodes, each with a Python plugin in a separate process, connected by unix sockets.

use std::{
    cell::Cell,
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Node, Observation, Plugin, Profile, SECRET, python, until};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::Value;
use weft::{
    api::http::types::{CreateEndpoint, CreateNetwork, EndpointState, Setup},
    core::model::{EndpointId, Name},
};

use crate::WEFT;

/// Seed and number of the kills at random times.
const SEED: u64 = 11;
const KILLS: usize = 8;

/// Table entries of one plugin reach the other one, and are removed when their endpoint leaves or their node fails.
#[tokio::test]
#[ignore = "needs python3"]
async fn plugin_entries_are_replicated_and_removed_with_endpoint_and_node() -> anyhow::Result<()> {
    let python = python()?;
    let mut cluster = Cluster::start(WEFT, 2).await?;
    let wires = [
        Wire::start(&python, &cluster[0], false).await?,
        Wire::start(&python, &cluster[1], false).await?,
    ];
    create_network(&cluster).await?;

    let web = cluster.create_endpoint(0, "app", "web").await?;
    let db = cluster.create_endpoint(1, "app", "db").await?;
    wires[1].until_received(&[web.id]).await?;
    wires[0].until_received(&[db.id]).await?;

    cluster[0].client().endpoint_leave("app", "web").await?;
    wires[1].until_received(&[]).await?;
    cluster[0].client().endpoint_join("app", "web").await?;
    wires[1].until_received(&[web.id]).await?;

    cluster[1].kill().await?;
    wires[0].until_received(&[]).await?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    wires[0].until_received(&[db.id]).await?;
    // The plugin still runs, and the restarted daemon starts a new stream of events.
    wires[1].until_received(&[web.id]).await?;

    cluster[0].client().endpoint_remove("app", "web").await?;
    wires[1].until_received(&[]).await?;
    cluster[1].client().endpoint_remove("app", "db").await?;
    cluster[0].client().network_remove("app").await?;
    for wire in &wires {
        wire.until("the plugin has no network", |state| {
            state["networks"]
                .as_object()
                .is_some_and(|of| of.is_empty())
        })
        .await?;
    }
    cluster.end().await
}

/// A restarted plugin without state receives all entries again. One that has stored its position receives only the missed
/// events.
#[tokio::test]
#[ignore = "needs python3"]
async fn restarted_plugin_continues_from_its_stored_position() -> anyhow::Result<()> {
    let python = python()?;
    let cluster = Cluster::start_with_env(WEFT, 2, &[("WEFT_SECRET", SECRET)]).await?;
    let near = Wire::start(&python, &cluster[0], false).await?;
    let far = Wire::start(&python, &cluster[1], true).await?;
    create_network(&cluster).await?;
    let web = cluster.create_endpoint(0, "app", "web").await?;
    let db = cluster.create_endpoint(1, "app", "db").await?;
    far.until_received(&[web.id]).await?;
    near.until_received(&[db.id]).await?;
    let before = far.network()?;

    drop(far);
    let shop = cluster.create_endpoint(0, "app", "shop").await?;
    let far = Wire::start(&python, &cluster[1], true).await?;
    far.until_received(&[web.id, shop.id]).await?;

    let after = far.network()?;
    assert_eq!(
        after["stream"], before["stream"],
        "before: {before}, after: {after}"
    );
    assert!(after["revision"].as_u64() > before["revision"].as_u64());

    // This plugin has no stored state: it receives all entries again, and publishes a new value for its own endpoint.
    let reported = far.network()?["heard"].clone();
    drop(near);
    let near = Wire::start(&python, &cluster[0], false).await?;
    near.until_received(&[db.id]).await?;
    far.until("the entry has another value", |state| {
        let received = &network_of(state)["heard"];
        received
            .as_object()
            .is_some_and(|received| received.len() == 2)
            && *received != reported
    })
    .await?;
    until_ready(&cluster).await?;
    cluster.end().await
}

/// After the permanent loss of a plugin, its endpoints and network can still be removed, and the other nodes receive the
/// removal.
#[tokio::test]
#[ignore = "needs python3"]
async fn endpoints_and_network_can_be_removed_without_their_plugin() -> anyhow::Result<()> {
    let python = python()?;
    let cluster = Cluster::start(WEFT, 2).await?;
    let near = Wire::start(&python, &cluster[0], false).await?;
    let far = Wire::start(&python, &cluster[1], false).await?;
    create_network(&cluster).await?;
    for name in ["web", "db"] {
        cluster.create_endpoint(0, "app", name).await?;
    }
    far.until("the plugin has received both entries", |state| {
        let received = network_of(state)["heard"].as_object();
        received.is_some_and(|received| received.len() == 2)
    })
    .await?;

    let socket = near.socket().to_owned();
    drop(near);
    std::fs::remove_file(socket)?;
    cluster
        .until_on(&[0], "the loss of the plugin is detected", async |node| {
            let setup = node.client().network("app").await?.setup;
            let is_pending = matches!(setup, Setup::Pending { .. });
            Ok(Observation::when(is_pending, || format!("{setup:?}")))
        })
        .await?;
    // It is retried several times a second at first, and each reason is logged once.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let logged = cluster[0].logged();
    let reasons = logged
        .lines()
        .filter_map(|line| line.split_once("network setup failed, retrying"));
    let reasons: Vec<&str> = reasons.map(|(_, reason)| reason).collect();
    let distinct: BTreeSet<&str> = reasons.iter().copied().collect();
    assert!(!reasons.is_empty(), "{logged}");
    assert_eq!(reasons.len(), distinct.len(), "{reasons:?}");
    let client = cluster[0].client();
    client.endpoint_leave("app", "web").await?;
    client.endpoint_remove("app", "db").await?;

    far.until_received(&[]).await?;
    client.endpoint_remove("app", "web").await?;
    client.network_remove("app").await?;
    far.until("the plugin has no network", |state| {
        state["networks"]
            .as_object()
            .is_some_and(|of| of.is_empty())
    })
    .await?;
    cluster.end().await
}

/// After a plugin was killed at any time, during or between calls, it and the other plugins converge to the state of its
/// node.
#[tokio::test]
#[expect(
    clippy::print_stderr,
    reason = "the counts show that the plugin was killed during operations"
)]
#[ignore = "needs python3"]
async fn plugin_killed_at_any_time_converges_to_the_state_of_its_node() -> anyhow::Result<()> {
    let python = python()?;
    let cluster = Cluster::start(WEFT, 2).await?;
    let mut near = Wire::start(&python, &cluster[0], false).await?;
    let far = Wire::start(&python, &cluster[1], false).await?;
    create_network(&cluster).await?;
    let mut rng = StdRng::seed_from_u64(SEED);
    let (done, failed) = (Cell::new(0), Cell::new(0));
    for _ in 0..KILLS {
        let life = Duration::from_millis(rng.random_range(0..150));
        let work = async {
            let client = cluster[0].client();
            loop {
                for name in ["a", "b"] {
                    let requested = CreateEndpoint::new(Name::new(name)?);
                    let steps = [
                        client.endpoint_create("app", &requested).await.is_ok(),
                        client.endpoint_join("app", name).await.is_ok(),
                    ];
                    let steps = steps.into_iter().filter(|went| *went).count();
                    done.set(done.get() + steps);
                    failed.set(failed.get() + 2 - steps);
                }
                let _ = client.endpoint_leave("app", "a").await;
                let _ = client.endpoint_remove("app", "b").await;
            }
        };
        // The timeout ends the work at a random time, in the middle of a call.
        let _: Result<anyhow::Result<()>, _> = tokio::time::timeout(life, work).await;
        drop(near);
        near = Wire::start(&python, &cluster[0], false).await?;
        until_ready(&cluster).await?;
        until_agreed(&cluster, &near, &far).await?;
    }
    eprintln!(
        "{KILLS} kills (seed {SEED}), with {} successful and {} failed operations",
        done.get(),
        failed.get()
    );
    ensure!(done.get() > 0, "no operation succeeded before a kill");
    cluster.end().await
}

/// Waits until the plugin has exactly the joined endpoints of its node, and the other plugin has received exactly these.
async fn until_agreed(cluster: &Cluster, near: &Wire, far: &Wire) -> anyhow::Result<()> {
    until(
        "the plugins and the node have the same endpoints",
        async || {
            let endpoints = cluster[0].client().endpoints(Some("app")).await?;
            let joined = endpoints
                .iter()
                .filter(|endpoint| endpoint.state == EndpointState::Joined);
            let joined: BTreeSet<String> = joined
                .map(|endpoint| endpoint.id.to_string().repeat(2))
                .collect();
            let near = network_of(&near.state()?).clone();
            let at_near = near["endpoints"].as_object().into_iter().flatten();
            let at_near: BTreeSet<String> = at_near
                .filter(|(_, endpoint)| endpoint["joined"] == true)
                .map(|(id, _)| id.clone())
                .collect();
            let far = network_of(&far.state()?).clone();
            let at_far = far["heard"].as_object().into_iter().flatten();
            let at_far: BTreeSet<String> = at_far.map(|(id, _)| id.clone()).collect();
            Ok(Observation::when(
                joined == at_near && joined == at_far,
                || format!("node: {joined:?}, its plugin: {near}, the other: {far}"),
            ))
        },
    )
    .await
}

/// The output of `weft driver` and `weft plugin` for all types of drivers.
#[tokio::test]
#[ignore = "needs python3"]
async fn drivers_and_plugins_are_listed_and_inspected() -> anyhow::Result<()> {
    let python = python()?;
    let cluster = Cluster::start(WEFT, 2).await?;
    let near = Wire::start(&python, &cluster[0], false).await?;
    let _far = Wire::start(&python, &cluster[1], false).await?;
    create_network(&cluster).await?;
    let node = &cluster[0];

    let drivers: Value = node.run(&["--json", "driver", "ls"]).await?.json()?;
    let rows: Vec<String> = drivers
        .as_array()
        .context("a list")?
        .iter()
        .map(|one| {
            let text = |field: &str| one[field].as_str().unwrap_or("-").to_owned();
            let built_in = one["built_in"] == true;
            format!(
                "{} {} {built_in} {}",
                text("name"),
                text("kind"),
                one["networks"]
            )
        })
        .collect();
    let expected = [
        "null network true []",
        "overlay network true []",
        r#"wire network false ["app"]"#,
        r#"default ipam true ["app"]"#,
        "null ipam true []",
        "null allocator true []",
        "overlay allocator true []",
        r#"wire allocator false ["app"]"#,
    ];
    assert_eq!(rows, expected);
    let wire: Value = node
        .run(&["--json", "driver", "inspect", "wire"])
        .await?
        .json()?;
    let socket = format!("unix://{}", near.socket().display());
    for (at, kind) in ["network", "allocator"].into_iter().enumerate() {
        let shown = &wire[at];
        assert_eq!(
            (&shown["kind"], &shown["alive"]),
            (&kind.into(), &true.into())
        );
        assert_eq!(shown["address"], socket.as_str());
        assert_eq!(shown["networks"], serde_json::json!(["app"]));
    }
    assert_eq!(wire[0]["state"]["tables"], true);
    assert_eq!(wire[1]["needs"], serde_json::json!(["subnets", "asked"]));
    let plugins: Value = node.run(&["--json", "plugin", "ls"]).await?.json()?;
    assert_eq!(
        plugins[0]["implements"],
        serde_json::json!(["NetworkDriver", "weft.TableDriver/1.0"])
    );
    assert_eq!(plugins[0]["state"], "enabled");
    node.run(&["plugin", "inspect", "nope"])
        .await?
        .refused(4, &["no plugin nope"])?;
    node.run(&["driver", "inspect", "nope"])
        .await?
        .refused(4, &["no driver nope"])?;

    cluster.end().await
}

/// The details of an endpoint: its table entries with their owners, and the nodes that may not have received them yet.
#[tokio::test]
#[ignore = "needs python3"]
async fn endpoint_is_shown_with_its_table_entries() -> anyhow::Result<()> {
    let python = python()?;
    let cluster = Cluster::start(WEFT, 2).await?;
    let near = Wire::start(&python, &cluster[0], false).await?;
    let _far = Wire::start(&python, &cluster[1], false).await?;
    create_network(&cluster).await?;
    let web = cluster.create_endpoint(0, "app", "web").await?;
    let node = &cluster[0];

    for at in [0, 1] {
        let shown: Value = cluster[at]
            .run(&["--json", "endpoint", "inspect", "app", "web"])
            .await?
            .json()?;
        let entries = shown["entries"].as_array().context("entries")?;
        let own = entries
            .iter()
            .find(|entry| entry["table"] == "wire_ports")
            .context("no entry of the plugin")?;
        assert_eq!(own["endpoint"], web.id.to_string(), "{shown}");
        assert!(
            own["says"]["port"]
                .as_str()
                .is_some_and(|port| port.ends_with(&near.pid().to_string()))
        );
        assert_eq!(own["owner"], web.node.to_string());
        assert_eq!(
            entries.len(),
            2,
            "expected the plugin's entry and the endpoint record: {shown}"
        );
        assert_eq!(shown["applied"].is_null(), at == 1, "{shown}");
    }
    let as_text = node.run(&["endpoint", "inspect", "app", "web"]).await?;
    assert!(as_text.done()?.contains("port: "), "{}", as_text.stdout);
    cluster.end().await
}

/// A network with an unknown driver cannot be created, and the error names the driver.
#[tokio::test]
async fn network_with_unknown_driver_is_rejected() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    cluster.init_node().await?;

    let refused = cluster[0].run(&["network", "create", "app", "--driver", "wire"]);

    refused.await?.refused(4, &["no driver wire"])?;
    cluster.end().await
}

/// Creates network `app` with driver `wire`, and waits until both nodes have set it up.
async fn create_network(cluster: &Cluster) -> anyhow::Result<()> {
    let requested = CreateNetwork {
        driver: Name::new("wire")?,
        ..CreateNetwork::overlay(Name::new("app")?)
    };
    cluster[0].client().network_create(&requested).await?;
    until_ready(cluster).await
}

async fn until_ready(cluster: &Cluster) -> anyhow::Result<()> {
    let running = cluster.running();
    cluster
        .until_on(&running, "the network is set up", async |node| {
            let setup = node.client().network("app").await?.setup;
            Ok(Observation::when(setup == Setup::Ready, || {
                format!("{setup:?}")
            }))
        })
        .await
}

/// The example network driver of a node.
pub(crate) struct Wire(Plugin);

impl std::ops::Deref for Wire {
    type Target = Plugin;

    fn deref(&self) -> &Plugin {
        &self.0
    }
}

impl Wire {
    pub(crate) async fn start(python: &Path, node: &Node, keeps: bool) -> anyhow::Result<Self> {
        let kept = keeps.then(|| node.plugin_dir().join("wire.state"));
        let more: Vec<PathBuf> = kept.into_iter().collect();
        Ok(Self(Plugin::start(python, node, "wire", &more).await?))
    }

    /// Returns the plugin's state of its only network.
    fn network(&self) -> anyhow::Result<Value> {
        Ok(network_of(&self.state()?).clone())
    }

    /// Waits until the plugin has received exactly these endpoints of other nodes.
    async fn until_received(&self, endpoints: &[EndpointId]) -> anyhow::Result<()> {
        let mut wanted: Vec<String> = endpoints
            .iter()
            .map(|id| id.to_string().repeat(2))
            .collect();
        wanted.sort();
        let what = format!("the plugin has received {wanted:?}");
        self.until(&what, |state| {
            let received = network_of(state)["heard"].as_object();
            let keys = received.map(|received| received.keys().cloned().collect::<Vec<_>>());
            keys.is_some_and(|mut keys| {
                keys.sort();
                keys == wanted
            })
        })
        .await
    }
}

fn network_of(state: &Value) -> &Value {
    let networks = state["networks"].as_object();
    let first = networks.and_then(|networks| networks.values().next());
    first.unwrap_or(&Value::Null)
}
