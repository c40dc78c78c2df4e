//! Two members with all listeners and with containers of each kind, and a machine that is no member.
//!
//! The second member has joined all networks. The programs of users and of root run on the first one, which has joined none.

use std::{
    fs,
    net::{IpAddr, Ipv6Addr},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    CommandOutput, EngineHost, Engines, IMAGE, Inbox, ListedAddress, Observation, Origin, inside,
    serve_page, until,
};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use weft::{
    api::http::types::Network,
    core::{model::Mac, overlay::wireguard_address},
};

use super::Role;
use crate::{WEFT, until_driver};

pub(super) const MEMBERS: usize = 2;
/// The networks of the targets. The second one is encrypted.
pub(super) const TARGET_NETWORKS: [&str; 2] = ["app", "vault"];
/// The network with a policy.
const GUARDED: &str = "guarded";
/// The name of the service in each of them.
pub(super) const SERVICE: &str = "db";
/// The published UDP ports of these services.
pub(super) const PUBLISHED_PORTS: [u16; 2] = [7001, 7002];
pub(super) const API_PORT: u16 = 9340;
pub(super) const METRICS_PORT: u16 = 9341;
pub(super) const WEB_PORT: u16 = 9342;
/// The name, the number in the subnets, and the options of each network.
const NETWORKS: [(&str, u8, &str); 5] = [
    ("app", 1, ""),
    ("vault", 2, "--encrypted"),
    ("front", 3, ""),
    ("back", 4, "--internal"),
    (GUARDED, 5, "--option weft.policy=enforce"),
];
const CONTAINERS: [(Role, &str); 4] = [
    (Role::SameNetwork, "app"),
    (Role::OtherNetwork, "front"),
    (Role::InternalNetwork, "back"),
    (Role::DefaultBridge, "bridge"),
];

pub(super) struct Lab {
    pub(super) engines: Engines,
    pub(super) networks: Vec<Network>,
    pub(super) members: Vec<Member>,
    pub(super) senders: Vec<Sender>,
    pub(super) endpoints: Vec<Endpoint>,
    /// Those of each member.
    pub(super) guarded: Vec<GuardedPair>,
    /// The network and the address of each service.
    pub(super) services: Vec<(&'static str, IpAddr)>,
    /// What the containers of the target networks have received.
    pub(super) inbox: Inbox,
    _web: Child,
}

pub(super) struct Member {
    pub(super) namespace: PathBuf,
    /// The advertised address.
    pub(super) address: IpAddr,
    pub(super) wireguard: Ipv6Addr,
    /// All addresses, except link-local ones and those in Weft's networks.
    pub(super) addresses: Vec<IpAddr>,
    /// The link-local address of `docker0`.
    pub(super) link_local: Ipv6Addr,
}

pub(super) struct Sender {
    pub(super) role: Role,
    /// The index of its host.
    pub(super) host: usize,
    pub(super) origin: Origin,
    /// Listed when the lab is complete.
    pub(super) addresses: Vec<ListedAddress>,
    /// Its root directory.
    pub(super) root: PathBuf,
    /// The gateway of its Weft network, and an address there that Weft has not assigned.
    pub(super) gateway: Option<(IpAddr, IpAddr)>,
}

/// A container in a target network.
pub(super) struct Endpoint {
    pub(super) network: &'static str,
    pub(super) host: usize,
    pub(super) mac: Mac,
    pub(super) addresses: [IpAddr; 2],
}

/// The addresses of two containers of one member in the network with a policy.
pub(super) struct GuardedPair {
    /// The sender of the role [`Role::SameNetwork`].
    pub(super) client: [IpAddr; 2],
    /// It permits only the client of the other member.
    pub(super) server: [IpAddr; 2],
    /// All other addresses of the server.
    pub(super) others: Vec<ListedAddress>,
}

impl Lab {
    pub(super) async fn start() -> anyhow::Result<Self> {
        let mut engines = Engines::start(WEFT, 3).await?;
        for at in 0..=MEMBERS {
            add_addresses(&engines.hosts()[at], at + 1).await?;
        }
        start_members(&mut engines).await?;
        let hosts = engines.hosts();
        let mut networks = Vec::new();
        for (name, number, options) in NETWORKS {
            let subnets = format!("--subnet 10.8.{number}.0/24 --subnet fd08:{number}::/64");
            let create = format!("--json network create {name} {subnets} {options}");
            networks.push(weft(&hosts[0], &create).await?.json()?);
            for host in &hosts[..MEMBERS] {
                until_driver(host, name, "weft").await?;
            }
            weft(&hosts[1], &format!("host join {name}"))
                .await?
                .done()?;
        }
        let started = (0..MEMBERS).map(|at| start_containers(&hosts[at], at));
        let mut senders = Vec::new();
        let mut endpoints = Vec::new();
        for (of_host, targets) in try_join_all(started).await? {
            senders.extend(of_host);
            endpoints.extend(targets);
        }
        let mut inbox = Inbox::default();
        for sender in senders
            .iter()
            .filter(|sender| sender.role == Role::SameNetwork)
        {
            inbox.listen(&sender.origin.namespace)?;
        }
        let mut guarded = Vec::new();
        for (at, host) in hosts[..MEMBERS].iter().enumerate() {
            guarded.push(start_guarded(host, at, &mut inbox).await?);
        }
        for (role, host) in [(Role::User, 0), (Role::Root, 0), (Role::OtherMachine, 2)] {
            senders.push(program(&hosts[host], host, role)?);
        }
        for sender in &mut senders {
            sender.addresses = ListedAddress::all(&sender.origin.namespace)?;
        }
        // The other machine routes the uplinks of a protected container through its member.
        for address in guarded[0]
            .others
            .iter()
            .filter(|address| !address.is_link_local())
        {
            let member = if address.ip.is_ipv4() {
                "10.77.0.1"
            } else {
                "fd00:77::1"
            };
            let route = format!("ip route add {} via {member}", address.ip);
            hosts[MEMBERS].shell(&route, &[]).await?;
        }
        let mut web = Command::new("nsenter");
        web.arg(format!("--net={}", namespace(&hosts[0])?.display()));
        web.args([WEFT, "--json", "web", "--listen"]);
        web.arg(format!("127.0.0.1:{WEB_PORT}"));
        web.arg("--socket").arg(hosts[0].client().socket());
        Ok(Self {
            services: create_services(&hosts[0]).await?,
            members: try_join_all(hosts[..MEMBERS].iter().map(member)).await?,
            _web: serve_page(web).await?.0,
            engines,
            networks,
            senders,
            endpoints,
            guarded,
            inbox,
        })
    }

    pub(super) async fn end(self) -> anyhow::Result<()> {
        let hosts = &self.engines.hosts()[..MEMBERS];
        let remove = "docker -H $ENGINE ps -q | xargs docker -H $ENGINE rm --force";
        for host in hosts {
            host.shell(remove, &[("ENGINE", &host.engine_socket())])
                .await?;
        }
        self.engines.end()
    }
}

/// Gives a host a second subnet and IPv6. The other machine also gets routes to the networks, through the member that has joined them.
async fn add_addresses(host: &EngineHost, number: usize) -> anyhow::Result<()> {
    let mut script = format!(
        "ip address add 192.168.77.{number}/24 dev eth0
         ip address add fd00:77::{number}/64 dev eth0 nodad
         ip route add default via fd00:77::fe
         sysctl -q net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0"
    );
    if number == 1 {
        // Like a physical link, this one carries single datagrams. The others pass whole buffers.
        script += "\nip link set eth0 gso_max_segs 1";
    }
    if number > MEMBERS {
        script += "
         ip route add 10.8.0.0/16 via 10.77.0.2
         ip route add fd08::/16 via fd00:77::2";
    }
    host.shell(&script, &[]).await.map(drop)
}

async fn start_members(engines: &mut Engines) -> anyhow::Result<()> {
    let place = engines.hosts()[0].directory().with_file_name("");
    // Otherwise the directory alone would protect the unix sockets.
    fs::set_permissions(&place, fs::Permissions::from_mode(0o755))?;
    let place = place.display();
    let certificate = format!(
        "openssl req -x509 -newkey ed25519 -nodes -subj /CN=api -keyout {place}/key -out {place}/certificate"
    );
    engines.hosts()[0].shell(&certificate, &[]).await?;
    for (at, entrance) in ["--init", "--join 10.77.0.1"].into_iter().enumerate() {
        let host = engines.host(at);
        let ipv6 = json!({"ipv6": true, "fixed-cidr-v6": "fd0d::/64", "ip6tables": true, "experimental": true});
        host.stop_engine()?;
        fs::write(host.directory().join("daemon.json"), ipv6.to_string())?;
        host.start_engine()?;
        host.until_engine().await?;
        // With its own address as the only resolver, the server answers external names at once.
        let line = format!(
            "{entrance} --token-file {place}/token --dns [::]:53 --dns-upstream 127.0.0.1 --metrics [::]:{METRICS_PORT} \
             --api [::]:{API_PORT} --api-key {place}/key --api-cert {place}/certificate --api-client-ca {place}/certificate"
        );
        host.start_weft(&line.split_whitespace().collect::<Vec<_>>())?;
        host.until_up().await?;
    }
    Ok(())
}

/// Starts one container of each kind with the default capabilities. That of the first kind is in both target networks.
async fn start_containers(
    host: &EngineHost,
    at: usize,
) -> anyhow::Result<(Vec<Sender>, Vec<Endpoint>)> {
    let mut senders = Vec::new();
    let mut endpoints = Vec::new();
    for (role, network) in CONTAINERS {
        let name = format!("{network}{at}");
        let is_target = role == Role::SameNetwork;
        let alias = if is_target { SERVICE } else { "" };
        let script = format!(
            "docker run --detach --name {name} --network {network} ${{ALIAS:+--network-alias $ALIAS}} {IMAGE} sleep 900 >&2
             [ -z \"$ALIAS\" ] || docker network connect --alias $ALIAS vault {name}
             docker inspect {name}"
        );
        let variables = [("DOCKER_HOST", &*host.engine_socket()), ("ALIAS", alias)];
        let shown: Value = serde_json::from_str(&host.shell(&script, &variables).await?)?;
        let process = PathBuf::from(format!("/proc/{}", shown[0]["State"]["Pid"]));
        let origin = Origin::new(process.join("ns/net"));
        senders.push(Sender {
            role,
            host: at,
            gateway: add_own_settings(&origin, network, at)?,
            origin,
            addresses: Vec::new(),
            root: process.join("root"),
        });
        for network in TARGET_NETWORKS.into_iter().filter(|_| is_target) {
            let mac = &shown[0]["NetworkSettings"]["Networks"][network]["MacAddress"];
            endpoints.push(Endpoint {
                network,
                host: at,
                mac: mac.as_str().unwrap_or_default().parse()?,
                addresses: addresses(&shown[0], network)?,
            });
        }
    }
    Ok((senders, endpoints))
}

async fn start_guarded(
    host: &EngineHost,
    at: usize,
    inbox: &mut Inbox,
) -> anyhow::Result<GuardedPair> {
    let label = format!("weft.allow=app{}:{}/udp", 1 - at, Inbox::PORT);
    let script = format!(
        "docker run --detach --name guarded{at} --network {GUARDED} --label {label} {IMAGE} sleep 900 >&2
         docker network connect {GUARDED} app{at}
         docker inspect app{at} guarded{at}"
    );
    let variables = [("DOCKER_HOST", &*host.engine_socket())];
    let shown: Value = serde_json::from_str(&host.shell(&script, &variables).await?)?;
    let sandbox = PathBuf::from(format!("/proc/{}/ns/net", shown[1]["State"]["Pid"]));
    inbox.listen(&sandbox)?;
    let server = addresses(&shown[1], GUARDED)?;
    let others = until("the server has an uplink for each family", async || {
        let mut others = ListedAddress::all(&sandbox)?;
        others.retain(|address| !server.contains(&address.ip));
        let uplinks = others.iter().filter(|address| !address.is_link_local());
        ensure!(uplinks.count() >= 2, "{others:?}");
        Ok(Observation::Satisfied(others))
    })
    .await?;
    Ok(GuardedPair {
        client: addresses(&shown[0], GUARDED)?,
        server,
        others,
    })
}

/// Reads the output of `docker inspect` for one container.
fn addresses(container: &Value, network: &str) -> anyhow::Result<[IpAddr; 2]> {
    let settings = &container["NetworkSettings"]["Networks"][network];
    let address = |key: &str| settings[key].as_str().unwrap_or_default().parse();
    Ok([address("IPAddress")?, address("GlobalIPv6Address")?])
}

/// Gives a container routes through the gateway of its Weft network, and a further address. With the capability `NET_RAW`, it could
/// send and receive the same frames.
fn add_own_settings(
    origin: &Origin,
    network: &str,
    at: usize,
) -> anyhow::Result<Option<(IpAddr, IpAddr)>> {
    let Some((_, number, _)) = NETWORKS.iter().find(|(name, ..)| *name == network) else {
        return Ok(None);
    };
    let gateway = format!("10.8.{number}.1");
    let extra = format!("10.8.{number}.25{at}");
    let script = format!(
        "ip address add {extra}/24 dev eth0
         ip route add default via {gateway} dev eth0 metric 5000
         ip route add default via fd08:{number}::1 dev eth0 metric 5000"
    );
    inside(&origin.namespace, &["sh", "-ec", &script])?;
    Ok(Some((gateway.parse()?, extra.parse()?)))
}

async fn create_services(host: &EngineHost) -> anyhow::Result<Vec<(&'static str, IpAddr)>> {
    let mut services = Vec::new();
    for (network, port) in TARGET_NETWORKS.into_iter().zip(PUBLISHED_PORTS) {
        let create = format!(
            "--json service create {network} {SERVICE} --publish {port}:{}/udp",
            Inbox::PORT
        );
        let created: Value = weft(host, &create).await?.json()?;
        let addresses: [IpAddr; 2] = serde_json::from_value(created["addresses"].clone())?;
        services.extend(addresses.map(|address| (network, address)));
    }
    Ok(services)
}

async fn member(host: &EngineHost) -> anyhow::Result<Member> {
    let links: Vec<Value> = host.command(&["ip", "--json", "address"]).await?.json()?;
    let mut addresses = Vec::new();
    let mut link_local = None;
    for link in links {
        let name = link["ifname"].as_str().unwrap_or_default();
        for address in link["addr_info"].as_array().into_iter().flatten() {
            match serde_json::from_value(address["local"].clone())? {
                IpAddr::V6(ip) if ip.is_unicast_link_local() => {
                    link_local = link_local.or((name == "docker0").then_some(ip));
                }
                _ if name.starts_with("weft-") && name != "weft-wg" => {}
                ip @ (IpAddr::V4(_) | IpAddr::V6(_)) => addresses.push(ip),
            }
        }
    }
    Ok(Member {
        namespace: namespace(host)?,
        address: host.address().parse()?,
        wireguard: wireguard_address(host.client().status().await?.node),
        addresses,
        link_local: link_local.context("docker0 has no link-local address")?,
    })
}

fn program(host: &EngineHost, at: usize, role: Role) -> anyhow::Result<Sender> {
    let origin = Origin {
        is_root: role != Role::User,
        ..Origin::new(namespace(host)?)
    };
    Ok(Sender {
        role,
        host: at,
        origin,
        addresses: Vec::new(),
        root: "/".into(),
        gateway: None,
    })
}

fn namespace(host: &EngineHost) -> anyhow::Result<PathBuf> {
    let pid = host.engine_pid().context("no engine runs")?;
    Ok(format!("/proc/{pid}/ns/net").into())
}

async fn weft(host: &EngineHost, line: &str) -> anyhow::Result<CommandOutput> {
    host.weft(&line.split_whitespace().collect::<Vec<_>>())
        .await
}
