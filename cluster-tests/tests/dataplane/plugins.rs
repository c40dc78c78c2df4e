//! Traffic over the links of a network driver plugin, which Weft moves into the sandboxes and back.

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Observation, Plugin, Underlay, python, until};
use serde_json::{Value, json};
use weft::api::http::types::{EndpointState, Setup};

use super::{WEFT, join};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and python3"]
async fn link_of_a_plugin_is_moved_into_the_sandbox_and_back() -> anyhow::Result<()> {
    let (mut cluster, [lan, _other]) = set_up().await?;
    let here = join(&cluster, 0, "home", "here").await?;
    let beside = join(&cluster, 0, "home", "beside").await?;

    here.until_reaches(&beside).await?;
    ensure!(here.address.to_string() == "10.99.0.2", "{}", here.address);
    let link = here.sandbox.ip(&["link", "show", "eth0"])?;
    ensure!(link.contains(&here.mac.to_string()), "{link}");
    let routes = here.sandbox.ip(&["route"])?;
    for route in ["default via 10.99.0.1", "198.51.100.0/24 dev eth0"] {
        ensure!(routes.contains(route), "no {route} in {routes}");
    }

    // A restart of the daemon does not move the links.
    cluster[0].kill().await?;
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    until_set_up(&cluster).await?;
    here.until_reaches(&beside).await?;

    let client = cluster[0].client();
    client.endpoint_leave("home", "here").await?;
    let left = here.sandbox.ip(&["link"])?;
    ensure!(
        !left.contains("eth0"),
        "the link remains in the sandbox: {left}"
    );
    ensure!(had_link(&lan.state()?)? == [true], "{}", lan.state()?);

    drop(beside);
    until("the endpoint leaves with its sandbox", async || {
        let listed = client.endpoints(Some("home")).await?;
        let joined = |state| state == EndpointState::Joined;
        let stays = listed.iter().any(|endpoint| joined(endpoint.state));
        Ok(Observation::when(!stays, || format!("{listed:?}")))
    })
    .await?;
    lan.until("the plugin receives the leave", |state| {
        had_link(state).is_ok_and(|had| had == [true, false])
    })
    .await?;

    for name in ["here", "beside"] {
        client.endpoint_remove("home", name).await?;
    }
    client.network_remove("home").await?;
    lan.until("no bridge is left", |state| state["networks"] == json!({}))
        .await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and python3"]
async fn plugin_is_notified_of_nodes_that_join_and_fail() -> anyhow::Result<()> {
    let (mut cluster, [lan, _other]) = set_up().await?;
    let [here, there] = [0, 1].map(|at| cluster[at].address().ip().to_string());
    let both = json!({ here.as_str(): true, there.as_str(): false });

    lan.until("both nodes are known", |state| state["nodes"] == both)
        .await?;
    cluster[1].kill().await?;
    let alone = json!({ here.as_str(): true });
    lan.until("one node has failed", |state| state["nodes"] == alone)
        .await?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    lan.until("the node has returned", |state| state["nodes"] == both)
        .await?;
    cluster.end().await
}

/// Starts two nodes with the plugin and creates a network. Returns `None` if this machine does not permit it.
async fn set_up() -> anyhow::Result<(Cluster, [Plugin; 2])> {
    let (underlay, python) = (Underlay::create(2)?, python()?);
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    let first = Plugin::start(&python, &cluster[0], "lan", &[]).await?;
    let second = Plugin::start(&python, &cluster[1], "lan", &[]).await?;
    create(&cluster).await?;
    Ok((cluster, [first, second]))
}

async fn create(cluster: &Cluster) -> anyhow::Result<()> {
    let null = ["--ipam-driver", "null"];
    let create = ["network", "create", "home", "--driver", "lan"];
    cluster[0]
        .run(&[create.as_slice(), null.as_slice()].concat())
        .await?
        .done()?;
    cluster[0]
        .run(&["network", "create", "other", null[0], null[1]])
        .await?
        .refused(2, &["the network's driver needs subnets"])?;
    until_set_up(cluster).await
}

async fn until_set_up(cluster: &Cluster) -> anyhow::Result<()> {
    cluster
        .until_on(&[0, 1], "the network is set up", async |node| {
            let setup = node.client().network("home").await?.setup;
            Ok(Observation::when(setup == Setup::Ready, || {
                format!("{setup:?}")
            }))
        })
        .await
}

/// For each endpoint that has left: whether its link was back on the host when the plugin received the leave.
fn had_link(state: &Value) -> anyhow::Result<Vec<bool>> {
    let left = state["left"].as_array().context("no endpoint has left")?;
    Ok(left.iter().map(|one| one["has_link"] == true).collect())
}
