//! Input and output types of the controller. The control API serves those with a JSON format unchanged: their fields are added, never
//! renamed or removed. It converts the others to its own types.

use std::{collections::BTreeMap, net::IpAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_contract::{EncryptionView, InterfaceName, Route, SandboxPlace, Scope};
use weft_state::{
    model::{
        ContainerLabels, DnsName, EndpointId, EndpointRecord, Mac, Name, NetworkRecord, NodeId,
        Prefix,
    },
    netdb::SyncState,
};

/// `POST /v1/networks`: the network to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateNetwork {
    /// Its name, unique in the cluster.
    pub name: Name,
    /// The driver; `overlay` by default.
    #[serde(default = "overlay", with = "weft_state::model::driver_name")]
    #[schemars(with = "String")]
    pub driver: Name,
    /// Options that are passed to the driver unchanged.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    /// The subnets; if empty, the leader allocates one from the default pools.
    #[serde(default)]
    pub subnets: Vec<SubnetRequest>,
    /// The IPAM driver; `null` for allocation by the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipam: Option<CreateIpam>,
    /// Whether the network needs an IPv6 subnet. If `subnets` has none, the leader allocates a /64 from the cluster's own prefix.
    #[serde(default)]
    pub ipv6: bool,
}

impl CreateNetwork {
    /// Returns a request for an overlay network with default values.
    pub fn overlay(name: Name) -> Self {
        Self {
            name,
            driver: overlay(),
            options: BTreeMap::new(),
            subnets: Vec::new(),
            ipam: None,
            ipv6: false,
        }
    }
}

fn overlay() -> Name {
    Name::new("overlay").expect("`overlay` is a valid name")
}

/// The IPAM driver of a new network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateIpam {
    /// Its name.
    #[serde(with = "weft_state::model::driver_name")]
    #[schemars(with = "String")]
    pub driver: Name,
    /// Options that are passed to the driver unchanged.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
}

/// Request for a subnet.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SubnetRequest {
    /// The prefix; `None` for the next free subnet of the default pools.
    pub prefix: Option<Prefix>,
    /// The gateway; `None` for the first address.
    pub gateway: Option<IpAddr>,
    /// The part for automatic allocation; `None` for the complete subnet.
    pub range: Option<Prefix>,
    /// Addresses that devices outside the cluster use.
    pub reserved: Vec<IpAddr>,
}

/// Setup state of a network on this node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Setup {
    /// The driver is being called. Failures are retried.
    Pending {
        /// Error of the last attempt; `None` during the first one.
        reason: Option<String>,
    },
    /// Endpoints can join.
    Ready,
    /// The network was removed, and its cleanup is in progress.
    Removing,
}

impl Setup {
    /// Returns the value in JSON.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Pending { .. } => "pending",
            Self::Ready => "ready",
            Self::Removing => "removing",
        }
    }
}

/// A network in a list, with its state on this node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ListedNetwork {
    /// The record that the cluster committed.
    #[serde(flatten)]
    pub network: NetworkRecord,
    /// State of its driver.
    pub setup: Setup,
    /// Sync state of its entries; `None` if this node is not attached to the network.
    pub sync: Option<SyncState>,
}

/// A network, as seen by this node.
#[derive(Clone, Debug)]
pub struct NetworkView {
    /// The record that the cluster committed.
    pub record: NetworkRecord,
    /// State of its driver on this node.
    pub setup: Setup,
    /// Sync state of its entries; `None` if this node is not attached to the network.
    pub sync: Option<SyncState>,
    /// All joined endpoints, and local endpoints that have not joined.
    pub endpoints: Vec<EndpointView>,
    /// The driver's state of the network on this node.
    pub driver_state: serde_json::Value,
    /// Why this host's container engine does not have the network.
    pub engine_problem: Option<String>,
    /// The encryption on this node, if the network is encrypted.
    pub encryption: Option<EncryptionView>,
}

/// State of an endpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EndpointState {
    /// It has an address, but no connection.
    Created,
    /// It is connected, and its location is published to all nodes.
    Joined,
}

impl EndpointState {
    /// Returns the value in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Joined => "joined",
        }
    }
}

/// An endpoint, as seen by this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndpointView {
    /// The endpoint.
    pub record: EndpointRecord,
    /// The node that has it.
    pub node: NodeId,
    /// Its state. Endpoints of other nodes are visible only after they have joined.
    pub state: EndpointState,
    /// Parameters for its sandbox; only in the result of a join.
    pub sandbox: Option<Sandbox>,
}

/// Network configuration of a sandbox for a joined endpoint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Sandbox {
    /// The interface's name in the sandbox; `None` if the caller must move the interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The interface; `None` if the driver creates none.
    pub interface: Option<InterfaceName>,
    /// The default gateways.
    pub gateways: Vec<IpAddr>,
    /// Additional routes.
    pub routes: Vec<Route>,
}

/// Request for a new endpoint of this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndpointRequest {
    /// Its name, unique among the network's endpoints of this node.
    pub name: Name,
    /// Further names in DNS.
    pub aliases: Vec<DnsName>,
    /// The requested addresses, at most one for each family.
    pub addresses: Vec<IpAddr>,
    /// The MAC address; `None` for one that follows from the IP address.
    pub mac: Option<Mac>,
    /// Its id; `None` for a random one. With an id, the name may be in use: then it becomes an alias, and the first digits of the id
    /// are the name.
    pub id: Option<EndpointId>,
}

/// Request to move an endpoint's interface into a sandbox.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SandboxRequest {
    /// The sandbox.
    pub place: SandboxPlace,
    /// Whether the sandbox gets a default route through the network.
    pub has_default_route: bool,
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
pub struct DriverInfo {
    /// Its name.
    #[serde(with = "weft_state::model::driver_name")]
    #[schemars(with = "String")]
    pub name: Name,
    /// Kind of the driver.
    pub kind: DriverKind,
    /// Whether it is part of Weft; otherwise it is a plugin.
    pub built_in: bool,
    /// Address of the plugin.
    pub address: Option<String>,
    /// Whether the driver has its state. A plugin that has ended loses it until it has restarted.
    pub alive: bool,
    /// Why the plugin does not work, if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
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

/// `PATCH /v1/networks/{network}`: changes of options. Other options keep their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateNetwork {
    /// Options to add or replace.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
    /// Names of options to remove, so that their defaults apply.
    #[serde(default)]
    pub remove_options: Vec<String>,
}

/// `PATCH /v1/networks/{network}/endpoints/{endpoint}`: changes of an endpoint of this node. Missing fields keep their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct UpdateEndpoint {
    /// All labels of its container. Only those for services and the policy, and those with the prefixes of the network, are stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<ContainerLabels>,
    /// The result of its health check. An unhealthy endpoint gets no new connections of services.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub healthy: Option<bool>,
    /// Whether it gets no new connections, whatever its health is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub draining: Option<bool>,
}
