//! The data plane in the Linux kernel. Each network has a network namespace with its bridge, VXLAN interfaces and the
//! inner ends of its endpoints' veth pairs.
//!
//! **Invariants:** all links of a network are in its own namespace, so that its packets cannot appear in another
//! network. All state can be read from the kernel: namespaces are found by their mounts, links by name and alias, and
//! source filters by the names of their sets.
//!
//! The namespaces are mounted in `/run/weft/netns` by default, from the first endpoint of a network on the host to the last.
//! The host's own namespace has the nftables tables `weft` (source filters), `weft-guard` (tunnel guard), `weft-host` (joined
//! networks), `weft-uplinks` (policy) and `weft-paths` (NAT), and the WireGuard interface `weft-wg`.

mod dns;
mod host;
mod kernel;
mod lab;
pub mod nft;
mod overlay;
mod policy;
mod probes;
mod sandbox;
mod services;
mod wireguard;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    path::{Path, PathBuf},
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{
    sync::{Mutex as AsyncMutex, mpsc},
    task::JoinSet,
};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_core::overlay::{DataplaneState, Link, LinkId, Underlay};

use self::{
    host::{host_limits, host_rules, kernel_features},
    kernel::{
        fdb,
        link::{self, LinkFactory},
        namespace, neighbour,
        netlink::{Netlink, refused},
        notifications,
    },
    nft::{vtep_allowlist::VtepAllowlists, vtep_rules::RuleLayout},
    overlay::{
        actual_state::{expect, has_no_link, read_links},
        announce::{self, UnusualMacs},
        changed_links,
        changed_networks::ChangedNetworks,
        entries::{execute_entry_steps, tunnel_of},
        expected::ExpectedObjects,
        name::{self, LinkNames},
        underlay, unmanaged,
    },
    probes::{echoes, path_facts, tunnel_probes},
    sandbox::{placement, sandbox_records::SandboxRecords},
};
use super::{
    Dataplane, DataplaneError, NamespaceFeature, NamespaceFeatures, Placement, ProbePath,
    SandboxAttachment, SandboxId, Step,
};
use crate::core::model::{EndpointId, NetworkId, Vtep};

pub use dns::dns_proxy::{DnsProxy, InheritedProxy, QueryFlow};
pub use dns::dns_redirect::{DnsRedirect, DnsServers, RedirectRules, connect_tcp, connect_udp};
pub use host::host_routes::{HostRoute, host_routes, listen_for_addresses};
pub use host::host_rules::{HostLink, HostRules};
pub use host::kernel_features::Missing;
pub use kernel::link::isolate_if_bridged;
pub use kernel::namespace::inside as run_in_namespace;
pub use lab::link_faults::{LinkEffect, LinkFault};
pub use lab::virtual_hosts::VirtualHost;
pub use nft::trace::PacketTrace;
pub use overlay::tunnel_guard::TunnelGuard;
pub use policy::{KernelPolicy, PolicyLayout};
pub use probes::echoes::{EchoListener, echo_packet};
pub use probes::inspect::{Inspector, OpenConnection};
pub use probes::ping::Pinger;
pub use probes::syn_probe::send_syn;
pub use probes::transfer_probe::{TransferServer, connect_from, ends_in_weft, transfer};
pub use sandbox::gateway::{GatewayLimits, GatewayUplink};
pub use sandbox::interfaces::{HostPort, PortChanges, SandboxInterface, SandboxInterfaces};
pub use sandbox::sandbox_path::{MountChanges, OpenSandbox, sandboxes_with_processes};
pub use sandbox::uplink::{Ipv6Uplink, masquerade_tunnels};
pub use sandbox::uplink_filter::UplinkFilter;
pub use services::{BalancerLayout, DivertedReplies, KernelBalancer, ReplyRoutes, route_replies};
pub use wireguard::{
    WIREGUARD_INTERFACE, WireguardInterface, WireguardKind,
    paths::{PathPorts, PathRules},
};

/// Delay between a notification and the comparison, so that one comparison repairs several changes. Until then, later notifications
/// can show that an own change caused it.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Interval at which the settings of a network's namespace are compared. The kernel does not notify their changes.
const COMPARE_SETTINGS_EVERY: Duration = Duration::from_secs(300);
/// Number of changes that are kept for [`Dataplane::changed_bridge`]. Further ones are dropped until a program reads them.
const CHANGED_BRIDGES_MAX: usize = 1_024;

/// The kernel's data plane.
pub struct Kernel {
    /// The directory in which the namespaces are mounted.
    directory: PathBuf,
    host: Netlink,
    features: kernel_features::Features,
    underlay: underlay::UnderlayWatch,
    remembered: SandboxRecords,
    allowlists: Arc<VtepAllowlists>,
    guard: TunnelGuard,
    _watcher: JoinSet<()>,
    names: LinkNames,
    former_wireguard: wireguard::FormerProcess,
    spaces: Mutex<BTreeMap<NetworkId, Arc<NetworkNamespace>>>,
    changed_networks: Arc<ChangedNetworks>,
    namespace_features: NamespaceFeatures,
    /// Networks with a bridge that was created or removed.
    changed_bridges: mpsc::Sender<NetworkId>,
    received_bridges: AsyncMutex<mpsc::Receiver<NetworkId>>,
    /// Tunnel probes that the networks have received.
    probes: mpsc::Sender<tunnel_probes::Received>,
    received_probes: AsyncMutex<mpsc::Receiver<tunnel_probes::Received>>,
}

/// The namespace of a network.
struct NetworkNamespace {
    namespace: File,
    netlink: Netlink,
    expected: Arc<ExpectedObjects>,
    unusual_macs: Mutex<UnusualMacs>,
    /// Held while the two ends of a veth pair may have different MTUs on purpose.
    changing_links: AsyncMutex<()>,
    _listener: JoinSet<()>,
}

impl Kernel {
    /// Opens the data plane. The namespaces are mounted in `directory`. If the host lacks a requirement, returns
    /// everything that is missing.
    pub async fn open(directory: PathBuf) -> Result<Self, Vec<Missing>> {
        let features = kernel_features::detect(&directory).await?;
        if !features.isolates {
            tracing::warn!(
                "this kernel cannot isolate bridge ports, which Linux 4.18 and later can: packets for removed endpoints may pass this host"
            );
        }
        host_limits::raise(Path::new(host_limits::SETTINGS));
        let no_netlink = |error: std::io::Error| {
            let reason = error.to_string();
            vec![Missing {
                what: "netlink",
                reason,
            }]
        };
        let host = Netlink::open().map_err(no_netlink)?;
        let underlay = underlay::UnderlayWatch::start().map_err(no_netlink)?;
        let (allowlists, works) = VtepAllowlists::open().await;
        let changed_networks = Arc::<ChangedNetworks>::default();
        let mut watcher = JoinSet::new();
        match works {
            Ok(()) => {
                let (allowlists, changed_networks) = (allowlists.clone(), changed_networks.clone());
                watcher.spawn(async move {
                    allowlists
                        .watch(|network| changed_networks.add(network, true))
                        .await;
                });
            }
            Err(error) => tracing::warn!(
                %error,
                "the kernel does not support nftables: tunnelled packets are accepted from any address, not only from members"
            ),
        }
        let (probes, received_probes) = mpsc::channel(tunnel_probes::RECEIVED_MAX);
        let (changed_bridges, received_bridges) = mpsc::channel(CHANGED_BRIDGES_MAX);
        Ok(Self {
            former_wireguard: wireguard::FormerProcess::default(),
            probes,
            received_probes: AsyncMutex::new(received_probes),
            remembered: SandboxRecords::next_to(&directory),
            directory,
            host,
            features,
            underlay,
            allowlists,
            guard: TunnelGuard::new(),
            _watcher: watcher,
            names: LinkNames::default(),
            spaces: Mutex::default(),
            changed_networks,
            namespace_features: NamespaceFeatures::default(),
            changed_bridges,
            received_bridges: AsyncMutex::new(received_bridges),
        })
    }

    /// Starts the [`TunnelGuard`] of the node with this address. Call it before any other method.
    pub async fn start_guard(&self, vtep: Vtep) -> Result<(), DataplaneError> {
        if let Err(error) = self.allowlists.set_layout(RuleLayout::Indexed).await {
            tracing::warn!(%error, "cannot index the source filters: each packet passes all of them until their next change");
        }
        let tunnels = self.allowlists.tunnels().await?;
        self.guard.start(vtep.0, tunnels).await;
        Ok(())
    }

    /// Returns the requirements that this host lacks. It changes only a temporary namespace.
    pub async fn missing() -> Vec<Missing> {
        kernel_features::detect_features()
            .await
            .err()
            .unwrap_or_default()
    }

    /// Returns the networks that have a namespace in `directory`, left by an earlier run.
    pub fn left(directory: &Path) -> Vec<NetworkId> {
        namespace::list(directory).unwrap_or_default()
    }

    /// Returns the WireGuard interface of this host, or why it cannot have one. `None` prefers the kernel's implementation.
    pub async fn wireguard(
        &self,
        kind: Option<WireguardKind>,
        port: u16,
    ) -> std::io::Result<WireguardInterface> {
        WireguardInterface::open(&self.directory, self.allowlists.clone(), kind, port).await
    }

    async fn keep_only_now(&self, networks: &BTreeSet<NetworkId>) -> Result<(), DataplaneError> {
        let found = namespace::list(&self.directory).map_err(refused("list network namespaces"))?;
        for network in found {
            if !networks.contains(&network) {
                tracing::info!(%network, "removing the stale namespace of a network");
                self.clear_network(network).await?;
            } else if let Some(space) = self.find(network).await? {
                // Register the existing names before a link is created, so that no name is used twice.
                self.record_names(network, &link::list(&space.netlink).await?);
            }
        }
        self.remembered.keep_only(networks);
        if networks.is_empty() {
            let cleared = host_rules::clear().await;
            cleared.map_err(refused("remove the rules of host members"))?;
        }
        for (vni, (network, _)) in self.allowlists.tunnels().await? {
            if !networks.contains(&network) {
                self.guard.set_tunnel(network, vni, None).await;
            }
        }
        self.allowlists.keep_only(networks).await?;
        wireguard::remove_if_unused(&self.host, &self.directory, &self.allowlists).await
    }

    /// Removes all links of a network and its namespace.
    async fn clear_network(&self, network: NetworkId) -> Result<(), DataplaneError> {
        // Without registered names, links are found by the part of the id in their name.
        self.names.note(network, []);
        if let Some(space) = self.find(network).await? {
            let ends = self.link_factory(network, &space);
            let links = link::list(&space.netlink).await?;
            for id in links.iter().filter_map(|link| name::id_of(&link.name)) {
                ends.remove(id).await?;
            }
        }
        self.remove(network).await
    }

    async fn remove(&self, network: NetworkId) -> Result<(), DataplaneError> {
        self.namespaces().remove(&network);
        let removed = namespace::remove(&namespace::place(&self.directory, network));
        self.handle_bridge_change(network).await;
        removed.map_err(refused("remove the namespace of a network"))
    }

    async fn handle_bridge_change(&self, network: NetworkId) {
        for feature in self.namespace_features.of(network) {
            feature.handle_bridge_change().await;
        }
        // The daemon does not read this queue, so it may be full.
        let _ = self.changed_bridges.try_send(network);
    }

    fn record_names(&self, network: NetworkId, found: &[link::KernelLink]) {
        let ours = found.iter().filter_map(|link| {
            let (id, _) = name::read(&link.name, link.alias.as_deref(), link.mtu)?;
            match id {
                LinkId::Endpoint(endpoint) => Some((endpoint, link.name.clone())),
                LinkId::Bridge(_) | LinkId::Vxlan(_) => None,
            }
        });
        self.names.note(network, ours);
    }

    async fn list_now(&self, network: NetworkId) -> Result<DataplaneState, DataplaneError> {
        let mut plane = DataplaneState {
            allowlists: self.allowlists.list(network).await?,
            ..DataplaneState::default()
        };
        if let Some(space) = self.find(network).await? {
            space.expected.begin_list();
            let mut found = link::list(&space.netlink).await?;
            if changed_links::restore_names(&space.netlink, &found).await? {
                self.changed_networks.add(network, true);
                found = link::list(&space.netlink).await?;
            }
            self.record_names(network, &found);
            let isolates = self.features.isolates;
            let tunnels = read_links(&space.netlink, &found, isolates, &mut plane).await?;
            if !tunnels.is_empty() {
                plane.fdb = fdb::list(&space.netlink, &tunnels).await?;
                plane.neighbours = neighbour::list(&space.netlink, &tunnels).await?;
            }
            expect(&space.expected, &found, &tunnels, &plane);
            if space.expected.differs() {
                self.changed_networks.add(network, false);
            }
            space.unusual_macs().record_all(&plane);
        }
        Ok(plane)
    }

    async fn apply_now(
        &self,
        network: NetworkId,
        mut steps: Vec<Step>,
    ) -> Result<(), DataplaneError> {
        let adds = |step: &Step| matches!(step, Step::AddLink(..));
        let space = match self.find(network).await? {
            Some(space) => Some(space),
            None if steps.iter().any(adds) => Some(self.create_namespace(network).await?),
            None => None,
        };
        let mut changing = None;
        if let Some(space) = &space {
            changing = Some(space.changing_links.lock().await);
            space.expected.forget_listed_difference();
            self.set_outer_mtus(network, space, &mut steps).await?;
        }
        let outcome = self.execute(network, space.as_deref(), &steps).await;
        drop(changing);
        let adds_bridge = |step: &Step| matches!(step, Step::AddLink(LinkId::Bridge(_), _));
        if steps.iter().any(adds_bridge) {
            // The bridge has no carrier until its first port is up, and the kernel may have deleted entries meanwhile.
            for feature in self.namespace_features.of(network) {
                feature.reconcile().await;
            }
        }
        if let Some(space) = &space
            && let Err(error) = announce_changes(space, &steps).await
        {
            tracing::debug!(%network, %error, "new MAC addresses not announced: endpoints may use older ones for up to 42 s");
        }
        let removes = |step: &Step| matches!(step, Step::RemoveLink(_));
        if let Some(space) = space.filter(|_| steps.iter().any(removes))
            && !space.expected.has_links()
            && has_no_link(&space.netlink).await?
        {
            self.remove(network).await?;
        }
        outcome
    }

    /// Executes all steps, also after one has failed, and returns the first error. Only steps that could leave a tunnel without its
    /// source filter are skipped.
    async fn execute(
        &self,
        network: NetworkId,
        space: Option<&NetworkNamespace>,
        mut rest: &[Step],
    ) -> Result<(), DataplaneError> {
        let (mut outcome, mut is_filter_in_doubt) = (Ok(()), false);
        while let Some(first) = rest.first() {
            let entries = rest
                .iter()
                .take_while(|step| tunnel_of(step).is_some())
                .count();
            let (steps, later) = rest.split_at(entries.max(1));
            rest = later;
            let opens = matches!(
                first,
                Step::AddLink(LinkId::Vxlan(_), _) | Step::RemoveAllowlist(_)
            );
            let done = match space {
                _ if opens && is_filter_in_doubt => continue,
                Some(space) if entries > 0 => execute_entry_steps(network, space, steps).await,
                space => self.take(network, space, first).await,
            };
            let closes = matches!(
                first,
                Step::SetAllowlist { .. } | Step::RemoveLink(LinkId::Vxlan(_))
            );
            is_filter_in_doubt |= closes && done.is_err();
            outcome = outcome.and(done);
        }
        outcome
    }

    /// Changes the MTU of the outer ends of updated veth pairs. New pairs already have the same MTU on both ends.
    ///
    /// If that fails for a pair, its step is changed to keep the MTU of the inner end. So both ends always agree, and each later
    /// comparison finds the difference again, also after a restart.
    async fn set_outer_mtus(
        &self,
        network: NetworkId,
        space: &NetworkNamespace,
        steps: &mut [Step],
    ) -> Result<(), DataplaneError> {
        let (mut pending, mut updates) = (BTreeMap::new(), Vec::new());
        for step in steps {
            if let Step::UpdateLink(id, Link::Endpoint { mac, mtu, .. }) = step
                && let Some(inner) =
                    link::find(&space.netlink, &self.names.of(network, *id)).await?
            {
                pending.insert((*mac, inner.index), *mtu);
                updates.push(((*mac, inner.index), mtu, inner.mtu));
            }
        }
        unmanaged::set_outer_mtus(&self.host, &space.namespace, &mut pending).await;
        for (end, desired, actual) in updates {
            if pending.contains_key(&end) {
                *desired = actual;
            }
        }
        Ok(())
    }

    async fn take(
        &self,
        network: NetworkId,
        space: Option<&NetworkNamespace>,
        step: &Step,
    ) -> Result<(), DataplaneError> {
        let gone = DataplaneError::LinkGone(network);
        let ends = space.map(|space| self.link_factory(network, space));
        match (step, ends) {
            (Step::SetAllowlist { vni, allowlist }, _) => {
                let port = allowlist.port;
                let allowlist = Some(allowlist.clone());
                self.allowlists.set(network, *vni, allowlist).await?;
                self.guard.set_tunnel(network, *vni, Some(port)).await;
                Ok(())
            }
            (Step::RemoveAllowlist(vni), _) => {
                self.guard.set_tunnel(network, *vni, None).await;
                self.allowlists.set(network, *vni, None).await
            }
            (Step::AddLink(id, link), Some(ends)) => {
                let added = ends.add(*id, link).await;
                // Also after an error: the bridge may exist, and a later step completes it.
                if matches!(id, LinkId::Bridge(_)) {
                    self.handle_bridge_change(network).await;
                }
                added
            }
            (Step::UpdateLink(id, link), Some(ends)) => ends.finish(*id, link).await,
            (Step::RemoveLink(id), Some(ends)) => ends.remove(*id).await,
            (Step::RemoveLink(_), None) => Ok(()),
            (
                Step::AddLink(..)
                | Step::UpdateLink(..)
                | Step::SetFdb { .. }
                | Step::RemoveFdb { .. }
                | Step::SetNeighbour { .. }
                | Step::RemoveNeighbour { .. },
                _,
            ) => Err(gone),
        }
    }

    async fn place_now(
        &self,
        link: &str,
        path: &Path,
        placement: &Placement,
    ) -> Result<String, DataplaneError> {
        if let Some(name) = &placement.name
            && OpenSandbox::at(path).is_ok_and(|open| open.is_some_and(|open| open.is_host()))
        {
            self.restore_host_mtu(link, name).await?;
        }
        let placed = placement::place(&self.host, link, path, placement).await;
        if !matches!(placed, Err(DataplaneError::Refused { .. })) {
            return placed;
        }
        // The link may be in the sandbox with another MAC address.
        let spaces: Vec<_> = self.namespaces().values().cloned().collect();
        for space in spaces {
            if let Some(inner) = link::find(&space.netlink, link).await? {
                changed_links::restore_mac(&inner, path, placement.mac).await?;
                return placement::place(&self.host, link, path, placement).await;
            }
        }
        placed
    }

    /// Gives an interface of the host the MTU of its other end. A container may choose its own.
    async fn restore_host_mtu(&self, link: &str, name: &str) -> Result<(), DataplaneError> {
        let Some(outer) = link::find(&self.host, name).await? else {
            return Ok(());
        };
        let spaces: Vec<_> = self.namespaces().values().cloned().collect();
        for space in spaces {
            let _changing = space.changing_links.lock().await;
            if let Some(inner) = link::find(&space.netlink, link).await?
                && inner.pair == Some(outer.index)
                && inner.mtu != outer.mtu
            {
                unmanaged::set_mtu(&self.host, &outer, inner.mtu).await;
            }
        }
        Ok(())
    }

    fn link_factory<'a>(
        &'a self,
        network: NetworkId,
        space: &'a NetworkNamespace,
    ) -> LinkFactory<'a> {
        LinkFactory {
            network,
            host: &self.host,
            inner: &space.netlink,
            namespace: &space.namespace,
            names: &self.names,
            expected: &space.expected,
            isolates: self.features.isolates,
        }
    }

    /// Opens the namespace of a network, if it exists.
    async fn find(
        &self,
        network: NetworkId,
    ) -> Result<Option<Arc<NetworkNamespace>>, DataplaneError> {
        let place = namespace::place(&self.directory, network);
        let failed = "open the namespace of a network";
        let open = self.namespaces().get(&network).cloned();
        if let Some(space) = open {
            namespace::keep(&place, &space.namespace).map_err(refused(failed))?;
            return Ok(Some(space));
        }
        let Some(found) = namespace::open_or_adopt(&place).map_err(refused(failed))? else {
            return Ok(None);
        };
        Ok(Some(self.enter(network, found).await?))
    }

    async fn create_namespace(
        &self,
        network: NetworkId,
    ) -> Result<Arc<NetworkNamespace>, DataplaneError> {
        let place = namespace::place(&self.directory, network);
        let made = namespace::create(&place).await;
        let made = made.map_err(refused("create the namespace of a network"))?;
        self.enter(network, made).await
    }

    async fn enter(
        &self,
        network: NetworkId,
        namespace: File,
    ) -> Result<Arc<NetworkNamespace>, DataplaneError> {
        let failed = "enter the namespace of a network";
        let again = namespace.try_clone().map_err(refused(failed))?;
        let (changed_networks, expected) = (
            self.changed_networks.clone(),
            Arc::<ExpectedObjects>::default(),
        );
        let (known, objects) = (expected.clone(), expected.clone());
        let opened = namespace::inside(again, move || {
            let handle = move |message: Option<&_>| match message {
                Some(message) if objects.handle(message) => changed_networks.add(network, false),
                Some(_) => {}
                None => changed_networks.add(network, true),
            };
            let listener = notifications::listen(move |link| known.has_link(link), handle)?;
            Ok((Netlink::open()?, listener))
        });
        let (netlink, mut listener) = opened.await.map_err(refused(failed))?;
        let again = namespace.try_clone().map_err(refused(failed))?;
        self.guard.protect_network(network, again).await;
        let again = namespace.try_clone().map_err(refused(failed))?;
        listener.spawn(tunnel_probes::receive(network, again, self.probes.clone()));
        let again = namespace.try_clone().map_err(refused(failed))?;
        listener.spawn(async move {
            if let Err(error) = echoes::pass_replies(again).await {
                tracing::warn!(%network, %error, "cannot add a rule of the nftables family bridge: other hosts disconnect the endpoints of this one while its daemon is away");
            }
        });
        let space = Arc::new(NetworkNamespace {
            namespace,
            netlink,
            expected,
            unusual_macs: Mutex::default(),
            changing_links: AsyncMutex::default(),
            _listener: listener,
        });
        self.namespace_features
            .register(network, &space, COMPARE_SETTINGS_EVERY);
        self.namespaces().insert(network, space.clone());
        Ok(space)
    }

    /// Waits until another program has probably changed a network.
    async fn next_changed(&self) -> NetworkId {
        loop {
            self.changed_networks.wait().await;
            tokio::time::sleep(DEBOUNCE).await;
            let Some((network, is_certain)) = self.changed_networks.take() else {
                continue;
            };
            let space = self.namespaces().get(&network).cloned();
            if is_certain || space.as_ref().is_some_and(|space| space.expected.differs()) {
                space.inspect(|space| space.expected.forget_listed_difference());
                return network;
            }
        }
    }

    fn namespaces(&self) -> MutexGuard<'_, BTreeMap<NetworkId, Arc<NetworkNamespace>>> {
        // Each change is a single insert or remove, so the map of a poisoned lock is valid.
        self.spaces.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NetworkNamespace {
    fn unusual_macs(&self) -> MutexGuard<'_, UnusualMacs> {
        self.unusual_macs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// The settings that every network needs.
impl NamespaceFeature for NetworkNamespace {
    fn handle_bridge_change(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    fn reconcile(&self) -> BoxFuture<'_, Duration> {
        Box::pin(async {
            if let Err(error) = namespace::restore_settings(&self.namespace).await {
                tracing::warn!(%error, "cannot compare the settings of a network's namespace, retrying");
            }
            COMPARE_SETTINGS_EVERY
        })
    }
}

impl Dataplane for Kernel {
    fn list(&self, network: NetworkId) -> BoxFuture<'_, Result<DataplaneState, DataplaneError>> {
        Box::pin(self.list_now(network))
    }

    fn apply(
        &self,
        network: NetworkId,
        steps: Vec<Step>,
    ) -> BoxFuture<'_, Result<(), DataplaneError>> {
        Box::pin(self.apply_now(network, steps))
    }

    fn keep_only<'a>(
        &'a self,
        networks: &'a BTreeSet<NetworkId>,
    ) -> BoxFuture<'a, Result<(), DataplaneError>> {
        Box::pin(self.keep_only_now(networks))
    }

    fn clear(&self) -> BoxFuture<'_, Result<(), DataplaneError>> {
        Box::pin(async {
            wireguard::paths::clear(&self.directory).await?;
            self.keep_only_now(&BTreeSet::new()).await?;
            UplinkFilter::default()
                .remove()
                .await
                .map_err(refused("remove the rules for the uplinks of containers"))?;
            self.guard.remove().await
        })
    }

    fn tunnel_guard(&self) -> Option<&TunnelGuard> {
        Some(&self.guard)
    }

    fn features(&self) -> Option<&NamespaceFeatures> {
        Some(&self.namespace_features)
    }

    fn has_links(&self) -> bool {
        true
    }

    fn can_route(&self, is_v6: bool) -> bool {
        self.features.routes[usize::from(is_v6)]
    }

    fn link_name(&self, network: NetworkId, endpoint: EndpointId) -> String {
        self.names.of_endpoint(network, endpoint)
    }

    fn changed(&self) -> BoxFuture<'_, NetworkId> {
        Box::pin(self.next_changed())
    }

    fn changed_bridge(&self) -> BoxFuture<'_, NetworkId> {
        Box::pin(receive(&self.received_bridges))
    }

    fn namespace(&self, network: NetworkId) -> std::io::Result<Option<OpenSandbox>> {
        OpenSandbox::at(&namespace::place(&self.directory, network))
    }

    fn namespace_path(&self, network: NetworkId) -> Option<PathBuf> {
        std::path::absolute(namespace::place(&self.directory, network)).ok()
    }

    fn hand_over(&self) -> BoxFuture<'_, Result<(), DataplaneError>> {
        Box::pin(self.allowlists.set_layout(RuleLayout::Flat))
    }

    fn invalidate_cache(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.allowlists.invalidate_cache())
    }

    fn underlay(&self, vtep: Vtep) -> BoxFuture<'_, Result<Option<Underlay>, DataplaneError>> {
        Box::pin(self.underlay.find(&self.host, vtep))
    }

    fn route_mtu(&self, from: Vtep, to: Vtep) -> BoxFuture<'_, Option<u32>> {
        Box::pin(path_facts::route_mtu(&self.host, to.0, from.0))
    }

    fn former_wireguard(&self) -> BoxFuture<'_, Option<i32>> {
        Box::pin(self.former_wireguard.find(&self.directory))
    }

    fn underlay_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.underlay.changed())
    }

    fn send_probe(&self, path: &ProbePath, payload: &[u8], size: u32) -> std::io::Result<()> {
        tunnel_probes::send(path, payload, size)
    }

    fn next_probe(&self) -> BoxFuture<'_, (NetworkId, Vec<u8>)> {
        Box::pin(receive(&self.received_probes))
    }

    fn echo_listener(&self, network: NetworkId) -> BoxFuture<'_, std::io::Result<EchoListener>> {
        Box::pin(async move {
            let space = self.namespaces().get(&network).cloned();
            let space = space.ok_or(std::io::ErrorKind::NotFound)?;
            EchoListener::open(network, space.namespace.try_clone()?).await
        })
    }

    fn sandbox(&self, path: &Path) -> Result<Option<SandboxId>, DataplaneError> {
        let found = namespace::open(path).map_err(refused("open a sandbox"))?;
        let number = found.map(|found| namespace::number(&found)).transpose();
        Ok(number.map_err(refused("open a sandbox"))?.map(SandboxId))
    }

    fn remembered(&self, network: NetworkId) -> Vec<SandboxAttachment> {
        self.remembered.list(network)
    }

    fn remember(
        &self,
        network: NetworkId,
        placed: &SandboxAttachment,
    ) -> Result<(), DataplaneError> {
        let added = self.remembered.add(network, placed);
        added.map_err(refused("store the record of a sandbox"))
    }

    fn forget(&self, network: NetworkId, endpoint: EndpointId) {
        self.remembered.remove(network, endpoint);
    }

    fn place<'a>(
        &'a self,
        link: &'a str,
        sandbox: &'a Path,
        placement: &'a Placement,
    ) -> BoxFuture<'a, Result<String, DataplaneError>> {
        Box::pin(self.place_now(link, sandbox, placement))
    }

    fn withdraw<'a>(
        &'a self,
        placed: &'a SandboxAttachment,
    ) -> BoxFuture<'a, Result<(), DataplaneError>> {
        Box::pin(placement::withdraw(placed))
    }
}

/// Receives from a channel of the [`Kernel`]. It also has a sender, so the channel never closes.
async fn receive<T>(receiver: &AsyncMutex<mpsc::Receiver<T>>) -> T {
    let next = receiver.lock().await.recv().await;
    match next {
        Some(received) => received,
        None => std::future::pending().await,
    }
}

/// Replaces what endpoints and the bridge itself have cached of addresses that these steps changed.
async fn announce_changes(space: &NetworkNamespace, steps: &[Step]) -> Result<(), DataplaneError> {
    let announced = space.unusual_macs().announced(steps);
    if announced.is_empty() {
        return Ok(());
    }
    let addresses: Vec<_> = announced.iter().map(|(address, _)| *address).collect();
    let sent = announce::send(&space.namespace, announced).await;
    let bridge = sent.map_err(refused("announce MAC addresses"))?;
    let addresses = addresses.into_iter();
    let removed = addresses.map(|address| neighbour::remove(bridge, address));
    let removed = space.netlink.execute_all(removed.collect()).await;
    removed.map_err(|(_, error)| refused("remove neighbours of a bridge")(error))
}

#[cfg(test)]
mod tests;
