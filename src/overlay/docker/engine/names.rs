//! Names of containers: the one that the engine lists for each endpoint, and aliases, which only the container's own document has.
//!
//! The engine shows a container that is starting only when it has started. Therefore an endpoint is published with its first name, and
//! its aliases follow.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};
use weft_controller::EndpointNames;
use weft_core::model::{DnsName, EndpointId};
use weft_plugin::{CallError, Client};

use super::{
    endpoint_id,
    follow::ReconcileScope,
    inspection,
    listing::{EngineContainer, EngineEvent, EngineNetwork, ListedEndpoint, short_id},
};

/// Maximum number of containers that are inspected at the same time.
const INSPECTED_MAX: usize = 32;
/// Maximum number of containers that wait for their inspection. Further ones are inspected after their next event.
const WAITING_MAX: usize = 4096;
/// Maximum time for the start of a container.
const START_MAX: Duration = Duration::from_secs(120);
/// The engine lists an endpoint under this prefix and its own id until its container is connected.
pub(super) const UNCONNECTED_PREFIX: &str = "ep-";
/// Time for which a renamed container keeps its old name, unless another container gets it. If two containers exchange their names, the
/// name resolves all the time, although the engine has no container with that name between two `docker rename`.
const OLD_NAME_KEPT: Duration = Duration::from_secs(2);

/// What is known of the engine's containers, by id. Containers that were removed are not in it.
#[derive(Default)]
pub(super) struct ContainerCache {
    /// `None` if the engine did not show the container.
    known: BTreeMap<String, Option<EngineContainer>>,
    /// Why the last inspection of a container has failed.
    failures: BTreeMap<String, CallError>,
    inspections: JoinSet<(String, Result<Option<EngineContainer>, CallError>)>,
    waiting: Vec<String>,
    /// The current names, from events and lists. An inspection may be older than a rename.
    names: BTreeMap<String, String>,
    /// The last endpoint of each container in each network of the engine.
    endpoints: BTreeMap<String, BTreeMap<String, EndpointId>>,
    /// The keys of the containers' own labels, as far as they are on disk.
    stored_keys: BTreeMap<String, BTreeSet<String>>,
}

/// The names of renamed containers from before the rename, and until when they are kept.
#[derive(Default)]
pub(super) struct OldNames {
    by_container: BTreeMap<String, (String, Instant)>,
}

impl OldNames {
    /// Keeps the old name of a renamed container for a moment.
    pub(super) fn handle_rename(&mut self, id: &str, old: &str) {
        let until = Instant::now() + OLD_NAME_KEPT;
        self.by_container
            .insert(id.to_owned(), (old.to_owned(), until));
    }

    /// Waits until the old name of a container has expired, and returns the container; forever if there is none.
    pub(super) async fn expired(&mut self) -> String {
        let first = self.by_container.iter();
        let Some((id, (_, until))) = first.min_by_key(|(_, (_, until))| *until) else {
            return std::future::pending().await;
        };
        let id = id.clone();
        sleep_until(*until).await;
        self.by_container.remove(&id);
        id
    }

    /// Removes a container that no longer exists.
    pub(super) fn remove(&mut self, id: &str) {
        self.by_container.remove(id);
    }

    /// Returns whether a container has an old name.
    pub(super) fn contains(&self, id: &str) -> bool {
        self.by_container.contains_key(id)
    }

    /// Returns the old name of a container, unless another container of the network has it now.
    fn get(&self, network: &EngineNetwork, id: &str) -> Option<&str> {
        let (old, _) = self.by_container.get(id)?;
        let mut others = network.containers.values();
        others.all(|other| other.name != *old).then_some(old)
    }
}

impl ContainerCache {
    /// Creates a cache for one run of the engine.
    pub(super) fn new(stored_keys: BTreeMap<String, BTreeSet<String>>) -> Self {
        Self {
            stored_keys,
            ..Self::default()
        }
    }

    /// Inspects a container. What is known of it stays until the result.
    pub(super) fn inspect(&mut self, client: &Client, id: &str) {
        if self.inspections.len() >= INSPECTED_MAX {
            if self.waiting.len() < WAITING_MAX && !self.waiting.iter().any(|waits| waits == id) {
                self.waiting.push(id.to_owned());
            }
            return;
        }
        let labels = self.get(id).map(|known| &known.own_labels);
        let labels = labels.filter(|labels| labels.is_verified()).cloned();
        let stored_keys = self.stored_keys.get(id).cloned();
        let client = client.within(START_MAX);
        let id = id.to_owned();
        self.inspections.spawn(async move {
            let inspected = inspection::inspect(&client, &id, labels, stored_keys).await;
            (id, inspected)
        });
    }

    /// Inspects the containers of a network again if their document or image could not be read. Returns a problem for each unreadable document.
    pub(super) fn retry_incomplete(
        &mut self,
        client: &Client,
        network: &EngineNetwork,
    ) -> Vec<String> {
        let mut problems = Vec::new();
        for (id, endpoint) in &network.containers {
            if let Some(error) = self.failures.get(id) {
                problems.push(format!(
                    "the aliases, labels and health of container {} in network {} are unknown: {error}; if its labels are that large, create it with fewer",
                    endpoint.name, network.name
                ));
            }
            if self.has_failed(id)
                || self
                    .get(id)
                    .is_some_and(|known| !known.own_labels.is_verified())
            {
                self.inspect(client, id);
            }
        }
        problems
    }

    /// Returns whether the result of an inspection is missing.
    pub(super) fn is_inspecting(&self) -> bool {
        !self.inspections.is_empty()
    }

    /// Returns whether the last inspection of a container has failed.
    pub(super) fn has_failed(&self, id: &str) -> bool {
        self.failures.contains_key(id)
    }

    /// Inspects a container unless it is known.
    pub(super) fn inspect_if_new(&mut self, client: &Client, id: &str) {
        if !self.known.contains_key(id) && !id.starts_with(UNCONNECTED_PREFIX) {
            self.inspect(client, id);
        }
    }

    /// Waits for the next result; forever if no inspection is in progress. Returns what to reconcile.
    pub(super) async fn inspected(&mut self, client: &Client) -> ReconcileScope {
        let nothing = ReconcileScope::Networks(BTreeSet::new());
        let Some(result) = self.inspections.join_next().await else {
            return std::future::pending().await;
        };
        let Ok((id, inspected)) = result else {
            return nothing;
        };
        if let Some(next) = self.waiting.pop() {
            self.inspect(client, &next);
        }
        if !matches!(inspected, Ok(Some(_))) && !self.endpoints.contains_key(&id) {
            return nothing;
        }
        let had_failed = self.failures.remove(&id).is_some();
        match inspected {
            Ok(container) => drop(self.known.insert(id.clone(), container)),
            Err(error) => {
                self.known.entry(id.clone()).or_default();
                self.failures.insert(id.clone(), error);
            }
        }
        // A full reconciliation updates the problems in the status.
        if had_failed == self.has_failed(&id) {
            ReconcileScope::Container(id)
        } else {
            ReconcileScope::All
        }
    }

    /// Adds a container that was read in another way.
    pub(super) fn insert(&mut self, id: &str, container: EngineContainer) {
        self.known.insert(id.to_owned(), Some(container));
    }

    /// Returns the result of a container's last inspection.
    pub(super) fn get(&self, id: &str) -> Option<&EngineContainer> {
        self.known.get(id)?.as_ref()
    }

    /// Returns these results of all containers, with their ids.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&String, &EngineContainer)> {
        self.known
            .iter()
            .filter_map(|(id, known)| Some((id, known.as_ref()?)))
    }

    /// Returns the keys of the own labels of a network's containers that are not on disk yet.
    pub(super) fn unstored_keys(
        &self,
        network: &EngineNetwork,
    ) -> BTreeMap<String, BTreeSet<String>> {
        let ids = network.containers.keys();
        ids.filter(|id| !self.stored_keys.contains_key(*id))
            .filter_map(|id| Some((id.clone(), self.get(id)?.own_labels.keys()?.clone())))
            .collect()
    }

    /// Notes that these keys are on disk.
    pub(super) fn record_stored_keys(&mut self, keys: BTreeMap<String, BTreeSet<String>>) {
        self.stored_keys.extend(keys);
    }

    /// Notes the name in an event of a container.
    pub(super) fn record_name(&mut self, event: &EngineEvent) {
        if let Some(name) = event.actor.attributes.get("name") {
            self.names.insert(event.actor.id.clone(), name.clone());
        }
    }

    /// Notes the endpoint of a container in a network of the engine. Returns whether it is new.
    pub(super) fn record_endpoint(
        &mut self,
        id: &str,
        network: &str,
        endpoint: EndpointId,
    ) -> bool {
        let endpoints = self.endpoints.entry(id.to_owned()).or_default();
        endpoints.insert(network.to_owned(), endpoint) != Some(endpoint)
    }

    /// Notes the name and the endpoint of a container in the list of a network. Returns whether the endpoint is new.
    pub(super) fn record_listed(
        &mut self,
        id: &str,
        network: &str,
        listed: &ListedEndpoint,
    ) -> bool {
        match endpoint_id(&listed.id) {
            Ok(endpoint) if !id.starts_with(UNCONNECTED_PREFIX) => {
                self.names.insert(id.to_owned(), listed.name.clone());
                self.record_endpoint(id, network, endpoint)
            }
            Ok(_) | Err(_) => false,
        }
    }

    /// Returns the name of a container.
    pub(super) fn name(&self, id: &str) -> Option<&String> {
        self.names.get(id)
    }

    /// Returns the last endpoint of a container in each network of the engine.
    pub(super) fn endpoints(&self, id: &str) -> BTreeMap<String, EndpointId> {
        self.endpoints.get(id).cloned().unwrap_or_default()
    }

    /// Removes a container that no longer exists.
    pub(super) fn remove(&mut self, id: &str) {
        self.known.remove(id);
        self.failures.remove(id);
        self.names.remove(id);
        self.endpoints.remove(id);
        self.stored_keys.remove(id);
    }

    /// Returns the names of a container's endpoint, the container's own name first; `None` if the id of the endpoint is invalid.
    pub(super) fn names(
        &self,
        old_names: &OldNames,
        network: &EngineNetwork,
        (id, endpoint): (&str, &ListedEndpoint),
    ) -> Option<EndpointNames> {
        let known = self.get(id);
        let aliases = known.into_iter();
        let aliases = aliases.flat_map(|container| container.aliases(network));
        let short_id = short_id(id).filter(|_| !id.starts_with(UNCONNECTED_PREFIX));
        let old = old_names.get(network, id);
        let names = std::iter::once(endpoint.name.as_str())
            .chain(old)
            .chain(short_id)
            .chain(aliases);
        let names = names.filter_map(|name| match DnsName::new(name) {
            Ok(name) => Some(name),
            Err(error) => {
                tracing::debug!(name, %error, "a name of a container is not a DNS name, ignored");
                None
            }
        });
        // The engine lists some names only after the start. Without duplicates, that is no change.
        let mut seen = BTreeSet::new();
        let names = names.filter(|name| seen.insert(name.clone()));
        Some(EndpointNames {
            endpoint: endpoint_id(&endpoint.id).ok()?,
            names: names.collect(),
            is_complete: known.is_some(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn old_name_is_kept_until_it_expires_or_another_container_has_it() {
        let mut old_names = OldNames::default();
        old_names.handle_rename("blue-id", "web");

        let between = names(&old_names, [("blue-id", "old"), ("green-id", "green")]);
        let exchanged = names(&old_names, [("blue-id", "old"), ("green-id", "web")]);
        let started = Instant::now();
        let expired = old_names.expired().await;
        let later = names(&old_names, [("blue-id", "old"), ("green-id", "green")]);

        assert_eq!(between, ["old", "web"]);
        assert_eq!(exchanged, ["old"]);
        assert_eq!(
            (expired.as_str(), started.elapsed()),
            ("blue-id", OLD_NAME_KEPT)
        );
        assert_eq!(later, ["old"]);
    }

    #[test]
    fn long_name_with_dots_is_a_name() {
        let long = format!("{}.example.com", "x".repeat(63));

        let names = names(
            &OldNames::default(),
            [("blue-id", &long), ("green-id", "green")],
        );

        assert_eq!(names, [long]);
    }

    #[test]
    fn default_host_name_and_aliases_that_begin_the_id_are_names() {
        let id = "db1234567890abcdef";
        let endpoint = json!({"Name": "web", "EndpointID": "0".repeat(32)});
        let network: EngineNetwork =
            from_value(json!({"Id": "n1", "Containers": {id: endpoint}})).unwrap();
        let container = json!({
            "Config": {"Hostname": "db1234567890"},
            "NetworkSettings": {"Networks": {"app": {"NetworkID": "n1", "Aliases": ["db"]}}},
        });
        let mut cache = ContainerCache::default();
        cache
            .known
            .insert(id.to_owned(), from_value(container).unwrap());

        let names = cache.names(
            &OldNames::default(),
            &network,
            (id, &network.containers[id]),
        );

        let names: Vec<String> = names
            .unwrap()
            .names
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(names, ["web", "db1234567890", "db"]);
    }

    /// Returns the names of the first of two containers.
    fn names(old_names: &OldNames, [first, second]: [(&str, &str); 2]) -> Vec<String> {
        let endpoint = |name: &str| json!({"Name": name, "EndpointID": "0".repeat(32)});
        let network: EngineNetwork = from_value(json!({
            "Id": "n1",
            "Containers": {first.0: endpoint(first.1), second.0: endpoint(second.1)},
        }))
        .unwrap();
        let endpoint = (first.0, &network.containers[first.0]);
        let names = ContainerCache::default().names(old_names, &network, endpoint);
        let names = names.unwrap().names;
        names.iter().map(ToString::to_string).collect()
    }
}
