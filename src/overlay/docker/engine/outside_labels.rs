//! Finds the running containers that have labels for a network of Weft, and are in no such network.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, de::IgnoredAny};
use weft_core::{keys::needs_network, model::printable};
use weft_plugin::null_as_default;

use super::{access::EngineAccess, descriptions::EngineInventory, listing::EngineContainer};

/// Maximum number of warnings. Further containers are named when these are corrected.
const WARNINGS_MAX: usize = 8;

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct LabelledContainer {
    id: String,
    #[serde(deserialize_with = "null_as_default")]
    labels: BTreeMap<String, IgnoredAny>,
}

pub(super) struct OutsideContainers {
    engine: EngineAccess,
    /// Whether the containers that were running before the first event were searched for labels.
    has_listed_labels: bool,
    /// The containers with `weft.*` labels that were in no network of Weft at their last change.
    found: BTreeSet<String>,
}

impl OutsideContainers {
    pub(super) fn new(engine: &EngineAccess) -> Self {
        Self {
            engine: engine.clone(),
            has_listed_labels: false,
            found: BTreeSet::new(),
        }
    }

    /// Inspects those that have started before the first event, and those with a warning, which may have ended.
    pub(super) async fn inspect(&mut self, known: &mut EngineInventory) {
        let client = &self.engine.client;
        for id in Vec::from_iter(self.reported(known).map(|(id, _)| id.clone())) {
            known.containers.inspect(client, &id);
        }
        if self.has_listed_labels {
            return;
        }
        match client.list::<LabelledContainer>("/containers/json").await {
            Ok(listed) => {
                self.has_listed_labels = true;
                for container in listed {
                    if container.labels.keys().any(|key| needs_network(key))
                        && known.containers.endpoints(&container.id).is_empty()
                    {
                        known.containers.inspect_if_new(client, &container.id);
                    }
                }
            }
            Err(error) => tracing::debug!(%error, "cannot list the labels of containers, retrying"),
        }
    }

    /// Compares all known containers.
    pub(super) fn check_all(&mut self, known: &EngineInventory) {
        let ids = known.containers.iter().map(|(id, _)| id);
        self.found = ids
            .filter(|id| self.is_outside(known, id))
            .cloned()
            .collect();
    }

    /// Compares one container after a change. Returns whether it has a warning or needs one.
    pub(super) fn check(&mut self, known: &EngineInventory, id: &str) -> bool {
        let had_warning = self.found.remove(id);
        let is_outside = self.is_outside(known, id);
        self.found.extend(is_outside.then(|| id.to_owned()));
        had_warning || is_outside
    }

    pub(super) fn warnings<'a>(
        &'a self,
        known: &'a EngineInventory,
    ) -> impl Iterator<Item = String> {
        self.reported(known).filter_map(|(_, container)| {
            Some(format!(
                "the label {} of container {} has no effect, because the container is in no network of Weft: connect it to one, or remove the label",
                printable(container.own_labels.first_for_network()?),
                container.name()
            ))
        })
    }

    fn reported<'a>(
        &'a self,
        known: &'a EngineInventory,
    ) -> impl Iterator<Item = (&'a String, &'a EngineContainer)> {
        let outside = self.found.iter().filter(|id| self.is_outside(known, id));
        outside
            .filter_map(|id| Some((id, known.containers.get(id)?)))
            .take(WARNINGS_MAX)
    }

    fn is_outside(&self, known: &EngineInventory, id: &str) -> bool {
        // A network that is not listed yet may be one of Weft.
        let is_other = |id: &String| {
            let network = known.networks.listed.get(id);
            network.is_some_and(|network| network.driver != self.engine.driver)
        };
        known.containers.get(id).is_some_and(|container| {
            container.has_network_labels()
                && container.is_running()
                && container.network_ids().all(is_other)
        })
    }
}
