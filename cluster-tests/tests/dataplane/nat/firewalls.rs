//! The first network after a join. A home behind an IPv6 firewall needs a tunnel, although its address is not translated.

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Observation, Site, Underlay};

use super::{HOME, create_default_network, until_all_answer};
use crate::{WEFT, join};

const SERVER: usize = 0;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn network_is_encrypted_right_after_the_join() -> anyhow::Result<()> {
    let mut cluster = add_nodes()?;
    cluster.init_at(SERVER).await?;

    cluster.join_at(HOME, SERVER).await?;

    check_new_network(&cluster, SERVER).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn network_is_encrypted_right_after_the_home_adds_the_server() -> anyhow::Result<()> {
    let mut cluster = add_nodes()?;
    cluster.init_at(HOME).await?;

    cluster.invite(SERVER, HOME).await?;

    check_new_network(&cluster, HOME).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn network_is_encrypted_right_after_a_reboot_of_the_home() -> anyhow::Result<()> {
    let mut cluster = add_nodes()?;
    cluster.init_at(SERVER).await?;
    cluster.join_at(HOME, SERVER).await?;
    cluster.until_path(HOME, SERVER, "tunnel").await?;

    cluster.power_off(HOME).await?;
    cluster[HOME].start()?;
    cluster[HOME].until_ready().await?;

    check_new_network(&cluster, HOME).await?;
    cluster.end().await
}

/// The server receives no datagram of the home before their tunnel works.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn network_is_encrypted_right_after_the_join_at_a_cloud_host() -> anyhow::Result<()> {
    let sites = [Site::Cloud, Site::keeping_ports(1)];
    let mut cluster = Cluster::start_in(WEFT, &sites, 1).await?;
    cluster.add()?;
    cluster[HOME].listen_by_default();

    cluster.join_at(HOME, SERVER).await?;

    check_new_network(&cluster, SERVER).await?;
    cluster.end().await
}

fn add_nodes() -> anyhow::Result<Cluster> {
    let sites = [Site::PublicV6, Site::HomeV6 { hosts: 1 }];
    let mut cluster = Cluster::empty_on(WEFT, Underlay::with_sites(&sites)?)?;
    for _ in &sites {
        let at = cluster.add()?;
        cluster[at].listen_by_default();
    }
    Ok(cluster)
}

/// Creates a network through a node, and checks that it is encrypted and works without a warning.
async fn check_new_network(cluster: &Cluster, at: usize) -> anyhow::Result<()> {
    let is_encrypted = create_default_network(cluster, at, "app").await?;
    ensure!(is_encrypted, "the network is plain");

    let home = join(cluster, HOME, "app", "home").await?;
    let server = join(cluster, SERVER, "app", "server").await?;
    server.until_reaches(&home).await?;
    cluster.until_path(HOME, SERVER, "tunnel").await?;
    until_all_answer(cluster, SERVER).await?;
    let quiet = cluster.until_on(&[SERVER, HOME], "no warning remains", async |node| {
        let status = node.run_line("status --all --check").await?;
        let has_warning = status.done()?.contains("warning");
        Ok(Observation::when(!has_warning, || status.stdout))
    });
    quiet.await
}
