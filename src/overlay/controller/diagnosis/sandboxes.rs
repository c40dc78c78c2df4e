//! The containers of this node in probes: their namespaces, and the servers that answer there for a few seconds after a request.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, watch},
    task::JoinSet,
    time::{Instant, sleep_until},
};
use weft_cluster::{
    Context, ControllerError, EntryPublisher, context::local_store::LocalStore,
    endpoints::properties::record,
};
use weft_core::{
    diagnosis::{
        evidence::{ContainerInterface, ExpectedInterface},
        firewall::IncomingPacket,
    },
    keys::parse_boolean,
    model::{EndpointId, Family, Name, NetworkId, NetworkRecord, PortProtocol},
    services::labels,
    tables::CONTAINER_LABELS,
};
use weft_dataplane::{Inspector, OpenSandbox, TransferServer};
use weft_store::StoredEndpoint;

use super::{DiagnosisInputs, firewall, host::tcp};
use crate::dataplane::DataplaneSlot;

/// How long a server answers after a request. A client starts its probes well before that, or they would reach the application.
pub(super) const SERVED_FOR: Duration = Duration::from_secs(6);
/// A server that ends sooner is not used again.
const REMAINING_MIN: Duration = Duration::from_secs(1);
/// Maximum number of servers. Further containers are not probed.
const SERVERS_MAX: usize = 256;
/// The ports of applications. The resolvers of the engine and of Weft listen on higher ones.
pub(super) const APPLICATION_PORTS: std::ops::Range<u16> = 1..32_768;
/// The DNS process in the client would take a connection to this port.
const DNS_PORT: u16 = 53;
/// Number of listening sockets of a container that are used.
const SOCKETS_MAX: usize = 64;

/// Why a container gets no connections.
pub(super) const RATE_LIMIT: &str =
    "its firewall limits the rate of connections, and could ban the clients";

/// The namespace of a joined endpoint.
pub(super) struct OwnSandbox {
    pub(super) endpoint: EndpointId,
    /// `None` for the host.
    pub(super) path: Option<String>,
    pub(super) inspector: Inspector,
    pub(super) expected: ExpectedInterface,
}

/// Why an endpoint gets no probes.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoSandbox {
    #[error("the endpoint has no interface")]
    NotPlaced,
    #[error("the label {}=false excludes the container", labels::PROBE)]
    Excluded,
    #[error("a virtual machine answers no probes")]
    VirtualMachine,
    #[error("cannot open the namespace: {0}")]
    Unopened(#[from] io::Error),
}

/// The answer to a request for a server.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum ServerAnswer {
    Target(ProbeTarget),
    /// Release 0.4.0 neither sends nor reads it.
    Failed {
        name: Name,
        reason: String,
    },
}

/// Where a container answers probes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProbeTarget {
    pub(super) endpoint: EndpointId,
    pub(super) addresses: Vec<IpAddr>,
    /// The TCP sockets of its application.
    pub(super) listening: Vec<SocketAddr>,
    /// The port of Weft's server.
    pub(super) own_port: u16,
    /// See [`TransferServer::closed_port`].
    pub(super) closed_port: Option<u16>,
}

/// The running servers.
#[derive(Default)]
pub(super) struct ProbeServers(Mutex<BTreeMap<EndpointId, RunningServer>>);

struct RunningServer {
    target: ProbeTarget,
    ports: Vec<u16>,
    end: watch::Sender<Instant>,
    _task: JoinSet<()>,
}

/// Opens namespaces for probes, and runs their servers.
pub(crate) struct ProbeSandboxes {
    context: Context,
    dataplane: DataplaneSlot,
    store: LocalStore,
    publisher: EntryPublisher,
    servers: ProbeServers,
}

impl ProbeSandboxes {
    pub(super) fn new(inputs: &DiagnosisInputs<'_>) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.cluster.context.clone(),
            dataplane: inputs.dataplane.clone(),
            store: LocalStore::new(&inputs.cluster.parts.store),
            publisher: inputs.cluster.publisher.clone(),
            servers: ProbeServers::default(),
        })
    }

    /// Returns `None` unless the endpoint has joined in a namespace that can be entered, and permits probes.
    pub(super) async fn open_sandbox(
        &self,
        network: &NetworkRecord,
        id: EndpointId,
    ) -> Result<Option<OwnSandbox>, ControllerError> {
        Ok(self.try_sandbox(network, id).await?.ok())
    }

    /// As [`Self::open_sandbox`], with the reason.
    pub(super) async fn try_sandbox(
        &self,
        network: &NetworkRecord,
        id: EndpointId,
    ) -> Result<Result<OwnSandbox, NoSandbox>, ControllerError> {
        let stored = self.store.own_endpoint_by_id(network.id, id).await?;
        let sandbox = self.store.access(move |store| store.sandbox(id)).await?;
        let Some((stored, sandbox)) = stored.filter(|stored| stored.joined).zip(sandbox) else {
            return Ok(Err(NoSandbox::NotPlaced));
        };
        Ok(self.enter(network, stored, sandbox.path).await)
    }

    async fn enter(
        &self,
        network: &NetworkRecord,
        stored: StoredEndpoint,
        path: String,
    ) -> Result<OwnSandbox, NoSandbox> {
        let id = stored.record.id;
        let of_container = record(&stored, CONTAINER_LABELS).unwrap_or_default();
        let label = of_container.get(labels::PROBE);
        if label.is_some_and(|value| parse_boolean(value) == Some(false)) {
            return Err(NoSandbox::Excluded);
        }
        if !Path::new(&path).is_absolute() {
            return Err(NoSandbox::VirtualMachine);
        }
        let open = OpenSandbox::at(Path::new(&path))?;
        let open = open.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        let missing = self.publisher.missing_address(id);
        // With both families, it may have just disabled IPv6 on purpose.
        let lacks_ipv6 = stored.record.addresses().count() > 1 && open.has_disabled_ipv6();
        let addresses = stored.record.addresses().map(|prefix| prefix.0.addr());
        let expected = ExpectedInterface {
            network: network.name.clone(),
            addresses: addresses
                .filter(|address| Some(*address) != missing && !(lacks_ipv6 && address.is_ipv6()))
                .collect(),
            endpoint: stored.record.name,
            mac: stored.record.mac,
            peer_mac: None,
        };
        Ok(OwnSandbox {
            endpoint: id,
            path: (!open.is_host()).then_some(path),
            inspector: Inspector::open(Some(open)).await?,
            expected,
        })
    }

    /// Returns whether the firewall of a container would count a connection to a TCP port towards a ban.
    pub(super) async fn limits_port(
        &self,
        network: NetworkId,
        id: EndpointId,
        port: u16,
    ) -> Result<bool, ControllerError> {
        let network = self.context.network_by_id(network).await?;
        Ok(match self.open_sandbox(&network, id).await? {
            Some(sandbox) => sandbox.limits_senders(&[port]).await,
            None => false,
        })
    }

    /// Returns the ports of the servers that answer probes. A container has one for each of its networks.
    pub(super) async fn server_ports(&self) -> Vec<u16> {
        let running = self.servers.0.lock().await;
        running
            .values()
            .map(|server| server.target.own_port)
            .collect()
    }

    /// Returns the namespace of a network with its path; `None` if this host has no endpoint in it.
    pub(super) async fn open_network(&self, network: NetworkId) -> Option<(String, Inspector)> {
        let dataplane = self.dataplane.get()?;
        let path = dataplane.namespace_path(network)?.display().to_string();
        let inspector = Inspector::open(Some(dataplane.namespace(network).ok()??)).await;
        Some((path, inspector.ok()?))
    }

    /// Lets these containers answer probes for [`SERVED_FOR`]. The node of an endpoint reports if it has no namespace.
    pub(super) async fn serve_probes(
        &self,
        network: NetworkId,
        endpoints: &[EndpointId],
        with_failures: bool,
    ) -> Result<Vec<ServerAnswer>, ControllerError> {
        let network = self.context.network_by_id(network).await?;
        let mut targets = Vec::new();
        for id in endpoints {
            // A host accepts no connections from containers.
            let sandbox = self.open_sandbox(&network, *id).await?;
            if let Some(sandbox) = sandbox.filter(|sandbox| sandbox.path.is_some()) {
                match self.servers.serve(&sandbox).await {
                    Ok(target) => targets.push(ServerAnswer::Target(target)),
                    Err(error) => targets.extend(with_failures.then(|| ServerAnswer::Failed {
                        name: sandbox.expected.endpoint,
                        reason: format!("cannot answer probes in the container: {error}"),
                    })),
                }
            }
        }
        Ok(targets)
    }
}

impl OwnSandbox {
    pub(super) fn describe(&self, node: &Name) -> String {
        match self.path {
            Some(_) => format!("{} on {node}", self.expected.endpoint),
            None => format!("the host {node}"),
        }
    }

    /// Returns whether the rules that can be read count the connections to one of these ports towards a ban.
    async fn limits_senders(&self, ports: &[u16]) -> bool {
        if ports.is_empty() {
            return false;
        }
        let families = Vec::from_iter(self.expected.addresses.iter().copied().map(Family::of));
        let (rules, _unread) = firewall::read_limits(&self.inspector, &families).await;
        families.iter().any(|&family| {
            ports.iter().any(|&port| {
                rules.counts_sender(&IncomingPacket {
                    port: tcp(port),
                    family,
                    interface: None,
                    source: None,
                    destination: None,
                })
            })
        })
    }

    pub(super) async fn interface(&self) -> io::Result<Option<ContainerInterface>> {
        let ExpectedInterface { addresses, mac, .. } = &self.expected;
        self.inspector.find_interface(addresses, Some(*mac)).await
    }
}

impl ProbeTarget {
    /// Returns those of [`Self::all_ports_at`] that a probe can use.
    pub(super) fn ports_at(&self, address: IpAddr) -> impl Iterator<Item = u16> {
        self.all_ports_at(address)
            .filter(|port| Self::can_probe(*port))
    }

    /// Returns the ports at which the application accepts connections to one of its addresses.
    pub(super) fn all_ports_at(&self, address: IpAddr) -> impl Iterator<Item = u16> {
        let accepts = move |socket: &&SocketAddr| {
            let ip = socket.ip().to_canonical();
            ip == address || (ip.is_unspecified() && (ip.is_ipv6() || address.is_ipv4()))
        };
        self.listening.iter().filter(accepts).map(SocketAddr::port)
    }

    /// Returns whether a probe can use a port of the application.
    pub(super) fn can_probe(port: u16) -> bool {
        APPLICATION_PORTS.contains(&port) && port != DNS_PORT
    }
}

impl ProbeServers {
    async fn serve(&self, sandbox: &OwnSandbox) -> io::Result<ProbeTarget> {
        let mut listening = sandbox.inspector.listening(PortProtocol::Tcp).await?;
        listening.sort_by_key(SocketAddr::port);
        listening.dedup();
        listening.truncate(SOCKETS_MAX);
        let mut running = self.0.lock().await;
        let now = Instant::now();
        running.retain(|_, server| *server.end.borrow() > now + REMAINING_MIN);
        let addresses = &sandbox.expected.addresses;
        let ports = listening.iter().map(SocketAddr::port);
        let ports: Vec<u16> = ports.filter(|port| ProbeTarget::can_probe(*port)).collect();
        let is_current = |server: &&RunningServer| {
            server.ports == ports
                && server.target.addresses == *addresses
                && !server.end.is_closed()
        };
        if let Some(server) = running.get(&sandbox.endpoint).filter(is_current) {
            server.end.send_replace(now + SERVED_FOR);
            return Ok(ProbeTarget {
                listening,
                ..server.target.clone()
            });
        }
        if running.len() >= SERVERS_MAX {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        if sandbox.limits_senders(&ports).await {
            return Err(io::Error::other(RATE_LIMIT));
        }
        let server = TransferServer::open(&sandbox.inspector, addresses.clone(), &ports).await?;
        let target = ProbeTarget {
            endpoint: sandbox.endpoint,
            addresses: addresses.clone(),
            listening,
            own_port: server.own_port()?,
            closed_port: server.closed_port(),
        };
        let (end, ends) = watch::channel(now + SERVED_FOR);
        let mut task = JoinSet::new();
        task.spawn(async move {
            tokio::select! {
                _failed = server.serve() => {}
                () = until_ended(ends) => {}
            }
        });
        let server = RunningServer {
            target: target.clone(),
            ports,
            end,
            _task: task,
        };
        running.insert(sandbox.endpoint, server);
        Ok(target)
    }
}

async fn until_ended(ends: watch::Receiver<Instant>) {
    loop {
        let end = *ends.borrow();
        if end <= Instant::now() {
            return;
        }
        sleep_until(end).await;
    }
}

#[cfg(test)]
impl ProbeSandboxes {
    /// Answers probes in a namespace without an endpoint, and returns the port of the server.
    pub(super) async fn serve_in(&self, sandbox: &OwnSandbox) -> u16 {
        self.servers.serve(sandbox).await.unwrap().own_port
    }
}
