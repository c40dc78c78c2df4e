//! Detects a host firewall that drops the DNS queries of containers.
//!
//! The probe sends a query from the network namespace of a running container, so it takes the same path as the container's own
//! queries. `weft doctor` also evaluates the firewall's input rules, but cannot evaluate every kind of rule; the probe covers all.

use std::{
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use serde::Deserialize;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};
use weft_dataplane::run_in_namespace;
use weft_plugin::{Client, null_as_default};

use super::{addresses::ContainerAddresses, process::EngineProcess};

/// Time between probes while the answers arrive.
const INTERVAL: Duration = Duration::from_secs(30);
/// Time between probes while there is no container to send one from, or no answer arrived.
const INTERVAL_SHORT: Duration = Duration::from_secs(5);
/// Maximum time for an answer.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Number of queries that must remain without an answer, because a datagram may be lost.
const QUERIES: u8 = 3;
/// Errors of a container without a route or a source address for the server.
const NO_ROUTE: [io::ErrorKind; 2] = [
    io::ErrorKind::NetworkUnreachable,
    io::ErrorKind::AddrNotAvailable,
];
/// A message without a question. A DNS server reports a format error, and does not forward it.
const QUERY: [u8; 12] = [0x77, 0x66, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Sends a query from a container from time to time.
pub(super) struct DnsProbe {
    /// Where the DNS server listens; `None` if containers cannot use it.
    server: Option<SocketAddr>,
    next: Instant,
    running: JoinSet<Option<io::Result<()>>>,
    /// Whether the container of the last probe had no route to the server.
    has_no_route: bool,
}

/// The network namespace of a container, from the response to its inspection.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerDocument {
    #[serde(deserialize_with = "null_as_default")]
    network_settings: SandboxSettings,
    #[serde(deserialize_with = "null_as_default")]
    state: ProcessState,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct SandboxSettings {
    sandbox_key: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct ProcessState {
    pid: u32,
}

impl DnsProbe {
    /// Probes a server that listens on this address. On a loopback address it serves the host only.
    pub(super) fn new(server: Option<SocketAddr>) -> Self {
        Self {
            server: server.filter(|server| !server.ip().is_loopback()),
            next: Instant::now(),
            running: JoinSet::new(),
            has_no_route: false,
        }
    }

    /// Runs the next probe when it is due. Returns whether the server answered; forever waits without a server.
    pub(super) async fn next(
        &mut self,
        client: &Client,
        process: &EngineProcess,
        addresses: &ContainerAddresses,
    ) -> bool {
        let Some(server) = self.server else {
            return std::future::pending().await;
        };
        loop {
            if self.running.is_empty() {
                sleep_until(self.next).await;
                process.until_accepting().await;
                let container = addresses.connected_container();
                let client = client.within(INTERVAL_SHORT);
                self.running.spawn(async move {
                    let (container, gateway) = container?;
                    probe(&client, &container, reachable(server, gateway)).await
                });
            }
            let result = self.running.join_next().await;
            let answered = result.and_then(Result::ok).flatten().map(|answer| {
                let error = answer.err().map(|error| error.kind());
                self.has_no_route = error.is_some_and(|kind| NO_ROUTE.contains(&kind));
                error.is_none()
            });
            let interval = match answered {
                Some(true) => INTERVAL,
                Some(false) | None => INTERVAL_SHORT,
            };
            self.next = Instant::now() + interval;
            if let Some(answered) = answered {
                return answered;
            }
        }
    }

    /// Describes the problem for the operator.
    pub(super) fn problem(&self) -> Option<String> {
        let server = self.server?;
        if self.has_no_route {
            return Some(format!(
                "containers have no route to the DNS server on {server}: set `dns` to an IPv4 address of this host, because docker_gwbridge has no IPv6"
            ));
        }
        let port = server.port();
        Some(format!(
            "containers get no answer from the DNS server on {server}: a firewall of this host drops their queries; allow UDP and TCP port {port} from Docker's bridges, for example with: iptables -I INPUT -i docker_gwbridge -p udp --dport {port} -j ACCEPT"
        ))
    }
}

/// Returns the address at which a container reaches a server that listens on all addresses.
fn reachable(server: SocketAddr, gateway: IpAddr) -> SocketAddr {
    match server.ip().is_unspecified() {
        true => SocketAddr::new(gateway, server.port()),
        false => server,
    }
}

/// Sends queries from a container and returns whether an answer arrived; `None` if the container cannot be entered, for example because
/// this daemon runs in a container itself.
async fn probe(client: &Client, container: &str, server: SocketAddr) -> Option<io::Result<()>> {
    let path = format!("/containers/{container}/json");
    let document: ContainerDocument = client.get(&path).await.ok()?;
    let namespace = open(&document).ok()?;
    let answered = run_in_namespace(namespace, move || Ok(query_repeatedly(server)));
    answered.await.ok()
}

fn open(document: &ContainerDocument) -> io::Result<File> {
    File::open(&document.network_settings.sandbox_key).or_else(|missing| match document.state.pid {
        0 => Err(missing),
        pid => File::open(format!("/proc/{pid}/ns/net")),
    })
}

fn query_repeatedly(server: SocketAddr) -> io::Result<()> {
    (1..QUERIES).fold(query(server), |answer, _| {
        answer.or_else(|_lost| query(server))
    })
}

fn query(server: SocketAddr) -> io::Result<()> {
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any)?;
    socket.set_read_timeout(Some(ANSWER_MAX))?;
    socket.connect(server)?;
    socket.send(&QUERY)?;
    let mut answer = [0; QUERY.len()];
    socket.recv(&mut answer).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_for_the_host_only_is_not_probed() {
        let probe = |server: &str| DnsProbe::new(Some(server.parse().unwrap()));

        assert_eq!(probe("127.0.0.1:53").problem(), None);
        assert!(
            probe("10.1.0.1:53")
                .problem()
                .unwrap()
                .contains("10.1.0.1:53")
        );
    }

    #[test]
    fn missing_route_is_not_blamed_on_a_firewall() {
        let mut probe = DnsProbe::new(Some("[fd00::1]:53".parse().unwrap()));
        probe.has_no_route = true;

        let problem = probe.problem().unwrap();

        assert!(
            problem.contains("no route") && !problem.contains("firewall"),
            "{problem}"
        );
    }

    #[test]
    fn server_on_all_addresses_is_reached_at_the_bridge() {
        let gateway = "172.18.0.1".parse().unwrap();
        let reached = |server: &str| reachable(server.parse().unwrap(), gateway).to_string();

        assert_eq!(reached("0.0.0.0:53"), "172.18.0.1:53");
        assert_eq!(reached("10.1.0.1:53"), "10.1.0.1:53");
    }
}
