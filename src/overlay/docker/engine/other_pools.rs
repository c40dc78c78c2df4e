//! Networks of the engine with a pool that is no subnet of their Weft network.
//!
//! The request for a pool does not name its network, so the offer can be wrong. Containers use such a network all the same, with
//! addresses of the right subnet: only `docker network inspect` shows the other one. The engine cannot change a pool, and a container
//! fails if it starts while its network is replaced. So that happens only while none can be about to start.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::json;
use tokio::time::Instant;
use weft_controller::{Faults, PROJECT_LABEL};
use weft_core::model::NetworkRecord;

use super::{
    ReconcileError, access::EngineAccess, container_list::list_containers,
    copy_requests::CopyCreator, listing::EngineNetwork, network_lists::NetworkLists,
};
use crate::creations::Creations;

/// Time for which such a network must have no container. The first one often follows its creation at once.
const UNUSED_MIN: Duration = Duration::from_secs(5);

pub(super) struct OtherPools {
    engine: EngineAccess,
    creations: Creations,
    creator: CopyCreator,
    /// Since when each of these networks has no container, by the engine's id.
    unused_since: BTreeMap<String, Instant>,
}

impl OtherPools {
    pub(super) fn new(engine: &EngineAccess, creations: &Creations, creator: &CopyCreator) -> Self {
        Self {
            engine: engine.clone(),
            creations: creations.clone(),
            creator: creator.clone(),
            unused_since: BTreeMap::new(),
        }
    }

    /// Replaces the networks of Compose projects that wait for another network, and so start no container.
    pub(super) async fn correct_pools_of(
        &self,
        lists: &NetworkLists,
        projects: &BTreeSet<String>,
    ) -> Result<(), ReconcileError> {
        for (network, record) in self.with_other_pool(lists).await? {
            if network
                .labels
                .get(PROJECT_LABEL)
                .is_some_and(|project| projects.contains(project))
            {
                self.correct_pool(network, record).await?;
            }
        }
        Ok(())
    }

    /// Replaces the networks without containers, and reports the others. Returns whether this is complete.
    pub(super) async fn correct_unused_pools(
        &mut self,
        lists: &NetworkLists,
    ) -> Result<bool, ReconcileError> {
        let before = std::mem::take(&mut self.unused_since);
        let mut faults = Faults::default();
        for (network, record) in self.with_other_pool(lists).await? {
            let filters = json!({"network": [network.id, network.name]});
            let since = before
                .get(&network.id)
                .copied()
                .unwrap_or_else(Instant::now);
            if !list_containers(&self.engine.client, &filters)
                .await?
                .is_empty()
            {
                faults.warnings.push(format!(
                    "Docker shows another subnet for its network {} than the containers have, which does not affect them: use `weft network inspect {}`; Weft corrects it when this host has no container in it",
                    network.name, record.name
                ));
            } else if since.elapsed() < UNUSED_MIN
                || self.creations.is_busy()
                || !self.correct_pool(network, record).await?
            {
                self.unused_since.insert(network.id.clone(), since);
            }
        }
        self.engine
            .controller
            .reachability
            .report_faults("docker pools", faults);
        Ok(self.unused_since.is_empty())
    }

    async fn with_other_pool<'a>(
        &self,
        lists: &'a NetworkLists,
    ) -> Result<Vec<(&'a EngineNetwork, &'a NetworkRecord)>, ReconcileError> {
        let pools = self.engine.controller.engine.notes().await?.other_pools;
        let networks = lists
            .listed
            .iter()
            .filter(|network| pools.values().any(|id| *id == network.id));
        let pairs = networks.filter_map(|network| {
            let id = lists.ours.get(&network.id)?;
            Some((network, lists.records().find(|record| record.id == *id)?))
        });
        Ok(pairs.collect())
    }

    /// Returns `false` if that must wait.
    async fn correct_pool(
        &self,
        network: &EngineNetwork,
        record: &NetworkRecord,
    ) -> Result<bool, ReconcileError> {
        // A new network has that subnet as its pool. It would lose its offer to the copy, and be rejected.
        if self.creations.has_undecided_subnet(record) {
            return Ok(false);
        }
        self.engine
            .client
            .delete(&format!("/networks/{}", network.id))
            .await?;
        self.creator.recreate(network, record).await?;
        Ok(true)
    }
}
