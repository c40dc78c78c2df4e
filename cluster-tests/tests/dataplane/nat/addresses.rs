//! Hosts whose advertised address is not the one at which other sites reach them.

use std::time::Duration;

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, PacketRule, Site};

use super::{HOME, until_all_answer, until_healthy};
use crate::{WEFT, join, servers::create_network};

const SERVER: usize = 0;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn home_keeps_the_second_server_of_a_private_network() -> anyhow::Result<()> {
    lose_first_host_of(Site::ServerPair).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn home_keeps_the_second_cloud_host() -> anyhow::Result<()> {
    lose_first_host_of(Site::CloudPair).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn home_with_forwarded_ports_answers_at_its_new_address() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_in(WEFT, &[Site::Public, Site::keeping_ports(1)], 1).await?;
    cluster.site(HOME)?.forward_ports()?;
    cluster.add()?;
    cluster[HOME].listen_by_default();
    cluster.join_at(HOME, SERVER).await?;
    create_network(&cluster, "").await?;
    let home = join(&cluster, HOME, "app", "home").await?;
    let server = join(&cluster, SERVER, "app", "server").await?;
    home.until_reaches(&server).await?;
    cluster.until_path(HOME, SERVER, "tunnel").await?;
    until_all_answer(&cluster, SERVER).await?;
    let site = cluster.site(HOME)?;
    // Otherwise the provider reports that the former address is unreachable.
    site.block(&format!("ip daddr {}", site.public_address()))?;

    site.change_address()?;

    home.until_reaches(&server).await?;
    until_all_answer(&cluster, SERVER).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn rebooted_server_rarely_calls_the_private_address_of_an_absent_home() -> anyhow::Result<()>
{
    const OBSERVED_FOR: Duration = Duration::from_secs(25);
    // The first minute has four calls, each with up to four SYNs.
    const SEGMENTS_MAX: u64 = 16;
    let mut cluster = Cluster::start_in(WEFT, &[Site::Public, Site::keeping_ports(1)], 2).await?;
    create_network(&cluster, "").await?;
    cluster.until_path(HOME, SERVER, "tunnel").await?;
    until_healthy(&cluster).await?;
    cluster.silence(HOME)?;
    for at in [HOME, SERVER] {
        cluster.power_off(at).await?;
    }
    let private = cluster[HOME].address();
    let provider = cluster.site(SERVER)?.provider();
    let packets = format!("ip daddr {} meta l4proto", private.ip());
    let tcp = PacketRule::counting(provider, &format!("{packets} tcp"))?;
    let udp = PacketRule::counting(provider, &format!("{packets} udp"))?;

    cluster[SERVER].start()?;
    cluster[SERVER].until_ready().await?;
    tokio::time::sleep(OBSERVED_FOR).await;

    let segments = tcp.packets()?;
    let datagrams = udp.packets()?;
    ensure!(
        segments <= SEGMENTS_MAX && datagrams == 0,
        "{segments} TCP segments and {datagrams} datagrams"
    );
    // The counter does detect such a datagram.
    let socket = cluster.host(SERVER)?.udp(cluster[SERVER].address().ip())?;
    socket.send_to(b"control", private).await?;
    udp.until_packets(1).await?;
    cluster.end().await
}

/// The second host of the pair joins at the private address of the first, and a home joins at its public address.
async fn lose_first_host_of(pair: Site) -> anyhow::Result<()> {
    let [first, second, home] = [0, 1, 2];
    let mut cluster = Cluster::start_in(WEFT, &[pair, Site::keeping_ports(1)], 3).await?;
    create_network(&cluster, "").await?;
    let client = join(&cluster, home, "app", "client").await?;
    let server = join(&cluster, second, "app", "server").await?;
    cluster.until_path(first, second, "direct").await?;
    cluster.until_path(home, second, "tunnel").await?;
    client.until_reaches(&server).await?;

    cluster.silence(first)?;
    cluster.power_off(first).await?;

    cluster.until_members(2).await?;
    cluster.create_network(home, "later").await?;
    cluster.until_path(home, second, "tunnel").await?;
    client.until_reaches(&server).await?;
    cluster.end().await
}
