//! Hosts whose advertised address is not the one at which other sites reach them.

use std::{net::SocketAddr, path::Path, time::Duration};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Observation, PacketRule, Site, Underlay, until};
use serde_json::Value;
use weft::core::model::Family;

use super::{HOME, OFFICE, connect_homes, until_all_answer, until_healthy, until_printed};
use crate::{
    WEFT,
    encryption::{tcp_connection, transfer},
    join,
    servers::create_network,
};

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
async fn second_host_at_home_reaches_a_cloud_host_that_the_first_has_added() -> anyhow::Result<()> {
    let [cloud, first, second] = [0, 1, 2];
    let mut home = Site::with_random_ports(1);
    if let Site::Home { hosts, .. } = &mut home {
        *hosts = 2;
    }
    let mut cluster = Cluster::empty_on(WEFT, Underlay::with_sites(&[Site::Cloud, home])?)?;
    for at in [cloud, first, second] {
        cluster.add()?;
        cluster[at].listen_by_default();
    }
    cluster.init_at(first).await?;
    cluster.join_at(second, first).await?;

    cluster.invite(cloud, first).await?;

    cluster.until_path(second, cloud, "tunnel").await?;
    until_all_answer(&cluster, second).await?;
    cluster.end().await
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn servers_use_public_addresses_only_while_their_private_link_is_down() -> anyhow::Result<()>
{
    let [first, second, home] = [0, 1, 2];
    let mut cluster =
        Cluster::start_in(WEFT, &[Site::ServerPair, Site::keeping_ports(1)], 3).await?;
    create_network(&cluster, "").await?;
    let client = join(&cluster, first, "app", "client").await?;
    let server = join(&cluster, second, "app", "server").await?;
    cluster.until_path(home, second, "tunnel").await?;
    client.until_reaches(&server).await?;

    cluster.host(first)?.shell("ip link set u1 down")?;

    cluster.until_path(first, second, "tunnel").await?;
    client.until_reaches(&server).await?;
    for at in [first, second] {
        until_all_answer(&cluster, at).await?;
        until_printed(
            &cluster,
            at,
            "status",
            "advertised addresses do not connect",
        )
        .await?;
        let diagnosis: Value =
            serde_json::from_str(&cluster[at].run_line("--json doctor").await?.stdout)?;
        ensure!(diagnosis["nat"].is_null(), "{diagnosis}");
    }

    // Both servers start without the link and without the home, so they need the addresses that they have stored.
    cluster.host(first)?.shell("ip link set u1 up")?;
    cluster.until_path(first, second, "direct").await?;
    for at in [home, first, second] {
        cluster[at].kill().await?;
    }
    let cut = cluster.cut_private_link(first, second)?;
    for at in [first, second] {
        cluster[at].start()?;
    }
    cluster.until_path(first, second, "tunnel").await?;
    cluster[home].start()?;
    cluster.until_members(3).await?;

    cut.into_iter().try_for_each(PacketRule::remove)?;

    cluster.until_path(first, second, "direct").await?;
    client.until_reaches(&server).await?;
    until_healthy(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn server_without_its_private_link_rarely_calls_private_addresses() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_in(WEFT, &[Site::ServerPair], 2).await?;
    let other = cluster[1].address();

    check_restart_without_link(&mut cluster, 0, other, "ip link set u1 down").await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn server_without_its_automatic_ipv6_address_rarely_calls_private_addresses()
-> anyhow::Result<()> {
    let [first, second] = [0, 1];
    let mut cluster = Cluster::empty_on(WEFT, Underlay::with_sites(&[Site::ServerPair])?)?;
    for at in [first, second] {
        cluster.add()?;
        cluster[at].listen_by_default();
        cluster
            .host(at)?
            .shell(&format!("ip address add fd00::{}/64 dev u1 nodad", at + 1))?;
    }
    cluster.site(first)?.add_ipv6()?;
    let seed = SocketAddr::new("fd00::1".parse()?, cluster[first].address().port());
    cluster[first].set("WEFT_ADVERTISE", &seed.to_string());
    cluster[second].unset("WEFT_ADVERTISE");
    cluster.init_at(first).await?;
    cluster.begin_join_through(second, first, seed.ip()).await?;
    cluster[second].until_ready().await?;
    cluster.until_members(2).await?;
    // Otherwise the provider reports that the address is unreachable.
    cluster
        .site(first)?
        .provider()
        .shell("ip -6 route add blackhole default")?;

    check_restart_without_link(&mut cluster, second, seed, "ip address flush dev u1").await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn server_keeps_its_members_at_a_private_address_that_a_router_forwards() -> anyhow::Result<()>
{
    let [forwarded, other] = [0, 1];
    let mut cluster = Cluster::empty_on(WEFT, Underlay::with_sites(&[Site::ServerPair])?)?;
    for (at, address) in [(forwarded, "10.1.0.2"), (other, "10.1.0.3")] {
        cluster.add()?;
        cluster[at].listen_by_default();
        cluster[at].set("WEFT_ADVERTISE", address);
    }
    cluster
        .host(other)?
        .shell("ip link delete u1; ip address add 10.1.0.3/24 dev u0")?;
    let own = cluster.site(forwarded)?.public_address();
    cluster.site(forwarded)?.provider().shell(&format!(
        "ip address add 10.1.0.2/24 dev lan
        nft 'table ip router {{
            chain target {{ type nat hook prerouting priority -100; ip daddr 10.1.0.2 dnat to {own}; }}
            chain source {{ type nat hook postrouting priority 100; ip saddr {own} ip daddr 10.1.0.3 snat to 10.1.0.2; }}
        }}'"
    ))?;
    cluster.init_at(other).await?;
    cluster
        .begin_join_through(forwarded, other, "10.1.0.3".parse()?)
        .await?;
    cluster[forwarded].until_ready().await?;
    cluster.until_members(2).await?;

    for at in [other, forwarded] {
        cluster[at].kill().await?;
    }
    // Its first call fails.
    cluster[forwarded].start()?;
    until_printed(&cluster, forwarded, "members", "down").await?;
    cluster[other].start()?;

    cluster.until_members(2).await?;
    cluster.until_path(forwarded, other, "direct").await?;
    until_all_answer(&cluster, forwarded).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn relay_that_advertises_ipv6_connects_a_home_with_only_ipv4() -> anyhow::Result<()> {
    connect_through_other_family(Family::V6).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn relay_that_advertises_ipv4_connects_a_home_with_only_ipv6() -> anyhow::Result<()> {
    connect_through_other_family(Family::V4).await
}

/// Restarts a server after a command has cut its private link, and counts its packets to the private address of the other one.
async fn check_restart_without_link(
    cluster: &mut Cluster,
    at: usize,
    other: SocketAddr,
    cut: &str,
) -> anyhow::Result<()> {
    // At most one call begins in this time.
    const OBSERVED_FOR: Duration = Duration::from_secs(10);
    cluster.host(at)?.shell(cut)?;
    cluster[at].restart_with(Path::new(WEFT)).await?;
    until_printed(cluster, at, "members", "down").await?;
    let provider = cluster.site(at)?.provider();
    let (protocol, any) = if other.is_ipv4() {
        ("ip", "0.0.0.0")
    } else {
        ("ip6", "::")
    };
    let to_other = format!("{protocol} daddr {}", other.ip());
    // The kernel still retransmits on the connections from before, ever more rarely.
    let segments = PacketRule::counting(provider, &format!("{to_other} tcp flags syn"))?;
    let datagrams = PacketRule::counting(provider, &format!("{to_other} meta l4proto udp"))?;

    tokio::time::sleep(OBSERVED_FOR).await;

    // The kernel sends a SYN at most once a second.
    let counts = (segments.packets()?, datagrams.packets()?);
    ensure!(
        counts.0 <= OBSERVED_FOR.as_secs() && counts.1 == 0,
        "{counts:?}"
    );
    // The counter does detect such a datagram.
    let socket = cluster.host(at)?.udp(any.parse()?)?;
    socket.send_to(b"control", other).await?;
    datagrams.until_packets(1).await
}

/// The relay and the home have both families. The office lacks the one that the relay advertises.
async fn connect_through_other_family(advertised: Family) -> anyhow::Result<()> {
    let sites = [
        Site::Public,
        Site::with_random_ports(1),
        Site::with_random_ports(2),
    ];
    let mut cluster = Cluster::empty_on(WEFT, Underlay::with_sites(&sites)?)?;
    for _ in &sites {
        let at = cluster.add()?;
        cluster[at].listen_by_default();
    }
    let v4 = cluster.site(SERVER)?.public_address();
    let v6 = cluster.site(SERVER)?.add_ipv6()?;
    cluster.site(HOME)?.add_ipv6()?;
    let [first, second] = match advertised {
        Family::V4 => {
            cluster.site(OFFICE)?.add_ipv6()?;
            cluster.host(OFFICE)?.shell("ip -4 address flush dev u0")?;
            [v4, v6]
        }
        Family::V6 => [v6, v4],
    };
    cluster[SERVER].set("WEFT_ADVERTISE", &first.to_string());
    cluster.init_at(SERVER).await?;

    for (at, seed) in [(HOME, first), (OFFICE, second)] {
        cluster.begin_join_through(at, SERVER, seed).await?;
        cluster[at].until_ready().await?;
    }

    // Two firewalls for IPv6 can be punched.
    until("the homes have a path", async || {
        let path = cluster[HOME].path_to(&cluster[OFFICE]).await?;
        Ok(Observation::when(
            path == "relayed by n1" || path == "punched",
            || path,
        ))
    })
    .await?;
    let (home, office) = connect_homes(&cluster).await?;
    transfer(&mut tcp_connection(&home, &office).await?).await?;
    until_all_answer(&cluster, OFFICE).await?;
    until_healthy(&cluster).await?;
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
