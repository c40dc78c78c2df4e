//! Keeps the kernel's maps in step with the services and their backends. Only a network with a service has a task.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{
    sync::{Mutex, Notify, watch},
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    model::{LabelsRecord, Name, NetworkId, NetworkRecord, NodeId, ServiceRecord},
    overlay::{ComparedItem, StateItemKind},
    services::{
        Balancer,
        choice::{NodeLocality, NodeZones},
        labels::SERVICE,
        reservations::is_reservation,
    },
    tables::{LABELS, NETWORKS, SERVICES},
    watch::WatchFilter,
};
use weft_dataplane::{BalancerLayout, Dataplane, KernelBalancer, NamespaceFeature};
use weft_transport::{RowEvent, Stopped, WatcherEvent};

use super::{
    KernelAccess,
    lost_backends::{LostBackends, reset_before_removal},
    port_process::PortTargets,
    reply_routes::RoutedSandboxes,
    until_synced,
};
use crate::{
    ServiceError,
    context::{
        faults::{FaultInputs, FaultSource, FoundFaults, known_faults, log_fault},
        local_store::LocalStore,
    },
};

/// How long a new backend waits for the route to it. Without one, the first connection would take a second.
const ROUTE_WITHIN: Duration = Duration::from_millis(100);
/// Interval of complete comparisons, and its increase for each service.
const COMPARE_EVERY: Duration = Duration::from_secs(30);
const COMPARE_LATER_PER_SERVICE: Duration = Duration::from_millis(100);
/// First and maximum delay before a retry.
const RETRY_FIRST: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_secs(5);

/// Records of services by network and name; `None` after a removal.
type ServiceChanges = BTreeMap<NetworkId, BTreeMap<Name, Option<ServiceRecord>>>;

/// The balancers of this node. All clones share them.
#[derive(Clone)]
pub(crate) struct Balancers {
    node: NodeId,
    store: LocalStore,
    kernel: KernelAccess,
    networks: watch::Sender<BTreeMap<NetworkId, Arc<NetworkBalancer>>>,
    /// The networks without services that still have rules of them, and why these could not be removed.
    leftovers: watch::Sender<BTreeMap<NetworkId, NodeFault>>,
    locality: watch::Sender<NodeLocality>,
    /// Only for the networks in which this host can serve published ports.
    port_targets: watch::Sender<BTreeMap<NetworkId, Arc<PortTargets>>>,
}

/// The balancer of one network.
#[derive(Default)]
pub(super) struct NetworkBalancer {
    pub(super) state: Mutex<BalancerState>,
    /// Why the last change has failed.
    problem: watch::Sender<Option<String>>,
    /// For each service that has taken a name from containers of this node, the warning.
    hidden: watch::Sender<BTreeMap<Name, String>>,
    /// The backends of this node that cannot answer the clients of published ports.
    diverted: watch::Sender<Vec<NodeFault>>,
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
    routed: RoutedSandboxes,
    /// The services with changes that the published ports do not have yet.
    outdated_targets: BTreeSet<Name>,
}

/// The services of one network, as a feature of its namespace.
struct ServicesFeature {
    balancers: Balancers,
    network: NetworkId,
    shared: Arc<NetworkBalancer>,
}

impl NamespaceFeature for ServicesFeature {
    fn handle_bridge_change(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let mut state = self.shared.state.lock().await;
            state.kernel = None;
            self.apply(&mut state).await;
        })
    }

    fn reconcile(&self) -> BoxFuture<'_, Duration> {
        Box::pin(async {
            let mut state = self.shared.state.lock().await;
            state.routed.invalidate();
            if let Some((kernel, _)) = &state.kernel
                && !matches!(
                    kernel.count_differences(&state.balancer.entries()).await,
                    Ok(0)
                )
            {
                state.kernel = None;
            }
            self.apply(&mut state).await;
            COMPARE_EVERY + COMPARE_LATER_PER_SERVICE * state.balancer.services().len() as u32
        })
    }
}

impl ServicesFeature {
    /// Leaves the retries to the task of the network.
    async fn apply(&self, state: &mut BalancerState) {
        if state.has_endpoints
            && !self
                .balancers
                .try_apply(self.network, &self.shared, state)
                .await
        {
            self.shared.changed.notify_one();
        }
    }
}

impl FaultSource for Balancers {
    fn faults<'a>(&'a self, _: FaultInputs<'a>) -> FoundFaults<'a> {
        let mut faults: Vec<_> = self.leftovers.borrow().values().cloned().collect();
        for (network, balancer) in self.networks.borrow().iter() {
            if let Some(text) = &*balancer.problem.borrow() {
                faults.push(FaultCode::Balancer.problem(FaultSubject::Network(*network), text));
            }
            faults.extend_from_slice(&balancer.diverted.borrow());
            for (service, text) in balancer.hidden.borrow().iter() {
                let subject = FaultSubject::Service(*network, service.clone());
                faults.push(FaultCode::NameHidden.warning(subject, text));
            }
        }
        known_faults(faults)
    }
}

impl Balancers {
    pub(super) fn new(node: NodeId, store: &LocalStore, kernel: &KernelAccess) -> Self {
        Self {
            node,
            store: store.clone(),
            kernel: kernel.clone(),
            networks: watch::Sender::default(),
            leftovers: watch::Sender::default(),
            locality: watch::Sender::new(NodeZones::new(node).locality()),
            port_targets: watch::Sender::default(),
        }
    }

    pub(super) fn port_targets(&self) -> watch::Receiver<BTreeMap<NetworkId, Arc<PortTargets>>> {
        self.port_targets.subscribe()
    }

    pub(super) fn locality(&self) -> NodeLocality {
        self.locality.borrow().clone()
    }

    /// Returns `false` if no connection through a published port of release 0.3.0 is open on this host.
    pub(super) async fn may_have_copied_connections(&self, network: NetworkId) -> bool {
        let Some(of_network) = self.get(network) else {
            return false;
        };
        let state = of_network.state.lock().await;
        let Some((kernel, _)) = &state.kernel else {
            return true;
        };
        kernel
            .has_copied_connections(&state.balancer.entries())
            .await
            .unwrap_or(true)
    }

    /// Returns the balancer of a network with services.
    pub(super) fn get(&self, network: NetworkId) -> Option<Arc<NetworkBalancer>> {
        self.networks.borrow().get(&network).cloned()
    }

    /// Returns whether the kernel has this state of a service, or why it cannot have it.
    pub(super) async fn has_applied(
        &self,
        (network, name): &(NetworkId, Name),
        record: Option<&ServiceRecord>,
    ) -> Result<bool, String> {
        let Some(of_network) = self.get(*network) else {
            return match self.leftovers.borrow().get(network) {
                Some(fault) if record.is_none() => Err(fault.text()),
                Some(_) | None => Ok(record.is_none()),
            };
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
        let (kernel, record) = state.kernel.as_ref()?;
        let counted = async {
            let in_sandboxes = state.routed.count_differences(record).await?;
            io::Result::Ok(in_sandboxes + kernel.count_differences(&entries).await?)
        };
        let actual = match counted.await {
            Ok(0) => desired.clone(),
            Ok(count) => format!("{count} rules, entries or addresses differ"),
            Err(error) => error.to_string(),
        };
        // The repair also ends a warning that no longer holds.
        if actual != desired || !of_network.diverted.borrow().is_empty() {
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
        let mut labels = self.kernel.handle.watch_table(LABELS);
        let mut zones = NodeZones::new(self.node);
        let mut tasks = BTreeMap::new();
        let mut is_first = true;
        let mut retries = interval(RETRY_MAX);
        retries.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let leftovers: Vec<_> = self.leftovers.borrow().keys().copied().collect();
            let event = tokio::select! {
                event = services.next() => event?,
                event = labels.next() => {
                    self.handle_labels(&mut zones, event?);
                    continue;
                }
                _ = retries.tick(), if !leftovers.is_empty() => {
                    for network in leftovers {
                        self.clear(network).await;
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

    fn handle_labels(&self, zones: &mut NodeZones, event: RowEvent<NodeId, LabelsRecord>) {
        let mut is_changed = false;
        if let RowEvent::Snapshot(_) = &event {
            *zones = NodeZones::new(self.node);
            is_changed = true;
        } else if let RowEvent::Removed { key, .. } = &event {
            is_changed = zones.handle_labels(*key, None);
        }
        for row in event.into_rows() {
            is_changed |= zones.handle_labels(row.key, Some(&row.record.labels));
        }
        if is_changed {
            self.locality.send_replace(zones.locality());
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
            let service = Some(row.record).filter(|record| !is_reservation(&record.spec));
            of_network.insert(row.key.1, service);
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
        // At a start, the kernel may have services that were removed meanwhile.
        let may_remove = !tasks.contains_key(&network) || changes.values().any(Option::is_none);
        for (name, record) in changes {
            state.balancer.handle_service(name, record);
        }
        if state.balancer.services().is_empty() {
            tasks.remove(&network);
            *state = BalancerState::default();
            self.remove_port_targets(network);
            self.clear(network).await;
            self.networks.send_modify(|all| drop(all.remove(&network)));
            return;
        }
        if may_remove {
            let services = state.balancer.services().values();
            let kept = services
                .flat_map(|service| &service.addresses)
                .copied()
                .collect();
            reset_before_removal(&self.kernel, network, &kept).await;
        }
        of_network.changed.notify_one();
        tasks.entry(network).or_insert_with(|| {
            self.leftovers.send_modify(|all| drop(all.remove(&network)));
            let added = [(network, of_network.clone())];
            self.networks.send_modify(|all| all.extend(added));
            let mut task = JoinSet::new();
            task.spawn(self.clone().follow(network, of_network.clone()));
            task.spawn(LostBackends::new(network, &self.kernel, &self.port_targets).run());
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

    /// Removes the state of services from the sandboxes and the namespace of a network. The rules of the namespace are removed last: they
    /// show to a restarted daemon that work is left. A failure is reported in the status, and retried.
    async fn clear(&self, network: NetworkId) {
        let Ok(record) = self.kernel.handle.record(NETWORKS, network).await else {
            // The node stops.
            return;
        };
        let cleared = async {
            let Some(mut kernel) = self.kernel.balancer(network).await? else {
                return Ok(());
            };
            if kernel.has_services().await?
                && let Some(record) = &record
            {
                reset_before_removal(&self.kernel, network, &BTreeSet::new()).await;
                let mut routed = RoutedSandboxes::default();
                self.adopt_sandboxes(network, &mut routed);
                routed
                    .apply(&Balancer::default(), record, self.node, &self.store)
                    .await?;
            }
            kernel.clear().await
        };
        let mut cleared = cleared.await;
        if cleared.is_err() && self.kernel.lacks_bridge(network).await {
            cleared = Ok(());
        }
        let Err(error) = cleared else {
            self.leftovers.send_modify(|all| drop(all.remove(&network)));
            return;
        };
        let name = record.map_or(network.to_string(), |record| record.name.to_string());
        let text = format!(
            "cannot remove the rules of former services of network {name}, retrying: {error}"
        );
        let fault = FaultCode::Balancer.problem(FaultSubject::Network(network), text);
        self.leftovers.send_modify(|all| {
            if all.insert(network, fault.clone()).as_ref() != Some(&fault) {
                log_fault(&fault);
            }
        });
    }

    fn adopt_sandboxes(&self, network: NetworkId, routed: &mut RoutedSandboxes) {
        if let Some(dataplane) = self.kernel.dataplane() {
            routed.adopt(dataplane.remembered(network));
        }
    }

    /// Follows the entries of a network. One watch for all its tables keeps their order.
    async fn follow(self, network: NetworkId, shared: Arc<NetworkBalancer>) -> Result<(), Stopped> {
        let feature = Arc::new(ServicesFeature {
            balancers: self.clone(),
            network,
            shared: shared.clone(),
        });
        if let Some(features) = self.kernel.dataplane().and_then(Dataplane::features) {
            features.register(network, &feature, COMPARE_EVERY);
        }
        until_synced(&self.kernel.handle, network).await;
        let filter = WatchFilter {
            network: Some(network),
            ..WatchFilter::default()
        };
        let mut entries = self.kernel.handle.watch(filter, None);
        let mut routes = self.kernel.routes.clone();
        let mut locality = self.locality.subscribe();
        let mut event = Some(entries.next().await?);
        let mut retry = RETRY_FIRST;
        loop {
            let mut state = shared.state.lock().await;
            let mut revision = 0;
            state.balancer.set_locality(&locality.borrow_and_update());
            while let Some(one) = event {
                revision = revision.max(state.handle_event(one));
                event = entries.next().now_or_never().transpose()?;
            }
            if state.kernel.is_some() && !state.balancer.changed().is_empty() {
                let routed =
                    routes.wait_for(|it| it.get(&network).is_none_or(|it| *it >= revision));
                if timeout(ROUTE_WITHIN, routed).await.is_err() {
                    tracing::debug!(%network, "routes are late, changing the backends without them");
                }
            }
            let is_done = self.try_apply(network, &shared, &mut state).await;
            drop(state);
            retry = if is_done {
                RETRY_FIRST
            } else {
                RETRY_MAX.min(retry * 2)
            };
            event = tokio::select! {
                event = entries.next() => Some(event?),
                () = shared.changed.notified() => None,
                Ok(()) = locality.changed() => None,
                () = shared.tampered.notified() => {
                    shared.state.lock().await.kernel = None;
                    None
                }
                () = sleep(retry), if !is_done => None,
            };
        }
    }

    /// Returns whether the kernel has the desired state. An error is reported in the status.
    async fn try_apply(
        &self,
        network: NetworkId,
        shared: &NetworkBalancer,
        state: &mut BalancerState,
    ) -> bool {
        self.apply(network, shared, state).await.is_ok() && !state.routed.is_due()
    }

    async fn apply(
        &self,
        network: NetworkId,
        shared: &NetworkBalancer,
        state: &mut BalancerState,
    ) -> Result<(), ServiceError> {
        let mut applied = Box::pin(self.apply_now(network, shared, state)).await;
        if applied.is_err() && self.kernel.lacks_bridge(network).await {
            state.kernel = None;
            applied = Box::pin(self.apply_now(network, shared, state)).await;
        }
        let name = state.kernel.as_ref().map(|(_, it)| it.name.to_string());
        let applied = applied.map_err(|error| {
            ServiceError::kernel(
                format!("install the services of network {}", name.unwrap_or(network.to_string())),
                &error,
                "nftables NAT (nft_nat, nft_chain_nat), nft_numgen, nft_hash, nft_ct, nft_dup, nf_conntrack_netlink and the family bridge",
            )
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
            && let Some(mut kernel) = self.kernel.balancer(network).await?
            && let Ok(Some(record)) = self.kernel.handle.record(NETWORKS, network).await
        {
            kernel.listen(&shared.tampered).await?;
            state.kernel = Some((kernel, record));
            state.routed.invalidate();
            self.adopt_sandboxes(network, &mut state.routed);
        }
        let (Some((kernel, record)), balancer) = (&mut state.kernel, &mut state.balancer) else {
            state.routed = RoutedSandboxes::default();
            shared.hidden.send_modify(BTreeMap::clear);
            shared.diverted.send_modify(Vec::clear);
            self.remove_port_targets(network);
            return Ok(());
        };
        let layout = BalancerLayout {
            gateways: record.subnets.iter().map(|it| it.gateway).collect(),
            has_published_ports: balancer.has_published_ports(),
            host: balancer.host(self.node).map(|host| host.mac),
        };
        state.routed.handle_change(balancer);
        shared.hidden.send_modify(|warnings| {
            for service in balancer.changed() {
                match hidden_warning(balancer, service, &record.name, self.node) {
                    Some(warning) => warnings.insert(service.clone(), warning),
                    None => warnings.remove(service),
                };
            }
        });
        state
            .outdated_targets
            .extend(balancer.changed().iter().cloned());
        let change = balancer.take_change();
        let is_changed = kernel.has_layout(&layout)
            && kernel.change(&change).await.is_ok()
            && kernel.forget_connections(&change).await.is_ok();
        if !is_changed {
            kernel.install(&layout, &balancer.entries()).await?;
        }
        let mut outcome = Ok(());
        if state.routed.is_due() {
            outcome = state
                .routed
                .apply(balancer, record, self.node, &self.store)
                .await;
            shared.diverted.send_replace(state.routed.warnings());
        }
        let outdated = std::mem::take(&mut state.outdated_targets);
        self.update_port_targets(network, balancer, outdated);
        outcome
    }

    fn update_port_targets(
        &self,
        network: NetworkId,
        balancer: &Balancer,
        mut outdated: BTreeSet<Name>,
    ) {
        let Some(host) = balancer
            .host(self.node)
            .filter(|_| balancer.has_published_ports())
        else {
            return self.remove_port_targets(network);
        };
        self.port_targets.send_if_modified(|all| {
            let targets = Arc::make_mut(all.entry(network).or_insert_with(|| {
                outdated.extend(balancer.published().map(|service| service.name.clone()));
                Arc::default()
            }));
            let host: Vec<_> = host.addresses().map(|prefix| prefix.0.addr()).collect();
            let mut is_changed = targets.host != host;
            targets.host = host;
            for name in outdated {
                let service = balancer.services().get(&name);
                let service = service.filter(|service| !service.spec.publish.is_empty());
                let choice = service.map(|service| Arc::new(balancer.choice(service)));
                is_changed |= targets.backends.remove(&name) != choice;
                targets.backends.extend(choice.map(|choice| (name, choice)));
            }
            is_changed
        });
    }

    fn remove_port_targets(&self, network: NetworkId) {
        self.port_targets
            .send_if_modified(|all| all.remove(&network).is_some());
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
