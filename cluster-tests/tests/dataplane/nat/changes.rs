//! Hosts that come and go in a cluster with NAT.

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Observation, Site, until};

use super::{HOME, OFFICE, connect_homes, until_healthy};
use crate::{
    WEFT, join,
    servers::{create_network, weft},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn second_cloud_host_relays_without_a_setting() -> anyhow::Result<()> {
    let sites = [
        Site::Cloud,
        Site::with_random_ports(1),
        Site::with_random_ports(2),
        Site::Cloud,
    ];
    let mut cluster = Cluster::start_in(WEFT, &sites, 4).await?;
    let (home, office) = connect_homes(&cluster).await?;
    for at in [HOME, OFFICE] {
        cluster.until_path(at, 3, "tunnel").await?;
    }

    cluster.site(0)?.block("")?;
    cluster.power_off(0).await?;

    cluster.until_path(HOME, OFFICE, "relayed by n4").await?;
    home.until_reaches(&office).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn network_is_encrypted_while_the_home_is_off() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_in(WEFT, &[Site::Public, Site::keeping_ports(1)], 2).await?;
    cluster.until_path(0, HOME, "tunnel").await?;
    until_healthy(&cluster).await?;
    for at in [HOME, 0] {
        cluster.power_off(at).await?;
    }
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster.until_leader().await?;

    let created = weft(&cluster[0], "network create app").await?;

    assert_eq!(created["options"]["encrypted"], "true", "{created}");
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn plain_network_with_endpoints_on_both_sides_is_reported() -> anyhow::Result<()> {
    let cluster = Cluster::start_in(WEFT, &[Site::Public, Site::keeping_ports(1)], 2).await?;
    create_network(&cluster, "-o encrypted=false").await?;
    let home = join(&cluster, HOME, "app", "home").await?;
    cluster.site(HOME)?.block("")?;
    until("the public host has forgotten the endpoint", async || {
        let members = weft(&cluster[0], "members").await?.to_string();
        let listed = weft(&cluster[0], "endpoint ls app").await?.to_string();
        let is_gone = members.contains("\"down\"") && !listed.contains("home");
        Ok(Observation::when(is_gone, || listed))
    })
    .await?;
    let public = join(&cluster, 0, "app", "public").await?;

    cluster.site(HOME)?.unblock()?;

    let reported = cluster.until_on(&[0, HOME], "the status has the remedy", async |node| {
        let status = node.run_line("status --check").await?;
        let has_remedy = status.stdout.contains("weft network encrypt app");
        Ok(Observation::when(has_remedy, || status.stdout))
    });
    reported.await?;
    weft(&cluster[0], "network encrypt app").await?;
    home.until_reaches(&public).await?;
    until_healthy(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn tunnel_address_of_an_earlier_node_is_removed() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_in(WEFT, &[Site::Public, Site::keeping_ports(1)], 2).await?;
    cluster.until_path(0, HOME, "tunnel").await?;
    cluster[0].kill().await?;
    let former = "fd77:6566:7477:6700::1/128";
    let add = format!("ip address add {former} dev weft-wg nodad");
    cluster.host(0)?.shell(&add)?;

    cluster[0].start()?;
    cluster[0].until_ready().await?;

    let listed = cluster.host(0)?.shell("ip address show weft-wg")?;
    ensure!(!listed.contains(former), "{listed}");
    cluster.until_members(2).await?;
    cluster.end().await
}
