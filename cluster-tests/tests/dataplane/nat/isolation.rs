//! The table "Relays" in `docs/reference/security.md`: each cell is tested with real packets.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use anyhow::{Context, bail, ensure};
use cluster_tests::cluster::{
    Capture, Cluster, Namespace, NatRouter, Observation, Origin, Site, until,
};

use super::connect_homes;
use crate::{Traffic, WEFT};

const PAGE: &str = include_str!("../../../../docs/reference/security.md");
/// The hosts. The last two are no members.
const RELAY: usize = 0;
const TARGET: usize = 1;
const NODE: usize = 2;
const NEIGHBOUR: usize = 3;
const OTHER_MACHINE: usize = 4;
/// The first bytes of WireGuard's data, of a bind and of a probe.
const KINDS: [u8; 3] = [4, 0x10, 0x11];
/// The second word of each packet. The third one is the number of its cell.
const MARK: u32 = 0x7765_6674;

/// A row of the table, with each sender and whether the relay forwards its packets.
struct Row {
    is_daemon_away: bool,
    cells: Vec<(&'static str, bool)>,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft, conntrack and tcpdump"]
async fn relay_forwards_only_ciphertext_of_the_pair() -> anyhow::Result<()> {
    // This router keeps ports, so that a sender behind it can choose its public port.
    let shared = Site::Home {
        routers: vec![NatRouter {
            has_random_ports: false,
            has_firewall: true,
        }],
        hosts: 2,
        subnet: 2,
    };
    let sites = [
        Site::Public,
        Site::with_random_ports(1),
        shared,
        Site::Public,
    ];
    let mut cluster = Cluster::start_in(WEFT, &sites, 3).await?;
    let (home, office) = connect_homes(&cluster).await?;
    cluster.until_path(NODE, TARGET, "relayed by n1").await?;
    let container = masqueraded_container(cluster.host(NODE)?)?;
    let ports = pair_ports(cluster.host(NODE)?)?;

    let on_relay = Capture::start(&cluster.host(RELAY)?.path(), "any").await?;
    let in_container = Capture::start(&home.sandbox.path(), "eth0").await?;
    let traffic = Traffic::start(&home, &office)?;
    traffic.until_sent(100).await?;
    ensure!(in_container.contains(home.address, office.address).await?);
    let has_leaked = on_relay.contains(home.address, office.address).await?;
    ensure!(!has_leaked, "the relay sees plain text");

    let mut faults = Vec::new();
    for row in rows()? {
        if row.is_daemon_away {
            cluster[NODE].kill().await?;
        }
        faults.extend(check(&cluster, &container, &ports, &row).await?);
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    traffic.end().await?;
    cluster.end().await
}

/// Returns the cells of a row in which a packet has arrived against the table.
async fn check(
    cluster: &Cluster,
    container: &Namespace,
    ports: &[u16],
    row: &Row,
) -> anyhow::Result<Vec<String>> {
    let target = cluster.host(TARGET)?;
    let relay = SocketAddr::new(cluster.site(RELAY)?.public_address(), 9338);
    target.shell(
        "nft add table ip watch
        nft add chain ip watch arrived '{ type filter hook prerouting priority -450; }'",
    )?;
    let raw = |place: &Namespace| Origin::new(place.path());
    // The permitted senders come last, so their packets arrive after all others.
    let mut cells: Vec<_> = (0_u32..).zip(&row.cells).collect();
    cells.sort_by_key(|(_, (_, is_forwarded))| *is_forwarded);
    for &(number, (sender, _)) in &cells {
        if row.is_daemon_away {
            // The flows of the daemon expire, so each sender finds their ports free.
            cluster.host(NODE)?.shell("conntrack --flush")?;
        }
        target.shell(&format!(
            "nft add counter ip watch c{number}
            nft add rule ip watch arrived meta l4proto udp @th,96,32 {MARK} @th,128,32 {number} counter name c{number}"
        ))?;
        for (port, kind) in ports
            .iter()
            .flat_map(|port| KINDS.map(|kind| (*port, kind)))
        {
            let mut payload = [[kind, 0, 0, 0], MARK.to_be_bytes(), number.to_be_bytes()].concat();
            payload.resize(64, 0);
            match *sender {
                "container" => raw(container).send_from_port(port, relay, &payload)?,
                "user" => send_as_user(cluster.host(NODE)?, port, relay, &payload)?,
                "root" => raw(cluster.host(NODE)?).send_from_port(port, relay, &payload)?,
                "neighbour" => {
                    raw(cluster.host(NEIGHBOUR)?).send_from_port(port, relay, &payload)?;
                }
                "other machine" => {
                    raw(cluster.host(OTHER_MACHINE)?).send_from_port(port, relay, &payload)?;
                }
                other => bail!("the test does not know the sender {other:?}"),
            }
        }
    }

    let has_arrived = |number: u32| {
        let listed = target.shell(&format!("nft list counter ip watch c{number}"))?;
        anyhow::Ok(!listed.contains("packets 0 "))
    };
    let mut faults = Vec::new();
    for (number, (sender, is_forwarded)) in cells.into_iter().rev() {
        let what = format!("{sender} is forwarded, daemon away: {}", row.is_daemon_away);
        if *is_forwarded {
            until(&what, async || {
                Ok(Observation::when(has_arrived(number)?, String::new))
            })
            .await?;
        } else if has_arrived(number)? {
            faults.push(what);
        }
    }
    target.shell("nft delete table ip watch")?;
    Ok(faults)
}

/// Sends from the port if it is free, and to the port as WireGuard does.
fn send_as_user(host: &Namespace, port: u16, to: SocketAddr, payload: &[u8]) -> anyhow::Result<()> {
    let user = Origin {
        is_root: false,
        ..Origin::new(host.path())
    };
    if let Ok(socket) = user.open(move || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))) {
        // A filter of the host may refuse it.
        let _refused = socket.send_to(payload, to);
    }
    user.send(SocketAddr::new(to.ip(), port), &[payload])
}

/// Creates a container as on Docker's default bridge.
fn masqueraded_container(host: &Namespace) -> anyhow::Result<Namespace> {
    let container = Namespace::create()?;
    host.shell(&format!(
        "ip link add guest type veth peer name eth0 netns {}
        ip address add 172.17.0.1/24 dev guest; ip link set guest up
        sysctl -qw net.ipv4.ip_forward=1
        nft 'table ip engine {{ chain source {{ type nat hook postrouting priority 100; ip saddr 172.17.0.2 masquerade; }}; }}'",
        container.path().display()
    ))?;
    container.shell(
        "ip address add 172.17.0.2/24 dev eth0; ip link set eth0 up; ip route add default via 172.17.0.1",
    )?;
    Ok(container)
}

/// Returns the local ports of the pairs of a node.
fn pair_ports(host: &Namespace) -> anyhow::Result<Vec<u16>> {
    let listed = host.shell("ss -Hlun 'sport >= 61000'")?;
    let ports = listed.lines().map(|line| {
        let local = line.split_whitespace().nth(3)?;
        local.rsplit(':').next()?.parse().ok()
    });
    ports.collect::<Option<_>>().context(listed)
}

/// Reads the first table of the section.
fn rows() -> anyhow::Result<Vec<Row>> {
    let (_, section) = PAGE.split_once("## Relays\n").context("no section")?;
    let lines = section.lines().skip_while(|line| !line.starts_with('|'));
    let lines = lines.take_while(|line| line.starts_with('|'));
    let mut lines = lines.map(|line| line.trim_matches('|').split('|').map(str::trim));
    let senders = lines.next().context("no table")?.skip(1);
    let rows = lines.skip(1).map(|mut line| Row {
        is_daemon_away: line.next().is_some_and(|title| title.ends_with("away")),
        cells: (senders.clone())
            .zip(line.map(|cell| cell.trim_matches('*') == "yes"))
            .collect(),
    });
    let rows: Vec<Row> = rows.collect();
    ensure!(rows.len() == 2, "the table must have two rows");
    Ok(rows)
}
