//! Only a member itself sends to a tunnel: not its guests, however they are connected, and not its users.

use std::{
    net::{IpAddr, SocketAddr, SocketAddrV4},
    path::Path,
    time::Duration,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, Inbox, Namespace, Node, Observation, Origin, Underlay, VxlanPacket, inside,
    ipv4_packet, open_in, until,
};
use weft::api::http::types::Network;

use super::{Member, WEFT, join};

const LIST: &str = "nft --stateless list table inet weft-guard";
/// Time for packets that were sent before the last permitted one.
const LATE: Duration = Duration::from_millis(300);
/// Masquerades the guests, as container engines and libvirt do.
const MASQUERADE: &str =
    "nft 'table inet guests { chain nat { type nat hook postrouting priority 100;
    ip saddr 172.20.0.0/16 masquerade; ip6 saddr fd20::/16 masquerade; }; }'";
const TAP_MAC: [u8; 6] = [2, 0x20, 0, 0, 0, 9];
const FORWARD: &str = "sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 \
    net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn guests_and_users_do_not_send_to_tunnels_over_ipv4() -> anyhow::Result<()> {
    guests_and_users_do_not_send_to_tunnels(Underlay::create(3)?).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn guests_and_users_do_not_send_to_tunnels_over_ipv6() -> anyhow::Result<()> {
    guests_and_users_do_not_send_to_tunnels(Underlay::create_v6(3)?).await
}

/// The first two hosts have endpoints, and the third has none.
async fn guests_and_users_do_not_send_to_tunnels(underlay: Underlay) -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, underlay, 3).await?;
    let mut targets = Targets::default();
    targets.add(&cluster, "app", 4789).await?;
    targets.add(&cluster, "odd", 4790).await?;
    // Like a physical link, this one carries single datagrams. The others pass whole buffers.
    cluster
        .underlay()?
        .host(0)
        .ip(&["link", "set", "u0", "gso_max_segs", "1"])?;
    let mut senders = Vec::new();
    let mut guests = Vec::new();
    for at in [0, 2] {
        let host = cluster.underlay()?.host(at);
        until_guarded(&host.path(), 4790).await?;
        shell(&host.path(), &format!("{FORWARD}\n{MASQUERADE}"))?;
        for (number, is_bridged) in [(1, true), (2, false)] {
            let guest = guest(host, number, is_bridged)?;
            senders.push(Origin::new(guest.path()));
            guests.push(guest);
        }
        senders.push(Origin {
            is_root: false,
            ..Origin::new(host.path())
        });
    }

    targets.check(&cluster, &senders).await?;
    for at in [0, 2] {
        let host = cluster.underlay()?.host(at).path();
        let before = shell(&host, LIST)?;
        shell(&host, "nft delete table inet weft-guard")?;
        until("the rules are restored", async || {
            let now = shell(&host, LIST)?;
            let rules = |text: &str| Some(text.split_once("chain")?.1.to_owned());
            Ok(Observation::when(rules(&now) == rules(&before), || now))
        })
        .await?;
        // The saved rules must load at the next boot.
        shell(&Namespace::create()?.path(), &format!("nft '{before}'"))?;
    }
    cluster[2].stop().await?;
    cluster.until_members(2).await?;
    targets.add(&cluster, "late", 4791).await?;
    cluster[0].kill().await?;
    targets.check(&cluster, &senders).await?;

    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster[2].start()?;
    cluster[2].until_ready().await?;
    cluster.until_members(3).await?;
    cluster.until_leader().await?;
    cluster[2].run_line("leave").await?.done()?;
    cluster[2].until_ended().await?;
    let left = shell(&cluster.underlay()?.host(2).path(), "nft list tables")?;
    ensure!(!left.contains("weft"), "{left}");
    cluster.stop().await
}

/// A virtual machine without a bridge.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn guest_behind_a_tap_device_cannot_forge_the_address_of_a_member() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    let mut targets = Targets::default();
    targets.add(&cluster, "app", 4789).await?;
    let host = cluster.underlay()?.host(0).path();
    targets.inbox.listen(&host)?;
    shell(&host, FORWARD)?;
    let device = open_in(host.clone(), || {
        tun_rs::DeviceBuilder::new()
            .name("vm")
            .layer(tun_rs::Layer::L2)
            .mac_addr(TAP_MAC)
            .build_sync()
    })?;
    shell(
        &host,
        "ip link set vm up; ip address add 172.20.0.1/24 dev vm",
    )?;
    let member = "192.0.2.2".parse()?;
    let own = "192.0.2.1".parse()?;
    let packet = targets.networks[0].packet(0, "forged")?.encode()?;

    for (port, payload) in [(4789, &packet[..]), (Inbox::PORT, b"ordinary")] {
        let packet = ipv4_packet(member, SocketAddrV4::new(own, port), payload)?;
        device.send(&[&TAP_MAC[..], &[2; 6], &[8, 0], &packet].concat())?;
    }

    ensure!(targets.inbox.receives("ordinary", 100 * LATE).await);
    ensure!(!targets.inbox.receives("forged", LATE).await);
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and unshare"]
async fn status_warns_if_the_kernel_is_too_old_for_the_guard() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty_on(WEFT, Underlay::create(1)?)?;
    let release = cluster.place().join("release");
    std::fs::write(&release, "5.4.0-200-generic\n")?;
    let script = format!(
        r#"mount --bind {} /proc/sys/kernel/osrelease && exec "$@""#,
        release.display()
    );
    cluster.add()?;
    let mut up = cluster[0].up_under("unshare", &["--mount", "sh", "-c", &script, "sh"]);
    up.arg("--init");

    cluster[0].start_as(up)?;

    until("the status warns", async || {
        let status = cluster[0].run_line("status").await?.stdout;
        let warns = status.contains("Linux 5.5") && status.contains("5.4.0-200");
        Ok(Observation::when(warns, || status))
    })
    .await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn fragments_do_not_hide_the_vni_from_the_filter() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create_v6(3)?, 2).await?;
    let mut targets = Targets::default();
    targets.add(&cluster, "app", 4789).await?;
    let underlay = cluster.underlay()?;
    let stranger = Origin::new(underlay.host(2).path()).forging(underlay.address(2));
    let packet = targets.networks[0].packet(1, "fragments")?.encode()?;

    stranger.send_split((underlay.address(1), 4789).into(), &packet)?;
    // The same fragments arrive at an ordinary socket.
    targets.inbox.listen(&underlay.host(1).path())?;
    stranger.send_split((underlay.address(1), Inbox::PORT).into(), b"ordinary")?;

    ensure!(targets.inbox.receives("ordinary", 100 * LATE).await);
    ensure!(!targets.inbox.receives("fragments", LATE).await);
    cluster.end().await
}

/// The first host routes between the others. The last two are on one of its bridges, as virtual machines or the nodes of Compose are.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn member_routes_and_bridges_the_tunnels_of_other_members() -> anyhow::Result<()> {
    let underlay = Underlay::create(4)?;
    let router = underlay.host(0).path();
    shell(&router, FORWARD)?;
    shell(
        &router,
        "ip link add vms up address 02:00:00:00:00:01 type bridge nf_call_iptables 1
         ip address add 198.51.100.1/24 dev vms",
    )?;
    for at in [2, 3] {
        let host = underlay.host(at).path();
        let number = at + 1;
        let pair = format!(
            "ip link add vm{at} master vms up type veth peer name u1 netns {}",
            host.display()
        );
        shell(&router, &pair)?;
        let script = format!(
            "ip link del u0; ip link set u1 up; ip address add 198.51.100.{number}/24 dev u1
             ip route add default via 198.51.100.1"
        );
        shell(&host, &script)?;
    }
    shell(
        &underlay.host(1).path(),
        "ip route add default via 192.0.2.1",
    )?;
    let mut cluster = Cluster::empty_on(WEFT, underlay)?;
    cluster.init_node().await?;
    cluster.join().await?;
    for at in [2, 3] {
        cluster.add()?;
        cluster[at].listen_at(format!("198.51.100.{}:9338", at + 1).parse()?);
        cluster.join_at(at, 0).await?;
    }
    cluster.until_members(4).await?;
    cluster.create_network(0, "app").await?;
    let mut endpoints = Vec::new();
    for at in 0..4 {
        endpoints.push(join(&cluster, at, "app", &format!("e{at}")).await?);
    }

    for one in &endpoints {
        for other in &endpoints {
            one.until_reaches(other).await?;
        }
    }
    // A bridge without an address has no reverse path. Proxmox puts one before each virtual machine.
    // Without systemd's default for `rp_filter`, it would answer ARP requests, and the guests would use it as their router.
    let script = "ip link add firewall up type bridge nf_call_iptables 1
        echo 2 >/proc/sys/net/ipv4/conf/firewall/rp_filter
        ip link add inner master firewall up type veth peer name outer
        ip link set outer master vms up; ip link set vm2 master firewall";
    shell(&router, script)?;
    for at in [2, 3] {
        shell(
            &cluster.underlay()?.host(at).path(),
            "ip neighbour flush all",
        )?;
    }
    for other in &endpoints {
        endpoints[2].until_reaches(other).await?;
    }

    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn tunnels_work_with_an_asymmetric_route() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    let [first, second] =
        [0, 1].map(|at| Ok::<_, anyhow::Error>(cluster.underlay()?.host(at).path()));
    let first = first?;
    let second = second?;
    let pair = format!(
        "ip link add eth1 up type veth peer name eth1 netns {}",
        second.display()
    );
    shell(&first, &format!("{FORWARD}\n{pair}"))?;
    shell(
        &second,
        "ip link set eth1 up; ip route add 192.0.2.1 dev eth1 src 192.0.2.2",
    )?;
    let mut targets = Targets::default();

    targets.add(&cluster, "app", 4789).await?;

    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn guest_behind_another_vxlan_does_not_send_to_tunnels() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    let mut targets = Targets::default();
    targets.add(&cluster, "app", 4789).await?;
    let underlay = cluster.underlay()?;
    for (at, remote, number) in [(0, 3, 1), (2, 1, 2)] {
        let script = format!(
            "ip link add flannel up type vxlan id 1 dstport 8472 remote 192.0.2.{remote}
             ip address add 172.20.0.{number}/24 dev flannel"
        );
        shell(&underlay.host(at).path(), &script)?;
    }
    shell(
        &underlay.host(0).path(),
        &format!("{FORWARD}\n{MASQUERADE}"),
    )?;
    let guest = Origin {
        interface: Some("flannel"),
        ..Origin::new(underlay.host(2).path())
    };
    shell(&guest.namespace, "ip route add default via 172.20.0.1")?;
    targets.inbox.listen(&underlay.host(1).path())?;

    guest.send(
        (underlay.address(1), Inbox::PORT).into(),
        &[b"member's server"],
    )?;

    ensure!(targets.inbox.receives("member's server", 100 * LATE).await);
    targets.check(&cluster, &[guest]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn host_does_not_route_between_the_containers_on_the_cni_uplink() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    cluster.create_network(0, "app").await?;
    let host = cluster.underlay()?.host(0).path();
    until_guarded(&host, 4789).await?;
    let bridge =
        "ip link add weft-uplink up type bridge; ip address add 172.20.0.1/24 dev weft-uplink";
    shell(&host, &format!("{FORWARD}\n{bridge}"))?;
    let mut inbox = Inbox::default();
    let containers = [Namespace::create()?, Namespace::create()?];
    for (number, container) in (2..).zip(&containers) {
        let script = format!(
            "ip link add port{number} master weft-uplink up type veth peer name eth0 netns {}
             bridge link set dev port{number} isolated on",
            container.path().display()
        );
        shell(&host, &script)?;
        let script = format!(
            "ip link set eth0 up; ip address add 172.20.0.{number} peer 172.20.0.1 dev eth0
             ip route add default via 172.20.0.1"
        );
        shell(&container.path(), &script)?;
        inbox.listen(&container.path())?;
    }
    inbox.listen(&host)?;
    let sender = Origin::new(containers[0].path());

    until("the host is reached", async || {
        sender.send(([172, 20, 0, 3], Inbox::PORT).into(), &[b"neighbour"])?;
        sender.send(([172, 20, 0, 1], Inbox::PORT).into(), &[b"host"])?;
        Ok(Observation::when(
            inbox.receives("host", LATE).await,
            String::new,
        ))
    })
    .await?;

    ensure!(!inbox.receives("neighbour", LATE).await);
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn user_of_a_host_that_has_joined_reaches_containers_of_other_hosts() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    cluster.create_network(0, "app").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    let mut inbox = Inbox::default();
    inbox.listen(&there.sandbox.path())?;
    cluster[0].run_line("host join app").await?.done()?;
    let user = Origin {
        is_root: false,
        ..Origin::new(cluster.underlay()?.host(0).path())
    };

    until_guarded(&user.namespace, 4789).await?;

    until("the datagram arrives", async || {
        user.send((there.address, Inbox::PORT).into(), &[b"user"])?;
        let has_arrived = inbox.receives("user", LATE).await;
        Ok(Observation::when(has_arrived, String::new))
    })
    .await?;
    cluster.end().await
}

/// Networks with an endpoint on each of the first two hosts.
#[derive(Default)]
struct Targets {
    networks: Vec<TargetNetwork>,
    inbox: Inbox,
    /// Number of checks so far.
    round: usize,
}

struct TargetNetwork {
    network: Network,
    port: u16,
    endpoints: [Member; 2],
}

impl Targets {
    async fn add(&mut self, cluster: &Cluster, name: &str, port: u16) -> anyhow::Result<()> {
        let create = format!("--json network create {name} --option vxlan_port={port}");
        let network = cluster[0].run_line(&create).await?.json()?;
        let is_listed = async |node: &Node| {
            let shown = node.run_line(&format!("network inspect {name}")).await?;
            Ok(Observation::when(shown.done().is_ok(), String::new))
        };
        let all = cluster.running();
        cluster
            .until_on(&all, "the network is listed", is_listed)
            .await?;
        let endpoints = [
            join(cluster, 0, name, "here").await?,
            join(cluster, 1, name, "there").await?,
        ];
        endpoints[0].until_reaches(&endpoints[1]).await?;
        for endpoint in &endpoints {
            self.inbox.listen(&endpoint.sandbox.path())?;
        }
        self.networks.push(TargetNetwork {
            network,
            port,
            endpoints,
        });
        Ok(())
    }

    /// Checks that no packet of these senders arrives, with any source, and that the same packets of a member do.
    async fn check(&mut self, cluster: &Cluster, senders: &[Origin]) -> anyhow::Result<()> {
        let underlay = cluster.underlay()?;
        self.round += 1;
        for target in &self.networks {
            for at in [0, 1] {
                let tunnel = SocketAddr::new(underlay.address(at), target.port);
                for sender in senders {
                    let forged = [0, 1].map(|member| sender.forging(underlay.address(member)));
                    for origin in forged.iter().chain([sender]) {
                        let text = format!("to {tunnel} from {origin:?}");
                        let packet = target.packet(at, &text)?;
                        if target.network.name.as_str() == "late" {
                            // The host that is away does not know this port, so it sees only the first datagram of a buffer.
                            origin.send(tunnel, &[&packet.encode()?])?;
                        } else {
                            origin.send_vxlan(tunnel, &packet)?;
                        }
                    }
                }
                let group = if tunnel.is_ipv4() {
                    "224.0.0.1"
                } else {
                    "ff02::1"
                };
                for user in senders.iter().filter(|sender| !sender.is_root) {
                    let on_underlay = Origin {
                        interface: Some("u0"),
                        ..user.clone()
                    };
                    let group = SocketAddr::new(group.parse()?, target.port);
                    on_underlay.send_vxlan(group, &target.packet(at, "multicast")?)?;
                }
                let text = format!("member {} {tunnel}", self.round);
                let member = Origin::new(underlay.host(1 - at).path());
                member.send_vxlan(tunnel, &target.packet(at, &text)?)?;
                ensure!(self.inbox.receives(&text, 100 * LATE).await, "{text}");
            }
        }
        tokio::time::sleep(LATE).await;
        let mut texts = self.inbox.texts();
        texts.retain(|text| !text.starts_with("member"));
        ensure!(texts.is_empty(), "{texts:#?}");
        Ok(())
    }
}

impl TargetNetwork {
    fn packet(&self, at: usize, text: &str) -> anyhow::Result<VxlanPacket> {
        let from = &self.endpoints[1 - at];
        let to = &self.endpoints[at];
        let (IpAddr::V4(source), IpAddr::V4(target)) = (from.address, to.address) else {
            anyhow::bail!("not IPv4");
        };
        Ok(VxlanPacket {
            vni: self.network.subnets[0].vni.context("no VNI")?,
            from: source,
            to: (to.mac, target),
            port: Inbox::PORT,
            text: text.to_owned(),
        })
    }
}

/// Creates a namespace behind a bridge or a routed veth pair of a host. Its neighbours are static, so that no packet waits.
fn guest(host: &Namespace, number: u8, is_bridged: bool) -> anyhow::Result<Namespace> {
    let guest = Namespace::create()?;
    let link = format!("guests{number}");
    let mac = format!("02:20:00:00:00:0{number}");
    let peer = format!("type veth peer name eth0 netns {}", guest.path().display());
    let create = if is_bridged {
        format!(
            "ip link add {link} address {mac} up type bridge; ip link add port master {link} up {peer}"
        )
    } else {
        format!("ip link add {link} address {mac} up {peer}")
    };
    shell(&host.path(), &create)?;
    shell(&guest.path(), "ip link set eth0 up")?;
    for (prefix, length) in [
        (format!("172.20.{number}."), "24"),
        (format!("fd20:{number}::"), "64 nodad"),
    ] {
        let address = format!("ip address add {prefix}1/{length} dev {link}");
        shell(&host.path(), &address)?;
        let script = format!(
            "ip address add {prefix}2/{length} dev eth0
             ip neighbour add {prefix}1 lladdr {mac} dev eth0
             ip route add default via {prefix}1"
        );
        shell(&guest.path(), &script)?;
    }
    Ok(guest)
}

async fn until_guarded(host: &Path, port: u16) -> anyhow::Result<()> {
    until("the port is guarded", async || {
        let set = shell(host, "nft list set inet weft-guard ports")?;
        Ok(Observation::when(set.contains(&port.to_string()), || set))
    })
    .await
}

fn shell(namespace: &Path, script: &str) -> anyhow::Result<String> {
    inside(namespace, &["sh", "-ec", script])
}
