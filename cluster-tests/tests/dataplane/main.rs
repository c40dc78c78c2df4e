//! Traffic between endpoints: daemons on separate hosts (network namespaces), endpoints in sandboxes, real packets.

mod abandoned;
mod away;
mod backends;
mod blocked;
mod changed_hosts;
mod changes;
mod conntrack;
mod diagnosis;
mod encryption;
mod families;
mod generated;
mod host_server;
mod hosts;
mod lost_backends;
mod names;
mod namespace;
mod nat;
mod plugins;
mod policy;
mod port_process;
mod published;
mod secret;
mod servers;
mod services;
mod soak;
mod table_drivers;
mod tunnel_guard;
mod unchecked;
mod underlays;
mod update;
mod upgrade;
mod userspace_wireguard;
mod verdict;
mod warnings;
mod web;

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, DEADLINE, Namespace, Observation, Underlay, VxlanPacket, inside, run, until,
};
use serde_json::{Value, json};
use tokio::{net::UdpSocket, task::JoinSet, time::timeout};
use weft::{
    api::http::types::{CreateEndpoint, CreateNetwork, CreateSubnet, JoinQuery, Network},
    core::model::{Mac, Name, Prefix, Vni},
};

const WEFT: &str = env!("CARGO_BIN_EXE_weft-under-test");

/// How long to wait for a response that must not arrive, or before a packet is sent again.
const ANSWER: Duration = Duration::from_millis(100);
/// A container id in the format of a container runtime.
const CONTAINER: &str = "0123456789abcdef0123456789abcdef";
/// Pause after each packet of continuous traffic.
const PACE: Duration = Duration::from_millis(2);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn endpoints_are_connected_from_join_to_leave_and_networks_are_isolated() -> anyhow::Result<()>
{
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    cluster.create_network(0, "app").await?;
    let six = create(&cluster, "six", &["fd00:77::/64"]).await?;
    let here = join(&cluster, 0, "app", "here").await?;
    let beside = join(&cluster, 0, "app", "beside").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    let six_here = join(&cluster, 0, "six", "here").await?;
    let six_there = join(&cluster, 1, "six", "there").await?;

    for (one, other) in [
        (&here, &there),
        (&there, &here),
        (&beside, &here),
        (&beside, &there),
        (&six_here, &six_there),
        (&six_there, &six_here),
    ] {
        one.until_reaches(other).await?;
    }
    // The networks have different subnets, but a sandbox can send to any address.
    let in_other_network = join(&cluster, 1, "six", "stranger").await?;
    let route = ["route", "add", "10.0.0.0/8", "dev", "eth0"];
    in_other_network.sandbox.ip(&route)?;
    in_other_network
        .sandbox
        .ip(&["address", "add", "10.0.0.200/32", "dev", "eth0"])?;
    let foreign = in_other_network.sandbox.udp("10.0.0.200".parse()?)?;
    for target in [&here, &there] {
        ensure!(
            !is_answered(&foreign, target.echo).await?,
            "a packet reached another network"
        );
    }

    cluster[1].client().endpoint_leave("app", "there").await?;

    ensure!(
        !here.reaches(&there).await?,
        "an endpoint responds after its leave"
    );
    let links = there.sandbox.ip(&["link"])?;
    ensure!(
        !links.contains("eth0"),
        "an interface remains in the sandbox: {links}"
    );
    here.until_reaches(&beside).await?;

    // A namespace exists as long as a socket in it. The kernel removes its links later, in the order of their deletion.
    let place = cluster[1].namespaces().join(six.id.to_string());
    let links = inside(&place, &["ip", "-o", "link"])?.lines().count();
    drop((in_other_network, foreign));
    until("the kernel has removed the link", async || {
        let left = inside(&place, &["ip", "-o", "link"])?;
        Ok(Observation::when(left.lines().count() < links, || left))
    })
    .await?;

    until("the endpoint leaves with its sandbox", async || {
        let joined = cluster[0].client().endpoints(Some("six")).await?;
        let stays = joined.iter().any(|found| found.name.as_str() == "stranger");
        Ok(Observation::when(!stays, || format!("{joined:?}")))
    })
    .await?;
    six_here.until_reaches(&six_there).await?;
    leave_all(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn restart_of_a_killed_daemon_loses_no_packets() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let mut cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    cluster.create_network(0, "app").await?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    here.until_reaches(&there).await?;
    there.until_reaches(&here).await?;
    let traffic = Traffic::start(&here, &there)?;

    for at in [0, 1, 0, 1] {
        cluster[at].kill().await?;
        cluster[at].start()?;
        cluster[at].until_ready().await?;
        cluster.until_members(2).await?;
        until_peers(&cluster, at).await?;
    }
    traffic.until_sent(1_000).await?;

    traffic.end().await?;
    leave_all(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn deleted_kernel_state_is_restored() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    let network = cluster.create_network(0, "app").await?;
    let vni = network.subnets[0].vni.context("no VNI")?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    here.until_reaches(&there).await?;
    let place = cluster[0].namespaces().join(network.id.to_string());
    let (bridge, tunnel) = (format!("br-{vni}"), format!("vx-{vni}"));
    let (mac, vtep) = (
        there.mac.to_string(),
        cluster.underlay()?.address(1).to_string(),
    );
    let entry = [
        "bridge", "fdb", "del", &mac, "dev", &tunnel, "dst", &vtep, "self",
    ];
    let address = there.address.to_string();

    for broken in [
        &entry[..],
        &["ip", "neigh", "del", &address, "dev", &tunnel],
        &["ip", "link", "set", &tunnel, "down"],
        &["ip", "link", "set", &tunnel, "nomaster"],
        &["ip", "link", "del", &tunnel],
        &["ip", "link", "del", &bridge],
    ] {
        repaired_after(&place, broken, async || {
            let fdb = inside(&place, &["bridge", "fdb", "show", "dev", &tunnel])?;
            let links = inside(&place, &["ip", "link", "show", "master", &bridge])?;
            let is_whole = fdb.contains(&format!("{mac} dst {vtep}")) && links.contains(&tunnel);
            let is_whole = is_whole && here.reaches(&there).await?;
            Ok(Observation::when(is_whole, || format!("{fdb}\n{links}")))
        })
        .await?;
    }
    let shown = cluster[0].client().endpoint("app", "there").await?;
    let seen = shown
        .dataplane
        .context("no data plane state in the response")?;
    ensure!(seen.as_desired && seen.items.len() == 2, "{seen:?}");
    // The rules on the host that restrict the tunnel to known VTEPs.
    let host = cluster.underlay()?.host(0).path();
    for broken in [
        ["nft", "flush", "ruleset"].as_slice(),
        &["nft", "flush", "chain", "inet", "weft", "input"],
    ] {
        repaired_after(&host, broken, async || {
            let table = inside(&host, &["nft", "list", "table", "inet", "weft"])?;
            let is_whole = [vtep.as_str(), "goto", "drop"]
                .iter()
                .all(|text| table.contains(text));
            Ok(Observation::when(is_whole, || table))
        })
        .await?;
    }
    here.sandbox.ip(&["link", "del", "eth0"])?;
    here.until_reaches(&there).await?;
    let left = inside(&place, &["ip", "address", "show", "dev", &bridge])?;
    ensure!(
        left.contains("inet "),
        "the bridge has lost its gateway address: {left}"
    );
    leave_all(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn tunnel_rejects_packets_of_nodes_outside_the_network() -> anyhow::Result<()> {
    let underlay = Underlay::create(3)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    let network = cluster.create_network(0, "app").await?;
    let vni = network.subnets[0].vni.context("no VNI")?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    here.until_reaches(&there).await?;
    there.until_reaches(&here).await?;
    let target = here.sandbox.udp(here.address)?;
    let forged = forge(vni, &there, &here, target.local_addr()?.port())?;
    let tunnel_end = SocketAddr::new(cluster.underlay()?.address(0), 4789);
    let mut buffer = [0; 64];

    // The same packet arrives when a member sends it, which proves that the filter drops the other one.
    for (host, arrives) in [(1, true), (2, false), (1, true)] {
        let underlay = cluster.underlay()?;
        let sender = underlay.host(host).udp(underlay.address(host))?;
        let seen = async || {
            sender.send_to(&forged, tunnel_end).await?;
            let got = timeout(ANSWER, target.recv_from(&mut buffer)).await;
            anyhow::Ok(got.is_ok())
        };
        let mut seen = seen;
        let what = format!("a packet of host {host} arrives: {arrives}");
        if arrives {
            until(&what, async || {
                Ok(Observation::when(seen().await?, String::new))
            })
            .await?;
        } else {
            for _ in 0..5 {
                ensure!(
                    !seen().await?,
                    "a packet of a node outside the network was accepted"
                );
            }
        }
        while timeout(ANSWER, target.recv_from(&mut buffer)).await.is_ok() {}
    }
    leave_all(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn cni_plugin_adds_checks_and_deletes_a_container() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    cluster.create_network(0, "app").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    let sandbox = Namespace::create()?;
    let plain = json!({ "cniVersion": "1.1.0", "name": "app", "type": "weft" });
    let call = async |command: &str, configuration: &Value| {
        let mut called = cluster[0].weft();
        called
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", CONTAINER)
            .env("CNI_NETNS", sandbox.path())
            .env("CNI_IFNAME", "net1")
            .env("CNI_PATH", "/opt/cni/bin");
        run(called.into(), configuration.to_string().as_bytes()).await
    };
    call("STATUS", &plain).await?.done()?;

    let added: Value = call("ADD", &plain).await?.json()?;

    assert_eq!(added["interfaces"][0]["name"], "net1");
    let address = added["ips"][0]["address"].as_str().context("no address")?;
    let (address, _length) = address.split_once('/').context("no length")?;
    let socket = sandbox.udp(address.parse()?)?;
    until("the containers are connected", async || {
        Ok(Observation::when(
            is_answered(&socket, there.echo).await?,
            String::new,
        ))
    })
    .await?;
    let mut checked = plain.clone();
    checked["prevResult"] = added.clone();
    call("CHECK", &checked).await?.done()?;
    checked["prevResult"]["ips"][0]["address"] = json!("10.9.9.9/24");
    assert_eq!(call("CHECK", &checked).await?.code, Some(1));

    let mut valid = plain.clone();
    valid["cni.dev/valid-attachments"] = json!([{ "containerID": CONTAINER, "ifname": "net1" }]);
    call("GC", &valid).await?.done()?;
    ensure!(
        is_answered_within(DEADLINE, &socket, there.echo).await?,
        "GC removed an attachment in use"
    );
    valid["cni.dev/valid-attachments"] = json!([]);
    call("GC", &valid).await?.done()?;
    ensure!(
        !is_answered(&socket, there.echo).await?,
        "GC did not remove an unused attachment"
    );
    for _again in 0..2 {
        call("DEL", &plain).await?.done()?;
    }
    leave_all(&cluster).await?;
    cluster.end().await
}

/// Breaks the kernel state and waits for its restoration. The complete comparison runs only every five minutes, so two calls in a
/// row pass only if the daemon reacts to the kernel's notifications.
async fn repaired_after(
    namespace: &Path,
    broken: &[&str],
    check: impl AsyncFnMut() -> anyhow::Result<Observation<()>>,
) -> anyhow::Result<()> {
    inside(namespace, broken)?;
    until(
        &format!("the kernel state is restored after {broken:?}"),
        check,
    )
    .await
}

/// An endpoint in a sandbox with an echo server.
struct Member {
    sandbox: Namespace,
    address: IpAddr,
    mac: Mac,
    /// Address of the echo server.
    echo: SocketAddr,
    /// Socket for requests to other endpoints.
    ask: UdpSocket,
    _answers: JoinSet<()>,
}

impl Member {
    async fn reaches(&self, other: &Self) -> anyhow::Result<bool> {
        is_answered(&self.ask, other.echo).await
    }

    async fn until_reaches(&self, other: &Self) -> anyhow::Result<()> {
        let what = format!("{} reaches {}", self.address, other.address);
        until(&what, async || {
            Ok(Observation::when(self.reaches(other).await?, || {
                "no response".to_owned()
            }))
        })
        .await
    }
}

/// Creates an endpoint and joins it in a new sandbox.
async fn join(cluster: &Cluster, at: usize, network: &str, called: &str) -> anyhow::Result<Member> {
    join_at(cluster, at, network, called, None).await
}

/// As [`join`], with the given address.
async fn join_at(
    cluster: &Cluster,
    at: usize,
    network: &str,
    called: &str,
    address: Option<Prefix>,
) -> anyhow::Result<Member> {
    join_in(cluster, at, network, called, Namespace::create()?, address).await
}

/// As [`join_at`], in an existing sandbox.
async fn join_in(
    cluster: &Cluster,
    at: usize,
    network: &str,
    called: &str,
    sandbox: Namespace,
    address: Option<Prefix>,
) -> anyhow::Result<Member> {
    let client = cluster[at].client();
    let requested = CreateEndpoint {
        address: address.map(|prefix| prefix.0.addr()),
        ..CreateEndpoint::new(Name::new(called)?)
    };
    client.endpoint_create(network, &requested).await?;
    let place: PathBuf = sandbox.path();
    let query = JoinQuery {
        netns: Some(place.to_str().context("no text")?.to_owned()),
        ..JoinQuery::default()
    };
    let joined = client.endpoint_enter(network, called, &query).await?;
    let named = joined.sandbox.and_then(|sandbox| sandbox.name);
    ensure!(
        named.as_deref() == Some("eth0"),
        "expected interface eth0, got {named:?}"
    );
    let address = joined.address.context("no address")?.0.addr();
    let answers = sandbox.udp(address)?;
    let echo = answers.local_addr()?;
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut buffer = [0; 64];
        while let Ok((length, from)) = answers.recv_from(&mut buffer).await {
            // The sender measures the loss.
            let _ = answers.send_to(&buffer[..length], from).await;
        }
    });
    Ok(Member {
        ask: sandbox.udp(address)?,
        sandbox,
        address,
        mac: joined.mac,
        echo,
        _answers: tasks,
    })
}

/// Sends a packet to an echo server and returns whether the response arrives.
async fn is_answered(socket: &UdpSocket, target: SocketAddr) -> anyhow::Result<bool> {
    is_answered_within(ANSWER, socket, target).await
}

async fn is_answered_within(
    limit: Duration,
    socket: &UdpSocket,
    target: SocketAddr,
) -> anyhow::Result<bool> {
    let token = rand::random::<u64>().to_be_bytes();
    if socket.send_to(&token, target).await.is_err() {
        // There is no route, or the address does not respond.
        return Ok(false);
    }
    let answered = timeout(limit, async {
        let mut buffer = [0; 64];
        // Ignore late responses to earlier packets.
        while socket
            .recv(&mut buffer)
            .await
            .is_ok_and(|length| buffer[..length] != token)
        {}
    });
    Ok(answered.await.is_ok())
}

/// Creates a network with the given subnets.
async fn create(cluster: &Cluster, called: &str, subnets: &[&str]) -> anyhow::Result<Network> {
    let subnets = subnets.iter().map(|prefix| {
        anyhow::Ok(CreateSubnet {
            prefix: Some(Prefix(prefix.parse()?)),
            ..CreateSubnet::default()
        })
    });
    let requested = CreateNetwork {
        subnets: subnets.collect::<anyhow::Result<_>>()?,
        ..CreateNetwork::overlay(Name::new(called)?)
    };
    let network = cluster[0].client().network_create(&requested).await?;
    cluster
        .until_on(&cluster.running(), "the network is listed", async |node| {
            let listed = node.client().networks().await?;
            let there = listed.iter().any(|network| network.name.as_str() == called);
            Ok(Observation::when(there, || {
                "the network is not listed".to_owned()
            }))
        })
        .await?;
    Ok(network)
}

/// Continuous traffic to an echo server.
struct Traffic {
    sent: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    task: JoinSet<anyhow::Result<Vec<usize>>>,
}

impl Traffic {
    fn start(from: &Member, to: &Member) -> anyhow::Result<Self> {
        let (socket, target) = (from.sandbox.udp(from.address)?, to.echo);
        let (sent, stop) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let (count, stopped) = (sent.clone(), stop.clone());
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut lost = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                let number = count.fetch_add(1, Ordering::Relaxed);
                // On a busy machine, a response may be late without being lost.
                if !is_answered_within(DEADLINE / 4, &socket, target).await? {
                    lost.push(number);
                }
                tokio::time::sleep(PACE).await;
            }
            anyhow::Ok(lost)
        });
        Ok(Self { sent, stop, task })
    }

    async fn until_sent(&self, count: usize) -> anyhow::Result<()> {
        until("packets are sent", async || {
            let sent = self.sent.load(Ordering::Relaxed);
            Ok(Observation::when(sent >= count, || {
                format!("{sent} packets")
            }))
        })
        .await
    }

    /// Stops the traffic and checks that no packet was lost.
    async fn end(mut self) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let ended = self.task.join_next().await;
        let lost = ended.context("no traffic")???;
        let sent = self.sent.load(Ordering::Relaxed);
        ensure!(lost.is_empty(), "lost packets of {sent}: {lost:?}");
        Ok(())
    }
}

/// Waits until a restarted node knows the endpoint of the other node.
async fn until_peers(cluster: &Cluster, at: usize) -> anyhow::Result<()> {
    let what = format!("node {at} knows its peers");
    until(&what, async || {
        let detail = cluster[at].client().network("app").await?;
        let peers = detail.driver_state["peers"].as_array().map_or(0, Vec::len);
        Ok(Observation::when(peers == 1, || format!("{peers} peers")))
    })
    .await
}

/// Removes all endpoints and checks that no kernel state remains.
async fn leave_all(cluster: &Cluster) -> anyhow::Result<()> {
    for at in cluster.running() {
        let node = &cluster[at];
        let id = node.id().await?;
        let all = node.client().endpoints(None).await?;
        for own in all.iter().filter(|endpoint| endpoint.node == id) {
            let network = own.network.to_string();
            let endpoint = own.id.to_string();
            node.client().endpoint_remove(&network, &endpoint).await?;
        }
        let left: Vec<_> = std::fs::read_dir(node.namespaces())?.collect();
        ensure!(left.is_empty(), "remaining namespaces: {left:?}");
        let links = cluster.underlay()?.host(at).ip(&["-oneline", "link"])?;
        ensure!(links.lines().count() == 2, "remaining links: {links}");
    }
    Ok(())
}

/// Creates a VXLAN packet with a UDP packet between two endpoints, as an attacker on the underlay could send.
fn forge(vni: Vni, from: &Member, to: &Member, port: u16) -> anyhow::Result<Vec<u8>> {
    let (IpAddr::V4(source), IpAddr::V4(target)) = (from.address, to.address) else {
        anyhow::bail!("not IPv4");
    };
    let packet = VxlanPacket {
        vni,
        from: source,
        to: (to.mac, target),
        port,
        text: "forged".to_owned(),
    };
    packet.encode()
}
