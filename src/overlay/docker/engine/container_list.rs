//! The engine's list of containers. Unlike an inspection, it does not wait for a container that starts.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Map, Value, json};
use weft_controller::EngineContainers;
use weft_plugin::{CallError, Client, null_as_default};

use super::{
    listing::{EngineEvent, EngineNetwork, query_value},
    process::EngineProcess,
    projects::{NetworkUser, service_of},
};

const ID_LENGTH: usize = 64;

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
    #[serde(deserialize_with = "null_as_default")]
    host_config: SummaryHostConfig,
    /// A text in a list.
    state: Value,
    /// Seconds since 1970 in a list.
    created: Value,
    /// Only in a list.
    #[serde(deserialize_with = "null_as_default")]
    labels: SummaryLabels,
}

/// The other labels may be large.
#[derive(Deserialize, Default)]
struct SummaryLabels {
    #[serde(rename = "com.docker.compose.project")]
    project: Option<String>,
    #[serde(rename = "com.docker.compose.service")]
    service: Option<String>,
    #[serde(rename = "com.docker.compose.oneoff")]
    one_off: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct SummaryHostConfig {
    network_mode: String,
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
    /// Returns its name. Only for a list.
    pub(super) fn name(&self) -> &str {
        let first = self.names.first();
        first.unwrap_or(&self.id).trim_start_matches('/')
    }

    /// Returns whether it is in a state such as `exited`. Only for a list.
    pub(super) fn is_in_state(&self, state: &str) -> bool {
        self.state == state
    }

    /// Returns whether it was created in an earlier second than an event. Only for a list.
    pub(super) fn is_older_than(&self, event: &EngineEvent) -> bool {
        let second = Duration::from_nanos(event.time).as_secs();
        self.created
            .as_u64()
            .is_some_and(|created| created < second)
    }

    /// Returns the name or the id of the network with which it was created.
    pub(super) fn first_network(&self) -> &str {
        &self.host_config.network_mode
    }

    /// Returns the id of its first network, if it was created with that instead of the name. The engine cannot change it.
    pub(super) fn fixed_network_id(&self) -> Option<&str> {
        let mode = self.first_network();
        let is_id = mode.len() == ID_LENGTH && mode.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id.then_some(mode)
    }

    /// Returns its settings for the network with this name.
    pub(super) fn settings(&self, network: &str) -> Option<&Map<String, Value>> {
        self.network_settings.networks.get(network)
    }

    /// Only for a list. It describes the container as a stopped one.
    pub(super) fn as_user(&self) -> NetworkUser<'_> {
        let labels = &self.labels;
        NetworkUser {
            project: labels.project.as_ref(),
            service: service_of(labels.service.as_ref(), labels.one_off.as_ref()),
            compose_version: None,
            is_running: false,
            networks: self.networks().map(|(name, _)| name).collect(),
        }
    }

    /// Returns the name and the id of each of its networks. The id is empty until it has run there.
    pub(super) fn networks(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.network_settings.networks.iter();
        all.map(|(name, settings)| {
            let id = settings.get("NetworkID").and_then(Value::as_str);
            (name.as_str(), id.unwrap_or_default())
        })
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
