//! Keeps the kernel's maps in step with the services and their backends. Only a network with a service has a task.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::Path,
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, future::OptionFuture};
use tokio::{
    sync::{Mutex, Notify, watch},
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};
use weft_core::{
    model::{EndpointId, Name, NetworkId, NetworkRecord, NodeId, PortProtocol, ServiceRecord},
    overlay::{ComparedItem, StateItemKind},
    services::{Balancer, BalancerChange, BalancerEntry, labels::SERVICE},
    tables::{NETWORKS, SERVICES},
    watch::WatchFilter,
};
use weft_dataplane::{BalancerLayout, KernelBalancer, OpenSandbox, route_replies};
use weft_transport::{RowEvent, Stopped, WatcherEvent};

use super::{KernelAccess, until_synced};
use crate::{ServiceError, context::local_store::LocalStore};

/// How long a new backend waits for the route to it. Without one, the first connection would take a second.
const ROUTE_WITHIN: Duration = Duration::from_millis(100);
/// Interval of complete comparisons, and its increase for each service.
const COMPARE_EVERY: (Duration, Duration) = (Duration::from_secs(30), Duration::from_millis(100));
/// First and maximum delay before a retry.
const RETRY: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(5));

/// Records of services by network and name; `None` after a removal.
type ServiceChanges = BTreeMap<NetworkId, BTreeMap<Name, Option<ServiceRecord>>>;

/// The balancers of this node. All clones share them.
#[derive(Clone)]
pub(crate) struct Balancers {
    node: NodeId,
    store: LocalStore,
    kernel: KernelAccess,
    networks: watch::Sender<BTreeMap<NetworkId, Arc<NetworkBalancer>>>,
}

/// The balancer of one network.
#[derive(Default)]
pub(super) struct NetworkBalancer {
    pub(super) state: Mutex<BalancerState>,
    /// Why the last change has failed.
    problem: watch::Sender<Option<String>>,
    /// For each service that has taken a name from containers of this node, the warning.
    hidden: watch::Sender<BTreeMap<Name, String>>,
    changed: Notify,
    /// Notified when the kernel may differ.
    tampered: Arc<Notify>,
}

#[derive(Default)]
pub(super) struct BalancerState {
    pub(super) balancer: Balancer,
    /// `None` while this host has no endpoint in the network.
    pub(super) kernel: Option<(KernelBalancer, NetworkRecord)>,
    /// Whether the endpoints are known. Until then, the kernel keeps the entries of the previous run.
    has_endpoints: bool,
    /// The local backends that have routes for replies, with their UDP ports.
    routed: BTreeMap<(EndpointId, IpAddr), BTreeSet<u16>>,
    are_routes_due: bool,
    outdated: OutdatedFlows,
}

/// The addresses with conntrack entries that must be deleted. They remain after a failed change. The subnets limit their number.
#[derive(Default)]
struct OutdatedFlows(BalancerChange);

impl OutdatedFlows {
    fn add(&mut self, change: &BalancerChange) {
        let backends = change.removed_backends().into_iter();
        self.0.removed.extend(backends.map(BalancerEntry::Backend));
        self.0.outdated.extend(&change.outdated);
    }

    async fn forget(&mut self, kernel: &mut KernelBalancer) -> io::Result<()> {
        kernel.forget_connections(&self.0).await?;
        *self = Self::default();
        Ok(())
    }
}

impl Balancers {
    pub(super) fn new(node: NodeId, store: &LocalStore, kernel: &KernelAccess) -> Self {
        Self {
            node,
            store: store.clone(),
            kernel: kernel.clone(),
            networks: watch::Sender::default(),
        }
    }

    /// Returns the balancer of a network with services.
    pub(super) fn get(&self, network: NetworkId) -> Option<Arc<NetworkBalancer>> {
        self.networks.borrow().get(&network).cloned()
    }

    /// Returns the faults for the status.
    pub(super) fn problems(&self) -> Vec<String> {
        let networks = self.networks.borrow();
        let problems = networks.values().map(|it| it.problem.borrow().clone());
        problems.flatten().collect()
    }

    /// Returns the warnings for the status.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for of_network in self.networks.borrow().values() {
            warnings.extend(of_network.hidden.borrow().values().cloned());
        }
        warnings
    }

    /// Returns whether the kernel has this state of a service, or why it cannot have it.
    pub(super) async fn has_applied(
        &self,
        (network, name): &(NetworkId, Name),
        record: Option<&ServiceRecord>,
    ) -> Result<bool, String> {
        let Some(of_network) = self.get(*network) else {
            return Ok(record.is_none());
        };
        let mut state = of_network.state.lock().await;
        if !state.has_endpoints || state.balancer.services().get(name) != record {
            return Ok(false);
        }
        let applied = self.apply(*network, &of_network, &mut state).await;
        applied.map(|()| true).map_err(|error| error.to_string())
    }

    /// Compares the kernel with the services of a network, and starts a repair if it differs.
    pub(super) async fn compare(&self, network: NetworkId) -> Option<ComparedItem> {
        let of_network = self.get(network)?;
        let state = of_network.state.lock().await;
        let entries = state.balancer.entries();
        let count = state.balancer.services().len();
        let desired = format!("{count} services, {} entries", entries.len());
        let (kernel, _) = state.kernel.as_ref()?;
        let actual = match kernel.count_differences(&entries).await {
            Ok(0) => desired.clone(),
            Ok(count) => format!("{count} rules, entries or addresses differ"),
            Err(error) => error.to_string(),
        };
        if actual != desired {
            of_network.tampered.notify_one();
        }
        Some(ComparedItem {
            kind: StateItemKind::VtepAllowlist,
            name: "weft-services".to_owned(),
            desired: Some(desired),
            actual: Some(actual),
        })
    }

    /// Follows the services until the node stops.
    pub(crate) async fn run(self) -> Result<(), Stopped> {
        until_synced(&self.kernel.handle, NetworkId::CLUSTER).await;
        let mut services = self.kernel.handle.watch_table(SERVICES);
        let mut tasks = BTreeMap::new();
        let mut is_first = true;
        loop {
            let bridges = self.kernel.dataplane().map(|it| it.changed_bridge());
            let event = tokio::select! {
                event = services.next() => event?,
                Some(network) = OptionFuture::from(bridges) => {
                    if let Some(of_network) = self.get(network) {
                        of_network.state.lock().await.kernel = None;
                        of_network.changed.notify_one();
                    }
                    continue;
                }
            };
            for (network, changes) in self.read_changes(event).await {
                self.change_services(network, changes, &mut tasks).await;
            }
            if std::mem::take(&mut is_first) {
                self.clear_unused().await?;
            }
        }
    }

    async fn read_changes(
        &self,
        event: RowEvent<(NetworkId, Name), ServiceRecord>,
    ) -> ServiceChanges {
        let mut changes = ServiceChanges::new();
        if let RowEvent::Removed { key, .. } = &event {
            changes.insert(key.0, [(key.1.clone(), None)].into());
        }
        if let RowEvent::Snapshot(_) = &event {
            let networks = self.networks.borrow().clone();
            for (network, of_network) in networks {
                let state = of_network.state.lock().await;
                let names = state.balancer.services().keys();
                changes.insert(network, names.map(|name| (name.clone(), None)).collect());
            }
        }
        for row in event.into_rows() {
            let of_network = changes.entry(row.key.0).or_default();
            of_network.insert(row.key.1, Some(row.record));
        }
        changes
    }

    async fn change_services(
        &self,
        network: NetworkId,
        changes: BTreeMap<Name, Option<ServiceRecord>>,
        tasks: &mut BTreeMap<NetworkId, JoinSet<Result<(), Stopped>>>,
    ) {
        let of_network = self.get(network).unwrap_or_default();
        let mut state = of_network.state.lock().await;
        for (name, record) in changes {
            state.balancer.handle_service(name, record);
        }
        if state.balancer.services().is_empty() {
            tasks.remove(&network);
            (state.kernel, state.has_endpoints) = (None, false);
            self.clear(network).await;
            self.networks.send_modify(|all| drop(all.remove(&network)));
            return;
        }
        of_network.changed.notify_one();
        tasks.entry(network).or_insert_with(|| {
            let added = [(network, of_network.clone())];
            self.networks.send_modify(|all| all.extend(added));
            let mut task = JoinSet::new();
            task.spawn(self.clone().follow(network, of_network.clone()));
            task
        });
    }

    /// Removes the rules of networks that lost their last service while no daemon ran.
    async fn clear_unused(&self) -> Result<(), Stopped> {
        for network in self.kernel.handle.rows(NETWORKS).await? {
            if self.get(network.key).is_none() {
                self.clear(network.key).await;
            }
        }
        Ok(())
    }

    async fn clear(&self, network: NetworkId) {
        let cleared = async {
            match self.open(network).await? {
                Some(mut kernel) => kernel.clear().await,
                None => Ok(()),
            }
        };
        if let Err(error) = cleared.await {
            tracing::debug!(%network, %error, "cannot remove the rules of former services");
        }
    }

    async fn open(&self, network: NetworkId) -> io::Result<Option<KernelBalancer>> {
        match self.kernel.namespace(network)? {
            Some(namespace) => KernelBalancer::open(namespace).await,
            None => Ok(None),
        }
    }

    /// Follows the entries of a network. One watch for all its tables keeps their order.
    async fn follow(self, network: NetworkId, shared: Arc<NetworkBalancer>) -> Result<(), Stopped> {
        until_synced(&self.kernel.handle, network).await;
        let filter = WatchFilter {
            network: Some(network),
            ..WatchFilter::default()
        };
        let mut entries = self.kernel.handle.watch(filter, None);
        let mut routes = self.kernel.routes.clone();
        let (mut event, mut is_due) = (Some(entries.next().await?), false);
        let (mut next, mut retry) = (Instant::now() + COMPARE_EVERY.0, RETRY.0);
        loop {
            let mut state = shared.state.lock().await;
            let mut revision = 0;
            while let Some(one) = event {
                revision = revision.max(state.handle_event(one));
                event = entries.next().now_or_never().transpose()?;
            }
            if state.kernel.is_some() && !state.balancer.changed().is_empty() {
                let routed =
                    routes.wait_for(|it| it.get(&network).is_none_or(|it| *it >= revision));
                let _late = timeout(ROUTE_WITHIN, routed).await.is_err();
            }
            if is_due {
                state.check().await;
                let count = state.balancer.services().len() as u32;
                next = Instant::now() + COMPARE_EVERY.0 + COMPARE_EVERY.1 * count;
            }
            let is_done =
                self.apply(network, &shared, &mut state).await.is_ok() && !state.are_routes_due;
            drop(state);
            retry = if is_done {
                RETRY.0
            } else {
                RETRY.1.min(retry * 2)
            };
            (event, is_due) = tokio::select! {
                event = entries.next() => (Some(event?), false),
                () = shared.changed.notified() => (None, false),
                () = shared.tampered.notified() => {
                    shared.state.lock().await.kernel = None;
                    (None, false)
                }
                () = sleep_until(Instant::now() + retry), if !is_done => (None, false),
                () = sleep_until(next) => (None, true),
            };
        }
    }

    async fn apply(
        &self,
        network: NetworkId,
        shared: &NetworkBalancer,
        state: &mut BalancerState,
    ) -> Result<(), ServiceError> {
        let applied = Box::pin(self.apply_now(network, shared, state)).await;
        let name = state.kernel.as_ref().map(|(_, it)| it.name.to_string());
        let applied = applied.map_err(|error| ServiceError::Kernel {
            what: format!("install the services of network {}", name.unwrap_or(network.to_string())),
            reason: error.to_string(),
            features: "nftables NAT (nft_nat, nft_chain_nat), nft_numgen, nft_hash, nft_ct, nft_dup, nf_conntrack_netlink and the family bridge",
        });
        let problem = applied.as_ref().err().map(ToString::to_string);
        let before = shared.problem.send_replace(problem.clone());
        if let Some(problem) = problem.filter(|it| Some(it) != before.as_ref()) {
            tracing::warn!("{problem}");
        }
        applied
    }

    async fn apply_now(
        &self,
        network: NetworkId,
        shared: &NetworkBalancer,
        state: &mut BalancerState,
    ) -> io::Result<()> {
        if state.kernel.is_none()
            && let Some(mut kernel) = self.open(network).await?
            && let Ok(Some(record)) = self.kernel.handle.record(NETWORKS, network).await
        {
            kernel.listen(&shared.tampered).await?;
            state.kernel = Some((kernel, record));
            state.are_routes_due = true;
        }
        let (Some((kernel, record)), balancer) = (&mut state.kernel, &mut state.balancer) else {
            state.are_routes_due = false;
            shared.hidden.send_modify(BTreeMap::clear);
            return Ok(());
        };
        let layout = BalancerLayout {
            gateways: record.subnets.iter().map(|it| it.gateway).collect(),
            has_published_ports: balancer.has_published_ports(),
            host: balancer.host(self.node).map(|host| host.mac),
        };
        let mut changed = balancer
            .changed()
            .iter()
            .filter_map(|it| balancer.services().get(it));
        state.are_routes_due |= changed.any(|service| !service.spec.publish.is_empty());
        shared.hidden.send_modify(|warnings| {
            for service in balancer.changed() {
                match hidden_warning(balancer, service, &record.name, self.node) {
                    Some(warning) => warnings.insert(service.clone(), warning),
                    None => warnings.remove(service),
                };
            }
        });
        let change = balancer.take_change();
        state.outdated.add(&change);
        if !kernel.has_layout(&layout) || kernel.change(&change).await.is_err() {
            kernel.install(&layout, &balancer.entries()).await?;
        }
        state.outdated.forget(kernel).await?;
        match state.are_routes_due {
            true => self.route_replies(state).await,
            false => Ok(()),
        }
    }

    /// Adds the routes for replies to the local backends of published ports. They stay due while a sandbox lacks its interface.
    async fn route_replies(&self, state: &mut BalancerState) -> io::Result<()> {
        let mut wanted = BTreeMap::<_, BTreeSet<u16>>::new();
        for service in state.balancer.published() {
            let udp = service.spec.publish.iter();
            let udp = udp.filter(|it| it.port.protocol == PortProtocol::Udp);
            let backends = state.balancer.routed(&service.name);
            for backend in backends.filter(|it| it.node == self.node) {
                for address in backend.record.addresses() {
                    let ports = wanted.entry((backend.record.id, address.0.addr()));
                    ports.or_default().extend(udp.clone().map(|it| it.target));
                }
            }
        }
        state
            .routed
            .retain(|key, ports| wanted.get(key) == Some(ports));
        wanted.retain(|key, _| !state.routed.contains_key(key));
        let (mut is_pending, mut outcome) = (false, Ok(()));
        for ((endpoint, address), ports) in wanted {
            let mut subnets = state.kernel.iter().flat_map(|(_, it)| &it.subnets);
            let subnet = subnets.find(|it| it.prefix.0.contains(&address));
            let stored = self.store.access(move |store| store.sandbox(endpoint));
            let path = stored.await.map_err(io::Error::other)?.map(|it| it.path);
            // The sandbox of a virtual machine is not a path.
            let path = path.as_ref().map(Path::new).filter(|it| it.is_absolute());
            let routed = match (path.map(open_sandbox), subnet) {
                (Some(Ok(sandbox)), Some(subnet)) if !sandbox.is_host() => {
                    route_replies(sandbox, address, subnet, &ports).await
                }
                (Some(Err(error)), _) => Err(error),
                _ => Ok(()),
            };
            match routed {
                Ok(()) => drop(state.routed.insert((endpoint, address), ports)),
                // The engine sets the interface up after it has added the address.
                Err(error) if is_starting(&error) => is_pending = true,
                Err(error) => outcome = Err(error),
            }
        }
        state.are_routes_due = is_pending || outcome.is_err();
        outcome
    }
}

impl BalancerState {
    /// Returns the revision of the event.
    fn handle_event(&mut self, event: WatcherEvent) -> u64 {
        let balancer = &mut self.balancer;
        match event {
            WatcherEvent::Snapshot { entries, revision } => {
                balancer.clear_endpoints();
                for it in entries {
                    balancer.handle_entry(it.owner, &it.table, &it.key, Some(&it.value));
                }
                self.has_endpoints = true;
                revision
            }
            WatcherEvent::Change(revised) => {
                let it = revised.change;
                balancer.handle_entry(it.owner, &it.table, &it.key, it.value.as_ref());
                revised.revision
            }
            WatcherEvent::State { .. } | WatcherEvent::Lagged => 0,
        }
    }

    /// Lets the next change repair what no notification has reported.
    async fn check(&mut self) {
        self.routed.clear();
        self.are_routes_due = true;
        if let Some((kernel, _)) = &self.kernel
            && kernel
                .count_differences(&self.balancer.entries())
                .await
                .ok()
                != Some(0)
        {
            self.kernel = None;
        }
    }
}

/// Names one container of a node that has lost its name to a service.
fn hidden_warning(
    balancer: &Balancer,
    service: &Name,
    network: &Name,
    node: NodeId,
) -> Option<String> {
    let hidden = balancer
        .hidden(service)
        .find(|hidden| hidden.node == node)?;
    Some(format!(
        "container {} gets no connections to its name {service} in network {network}, because the labels of other containers define a service with that name: rename one of them, or give it the label {SERVICE}={service} to share the service",
        hidden.record.name
    ))
}

/// Opens the namespace of a backend. An engine may create it after the join.
fn open_sandbox(path: &Path) -> io::Result<OpenSandbox> {
    let opened = OpenSandbox::at(path).map_err(|error| {
        let text = format!("cannot open the sandbox {}: {error}", path.display());
        io::Error::new(error.kind(), text)
    });
    opened?.ok_or_else(|| io::ErrorKind::NotFound.into())
}

fn is_starting(error: &io::Error) -> bool {
    use io::ErrorKind::{NetworkDown, NetworkUnreachable, NotFound};
    matches!(error.kind(), NotFound | NetworkDown | NetworkUnreachable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outdated_flows_of_a_failed_change_remain_for_the_retry() {
        let backend = IpAddr::from([10, 0, 0, 3]);
        let failed = BalancerChange {
            removed: [BalancerEntry::Backend(backend)].into(),
            added: BTreeSet::new(),
            outdated: [backend].into(),
        };
        let mut flows = OutdatedFlows::default();

        flows.add(&failed);
        flows.add(&BalancerChange::default());

        assert_eq!(flows.0, failed);
    }

    #[test]
    fn only_a_missing_sandbox_counts_as_starting() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        std::fs::write(&file, "").unwrap();

        let missing = open_sandbox(&directory.path().join("missing")).err();
        let invalid = open_sandbox(&file.join("below")).err();

        assert!(is_starting(&missing.unwrap()));
        assert!(!is_starting(&invalid.unwrap()));
    }
}
