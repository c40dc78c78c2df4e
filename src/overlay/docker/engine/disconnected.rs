//! Finds the containers that have lost their network when this host left a cluster.
//!
//! The engine removes a network only after its running containers are disconnected, and then forgets their settings. Only the name of the
//! first network remains.

use std::collections::BTreeMap;

use serde_json::json;
use weft_plugin::{CallError, Client};

use super::{container_list::list_containers, network_lists::NetworkLists};

/// Maximum number of warnings. Further containers are named when these are repaired.
const WARNINGS_MAX: usize = 8;

#[derive(Default)]
pub(super) struct DisconnectedContainers {
    /// The first network of each container that has had none since this daemon started, by the container's id. `None` before the first list.
    found: Option<BTreeMap<String, String>>,
}

impl DisconnectedContainers {
    pub(super) fn contains(&self, id: &str) -> bool {
        self.found
            .as_ref()
            .is_some_and(|found| found.contains_key(id))
    }

    /// Returns a warning for each that was created in a network of Weft. A container that a user disconnects later has none.
    pub(super) async fn find(
        &mut self,
        client: &Client,
        lists: &NetworkLists,
    ) -> Result<Vec<String>, CallError> {
        let is_copy = |name: &str| lists.copies().any(|(copy, _)| copy.name == name);
        let is_due = match &self.found {
            None => lists.copies().next().is_some(),
            Some(found) => found.values().any(|network| is_copy(network)),
        };
        if !is_due {
            return Ok(Vec::new());
        }
        let mut listed = list_containers(client, &json!({})).await?;
        listed.retain(|container| {
            container.networks().next().is_none()
                && (self.found.is_none() || self.contains(&container.id))
        });
        let found = listed.iter();
        let found = found.map(|listed| (listed.id.clone(), listed.first_network().to_owned()));
        self.found = Some(found.collect());
        listed.retain(|container| is_copy(container.first_network()));
        let warnings = listed.iter().take(WARNINGS_MAX).map(|container| {
            let name = container.name();
            let network = container.first_network();
            format!(
                "container {name} has no network, and has lost its aliases and fixed addresses, as when its host leaves a cluster: create it again, or run `docker network connect {network} {name}`"
            )
        });
        Ok(warnings.collect())
    }
}
