//! Gathers the facts of this host. [`check_host`] needs no daemon.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::OptionFuture;
use nix::sys::{
    resource::{Resource, getrlimit},
    statvfs::{FsFlags, statvfs},
};
use tokio::task::spawn_blocking;
use weft_cluster::{Context, ControllerError, context::OVERLAY};
use weft_core::{
    diagnosis::{
        Check, Diagnosis,
        firewall::IncomingPacket,
        host::{DiskFacts, HostFacts, LimitedTable, TableUsage, link_finding},
    },
    membership::MemberStatus,
    model::{Family, Name, NetworkRecord, NodeId, Port, PortProtocol},
    overlay::{ProbeDepth, TunnelResult, TunnelSettings, is_encrypted, wireguard_address},
    paths::PairRoute,
    tables::WIREGUARD,
};
use weft_dataplane::{Inspector, WIREGUARD_INTERFACE};
use weft_driver::{Registry, TunnelRequest};
use weft_store::Store;
use weft_transport::{Handle, clock, host_address::is_own};

use super::{
    DaemonListeners, DiagnosisInputs,
    firewall::{self, FirewallError},
    gossip_faults::GossipFaults,
};

/// Time limit of `weft doctor` for the rules of the firewall: half of the time for which a client waits for its daemon.
const DOCTOR_LIMIT: Duration = Duration::from_secs(15);

/// What the checks of a host are for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum HostCheckPurpose {
    /// A status or a trace, which skips a firewall that is slow to list.
    Status,
    /// `weft doctor`, which waits for the firewall, and has a problem if a fault of the host hides the rules.
    Doctor,
}

/// What a node needs from its host.
#[doc(hidden)]
pub struct HostSetup {
    /// Its advertised address, if known.
    pub address: Option<IpAddr>,
    /// The port of gossip and streams.
    pub port: u16,
    /// The addresses of the other nodes that need no tunnel.
    pub peers: Vec<IpAddr>,
    /// Whether gossip and streams also use WireGuard.
    pub has_tunnels: bool,
    /// The port of WireGuard, if nodes behind NAT connect to this one from any address.
    pub dialed_port: Option<u16>,
    /// The UDP ports of VXLAN and WireGuard on the underlay, and those of VXLAN inside WireGuard.
    pub tunnel_ports: BTreeSet<u16>,
    pub encrypted_ports: BTreeSet<u16>,
    /// The data directory, or a file in it.
    pub data: PathBuf,
}

/// The host of this node.
pub(super) struct OwnHost {
    pub(super) setup: HostSetup,
    /// Among the ports of the tunnels, if a network is encrypted.
    pub(super) wireguard_port: Option<u16>,
    /// The addresses to which it relays.
    relayed: Vec<SocketAddr>,
}

/// Runs the checks of the host for `weft doctor`.
pub async fn check_host(setup: &HostSetup) -> Diagnosis {
    let closed = closed_ports(setup, None);
    inspect(HostCheckPurpose::Doctor, setup, &closed, &[])
        .await
        .0
}

/// Reads the setup of this host, and measures its tunnels.
pub struct HostInspector {
    context: Context,
    handle: Handle,
    registry: Arc<Registry>,
    data_file: Store,
    gossip_faults: Arc<GossipFaults>,
}

impl HostInspector {
    pub(super) fn new(inputs: &DiagnosisInputs<'_>) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.cluster.context.clone(),
            handle: inputs.cluster.parts.handle.clone(),
            registry: inputs.cluster.parts.registry.clone(),
            data_file: inputs.cluster.parts.store.clone(),
            gossip_faults: inputs
                .cluster
                .context
                .faults()
                .register(GossipFaults::new(&inputs.cluster.parts, inputs.sandbox_dns)),
        })
    }

    pub(super) async fn own_host(&self) -> Result<OwnHost, ControllerError> {
        let handle = &self.handle;
        let own = handle.own_state().await?.identity;
        let others = handle.members().await?.into_iter();
        let others = others.filter(|member| !member.ours && member.state != MemberStatus::Left);
        let plan = handle.path_plan().borrow().clone();
        let tunnels = || plan.tunnels.values().filter(|tunnel| tunnel.has_nat);
        let others =
            others.filter(|member| tunnels().all(|tunnel| tunnel.card.node != member.node));
        let wireguard = handle.record(WIREGUARD, own.node).await?;
        let is_dialed = tunnels().any(|tunnel| tunnel.route == PairRoute::Listen);
        let mut setup = HostSetup {
            has_tunnels: tunnels().next().is_some(),
            dialed_port: wireguard
                .filter(|_| is_dialed)
                .map(|record| record.endpoint.port()),
            address: Some(own.addr.ip()),
            port: (self.gossip_faults.listeners.get())
                .map_or(own.addr.port(), |listeners| listeners.port),
            peers: others.map(|member| member.addr.ip()).collect(),
            tunnel_ports: BTreeSet::new(),
            encrypted_ports: BTreeSet::new(),
            data: self.data_file.path().to_owned(),
        };
        for network in self.overlay_networks().await? {
            let ports = if is_encrypted(&network.options) {
                &mut setup.encrypted_ports
            } else {
                &mut setup.tunnel_ports
            };
            ports.insert(TunnelSettings::port_of(&network));
        }
        let wireguard = wireguard.filter(|_| !setup.encrypted_ports.is_empty());
        let wireguard_port = wireguard.map(|record| record.endpoint.port());
        setup.tunnel_ports.extend(wireguard_port);
        if setup.tunnel_ports.is_empty() && setup.encrypted_ports.is_empty() {
            setup.tunnel_ports.insert(TunnelSettings::PORT);
        }
        Ok(OwnHost {
            setup,
            wireguard_port,
            relayed: plan
                .relayed
                .iter()
                .flat_map(|pair| pair.addresses)
                .collect(),
        })
    }

    pub fn set_listeners(&self, listeners: DaemonListeners) {
        self.gossip_faults.listeners.get_or_init(|| listeners);
    }

    pub async fn check_own_host(&self) -> Result<Diagnosis, ControllerError> {
        Ok(self
            .own_host()
            .await?
            .inspect(HostCheckPurpose::Status)
            .await
            .0)
    }

    pub(super) async fn overlay_networks(&self) -> Result<Vec<NetworkRecord>, ControllerError> {
        let mut networks = self.context.network_list().await?;
        networks.retain(|network| network.driver.as_str() == OVERLAY);
        Ok(networks)
    }

    /// Measures the tunnels of the overlay driver.
    pub(crate) async fn measure_tunnels(
        &self,
        node: Option<NodeId>,
        limit: usize,
        depth: ProbeDepth,
    ) -> Result<Vec<TunnelResult>, ControllerError> {
        let request = TunnelRequest {
            node,
            limit,
            depth,
            slowdown: self.handle.slowdown().await?,
        };
        let overlay = Name::new(OVERLAY).expect("letters are a name");
        let driver = self.registry.driver(&overlay);
        let measured = driver.as_ref().map(|it| it.measure_tunnels(request));
        Ok(OptionFuture::from(measured).await.unwrap_or_default())
    }
}

impl OwnHost {
    /// Runs the checks of the host. Also returns their facts, if it can read them.
    pub(super) async fn inspect(
        &self,
        purpose: HostCheckPurpose,
    ) -> (Diagnosis, Option<HostFacts>) {
        inspect(purpose, &self.setup, &self.closed_ports(), &self.relayed).await
    }

    /// Returns the ports that no remedy may open.
    pub(super) fn closed_ports(&self) -> Vec<Port> {
        closed_ports(&self.setup, self.wireguard_port)
    }
}

/// Behind NAT, plain VXLAN would cross a network that others can read and send to.
fn closed_ports(setup: &HostSetup, wireguard_port: Option<u16>) -> Vec<Port> {
    let is_behind_nat = setup.address.is_some_and(|address| !is_own(address));
    let plain = setup.tunnel_ports.iter().copied();
    plain
        .filter(|port| is_behind_nat && Some(*port) != wireguard_port)
        .map(udp)
        .collect()
}

pub(super) fn tcp(number: u16) -> Port {
    Port {
        protocol: PortProtocol::Tcp,
        number,
    }
}

pub(super) fn udp(number: u16) -> Port {
    Port {
        protocol: PortProtocol::Udp,
        number,
    }
}

async fn inspect(
    purpose: HostCheckPurpose,
    setup: &HostSetup,
    closed: &[Port],
    relayed: &[SocketAddr],
) -> (Diagnosis, Option<HostFacts>) {
    let mut diagnosis = Diagnosis::default();
    let facts = gather(purpose, setup, relayed, &mut diagnosis).await;
    match &facts {
        Ok(facts) => diagnosis.findings.extend(facts.findings_with(closed)),
        Err(error) => {
            for check in [
                Check::Firewall,
                Check::RpFilter,
                Check::Limits,
                Check::Mtu,
                Check::Disk,
            ] {
                diagnosis.skip(check, error.to_string());
            }
        }
    }
    if clock::wall() < clock::EARLIEST {
        let behind = Check::Clock.problem("the clock of this host shows a time before 2026");
        diagnosis
            .findings
            .push(behind.fixed_by(weft_agent::faults::members::SET_CLOCK));
    }
    (diagnosis, facts.ok())
}

async fn gather(
    purpose: HostCheckPurpose,
    setup: &HostSetup,
    relayed: &[SocketAddr],
    diagnosis: &mut Diagnosis,
) -> io::Result<HostFacts> {
    let inspector = Inspector::open(None).await?;
    let underlay = match setup.address {
        Some(own) => inspector.underlay(own, &setup.peers).await?,
        None => None,
    };
    if let Some(link) = inspector
        .find_interface(setup.address.as_slice(), None)
        .await?
    {
        diagnosis
            .findings
            .extend(link_finding(&link.name, link.is_up, link.has_carrier));
    }
    let packets = setup.packets(underlay.as_ref().map(|it| &it.interface));
    // Published ports have both families.
    let families: &[Family] = if packets.is_empty() {
        &[]
    } else {
        &Family::BOTH
    };
    let limit = match purpose {
        HostCheckPurpose::Status => firewall::BRIEF_LIMIT,
        HostCheckPurpose::Doctor => DOCTOR_LIMIT,
    };
    let (firewall, unread) = if relayed.is_empty() {
        firewall::read(&inspector, families, limit).await
    } else {
        firewall::read_of_relay(&inspector, limit).await
    };
    diagnosis
        .findings
        .extend(firewall.relay_findings(setup.port, relayed));
    if let Some(error) = unread {
        let is_fault = matches!(error, FirewallError::TimedOut(_) | FirewallError::Chains(_));
        if is_fault && purpose == HostCheckPurpose::Doctor {
            let text = format!(
                "the firewall cannot be checked: {error}; check the load of this host, and whether `nft list ruleset` works"
            );
            diagnosis.findings.push(Check::Firewall.problem(text));
        }
        diagnosis.skip(Check::Firewall, error.to_string());
    }
    let data = setup.data.clone();
    let (disk, files) = spawn_blocking(move || (disk(&data), open_files())).await?;
    let mut tables = inspector.tables().await?;
    tables.extend(files);
    Ok(HostFacts {
        firewall,
        packets,
        own_port: setup.port,
        underlay,
        tables,
        disk,
    })
}

impl HostSetup {
    /// Returns the packets that other nodes send. `interface` has the address of this node.
    fn packets(&self, interface: Option<&String>) -> Vec<IncomingPacket> {
        // Nodes on one machine do not pass its firewall.
        if self.address.is_some_and(|it| it.is_loopback()) {
            return Vec::new();
        }
        let family = self.address.map_or(Family::V4, Family::of);
        let peers = self.peers.iter().filter(|it| Family::of(**it) == family);
        let mut sources: Vec<_> = peers.copied().map(Some).collect();
        if sources.is_empty() && !self.has_tunnels {
            sources.push(None);
        }
        let ports = [&self.port]
            .into_iter()
            .chain(&self.tunnel_ports)
            .copied()
            .map(udp);
        let of_peers = ports.chain([tcp(self.port)]);
        let of_peers = of_peers.flat_map(|port| sources.iter().map(move |source| (port, *source)));
        let dialed = self.dialed_port.into_iter();
        let dialed = dialed.flat_map(|port| [udp(self.port), udp(port), tcp(self.port)]);
        let on_underlay = of_peers.chain(dialed.map(|port| (port, None)));
        let on_underlay = on_underlay.map(|(port, source)| IncomingPacket {
            port,
            family,
            interface: interface.cloned(),
            source,
            destination: self.address.filter(|_| interface.is_some()),
        });
        let of_cluster = [udp(self.port), tcp(self.port)].into_iter();
        let of_networks = self.encrypted_ports.iter().copied().map(udp);
        let in_wireguard = of_networks.chain(of_cluster.filter(|_| self.has_tunnels));
        let in_wireguard = in_wireguard.map(|port| IncomingPacket {
            port,
            family: Family::V6,
            interface: Some(WIREGUARD_INTERFACE.to_owned()),
            source: Some(wireguard_address(NodeId::CLUSTER).into()),
            destination: None,
        });
        on_underlay.chain(in_wireguard).collect()
    }
}

fn disk(data: &Path) -> Option<DiskFacts> {
    let directory = data.ancestors().find(|it| it.is_dir())?;
    let found = statvfs(directory).ok()?;
    Some(DiskFacts {
        directory: directory.display().to_string(),
        free: found
            .blocks_available()
            .saturating_mul(found.fragment_size()),
        is_read_only: found.flags().contains(FsFlags::ST_RDONLY),
    })
}

fn open_files() -> Option<TableUsage> {
    Some(TableUsage {
        table: LimitedTable::Files {
            process: std::process::id(),
        },
        used: std::fs::read_dir("/proc/self/fd").ok()?.count() as u64,
        limit: getrlimit(Resource::RLIMIT_NOFILE).ok()?.0,
    })
}
