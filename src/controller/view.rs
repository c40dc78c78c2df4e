//! Input and output types of the controller. The control API serves those with a JSON format unchanged: their fields are added, never
//! renamed or removed. It converts the others to its own types.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{CertificateView, Faults};
use crate::{
    core::{
        ipam::Utilisation,
        model::{
            ClusterId, DnsName, EndpointId, EndpointRecord, Labels, Mac, Name, NetworkId,
            NetworkRecord, NodeId, Prefix, TableName,
        },
        netdb::{EntryView, SyncState, WriteId},
    },
    driver::{
        Allocation, Capability, DataplaneHealth, DataplaneView, Decoded, EncryptionView,
        InterfaceName, IpamCapability, Route, SandboxPlace,
    },
    raft::RaftStatus,
    runtime::NodeStatus,
};

/// Request for a new network.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NetworkRequest {
    /// Its name, unique in the cluster.
    pub name: Name,
    /// The driver, for example `overlay`.
    pub driver: Name,
    /// Options for the driver.
    pub options: BTreeMap<String, String>,
    /// The requested subnets. If empty, the driver gets the subnets that it needs from the default pools.
    pub subnets: Vec<SubnetRequest>,
    /// Whether the network needs an IPv6 subnet.
    pub ipv6: bool,
}

/// An IPAM driver that allocates a network's pools and addresses instead of the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IpamRequest {
    /// The IPAM driver.
    pub driver: Name,
    /// Options for the IPAM driver.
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

/// Address usage of a subnet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolView {
    /// The network.
    pub network: NetworkRecord,
    /// The subnet.
    pub subnet: Prefix,
    /// The number of addresses of endpoints, and the capacity.
    pub in_use: Utilisation,
    /// Number of addresses that are leased to nodes.
    pub leased: u128,
    /// Number of addresses that this host's engine has reserved: for its containers, and for containers that it has not created yet
    /// or has not released.
    pub held: usize,
    /// Each leased block, its node, and its address usage.
    pub blocks: Vec<(Prefix, NodeId, Utilisation)>,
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

/// Result of a barrier.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppliedView {
    /// The network.
    pub network: NetworkId,
    /// The newest change of this node that the barrier includes.
    pub version: WriteId,
    /// Live members that may not have applied it, with their names if known. Empty if all have.
    pub lacking: Vec<(NodeId, Option<Name>)>,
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

/// Request of a container engine for an endpoint. The engine has reserved the address before, and releases it itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EngineEndpoint {
    /// Its id, which is derived from the engine's id.
    pub id: EndpointId,
    /// A temporary name, until the engine reports the container's name.
    pub name: Name,
    /// Its reserved addresses, at most one for each family.
    pub addresses: Vec<IpAddr>,
    /// The MAC address; `None` for any.
    pub mac: Option<Mac>,
}

/// An address that an engine has reserved.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReservedAddress {
    /// The network.
    pub network: NetworkId,
    /// The address.
    pub address: IpAddr,
    /// The endpoint of this node that uses it.
    pub endpoint: Option<EndpointId>,
}

/// A table of a network.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct TableView {
    /// The table.
    pub table: TableName,
    /// Number of visible entries.
    pub entries: usize,
}

/// Summary of a node's state.
#[derive(Clone, Debug)]
pub struct StatusView {
    /// The node.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// The cluster.
    pub cluster: ClusterId,
    /// The version of the program.
    pub version: &'static str,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// This node's Raft state.
    pub raft: RaftStatus,
    /// Counters, members and queues.
    pub runtime: NodeStatus,
    /// The networks and their state on this node.
    pub networks: BTreeMap<NetworkId, Setup>,
    /// Number of endpoints of this node.
    pub endpoints: usize,
    /// Number of pending removals of table entries.
    pub removals: usize,
    /// The disk with the data file.
    pub disk: DiskView,
    /// Its certificate.
    pub certificate: CertificateView,
    /// The data plane of overlay networks; `None` without the overlay driver.
    pub dataplane: Option<DataplaneHealth>,
    /// The encryption of container traffic.
    pub encryption: Option<EncryptionView>,
    /// Faults that affect some containers, although the data plane works.
    pub dataplane_warnings: Vec<String>,
    /// The networks' names.
    pub network_names: BTreeMap<NetworkId, Name>,
    /// The container engine of this host, if this node serves one.
    pub engine: Option<EngineView>,
    /// Why networks are missing in that engine, by network name.
    pub engine_problems: BTreeMap<Name, String>,
    /// Other faults that this node has found.
    pub faults: Faults,
}

/// The disk with a node's data file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskView {
    /// The file.
    pub file: PathBuf,
    /// Whether the disk is too full to write.
    pub full: bool,
}

/// The container engine of this node's host.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EngineView {
    /// Its version; `None` if the engine is not running.
    pub version: Option<String>,
    /// A warning if Weft was not tested with this version.
    pub untested: Option<String>,
    /// A conflict of its swarm with Weft's networks.
    pub swarm_conflict: Option<String>,
    /// A warning with a solution if the DNS queries of containers are dropped.
    pub dns_blocked: Option<String>,
}

/// A member, with the data that it publishes.
#[derive(Clone, Debug)]
pub struct MemberView {
    /// Its state in the failure detector.
    pub member: crate::runtime::MemberView,
    /// Its name; `None` until its record arrives.
    pub name: Option<Name>,
    /// The version of its program.
    pub version: Option<String>,
    /// Its labels, set by its operator.
    pub labels: Labels,
    /// Its optional features.
    pub capabilities: Vec<Name>,
    /// Whether it is the leader.
    pub leads: bool,
    /// Whether it is a voter, as far as this node knows.
    pub votes: bool,
    /// Its last state change.
    pub last: Option<super::TransitionView>,
}

/// A driver of this node, of any kind.
#[derive(Clone, PartialEq, Debug)]
pub struct DriverView {
    /// The name under which it is registered.
    pub name: Name,
    /// The address of its process; `None` for a built-in driver.
    pub address: Option<String>,
    /// Whether it still has its state; `false` after a restart.
    pub is_alive: bool,
    /// Its features.
    pub capability: DriverCapability,
    /// The networks that use it.
    pub networks: Vec<Name>,
    /// Its own description of its state.
    pub state: serde_json::Value,
}

/// Features of a driver, by kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DriverCapability {
    /// It connects endpoints of networks.
    Network(Capability),
    /// It allocates pools and addresses, with these requirements.
    Ipam(IpamCapability),
    /// It allocates cluster-wide resources of networks.
    Allocator {
        /// Resources that the leader allocates without calling it.
        agreed: Allocation,
        /// Whether the leader's node calls it.
        is_asked: bool,
    },
}

/// A plugin of this host, in use or not.
pub type PluginView = crate::driver::PluginListed;

/// An endpoint with details from all sources.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndpointDetail {
    /// The endpoint.
    pub view: EndpointView,
    /// The driver of its network.
    pub driver: Name,
    /// Its table entries, as seen by this node.
    pub entries: Vec<EntryDetail>,
    /// Members that may not have applied this node's changes; `None` for an endpoint of another node.
    pub applied: Option<AppliedView>,
    /// Its desired and actual kernel state on this node; `None` if the driver does not report it.
    pub dataplane: Option<(NetworkRecord, DataplaneView)>,
}

/// A table entry with the driver's description.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntryDetail {
    /// The entry.
    pub entry: EntryView,
    /// The decoded content; `None` if the driver does not decode it.
    pub explained: Option<Decoded>,
}
