//! The sockets of this host's published ports, and the processes that serve them.
//!
//! **Invariant:** the daemon has every socket that a process has. So a port stays bound while its process is replaced.

pub(super) mod guard;
pub mod port_users;
pub(super) mod process;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::{
    sync::{Mutex, MutexGuard, Notify, watch},
    time::{Instant, sleep},
};
use weft_cluster::{calls::requests::NotInEffect, context::faults::FaultReporter};
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject},
    model::{Name, NetworkId, NetworkRecord, Port, Prefix, ServiceRecord},
};
use weft_dataplane::listen_for_addresses;
use weft_ports::{PortSocket, ProcessPlace, SocketKey, SocketTarget};
use weft_transport::Stopped;

use self::process::{NetworkProcess, PortTargets, ProcessInput};
use super::KernelAccess;

/// Interval at which a process must show that it runs, and the same after a failure.
const CHECK_EVERY: Duration = Duration::from_secs(5);
const RETRY_EVERY: Duration = Duration::from_secs(1);
/// Time in which the rules of a network are installed after a start. Until then, their absence is no fault.
pub(super) const PREPARED_WITHIN: Duration = Duration::from_secs(7);
/// The first letters of the bridges of container engines, and of Weft's interfaces.
const CONTAINER_INTERFACES: [&str; 4] = ["docker", "podman", "cni", "weft"];

/// The open ports of this host.
pub(crate) struct PublishedPorts {
    kernel: KernelAccess,
    targets: watch::Receiver<BTreeMap<NetworkId, Arc<PortTargets>>>,
    /// Not set on a node without a data plane.
    place: OnceLock<ProcessPlace>,
    /// `None` until the sockets of the processes of an earlier run were received.
    state: Mutex<Option<PortsState>>,
    /// Notified when the ports have changed, or a process has ended.
    changed: Arc<Notify>,
    faults: Arc<FaultReporter>,
}

#[derive(Default)]
struct PortsState {
    networks: BTreeMap<NetworkId, NetworkPorts>,
    /// The subnets of this host's containers.
    container_subnets: Vec<Prefix>,
}

struct NetworkPorts {
    /// `None` until the first [`PublishedPorts::set`].
    record: Option<NetworkRecord>,
    wanted: BTreeMap<SocketKey, SocketTarget>,
    /// Also those that the process must still release.
    sockets: BTreeMap<SocketKey, PortSocket>,
    process: NetworkProcess,
    since: Instant,
    /// Whether the process has the current state, or why it cannot get it.
    outcome: Result<bool, NotInEffect>,
}

impl PublishedPorts {
    pub(super) fn new(
        kernel: &KernelAccess,
        targets: watch::Receiver<BTreeMap<NetworkId, Arc<PortTargets>>>,
        faults: Arc<FaultReporter>,
    ) -> Self {
        Self {
            kernel: kernel.clone(),
            targets,
            place: OnceLock::new(),
            state: Mutex::default(),
            changed: Arc::default(),
            faults,
        }
    }

    pub(super) fn set_place(&self, place: ProcessPlace) {
        self.place.get_or_init(|| place);
    }

    /// Opens the ports of these services, and closes all others. Returns the ports that cannot be opened.
    pub(super) async fn set(
        &self,
        networks: &[NetworkRecord],
        services: &[ServiceRecord],
    ) -> BTreeMap<Port, io::Error> {
        let mut locked = self.lock().await;
        let state = locked.get_or_insert_default();
        for ports in state.networks.values_mut() {
            ports.wanted.clear();
        }
        for service in services {
            let ports = state
                .networks
                .entry(service.network)
                .or_insert_with(NetworkPorts::new);
            ports.record = networks
                .iter()
                .find(|network| network.id == service.network)
                .cloned();
            ports
                .wanted
                .extend(socket_targets(service).map(|target| (target.key, target)));
        }
        // A new socket may need the port of a former one.
        if state
            .networks
            .values()
            .any(|ports| ports.stale().next().is_some())
        {
            self.serve(state).await;
        }
        let busy = state.networks.values().flat_map(NetworkPorts::stale);
        let busy: BTreeSet<Port> = busy.map(|key| key.port).collect();
        let mut failed = BTreeMap::new();
        for ports in state.networks.values_mut() {
            failed.extend(ports.bind(&busy));
        }
        self.serve(state).await;
        self.changed.notify_one();
        failed
    }

    /// Checks that a port is open already, or could be opened at these addresses.
    pub(super) async fn probe(&self, port: Port, on: &BTreeSet<IpAddr>) -> io::Result<()> {
        let state = self.lock().await;
        let networks = state.iter().flat_map(|state| state.networks.values());
        if networks
            .flat_map(|ports| ports.sockets.keys())
            .any(|key| key.port == port)
        {
            return Ok(());
        }
        socket_keys(port, on).try_for_each(|key| PortSocket::bind(key).map(drop))
    }

    /// Returns whether the ports of a network are served with the current backends, or why they cannot be.
    pub(super) async fn is_served(&self, network: NetworkId) -> Result<bool, NotInEffect> {
        let mut locked = self.lock().await;
        let state = locked.get_or_insert_default();
        self.serve(state).await;
        state
            .networks
            .get(&network)
            .map_or(Ok(true), |ports| ports.outcome.clone())
    }

    /// Passes changes to the processes, and starts those that have ended, until the node stops.
    pub(crate) async fn run(self: Arc<Self>) -> Result<(), Stopped> {
        let mut targets = self.targets.clone();
        let new_address = Arc::new(Notify::new());
        let mut listener = None;
        let mut interval = None;
        loop {
            let are_subnets_due = tokio::select! {
                () = self.changed.notified() => listener.is_none(),
                Ok(()) = targets.changed(), if interval.is_some() => false,
                () = new_address.notified() => true,
                () = sleep(interval.unwrap_or_default()), if interval.is_some() => false,
            };
            let mut locked = self.lock().await;
            let state = locked.get_or_insert_default();
            if state.networks.is_empty() {
                listener = None;
                interval = None;
                continue;
            }
            if are_subnets_due {
                // Without notifications, the next change of the ports reads the subnets again.
                listener = listener.or_else(|| listen_for_addresses(new_address.clone()).ok());
                state.container_subnets = container_subnets();
            }
            self.serve(state).await;
            let is_served = state
                .networks
                .values()
                .all(|ports| ports.outcome == Ok(true));
            interval = Some(if is_served { CHECK_EVERY } else { RETRY_EVERY });
        }
    }

    async fn lock(&self) -> MutexGuard<'_, Option<PortsState>> {
        let mut state = self.state.lock().await;
        if state.is_none()
            && let Some(place) = self.place.get()
        {
            let mut found = PortsState::default();
            for network in place.networks() {
                let mut ports = NetworkPorts::new();
                let sockets = place.sockets(network).await.into_iter();
                ports
                    .sockets
                    .extend(sockets.map(|socket| (socket.key(), socket)));
                found.networks.insert(network, ports);
            }
            *state = Some(found);
        }
        state
    }

    /// Gives each process its sockets and backends, and ends those without ports.
    async fn serve(&self, state: &mut PortsState) {
        let Some(place) = self.place.get() else {
            return;
        };
        let unused = state
            .networks
            .extract_if(.., |_, ports| ports.wanted.is_empty());
        for network in unused.map(|(network, _)| network).collect::<Vec<_>>() {
            place.stop(network).await;
        }
        let mut faults = Vec::new();
        for (network, ports) in &mut state.networks {
            let served = self.serve_network(place, *network, ports, &state.container_subnets);
            ports.outcome = match served.await {
                Ok(false) if ports.since.elapsed() > PREPARED_WITHIN => Err(NotInEffect(
                    "this host has no endpoint or no rules in the network".to_owned(),
                )),
                Ok(is_served) => Ok(is_served),
                Err(error) => Err(NotInEffect(format!(
                    "the process weft-ports has failed: {error}"
                ))),
            };
            if let (Err(reason), Some(record)) = (&ports.outcome, &ports.record) {
                let name: &Name = &record.name;
                let text = format!(
                    "the published ports of network {name} do not work on this node, retrying: {reason}"
                );
                faults.push(
                    FaultCode::PortNotPublished.problem(FaultSubject::Network(*network), text),
                );
            }
        }
        self.faults.report(faults);
    }

    /// Returns `false` until the namespace has its rules. The process of an earlier run continues meanwhile.
    async fn serve_network(
        &self,
        place: &ProcessPlace,
        network: NetworkId,
        ports: &mut NetworkPorts,
        container_subnets: &[Prefix],
    ) -> io::Result<bool> {
        let targets = self.targets.borrow().get(&network).cloned();
        let Some((targets, namespace)) = targets.zip(self.kernel.namespace(network)?) else {
            return Ok(false);
        };
        let subnets = ports.record.iter().flat_map(|record| &record.subnets);
        let bound = ports
            .wanted
            .iter()
            .filter_map(|(key, target)| Some((ports.sockets.get(key)?, target)));
        let input = ProcessInput {
            place,
            network,
            namespace,
            sockets: bound.collect(),
            targets: &targets,
            replaced: subnets
                .map(|subnet| subnet.prefix)
                .chain(container_subnets.iter().copied())
                .collect(),
        };
        ports.process.update(&input, &self.changed).await?;
        ports
            .sockets
            .retain(|key, _| ports.wanted.contains_key(key));
        ports.since = Instant::now();
        Ok(true)
    }
}

impl NetworkPorts {
    fn new() -> Self {
        Self {
            record: None,
            wanted: BTreeMap::new(),
            sockets: BTreeMap::new(),
            process: NetworkProcess::default(),
            since: Instant::now(),
            outcome: Ok(false),
        }
    }

    fn stale(&self) -> impl Iterator<Item = &SocketKey> {
        self.sockets
            .keys()
            .filter(|key| !self.wanted.contains_key(key))
    }

    /// Binds the missing sockets. Returns the ports that have failed; these are closed at all addresses.
    fn bind(&mut self, busy: &BTreeSet<Port>) -> BTreeMap<Port, io::Error> {
        let mut failed = BTreeMap::new();
        for key in self.wanted.keys() {
            if self.sockets.contains_key(key) {
                continue;
            }
            match PortSocket::bind(*key) {
                Ok(socket) => drop(self.sockets.insert(*key, socket)),
                Err(_) if busy.contains(&key.port) => {
                    failed.insert(key.port, io::ErrorKind::ResourceBusy.into());
                }
                Err(error) => drop(failed.insert(key.port, error)),
            }
        }
        self.wanted.retain(|key, _| !failed.contains_key(&key.port));
        failed
    }
}

fn socket_targets(service: &ServiceRecord) -> impl Iterator<Item = SocketTarget> {
    service.spec.publish.iter().flat_map(move |mapping| {
        socket_keys(mapping.port, &service.spec.on).map(move |key| SocketTarget {
            key,
            service: service.name.clone(),
            port: mapping.target,
        })
    })
}

fn socket_keys(port: Port, on: &BTreeSet<IpAddr>) -> impl Iterator<Item = SocketKey> {
    let addresses = on.iter().copied().map(Some);
    addresses
        .chain(on.is_empty().then_some(None))
        .map(move |address| SocketKey { port, address })
}

/// Returns the subnets of the bridges of container engines. Other hosts have the same ones.
fn container_subnets() -> Vec<Prefix> {
    let is_for_containers = |name: &str| {
        let id = name.strip_prefix("br-").filter(|id| id.len() == 12);
        id.is_some_and(|id| id.bytes().all(|digit| digit.is_ascii_hexdigit()))
            || CONTAINER_INTERFACES
                .iter()
                .any(|prefix| name.starts_with(prefix))
    };
    let ip = |address: nix::sys::socket::SockaddrStorage| {
        let v4 = address
            .as_sockaddr_in()
            .map(|address| IpAddr::from(address.ip()));
        v4.or(address.as_sockaddr_in6().map(|address| address.ip().into()))
    };
    // After an error, such clients keep their address.
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let subnets = all
        .filter(|found| is_for_containers(&found.interface_name))
        .filter_map(|found| {
            ipnet::IpNet::with_netmask(ip(found.address?)?, ip(found.netmask?)?).ok()
        });
    subnets
        .map(|subnet| Prefix(subnet.trunc()))
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
}
