//! Reconciliation: compares the engine's lists with the desired state, and removes the difference.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use weft_controller::ListedNetwork;
use weft_core::model::{NetworkId, NetworkRecord};

use super::{
    ReconcileError, endpoint_id,
    follow::{EngineFollower, ReconcileScope},
    listing::{EngineNetwork, IpamConfig},
    unused_addresses::EngineUsage,
};
use crate::{docker::definition::added_options, unapplied_options::unapplied_options};

/// The networks of the engine and of the cluster.
pub(super) struct NetworkLists {
    /// The networks of the engine.
    pub(super) listed: Vec<EngineNetwork>,
    /// The networks of the cluster.
    pub(super) wanted: Vec<ListedNetwork>,
    /// The network of Weft for each listed network that has one.
    pub(super) ours: BTreeMap<String, NetworkId>,
}

impl NetworkLists {
    /// Returns the records of the cluster's networks.
    pub(super) fn records(&self) -> impl Iterator<Item = &NetworkRecord> {
        self.wanted.iter().map(|state| &state.network)
    }

    /// Returns the unapplied options that only the engine's networks have, by the id of the network.
    fn unapplied_options(&self) -> BTreeMap<String, Vec<String>> {
        let of_network = |network: &EngineNetwork| {
            let id = self.ours.get(&network.id)?;
            unapplied_options(&network.options, network.internal).first()?;
            let record = self.records().find(|record| record.id == *id)?;
            let added = added_options(record, &network.options);
            Some((
                network.id.clone(),
                unapplied_options(&added, network.internal),
            ))
        };
        self.listed.iter().filter_map(of_network).collect()
    }
}

impl EngineFollower {
    /// Reconciles the engine and this node. Returns whether this is complete.
    pub(super) async fn reconcile(
        &mut self,
        extent: ReconcileScope,
    ) -> Result<bool, ReconcileError> {
        match extent {
            ReconcileScope::All => self.reconcile_all().await,
            ReconcileScope::Networks(ids) => self.name_networks(&ids).await,
            ReconcileScope::Container(container) => self.name_container(&container).await,
        }
    }

    async fn reconcile_all(&mut self) -> Result<bool, ReconcileError> {
        let mut lists = self.read_lists().await?;
        let mut problems = Vec::new();
        let mut all = true;
        if let Some(is_complete) = self.adopt_new(&lists, &mut problems).await {
            all &= is_complete;
            lists = self.read_lists().await?;
        }
        self.forget_removed_ids(&lists, &mut problems).await;
        all &= self.reserve_subnets(&lists, &mut problems).await;
        all &= self.create_missing(&lists).await?;
        self.unapplied_options = lists.unapplied_options();
        let mut in_use = EngineUsage::default();
        for network in &lists.listed {
            let Some(id) = lists.ours.get(&network.id) else {
                continue;
            };
            if lists.records().any(|record| record.id == *id) {
                all &= self.reconnect_stopped(network, &lists, &mut problems).await;
                let detail = self.inspect(&network.id).await?;
                record_usage(&mut in_use, &detail, *id);
                all &= self.name_listed(&detail, *id).await;
                problems.extend(self.containers.retry_incomplete(&self.client, &detail));
            } else {
                all &= self.remove_if_gone(network, *id).await;
            }
        }
        self.named
            .retain(|(_, endpoint), _| in_use.endpoints.contains(endpoint));
        for network in self.networks.shared() {
            self.refresh_shared(&network).await?;
        }
        self.report_problems(problems);
        self.find_outside_containers();
        self.report_warnings();
        all &= self.prune_uplinks().await;
        // Other endpoints may wait for the names of the removed ones.
        all &= self.release_unused(&in_use).await? == 0;
        let is_released = self.unused.next_release().is_none();
        self.start_signals.is_released.send_replace(is_released);
        all &= self.correct_unused_pools(&lists).await?;
        self.inspect_outside_containers().await;
        self.check_swarm(&lists.listed, &lists.wanted).await?;
        Ok(all)
    }

    /// Reads the networks. Forgets those that the engine no longer lists.
    pub(super) async fn read_lists(&mut self) -> Result<NetworkLists, ReconcileError> {
        let engine = &self.controller.engine;
        // A network that the plugin stores after this may be missing in the list.
        let before = engine.networks().await?;
        let listed: Vec<EngineNetwork> = self.client.get("/networks").await?;
        let ids: BTreeSet<&String> = listed.iter().map(|network| &network.id).collect();
        for id in before.keys().filter(|id| !ids.contains(id)) {
            engine.remove_network(id).await?;
        }
        let mut ours = engine.networks().await?;
        ours.retain(|id, _| ids.contains(id));
        let wanted = self.controller.networks.states().await?;
        self.seen
            .extend(wanted.iter().map(|state| state.network.id));
        self.reconnected.retain(|id| ids.contains(id));
        self.networks.replace(&listed, &ours);
        let bridges = listed
            .iter()
            .filter_map(|network| Some((network.bridge_interface()?, network.name.clone())));
        self.controller.policies.set_bridge_names(bridges.collect());
        let existing: BTreeSet<NetworkId> = wanted.iter().map(|state| state.network.id).collect();
        let forgotten = engine.change_notes(|notes| {
            notes.other_pools.retain(|_, id| ids.contains(id));
            notes
                .of_projects
                .retain(|id, _| existing.contains(id) || !self.seen.contains(id));
        });
        forgotten.await?;
        let lists = NetworkLists {
            listed,
            wanted,
            ours,
        };
        self.removals.handle_list(&lists, Instant::now());
        Ok(lists)
    }

    /// Returns a network with its containers.
    pub(super) async fn inspect(&self, engines: &str) -> Result<EngineNetwork, ReconcileError> {
        Ok(self.client.get(&format!("/networks/{engines}")).await?)
    }

    /// Replaces the problems in `weft status`, and logs the new ones.
    fn report_problems(&mut self, problems: Vec<String>) {
        if problems == self.view.problems {
            return;
        }
        let before: BTreeSet<&String> = self.view.problems.iter().collect();
        for problem in problems.iter().filter(|problem| !before.contains(problem)) {
            tracing::warn!("{problem}");
        }
        self.view.problems = problems;
        self.controller.engine.set_state(self.view.clone());
    }

    /// Releases addresses and endpoints that the engine no longer has, and returns their number.
    async fn release_unused(&mut self, in_use: &EngineUsage) -> Result<usize, ReconcileError> {
        let reserved = self.controller.engine.reserved().await?;
        let released = self.unused.update(reserved, in_use, Instant::now());
        for unused in &released {
            if let Some(endpoint) = unused.endpoint {
                self.controller
                    .engine
                    .remove(unused.network, endpoint)
                    .await?;
            }
            self.controller
                .engine
                .free_address(unused.network, unused.address)
                .await?;
            let (network, address) = (unused.network, unused.address);
            tracing::info!(%network, %address, "address released: no container has it");
        }
        Ok(released.len())
    }
}

fn record_usage(in_use: &mut EngineUsage, listed: &EngineNetwork, network: NetworkId) {
    let mut addresses: Vec<_> = listed
        .ipam
        .config
        .iter()
        .flat_map(IpamConfig::auxiliary)
        .collect();
    for endpoint in listed.containers.values() {
        in_use.endpoints.extend(endpoint_id(&endpoint.id).ok());
        addresses.extend(endpoint.addresses());
    }
    let addresses = addresses.into_iter().map(|address| (network, address));
    in_use.addresses.extend(addresses);
}
