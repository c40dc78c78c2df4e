//! Tunnels on hosts that track connections.

use anyhow::ensure;
use cluster_tests::cluster::{DEADLINE, Underlay, inside};

use super::{
    encryption::{connect, shell, start},
    is_answered_within,
};

/// Number of flows between the endpoints.
const FLOWS: usize = 300;
/// 64 source ports in each direction, and a margin for probes.
const ENTRIES_MAX: usize = 2 * 64 + 64;

/// Drops by default in both directions, and accepts only tracked packets. The port of the cluster is random.
const FIREWALL: &str = "nft add table inet firewall
    for hook in input output; do
        nft add chain inet firewall $hook \"{ type filter hook $hook priority 0; policy drop; }\"
        rule=\"nft add rule inet firewall $hook\"
        $rule meta l4proto ipv6-icmp accept
        $rule ct state established,related accept
        $rule ct state invalid drop
        $rule ct state new meta l4proto '{ tcp, udp }' accept
    done";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn entries_are_limited_over_ipv4() -> anyhow::Result<()> {
    entries_are_limited(Underlay::create(2)?, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn entries_are_limited_over_ipv6() -> anyhow::Result<()> {
    entries_are_limited(Underlay::create_v6(2)?, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn entries_are_limited_inside_wireguard() -> anyhow::Result<()> {
    entries_are_limited(Underlay::create(2)?, &["--encrypted"]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn nat_rules_of_the_host_apply_to_vxlan() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    // Between the hosts, only the translated port passes.
    let translate = "nft add table ip nat
        nft add chain ip nat raw '{ type filter hook prerouting priority -400; }'
        nft add chain ip nat in '{ type nat hook prerouting priority -100; }'
        nft add chain ip nat out '{ type nat hook output priority -100; }'
        nft add rule ip nat raw udp dport 4789 drop
        nft add rule ip nat in udp dport 14789 dnat to :4789
        nft add rule ip nat out udp dport 4789 dnat to :14789";
    for at in [0, 1] {
        shell(underlay.host(at), translate)?;
    }
    let cluster = start(underlay, 2).await?;

    connect(&cluster, &[]).await?;

    cluster.end().await
}

async fn entries_are_limited(underlay: Underlay, flags: &[&str]) -> anyhow::Result<()> {
    for at in [0, 1] {
        shell(underlay.host(at), FIREWALL)?;
    }
    let cluster = start(underlay, 2).await?;
    let (here, there) = connect(&cluster, flags).await?;

    for _flow in 0..FLOWS {
        let socket = here.sandbox.udp(here.address)?;
        ensure!(
            is_answered_within(DEADLINE, &socket, there.echo).await?,
            "no response"
        );
    }

    let host = cluster.underlay()?.host(0).path();
    let table = inside(&host, &["cat", "/proc/net/nf_conntrack"])?;
    let entries = table.matches("dport=4789 ").count();
    // Too few would mean that the flows share one path and one receive queue.
    ensure!((64..=ENTRIES_MAX).contains(&entries), "{entries} entries");
    cluster.end().await
}
