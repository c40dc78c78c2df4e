//! Reconciliation: compares the engine's lists with the desired state, and removes the difference.

use std::collections::BTreeSet;

use tokio::time::Instant;
use weft_core::model::Prefix;

use super::{
    ChangeNotifier, ReconcileError,
    access::EngineAccess,
    addresses::ContainerAddresses,
    adoption::NetworkAdoption,
    bridge_pools::{BridgePool, SubnetReservations, next_bridges},
    copies::NetworkCopies,
    copy_requests::CopyCreator,
    disconnected::DisconnectedContainers,
    engine_checks::EngineVersion,
    failed_starts::StartSignals,
    gateway_bridge::GatewayBridge,
    listing::{EngineEvent, GATEWAY_BRIDGE},
    naming::ContainerNaming,
    other_pools::OtherPools,
    report::EngineReport,
    stopped_containers::StoppedContainers,
    unused_addresses::{EngineUsage, UnusedAddresses},
};
use crate::creations::Creations;

/// Calls the parts that change the engine's networks, in their order.
pub(super) struct NetworkReconciler {
    engine: EngineAccess,
    creations: Creations,
    start_signals: StartSignals,
    adoption: NetworkAdoption,
    copies: NetworkCopies,
    reservations: SubnetReservations,
    gateway: GatewayBridge,
    other_pools: OtherPools,
    stopped: StoppedContainers,
    disconnected: DisconnectedContainers,
    unused: UnusedAddresses,
}

impl NetworkReconciler {
    pub(super) fn new(
        engine: &EngineAccess,
        changes: &ChangeNotifier,
        addresses: &ContainerAddresses,
    ) -> Self {
        let creations = &changes.creations;
        let creator = &CopyCreator::new(engine, creations, addresses);
        Self {
            engine: engine.clone(),
            creations: creations.clone(),
            start_signals: changes.start_signals.clone(),
            adoption: NetworkAdoption::new(engine, creations, addresses, creator),
            copies: NetworkCopies::new(engine, creations, creator),
            reservations: SubnetReservations::new(engine, Vec::new()),
            gateway: GatewayBridge::new(engine),
            other_pools: OtherPools::new(engine, creations, creator),
            stopped: StoppedContainers::new(engine, &changes.start_signals),
            disconnected: DisconnectedContainers::default(),
            unused: UnusedAddresses::default(),
        }
    }

    /// Begins a run of the engine, which has these pools in its settings.
    pub(super) fn start(&mut self, version: &EngineVersion, pools: Vec<BridgePool>) {
        let pools = BridgePool::or_built_in(pools);
        self.creations
            .set_has_name_locks(version.locks_network_names());
        self.creations.set_next_bridges(next_bridges(&pools));
        self.reservations = SubnetReservations::new(&self.engine, pools);
        self.stopped = StoppedContainers::new(&self.engine, &self.start_signals);
    }

    /// Ends a run of the engine.
    pub(super) fn stop(&self) {
        self.creations.set_copying(Vec::new());
    }

    /// Returns when the next unused address can be released.
    pub(super) fn next_release(&self) -> Option<Instant> {
        self.unused.next_release()
    }

    /// Returns whether the status has a warning about a container that an event may end.
    pub(super) fn may_end_warning(&self, event: &EngineEvent) -> bool {
        let actor = &event.actor;
        match (event.kind.as_str(), event.action.as_str()) {
            ("container", "start" | "destroy") => {
                !self.stopped.warnings().is_empty() || self.disconnected.contains(&actor.id)
            }
            ("network", "connect") => {
                let container = actor.attributes.get("container");
                container.is_some_and(|id| self.disconnected.contains(id))
            }
            _ => false,
        }
    }

    pub(super) async fn handle_prune(&mut self) -> Result<(), ReconcileError> {
        self.copies.handle_prune().await
    }

    /// See [`GatewayBridge::restore`].
    pub(super) async fn restore_gateway_bridge(&mut self) -> Result<(), ReconcileError> {
        let lists = self.copies.read_lists().await?;
        self.gateway.restore(&lists).await
    }

    /// See [`NetworkAdoption::move_out_of`].
    pub(super) async fn move_out_of(&mut self, subnets: &[Prefix]) -> Result<(), ReconcileError> {
        let lists = self.copies.read_lists().await?;
        self.adoption.move_out_of(&lists, subnets).await
    }

    /// See [`OtherPools::correct_pools_of`].
    pub(super) async fn correct_pools_of(
        &mut self,
        projects: &BTreeSet<String>,
    ) -> Result<(), ReconcileError> {
        let lists = self.copies.read_lists().await?;
        self.other_pools.correct_pools_of(&lists, projects).await
    }

    /// Reconciles all networks and their containers. Returns whether this is complete.
    pub(super) async fn reconcile(
        &mut self,
        naming: &mut ContainerNaming,
        report: &mut EngineReport,
    ) -> Result<bool, ReconcileError> {
        let mut lists = self.copies.read_lists().await?;
        let mut problems = Vec::new();
        let mut warnings = Vec::new();
        let mut all = true;
        let adopted = self
            .adoption
            .adopt_new(&lists, &self.reservations, &mut problems);
        if let Some(is_complete) = adopted.await {
            all &= is_complete;
            lists = self.copies.read_lists().await?;
        }
        naming.set_networks(&lists);
        self.stopped.forget_removed_ids(&lists, &mut problems).await;
        all &= self
            .reservations
            .reserve_subnets(&lists, &mut problems)
            .await;
        // Before a copy returns, so that none of its containers starts in another gateway bridge.
        let pools = self.reservations.bridge_pools();
        problems.extend(self.gateway.compare(&lists, pools, &mut warnings).await?);
        all &= self.copies.create_missing(&lists, &mut warnings).await?;
        let mut needs_gateway = false;
        let mut in_use = EngineUsage::default();
        for (network, id) in lists.copies() {
            if lists.records().any(|record| record.id == id) {
                all &= self
                    .stopped
                    .reconnect_stopped(network, &lists, &mut problems)
                    .await;
                let detail = self.engine.inspect(&network.id).await?;
                in_use.record(&detail, id);
                needs_gateway |= !network.internal && !detail.containers.is_empty();
                all &= naming.name_listed(&detail, id).await;
                problems.extend(naming.retry_incomplete(&detail));
            } else {
                all &= self.copies.remove_if_gone(network, id).await;
            }
        }
        // The engine creates its own without a call of the plugin when such a container leaves its other bridge.
        if needs_gateway && let Err(error) = self.gateway.restore(&lists).await {
            self.engine.warn(GATEWAY_BRIDGE, &error.to_string());
            all = false;
        }
        warnings.extend(self.stopped.warnings());
        warnings.extend(self.disconnected.find(&self.engine.client, &lists).await?);
        report.set_problems(problems);
        report.set_warnings(warnings);
        all &= naming.end_pass(&in_use).await?;
        // Other endpoints may wait for the names of the removed ones.
        all &= self
            .unused
            .release(&self.engine.controller, &in_use)
            .await?
            == 0;
        let is_released = self.unused.next_release().is_none();
        self.start_signals.is_released.send_replace(is_released);
        all &= self.other_pools.correct_unused_pools(&lists).await?;
        report.check_swarm(&lists.listed, &lists.wanted).await?;
        Ok(all)
    }
}
