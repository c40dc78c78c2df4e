//! Follows the services, and runs the [rules] of each network that has one.

mod lost_backends;
pub(super) mod reply_routes;
mod rules;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::watch,
    task::JoinSet,
    time::{MissedTickBehavior, interval},
};
use weft_cluster::{
    Context,
    calls::requests::NotInEffect,
    context::{
        faults::{FaultInputs, FaultSource, FoundFaults, known_faults, log_fault},
        local_store::LocalStore,
        tasks::TaskMonitor,
    },
};
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    model::{LabelsRecord, Name, NetworkId, NodeId, ServiceRecord},
    overlay::ComparedItem,
    services::{
        Balancer,
        choice::{NodeLocality, NodeZones},
        reservations::is_reservation,
    },
    tables::{LABELS, NETWORKS, SERVICES},
};
use weft_dataplane::Dataplane;
use weft_transport::{RowEvent, Stopped};

use self::{
    lost_backends::{LostBackends, reset_before_removal},
    reply_routes::RoutedSandboxes,
    rules::{BalancerRules, BalancerWarnings, COMPARE_EVERY},
};
use super::{KernelAccess, published::process::PortTargets};
use crate::reconciler::{
    Reconciler,
    entries::{until_synced, watch_entries},
};

/// Interval at which a failed removal is repeated.
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// Records of services by network and name; `None` after a removal.
type ServiceChanges = BTreeMap<NetworkId, BTreeMap<Name, Option<ServiceRecord>>>;

/// The balancers of this node. All clones share them.
#[derive(Clone)]
pub(crate) struct Balancers {
    node: NodeId,
    monitor: TaskMonitor,
    store: LocalStore,
    kernel: KernelAccess,
    networks: watch::Sender<BTreeMap<NetworkId, NetworkBalancer>>,
    /// The networks without services that still have rules of them, and why these could not be removed.
    leftovers: watch::Sender<BTreeMap<NetworkId, NodeFault>>,
    locality: watch::Sender<NodeLocality>,
    /// Only for the networks in which this host can serve published ports.
    port_targets: watch::Sender<BTreeMap<NetworkId, Arc<PortTargets>>>,
}

#[derive(Clone)]
struct NetworkBalancer {
    reconciler: Arc<Reconciler<BalancerRules>>,
    warnings: BalancerWarnings,
}

impl FaultSource for Balancers {
    fn faults<'a>(&'a self, _: FaultInputs<'a>) -> FoundFaults<'a> {
        let mut faults: Vec<_> = self.leftovers.borrow().values().cloned().collect();
        for (network, balancer) in self.networks.borrow().iter() {
            if let Some(failure) = balancer.reconciler.failure() {
                let text = failure.to_string();
                faults.push(FaultCode::Balancer.problem(FaultSubject::Network(*network), text));
            }
            faults.extend_from_slice(&balancer.warnings.diverted.borrow());
            for (service, text) in balancer.warnings.hidden.borrow().iter() {
                let subject = FaultSubject::Service(*network, service.clone());
                faults.push(FaultCode::NameHidden.warning(subject, text));
            }
        }
        known_faults(faults)
    }
}

impl Balancers {
    pub(super) fn new(context: &Context, store: &LocalStore, kernel: &KernelAccess) -> Self {
        let node = context.node();
        Self {
            node,
            monitor: context.monitor().clone(),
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
        let state = of_network.lock().await;
        let Some((kernel, _)) = &state.rules.kernel else {
            return true;
        };
        kernel
            .has_copied_connections(&state.rules.balancer.entries())
            .await
            .unwrap_or(true)
    }

    /// Returns the balancer of a network with services.
    pub(super) fn get(&self, network: NetworkId) -> Option<Arc<Reconciler<BalancerRules>>> {
        Some(self.networks.borrow().get(&network)?.reconciler.clone())
    }

    /// Returns whether the kernel has this state of a service, or why it cannot have it.
    pub(super) async fn has_applied(
        &self,
        (network, name): &(NetworkId, Name),
        record: Option<&ServiceRecord>,
    ) -> Result<bool, NotInEffect> {
        let Some(of_network) = self.get(*network) else {
            return match self.leftovers.borrow().get(network) {
                Some(fault) if record.is_none() => Err(NotInEffect(fault.text())),
                Some(_) | None => Ok(record.is_none()),
            };
        };
        let mut state = of_network.lock().await;
        if !state.is_active() || state.rules.balancer.services().get(name) != record {
            return Ok(false);
        }
        of_network.apply(&mut state).await;
        of_network
            .failure()
            .map_or(Ok(true), |failure| Err(NotInEffect(failure.to_string())))
    }

    /// Compares the kernel with the services of a network, and starts a repair if it differs.
    pub(crate) async fn compare(&self, network: NetworkId) -> Option<ComparedItem> {
        let balancer = self.networks.borrow().get(&network)?.clone();
        let compared = balancer.reconciler.compare().await?;
        // The repair ends a warning that no longer holds.
        if !balancer.warnings.diverted.borrow().is_empty() {
            balancer.reconciler.repair_soon();
        }
        Some(compared)
    }

    /// Follows the services until the node stops.
    pub(crate) async fn run(self) -> Result<(), Stopped> {
        until_synced(&self.kernel.handle, NetworkId::CLUSTER).await;
        let mut services = self.kernel.handle.watch_table(SERVICES);
        let mut labels = self.kernel.handle.watch_table(LABELS);
        let mut zones = NodeZones::new(self.node);
        let mut tasks = BTreeMap::new();
        let mut is_first = true;
        let mut retries = interval(RETRY_EVERY);
        retries.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let leftovers: Vec<_> = self.leftovers.borrow().keys().copied().collect();
            let event = tokio::select! {
                event = services.next() => event?,
                event = labels.next() => {
                    self.handle_labels(&mut zones, event?).await;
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

    async fn handle_labels(&self, zones: &mut NodeZones, event: RowEvent<NodeId, LabelsRecord>) {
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
            let locality = zones.locality();
            self.locality.send_replace(locality.clone());
            let networks = self.networks.borrow().clone();
            for NetworkBalancer { reconciler, .. } in networks.values() {
                reconciler
                    .lock()
                    .await
                    .rules
                    .balancer
                    .set_locality(&locality);
                reconciler.apply_soon();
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
                let state = of_network.reconciler.lock().await;
                let names = state.rules.balancer.services().keys();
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
        tasks: &mut BTreeMap<NetworkId, JoinSet<()>>,
    ) {
        let of_network = self.get(network).unwrap_or_else(|| {
            let mut rules = BalancerRules::new(
                self.node,
                network,
                &self.store,
                &self.kernel,
                &self.port_targets,
            );
            rules.balancer.set_locality(&self.locality.borrow());
            Reconciler::new(rules)
        });
        let mut state = of_network.lock().await;
        // At a start, the kernel may have services that were removed meanwhile.
        let may_remove = !tasks.contains_key(&network) || changes.values().any(Option::is_none);
        for (name, record) in changes {
            state.rules.balancer.handle_service(name, record);
        }
        if state.rules.balancer.services().is_empty() {
            tasks.remove(&network);
            of_network.stop(&mut state).await;
            state.rules.remove_port_targets();
            self.clear(network).await;
            self.networks.send_modify(|all| drop(all.remove(&network)));
            return;
        }
        if may_remove {
            let services = state.rules.balancer.services().values();
            let kept = services
                .flat_map(|service| &service.addresses)
                .copied()
                .collect();
            reset_before_removal(&self.kernel, network, &kept).await;
        }
        of_network.apply_soon();
        tasks.entry(network).or_insert_with(|| {
            self.leftovers.send_modify(|all| drop(all.remove(&network)));
            let added = NetworkBalancer {
                reconciler: of_network.clone(),
                warnings: state.rules.warnings.clone(),
            };
            self.networks
                .send_modify(|all| all.extend([(network, added)]));
            if let Some(features) = self.kernel.dataplane().and_then(Dataplane::features) {
                features.register(network, &of_network, COMPARE_EVERY);
            }
            let entries = watch_entries(&self.kernel.handle, network);
            let mut started = self.monitor.spawn(of_network.clone().run(entries));
            let lost = LostBackends::new(network, &self.kernel, &self.port_targets);
            self.monitor.spawn_on(&mut started, lost.run());
            started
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
                self.kernel.adopt_sandboxes(network, &mut routed);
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
}
