//! Paths that drop large packets without an ICMP error: the changes arrive, or the node that lacks them says so.

use cluster_tests::cluster::{Cluster, Node, Observation, Underlay, until};

use crate::{WEFT, secret::until_fault, tables::succeed};

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn changes_arrive_although_the_path_drops_large_packets() -> anyhow::Result<()> {
    let cluster = start().await?;

    for mtu in [1_400, 1_000] {
        drop_packets_above(&cluster, mtu)?;
        write(&cluster[0], mtu).await?;

        until_current(&cluster[2], mtu).await?;
    }

    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn only_the_node_that_stays_behind_is_not_healthy() -> anyhow::Result<()> {
    let cluster = start().await?;

    drop_packets_above(&cluster, 570)?;
    write(&cluster[0], 570).await?;

    until_fault(&cluster[2], "the tables of network app has been behind n").await?;
    let checked = cluster[2].run_line("status --check").await?;
    assert!(checked.stdout.contains("fail or stall") && checked.done().is_err());
    assert!(cluster[2].client().healthy().await.is_err());
    for at in [0, 1] {
        assert_eq!(cluster[at].client().status().await?.problems, [""; 0]);
    }
    drop_packets_above(&cluster, 1_500)?;
    until_current(&cluster[2], 570).await?;
    until("the node is healthy again", async || {
        Ok(Observation::Satisfied(cluster[2].client().healthy().await?))
    })
    .await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root, ip and nft"]
async fn node_joins_although_the_path_drops_large_packets() -> anyhow::Result<()> {
    let mut cluster = start().await?;
    write(&cluster[0], 700).await?;
    cluster[2].kill().await?;
    cluster[2].lose_data()?;
    let mut up = cluster[2].up();
    up.args(["--replace", "--join", &cluster[0].address().to_string()])
        .env("WEFT_TOKEN", cluster[0].client().token().await?.token);

    drop_packets_above(&cluster, 700)?;
    cluster[2].start_as(up)?;

    until_current(&cluster[2], 700).await?;
    cluster.end().await
}

async fn start() -> anyhow::Result<Cluster> {
    let underlay = Underlay::create(3)?;
    underlay.disable_segmentation_offload()?;
    let cluster = Cluster::start_without_dataplane_on(WEFT, (underlay, None), 3).await?;
    cluster.create_network(0, "app").await?;
    Ok(cluster)
}

/// Only on the path to the last node.
fn drop_packets_above(cluster: &Cluster, mtu: usize) -> anyhow::Result<()> {
    let rules = format!(
        "nft 'add table ip path; flush table ip path
        add chain ip path in {{ type filter hook prerouting priority 0; }}
        add rule ip path in meta length > {mtu} drop'"
    );
    cluster.underlay()?.host(2).shell(&rules).map(drop)
}

/// Writes a value that needs a stream, and then one that does not.
async fn write(node: &Node, value: usize) -> anyhow::Result<()> {
    succeed(node, &format!("table put app t large {value:05000}")).await?;
    succeed(node, &format!("table put app t small {value}")).await?;
    Ok(())
}

async fn until_current(node: &Node, value: usize) -> anyhow::Result<()> {
    until("the last write has arrived", async || {
        let shown = node.run_line("table get app t small").await?.stdout;
        Ok(Observation::when(shown.trim() == value.to_string(), || {
            shown
        }))
    })
    .await
}
