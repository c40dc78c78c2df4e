//! JSON types of drivers, plugins and endpoint details, and their conversion.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    dataplane::{self, Dataplane},
    types::{Applied, Endpoint, Entry},
    views::{self, Names},
};
use crate::{
    controller::{self, DriverCapability, DriverView, PluginView},
    core::model::{EndpointId, Name},
    driver,
    plugin::{Health, Origin},
};

/// Extent of a driver's resources or connectivity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// One node.
    Local,
    /// All nodes of the cluster.
    Global,
}

impl Scope {
    /// Returns the value in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Global => "global",
        }
    }
}

/// Kind of a driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DriverKind {
    /// Network driver: connects endpoints.
    Network,
    /// IPAM driver: allocates pools and addresses.
    Ipam,
    /// Network allocator: allocates cluster-wide resources of networks.
    Allocator,
}

impl DriverKind {
    /// Returns the value in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Network => "network",
            Self::Ipam => "ipam",
            Self::Allocator => "allocator",
        }
    }
}

/// A driver, in `GET /v1/drivers` and `GET /v1/drivers/{driver}`. The latter returns one of each kind with that name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Driver {
    /// Its name.
    pub name: Name,
    /// Kind of the driver.
    pub kind: DriverKind,
    /// Whether it is part of Weft; otherwise it is a plugin.
    pub built_in: bool,
    /// Address of the plugin.
    pub address: Option<String>,
    /// Whether the driver has its state. A plugin that has ended loses it until it has restarted.
    pub alive: bool,
    /// For a network driver, the scope in which network resources are allocated. For an allocator, `global`.
    pub data_scope: Option<Scope>,
    /// For a network driver, the scope in which endpoints are connected. Only `global` drivers use tables.
    pub connectivity_scope: Option<Scope>,
    /// For an IPAM driver: `mac` if requests must contain a MAC address, `replay` if requests must be repeated after its restart.
    /// For an allocator: `subnets` and `vxlan` if Weft allocates them, `asked` if the leader's node calls the allocator.
    pub needs: Vec<String>,
    /// The networks that use it.
    pub networks: Vec<Name>,
    /// State that the driver reports, in its own format.
    pub state: serde_json::Value,
}

/// The IPAM driver of a new network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateIpam {
    /// Its name.
    pub driver: Name,
    /// Options that are passed to the driver unchanged.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
}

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
pub struct Plugin {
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
    pub driver: Name,
    /// Its table entries on this node.
    pub entries: Vec<ExplainedEntry>,
    /// Whether all live members have applied the changes of this node in the network; `null` for an endpoint of another node.
    pub applied: Option<Applied>,
    /// Desired and actual kernel state of the endpoint on this node; `null` if its driver does not report it.
    #[serde(default)]
    pub dataplane: Option<Dataplane>,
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

fn scope(scope: driver::Scope) -> Scope {
    match scope {
        driver::Scope::Local => Scope::Local,
        driver::Scope::Global => Scope::Global,
    }
}

pub(super) fn driver(view: DriverView) -> Driver {
    let words = |all: &[(bool, &str)]| {
        let enabled = all.iter().filter(|(is_enabled, _)| *is_enabled);
        enabled.map(|(_, word)| (*word).to_owned()).collect()
    };
    let (kind, scopes, needs) = match view.capability {
        DriverCapability::Network(can) => {
            let scopes = (
                Some(scope(can.data_scope)),
                Some(scope(can.connectivity_scope)),
            );
            (DriverKind::Network, scopes, Vec::new())
        }
        DriverCapability::Ipam(ipam) => {
            let needs = words(&[(ipam.requires_mac, "mac"), (ipam.requires_replay, "replay")]);
            (DriverKind::Ipam, (None, None), needs)
        }
        DriverCapability::Allocator { agreed, is_asked } => {
            let needs = words(&[
                (agreed.subnets, "subnets"),
                (agreed.vxlan, "vxlan"),
                (is_asked, "asked"),
            ]);
            (DriverKind::Allocator, (Some(Scope::Global), None), needs)
        }
    };
    Driver {
        name: view.name,
        kind,
        built_in: view.address.is_none(),
        address: view.address,
        alive: view.is_alive,
        data_scope: scopes.0,
        connectivity_scope: scopes.1,
        needs,
        networks: view.networks,
        state: view.state,
    }
}

pub(super) fn plugin(view: PluginView) -> Plugin {
    Plugin {
        name: view.name,
        managed: match view.origin {
            Origin::Managed(id) => Some(id),
            Origin::Legacy => None,
        },
        address: view.address,
        state: match view.state {
            Health::Enabled => PluginState::Enabled,
            Health::Disabled => PluginState::Disabled,
            Health::Broken(reason) => PluginState::Broken { reason },
        },
        implements: view.capabilities.into_iter().collect(),
        users: view.users,
    }
}

pub(super) fn endpoint_detail(view: controller::EndpointDetail, names: &Names) -> EndpointDetail {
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
        applied: view.applied.map(views::applied),
        dataplane: view.dataplane.map(dataplane::show),
    }
}
