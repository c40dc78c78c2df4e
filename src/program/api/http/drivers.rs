//! JSON types of drivers, plugins and endpoint details, and their conversion.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_controller as controller;
use weft_core::model::{EndpointId, Name};
use weft_plugin::{PluginHealth, PluginListed, PluginOrigin};

use super::{
    dataplane::{self, NetworkDataplane},
    types::{Applied, Endpoint, Entry},
    views::{self, NameIndex},
};

/// State of a plugin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum PluginState {
    /// It can be called.
    Enabled,
    /// It is disabled in the Docker engine.
    Disabled,
    /// It does not respond, or its address or specification is invalid.
    Broken {
        /// The cause.
        reason: String,
    },
}

/// A plugin of this host, one of `GET /v1/plugins`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PluginInfo {
    /// Name of the plugin.
    pub name: String,
    /// Its id in the Docker engine, if the engine manages it.
    pub managed: Option<String>,
    /// Its address; `null` if it cannot be read.
    pub address: Option<String>,
    /// State of the plugin.
    #[serde(flatten)]
    pub state: PluginState,
    /// The interfaces that it implements.
    pub implements: Vec<String>,
    /// Number of references that this node holds on a managed plugin: one for each network and kind of driver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users: Option<u32>,
}

/// `GET /v1/networks/{network}/endpoints/{endpoint}`: an endpoint, its table entries, and the members that may lack them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EndpointDetail {
    /// The endpoint.
    #[serde(flatten)]
    pub endpoint: Endpoint,
    /// The driver of its network.
    #[serde(with = "weft_core::model::driver_name")]
    #[schemars(with = "String")]
    pub driver: Name,
    /// Its table entries on this node.
    pub entries: Vec<ExplainedEntry>,
    /// Whether all live members have applied the changes of this node in the network; `null` for an endpoint of another node.
    pub applied: Option<Applied>,
    /// Desired and actual kernel state of the endpoint on this node; `null` if its driver does not report it.
    #[serde(default)]
    pub dataplane: Option<NetworkDataplane>,
}

/// An entry with its interpretation by the driver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExplainedEntry {
    /// The entry.
    #[serde(flatten)]
    pub entry: Entry,
    /// The endpoint that the entry describes.
    pub endpoint: Option<EndpointId>,
    /// The decoded fields of the value.
    pub says: BTreeMap<String, String>,
}

pub(super) fn plugin(view: PluginListed) -> PluginInfo {
    PluginInfo {
        name: view.name,
        managed: match view.origin {
            PluginOrigin::Managed(id) => Some(id),
            PluginOrigin::Legacy => None,
        },
        address: view.address,
        state: match view.state {
            PluginHealth::Enabled => PluginState::Enabled,
            PluginHealth::Disabled => PluginState::Disabled,
            PluginHealth::Broken(reason) => PluginState::Broken { reason },
        },
        implements: view.capabilities.into_iter().collect(),
        users: view.users,
    }
}

pub(super) fn endpoint_detail(
    view: controller::EndpointDetailView,
    names: &NameIndex,
) -> EndpointDetail {
    let entry = |detail: controller::EntryDetail| {
        let explained = detail.explained.unwrap_or_default();
        ExplainedEntry {
            entry: views::entry(detail.entry),
            endpoint: explained.endpoint,
            says: explained.says,
        }
    };
    EndpointDetail {
        endpoint: views::endpoint(view.view, names),
        driver: view.driver,
        entries: view.entries.into_iter().map(entry).collect(),
        applied: view.applied,
        dataplane: view.dataplane.map(dataplane::show),
    }
}
