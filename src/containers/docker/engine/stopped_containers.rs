//! Stopped containers. They refer to a network by the engine's id, which changes when the copy is created again, for example after
//! `docker network prune`. They would not start, so they are connected to the new copy with the same settings.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{FutureExt, future::BoxFuture};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Map, Value, json};
use weft_api::null_as_default;
use weft_controller::EngineContainers;
use weft_plugin::{CallError, Client};

use super::{
    ContainerFiles, ReconcileError,
    follow::EngineFollower,
    listing::{EngineNetwork, query_value},
    process::EngineProcess,
    reconcile::NetworkLists,
};
use crate::docker::definition::MAC_OPTION;

/// The settings of an endpoint that are left from its last start. A user has chosen the others.
const OF_LAST_START: [&str; 10] = [
    "NetworkID",
    "EndpointID",
    "Gateway",
    "IPAddress",
    "IPPrefixLen",
    "IPv6Gateway",
    "GlobalIPv6Address",
    "GlobalIPv6PrefixLen",
    "MacAddress",
    "DNSNames",
];

/// A container in a list, or the result of its inspection.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ContainerSummary {
    pub(super) id: String,
    /// Only in a list. Each begins with a slash.
    #[serde(deserialize_with = "null_as_default")]
    names: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    network_settings: SummaryNetworks,
    /// A text in a list.
    state: Value,
    /// Only in a list.
    #[serde(deserialize_with = "null_as_default")]
    labels: SummaryLabels,
}

/// The other labels may be large.
#[derive(Deserialize, Default)]
struct SummaryLabels {
    #[serde(rename = "com.docker.compose.project")]
    project: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct SummaryNetworks {
    #[serde(deserialize_with = "null_as_default")]
    networks: BTreeMap<String, Map<String, Value>>,
}

/// Lists the containers that match the engine's filters, running or not.
pub(super) async fn list_containers(
    client: &Client,
    filters: &Value,
) -> Result<Vec<ContainerSummary>, CallError> {
    let path = format!("/containers/json?all=1&filters={}", query_value(filters));
    client.list(&path).await
}

impl ContainerSummary {
    /// Returns the name of its Compose project.
    pub(super) fn project(&self) -> Option<&String> {
        self.labels.project.as_ref()
    }

    /// Returns whether it has settings for the network with this name.
    pub(super) fn refers_to(&self, network: &str) -> bool {
        self.network_settings.networks.contains_key(network)
    }

    /// Returns the name and the id of each of its networks. The id is empty until it has run there.
    pub(super) fn networks(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.network_settings.networks.iter();
        all.map(|(name, settings)| {
            let id = settings.get("NetworkID").and_then(Value::as_str);
            (name.as_str(), id.unwrap_or_default())
        })
    }

    /// Returns its settings for a network, if they have an id that the engine no longer lists.
    fn stale_settings(&self, network: &str, lists: &NetworkLists) -> Option<&Map<String, Value>> {
        let settings = self.network_settings.networks.get(network)?;
        let id = settings.get("NetworkID")?.as_str()?;
        let is_listed = lists.listed.iter().any(|listed| listed.id == id);
        (!id.is_empty() && !is_listed).then_some(settings)
    }
}

/// Asks the engine for the containers of a network.
pub(super) struct ContainerLister {
    pub(super) client: Client,
    pub(super) process: EngineProcess,
}

impl EngineContainers for ContainerLister {
    fn use_network<'a>(&'a self, id: &'a str) -> BoxFuture<'a, bool> {
        let is_used = async move {
            if !self.process.is_accepting() {
                return true;
            }
            // A container that has never started knows only the name.
            let Ok(network) = self
                .client
                .get::<EngineNetwork>(&format!("/networks/{id}"))
                .await
            else {
                return true;
            };
            let listed =
                list_containers(&self.client, &json!({"network": [id, network.name]})).await;
            !listed.is_ok_and(|containers| containers.is_empty())
        };
        is_used.boxed()
    }

    fn until_answered(&self) -> BoxFuture<'_, ()> {
        let answered = async {
            if self.process.is_accepting() {
                // An error is an answer, too. The follower reports an engine that has stopped.
                let _answer = self.client.get::<IgnoredAny>("/version").await;
            }
        };
        answered.boxed()
    }
}

impl EngineFollower {
    /// Lets stopped containers refer to a missing copy by its name. Compose may create it, and then starts them at once.
    pub(super) async fn forget_removed_ids(
        &mut self,
        lists: &NetworkLists,
        problems: &mut Vec<String>,
    ) {
        for record in lists.records() {
            let name = record.name.to_string();
            if self.removals.may_be_replaced(record.id)
                && lists.listed.iter().all(|listed| listed.name != name)
            {
                let missing = EngineNetwork {
                    id: name.clone(),
                    name,
                    ..EngineNetwork::default()
                };
                self.reconnect_stopped(&missing, lists, problems).await;
            }
        }
    }

    /// Connects the stopped containers of an earlier network of this name, once. Adds a problem for each container that fails. Returns
    /// `false` if this must be repeated soon.
    pub(super) async fn reconnect_stopped(
        &mut self,
        network: &EngineNetwork,
        lists: &NetworkLists,
        problems: &mut Vec<String>,
    ) -> bool {
        if self.reconnected.contains(&network.id) {
            return true;
        }
        let name = &network.name;
        let filters = json!({"network": [name], "status": ["created", "exited", "restarting"]});
        let stopped = match list_containers(&self.client, &filters).await {
            Ok(stopped) => stopped,
            Err(error) => {
                self.warn(&network.id, &error.to_string());
                return false;
            }
        };
        for project in BTreeSet::from_iter(stopped.iter().filter_map(ContainerSummary::project)) {
            if let Err(error) = self.record_project(project, |used| used == name).await {
                self.warn(&network.id, &error.to_string());
                return false;
            }
        }
        let before = problems.len();
        // The engine cannot connect a container between two attempts. The next one fails, and leaves it stopped.
        let (restarting, stale): (Vec<_>, Vec<_>) = stopped
            .iter()
            .filter(|container| container.stale_settings(name, lists).is_some())
            .partition(|container| container.state == "restarting");
        for container in stale {
            let shown = container
                .names
                .first()
                .unwrap_or(&container.id)
                .trim_start_matches('/');
            match self.reconnect(&container.id, network, lists).await {
                Ok(()) => tracing::info!(network = name, container = shown, "stopped container connected to the new copy of its network"),
                Err(error) => problems.push(format!(
                    "the stopped container {shown} cannot start, because its network {name} was created again ({error}): run `docker network disconnect --force {name} {shown} && docker network connect {name} {shown}`"
                )),
            }
        }
        if problems.len() == before && restarting.is_empty() {
            self.reconnected.insert(network.id.clone());
            // A container may have restarted while the copy was missing.
            self.start_signals.failure.notify_one();
        }
        restarting.is_empty()
    }

    async fn reconnect(
        &self,
        id: &str,
        network: &EngineNetwork,
        lists: &NetworkLists,
    ) -> Result<(), ReconcileError> {
        // The list lacks the aliases.
        let container: ContainerSummary =
            self.client.get(&format!("/containers/{id}/json")).await?;
        let Some(settings) = container.stale_settings(&network.name, lists) else {
            return Ok(());
        };
        let mut settings = settings.clone();
        settings.retain(|name, _| !OF_LAST_START.contains(&name.as_str()));
        let mut settings = Value::Object(settings);
        let file = ContainerFiles::new(&self.controller).await?.read(id).await;
        if file.is_none() {
            tracing::warn!(
                container = id,
                network = network.name,
                "cannot read the engine's data directory: a fixed MAC address of this container may be lost; if it has one, create it again"
            );
        }
        if let Some(mac) = file
            .as_ref()
            .and_then(|file| file.chosen_mac(&network.name))
        {
            settings["MacAddress"] = json!(mac);
            let mut options = settings["DriverOpts"]
                .as_object()
                .cloned()
                .unwrap_or_default();
            options.insert(MAC_OPTION.to_owned(), json!(mac));
            settings["DriverOpts"] = options.into();
        }
        // This replaces the settings of the same name in one step.
        let request = json!({"Container": id, "EndpointConfig": settings});
        let path = format!("/networks/{}/connect", network.name);
        self.client.post::<IgnoredAny>(&path, &request).await?;
        Ok(())
    }

    /// Forgets the containers that were removed while this node did not follow the engine.
    pub(super) async fn forget_removed_containers(&self) {
        let forgotten = async {
            let engine = &self.controller.engine;
            let stored = engine.remembered_containers().await?;
            if !stored.is_empty() {
                let listed: Vec<ContainerSummary> =
                    self.client.list("/containers/json?all=1").await?;
                let listed: BTreeSet<String> =
                    listed.into_iter().map(|container| container.id).collect();
                for id in stored.difference(&listed) {
                    engine.forget_container(id).await?;
                }
            }
            Ok::<(), ReconcileError>(())
        };
        if let Err(error) = forgotten.await {
            tracing::debug!(%error, "cannot forget the addresses of removed containers");
        }
    }
}
