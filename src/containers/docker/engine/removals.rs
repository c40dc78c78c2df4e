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
    ReconcileError, access::EngineAccess, container_list::list_containers, listing::EngineNetwork,
    network_lists::NetworkLists,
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

    /// Returns the networks whose copy Compose may be about to create.
    pub(super) fn may_be_replaced(&self) -> BTreeSet<NetworkId> {
        self.0.keys().copied().collect()
    }

    /// Ends the wait for the copies that are missing now.
    pub(super) fn forget_missing(&mut self) {
        self.0.retain(|_, missing_since| missing_since.is_none());
    }
}

/// Notes that a project runs on this host, and the names of the networks that it uses here.
pub(super) async fn record_project<'a>(
    engine: &EngineAccess,
    copies: impl Iterator<Item = (&'a EngineNetwork, NetworkId)>,
    project: &String,
    is_used: impl Fn(&str) -> bool,
) -> Result<(), ControllerError> {
    let noted = engine.controller.engine.change_notes(|notes| {
        for (copy, network) in copies {
            if copy.labels.get(PROJECT_LABEL) == Some(project) {
                *notes.of_projects.entry(network).or_default() |= is_used(&copy.name);
            }
        }
    });
    noted.await
}

/// Returns those of the networks without a copy that Compose owns on this host.
pub(super) async fn left_to_compose(
    engine: &EngineAccess,
    mut missing: Vec<&NetworkRecord>,
) -> Result<BTreeSet<NetworkId>, ReconcileError> {
    let is_used_here = engine.controller.engine.notes().await?.of_projects;
    missing.retain(|record| is_used_here.contains_key(&record.id));
    if missing.is_empty() {
        return Ok(BTreeSet::new());
    }
    let containers = list_containers(&engine.client, &json!({})).await?;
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
