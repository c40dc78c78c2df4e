//! Finds the running containers that have labels for a network of Weft, and are in no such network.

use std::collections::BTreeMap;

use serde::{Deserialize, de::IgnoredAny};
use weft_api::null_as_default;
use weft_core::{keys::needs_network, model::printable};

use super::{follow::EngineFollower, listing::EngineContainer};

/// Maximum number of warnings. Further containers are named when these are corrected.
const WARNINGS_MAX: usize = 8;

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct LabelledContainer {
    id: String,
    #[serde(deserialize_with = "null_as_default")]
    labels: BTreeMap<String, IgnoredAny>,
}

impl EngineFollower {
    /// Inspects those that have started before the first event, and those with a warning, which may have ended.
    pub(super) async fn inspect_outside_containers(&mut self) {
        for id in Vec::from_iter(self.outside_containers().map(|(id, _)| id.clone())) {
            self.containers.inspect(&self.client, &id);
        }
        if self.has_listed_labels {
            return;
        }
        match self
            .client
            .list::<LabelledContainer>("/containers/json")
            .await
        {
            Ok(listed) => {
                self.has_listed_labels = true;
                for container in listed {
                    if container.labels.keys().any(|key| needs_network(key))
                        && self.containers.endpoints(&container.id).is_empty()
                    {
                        self.containers.inspect_if_new(&self.client, &container.id);
                    }
                }
            }
            Err(error) => tracing::debug!(%error, "cannot list the labels of containers, retrying"),
        }
    }

    pub(super) fn has_network_labels(&self, id: &str) -> bool {
        let container = self.containers.get(id);
        container.is_some_and(|container| container.own_labels.first_for_network().is_some())
    }

    /// Compares all known containers.
    pub(super) fn find_outside_containers(&mut self) {
        let known = self.containers.iter().map(|(id, _)| id);
        self.outside = known.filter(|id| self.is_outside(id)).cloned().collect();
    }

    /// Updates the warnings after a change of one container, if it has one or needs one.
    pub(super) fn check_outside_container(&mut self, id: &str) {
        let had_warning = self.outside.remove(id);
        if self.is_outside(id) {
            self.outside.insert(id.to_owned());
        } else if !had_warning {
            return;
        }
        self.report_warnings();
    }

    pub(super) fn outside_warnings(&self) -> impl Iterator<Item = String> {
        self.outside_containers().filter_map(|(_, container)| {
            Some(format!(
                "the label {} of container {} has no effect, because the container is in no network of Weft: connect it to one, or remove the label",
                printable(container.own_labels.first_for_network()?),
                container.name()
            ))
        })
    }

    fn outside_containers(&self) -> impl Iterator<Item = (&String, &EngineContainer)> {
        let outside = self.outside.iter().filter(|id| self.is_outside(id));
        outside
            .filter_map(|id| Some((id, self.containers.get(id)?)))
            .take(WARNINGS_MAX)
    }

    fn is_outside(&self, id: &str) -> bool {
        // A network that is not listed yet may be one of Weft.
        let is_other = |id: &String| {
            self.networks
                .listed
                .get(id)
                .is_some_and(|network| network.driver != self.driver)
        };
        let container = self.containers.get(id);
        self.has_network_labels(id)
            && container.is_some_and(|container| {
                container.is_running() && container.network_ids().all(is_other)
            })
    }
}
