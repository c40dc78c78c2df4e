//! What the userspace implementation does in place of the kernel: source addresses, checksums and offloads.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, bail, ensure};
use cluster_tests::cluster::{Cluster, DEADLINE, Underlay};
use serde_json::Value;
use tokio::time::timeout;

use super::encryption::{connect, shell, start, tcp_connection, transfer, until_connected};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn source_is_the_advertised_ipv4_address() -> anyhow::Result<()> {
    source_is_the_advertised_address(Underlay::create(2)?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn source_is_the_advertised_ipv6_address() -> anyhow::Result<()> {
    source_is_the_advertised_address(Underlay::create_v6(2)?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn source_follows_the_address_that_the_peer_uses() -> anyhow::Result<()> {
    for (underlay, second, family) in [
        (Underlay::create(2)?, "192.0.2.102", "ip"),
        (Underlay::create_v6(2)?, "2001:db8::102", "ip6"),
    ] {
        let cluster = start(underlay, 2).await?;
        let underlay = cluster.underlay()?;
        let (here, there) = connect(&cluster, &["--encrypted"]).await?;
        let first = underlay.address(1);

        // The first host sends to the second address, and accepts only that one.
        add_address(underlay, 1, second)?;
        let redirect = format!(
            "nft add table inet t
            nft add chain inet t out '{{ type route hook output priority 0; }}'
            nft add chain inet t in '{{ type filter hook input priority 0; }}'
            nft add rule inet t out udp dport 9339 {family} daddr set {second}
            nft add rule inet t in udp dport 9339 {family} saddr {first} drop"
        );
        shell(underlay.host(0), &redirect)?;
        until_connected(&here, &there).await?;

        // Only the second host sends now, although its last source address is gone.
        shell(underlay.host(0), "nft delete table inet t")?;
        underlay
            .host(1)
            .ip(&["address", "del", &with_length(second), "dev", "u0"])?;
        until_connected(&there, &here).await?;
        cluster.end().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn source_changes_when_the_node_moves_to_another_address() -> anyhow::Result<()> {
    let mut cluster = start(Underlay::create(2)?, 2).await?;
    let (here, there) = connect(&cluster, &["--encrypted"]).await?;
    let underlay = cluster.underlay()?;
    add_address(underlay, 1, "192.0.2.102")?;
    let first = underlay.address(1);
    let drop = format!(
        "nft add table inet t
        nft add chain inet t in '{{ type filter hook input priority 0; }}'
        nft add rule inet t in udp dport 9339 ip daddr {first} drop"
    );
    cluster[1].stop().await?;
    // The host keeps the former address, but it no longer leads to it.
    shell(cluster.underlay()?.host(1), &drop)?;
    let port = cluster[1].address().port();

    cluster[1].listen_at(([192, 0, 2, 102], port).into());
    cluster[1].start()?;

    cluster[1].until_ready().await?;
    let sent = "nft add table inet t
        nft add chain inet t in '{ type filter hook input priority 0; }'
        nft add rule inet t in udp dport 9339 ip saddr != 192.0.2.102 drop";
    shell(cluster.underlay()?.host(0), sent)?;
    until_connected(&there, &here).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn ipv6_datagram_with_a_checksum_of_zero_arrives() -> anyhow::Result<()> {
    let cluster = start(Underlay::create(2)?, 2).await?;
    let (here, there) = connect(&cluster, &["--encrypted", "--subnet", "fd00:77::/64"]).await?;
    let socket = here.sandbox.udp(here.address)?;
    let payload = payload_with_zero_checksum(socket.local_addr()?, there.echo)?;

    socket.send_to(&payload, there.echo).await?;

    timeout(DEADLINE, socket.recv(&mut [0; 2]))
        .await
        .context("no response")??;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and unshare"]
async fn faulty_offloads_of_a_kernel_are_not_used() -> anyhow::Result<()> {
    let mut cluster = start(Underlay::create(3)?, 3).await?;
    // The kernel of the first node cannot send batches, and that of the second cannot receive them.
    for (at, release) in [(0, "7.0.2"), (1, "6.8.4")] {
        restart_on_release(&mut cluster, at, release).await?;
    }
    let (first, second) = connect(&cluster, &["--encrypted"]).await?;
    let third = super::join(&cluster, 2, "app", "third").await?;

    for (from, to) in [(&first, &third), (&third, &second)] {
        until_connected(from, to).await?;
        transfer(&mut tcp_connection(from, to).await?).await?;
    }

    // A batch counts as one packet.
    let mut packets = Vec::new();
    for (at, link, direction) in [(0, "u0", "tx"), (1, "weft-wg", "rx")] {
        let host = cluster.underlay()?.host(at);
        let shown: Value = serde_json::from_str(&host.ip(&["-j", "-s", "link", "show", link])?)?;
        packets.push(shown[0]["stats64"][direction]["packets"].as_u64());
    }
    let unbatched = Some((1 << 20) / 1_370);
    ensure!(
        packets.iter().all(|count| *count > unbatched),
        "{packets:?} packets"
    );
    cluster.end().await
}

/// Both hosts have a second address, which their routes prefer, and accept only the advertised one.
async fn source_is_the_advertised_address(underlay: Underlay) -> anyhow::Result<()> {
    let cluster = start(underlay, 2).await?;
    let underlay = cluster.underlay()?;
    for at in [0, 1] {
        let peer = underlay.address(1 - at);
        let (second, family) = match peer {
            IpAddr::V4(_) => (format!("192.0.2.10{at}"), "ip"),
            IpAddr::V6(_) => (format!("2001:db8::10{at}"), "ip6"),
        };
        add_address(underlay, at, &second)?;
        let script = format!(
            "ip route add {peer} dev u0 src {second}
            nft add table inet t
            nft add chain inet t in '{{ type filter hook input priority 0; }}'
            nft add rule inet t in udp dport 9339 {family} saddr != {peer} drop"
        );
        shell(underlay.host(at), &script)?;
    }

    connect(&cluster, &["--encrypted"]).await?;

    cluster.end().await
}

/// Adds an address that the kernel does not select as the source by itself.
fn add_address(underlay: &Underlay, at: usize, address: &str) -> anyhow::Result<()> {
    let flags = if address.contains(':') {
        "nodad preferred_lft 0"
    } else {
        ""
    };
    let add = format!("ip address add {} dev u0 {flags}", with_length(address));
    shell(underlay.host(at), &add)
}

fn with_length(address: &str) -> String {
    format!("{address}/{}", if address.contains(':') { 64 } else { 24 })
}

/// Returns two bytes with which the words of the datagram and its pseudo-header add up to 0xffff.
fn payload_with_zero_checksum(from: SocketAddr, to: SocketAddr) -> anyhow::Result<[u8; 2]> {
    let (IpAddr::V6(source), IpAddr::V6(target)) = (from.ip(), to.ip()) else {
        bail!("not IPv6");
    };
    let (length, protocol) = (10, 17);
    let others = [length, protocol, from.port(), to.port(), length];
    let words = [&source.segments()[..], &target.segments(), &others].concat();
    let sum: u32 = words.into_iter().map(u32::from).sum();
    Ok(u16::try_from(0xffff - sum % 0xffff)?.to_be_bytes())
}

/// Restarts a node in a mount namespace in which the kernel reports another release.
async fn restart_on_release(cluster: &mut Cluster, at: usize, release: &str) -> anyhow::Result<()> {
    let file = cluster[at].data_dir().with_file_name("osrelease");
    std::fs::write(&file, release)?;
    let script = r#"mount --bind "$0" /proc/sys/kernel/osrelease; exec "$@""#;
    let file = file.to_str().context("no text")?;
    let arguments = [
        "--mount",
        "--propagation",
        "slave",
        "sh",
        "-ec",
        script,
        file,
    ];
    let up = cluster[at].up_under("unshare", &arguments);
    cluster[at].stop().await?;
    cluster[at].start_as(up)?;
    cluster[at].until_ready().await?;
    cluster.until_members(3).await?;
    cluster.until_leader().await.map(drop)
}
