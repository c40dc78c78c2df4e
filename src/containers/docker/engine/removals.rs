//! Decides whether a removed copy returns.
//!
//! Compose passes a definition on only when it creates a network, so it owns the copies on the hosts where its project runs. There, a
//! copy that no container refers to stays removed until the next `up`. All other copies are Weft's, and return.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::json;
use tokio::time::Instant;
use weft_controller::{ControllerError, PROJECT_LABEL};
use weft_core::model::{NetworkId, NetworkRecord};

use super::{
    ReconcileError, follow::EngineFollower, reconcile::NetworkLists,
    stopped_containers::list_containers,
};
use crate::docker::definition::project_of;

/// Compose 2.32 and later replace a network if this label differs from their file.
const HASH_LABEL: &str = "com.docker.compose.config-hash";
/// Time for the second step of such a replacement in a copy of Weft. The first one looks like `docker network rm`, and Compose 5 would
/// silently use a copy that has returned.
const REPLACED_WITHIN: Duration = Duration::from_secs(5);

/// The copies that Compose may replace, each with the time since which it is missing.
#[derive(Default)]
pub(super) struct NetworkRemovals(BTreeMap<NetworkId, Option<Instant>>);

impl NetworkRemovals {
    /// Called with all networks that the engine lists.
    pub(super) fn handle_list(&mut self, lists: &NetworkLists, now: Instant) {
        self.0
            .retain(|_, since| now.duration_since(*since.get_or_insert(now)) < REPLACED_WITHIN);
        let hashed = lists
            .listed
            .iter()
            .filter(|network| network.labels.contains_key(HASH_LABEL));
        let copied = hashed.filter_map(|network| lists.ours.get(&network.id));
        self.0.extend(copied.map(|network| (*network, None)));
    }

    /// Returns whether Compose may be about to create a missing copy.
    pub(super) fn may_be_replaced(&self, network: NetworkId) -> bool {
        self.0.contains_key(&network)
    }
}

impl EngineFollower {
    /// Ends the wait for replacements: a prune is none.
    pub(super) async fn handle_prune(&mut self) -> Result<(), ReconcileError> {
        self.read_lists().await?;
        self.removals
            .0
            .retain(|_, missing_since| missing_since.is_none());
        Ok(())
    }

    /// Notes that the project of a container runs on this host.
    pub(super) async fn record_project_of(&self, id: &str) -> Result<(), ControllerError> {
        if let Some(container) = self.containers.get(id)
            && let Some(project) = container.own_labels.get(PROJECT_LABEL)
        {
            self.record_project(project, |name| container.refers_to(name))
                .await?;
        }
        Ok(())
    }

    /// Notes that a project runs on this host, and the names of the networks that it uses here.
    pub(super) async fn record_project(
        &self,
        project: &String,
        is_used: impl Fn(&str) -> bool,
    ) -> Result<(), ControllerError> {
        let noted = self.controller.engine.change_notes(|notes| {
            for (id, network) in &self.networks.ours {
                if let Some(copy) = self.networks.listed.get(id)
                    && copy.labels.get(PROJECT_LABEL) == Some(project)
                {
                    *notes.of_projects.entry(*network).or_default() |= is_used(&copy.name);
                }
            }
        });
        noted.await
    }

    /// Returns those of the networks without a copy that Compose owns on this host.
    pub(super) async fn left_to_compose(
        &self,
        mut missing: Vec<&NetworkRecord>,
    ) -> Result<BTreeSet<NetworkId>, ReconcileError> {
        let is_used_here = self.controller.engine.notes().await?.of_projects;
        missing.retain(|record| is_used_here.contains_key(&record.id));
        if missing.is_empty() {
            return Ok(BTreeSet::new());
        }
        let containers = list_containers(&self.client, &json!({})).await?;
        missing.retain(|record| {
            let Some(project) = project_of(record) else {
                return false;
            };
            let is_down = !containers
                .iter()
                .any(|container| container.project() == Some(&project));
            let is_needed = containers
                .iter()
                .any(|container| container.refers_to(record.name.as_str()));
            (is_down || is_used_here[&record.id]) && !is_needed
        });
        Ok(missing.iter().map(|record| record.id).collect())
    }
}
