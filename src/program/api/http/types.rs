//! JSON types of the control API, used by both server and client.
//!
//! **Invariant:** fields are added, never renamed or removed. Clients ignore unknown fields.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_core::model::{
    ClusterId, DnsName, EndpointId, Mac, Name, NetworkId, NodeId, Prefix, TableName,
};

use super::encryption::EncryptionStatus;

pub use super::blob::Blob;
pub use super::dataplane::{DataplaneReadiness, DataplaneStatus};
pub use super::drivers::{EndpointDetail, ExplainedEntry, PluginInfo, PluginState};
pub use super::members::{Member, MemberCounts, MemberState};
pub use super::progress::{
    Applied, AppliedOn, LaggingMember, LeftEndpoint, ListedNetwork, LogPosition, SyncCounts,
    SyncState, WaitQuery,
};
pub use super::trust::Certificate;
pub use weft_cluster::{Code, ErrorBody, Failure};
pub use weft_controller::{
    CreateIpam, CreateNetwork, Disk, DockerEngine, DriverInfo as Driver, DriverKind, EndpointState,
    OutdatedNode, Sandbox, Setup, SubnetRequest as CreateSubnet, TableSummary as Table,
    UpdateNetwork, UpdatedNetwork,
};
pub use weft_core::{model::NetworkRecord as Network, netdb::PutMode};
pub use weft_dns::{NameMethod, NamesStatus};
pub use weft_driver::{InterfaceName as Interface, Route, Scope};

/// `GET /v1/status`: state of this node and its view of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    /// The version of the program.
    pub version: String,
    /// The cluster.
    pub cluster: ClusterId,
    /// This node.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// Its address, with the actual port if port 0 was configured.
    pub address: SocketAddr,
    /// Whether its endpoints are restored and it can be used.
    pub ready: bool,
    /// Time since the start, in milliseconds.
    pub uptime_ms: u64,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// State of this node in Raft.
    pub raft: RaftSummary,
    /// Number of members by state.
    pub members: MemberCounts,
    /// Number of networks by the state of their setup on this node.
    pub networks: NetworkCounts,
    /// Number of attached networks by the state of their synchronisation.
    #[serde(default)]
    pub sync: SyncCounts,
    /// Synchronisation of the cluster scope, which contains the lists of networks and members.
    #[serde(default)]
    pub cluster_sync: Option<SyncState>,
    /// Number of endpoints of this node, joined or not.
    pub endpoints: u64,
    /// The disk with its data file.
    #[serde(default)]
    pub disk: Disk,
    /// Its certificate.
    #[serde(default)]
    pub certificate: Option<Certificate>,
    /// Comparison of its clock with those of other members. An older daemon may omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock: Option<ClockStatus>,
    /// Faults of the host or its network that an operator must correct, each with the remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
    /// The data plane of overlay networks. An older daemon may omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dataplane: Option<DataplaneStatus>,
    /// The encryption of container traffic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionStatus>,
    /// The Docker engine of its host, if the integration is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker: Option<DockerEngine>,
    /// The address of its DNS server, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns: Option<SocketAddr>,
    /// How its containers resolve names; missing without a data plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub names: Option<NamesStatus>,
    /// Faults of other nodes, and those that this node tolerates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Counters and gauges of the metrics, without the prefix `weft_`. Renamed metrics have their former names here.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub counters: BTreeMap<String, u64>,
}

/// The key of [`Status::has_allocator`] among the counters. The released struct cannot get a field.
pub(super) const HAS_ALLOCATOR: &str = "has_allocator";

impl Status {
    /// Returns whether the cluster has an allocator. One that was formed from a secret has none, and needs no leader.
    pub fn has_allocator(&self) -> bool {
        self.counters.get(HAS_ALLOCATOR) != Some(&0)
    }

    /// Returns whether the cluster needs a leader, and this node knows none.
    #[doc(hidden)]
    pub fn lacks_leader(&self) -> bool {
        self.has_allocator() && self.leader.is_none()
    }
}

/// Comparison of a node's clock with those of other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct ClockStatus {
    /// How far the clock is ahead of the time on which a majority of the compared nodes agrees, in milliseconds; `null` without
    /// a majority.
    pub ahead_ms: Option<i64>,
    /// Number of other members whose clocks were compared.
    pub compared: u64,
}

/// State of a node in Raft.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct RaftSummary {
    /// `leader`, `follower`, `candidate` or `learner`; `disk_full` while the node does not participate because its disk is full;
    /// `stopped` after Raft has ended.
    pub role: String,
    /// The term.
    pub term: u64,
    /// The voters.
    pub voters: Vec<NodeId>,
    /// The learners, which receive the log before they become voters.
    pub learners: Vec<NodeId>,
    /// Index of the last log entry that this node has applied.
    pub applied: u64,
    /// Index of the last log entry on this node.
    pub last_log: u64,
    /// The condition that the next change of the voters waits for; only on the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<super::cluster::VoterWait>,
}

/// Number of networks by the state of their setup on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct NetworkCounts {
    /// Set up: endpoints can join.
    pub ready: u64,
    /// Not set up by the driver yet.
    pub pending: u64,
    /// Removed from the cluster, and being removed from this node.
    pub removing: u64,
}

/// `GET /v1/networks/{network}`: a network, its endpoints, and its state on this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NetworkDetail {
    /// The network.
    #[serde(flatten)]
    pub network: Network,
    /// Progress of its setup on this node.
    pub setup: Setup,
    /// Progress of receiving its entries; `null` while this node is not attached.
    #[serde(default)]
    pub sync: Option<SyncState>,
    /// The joined endpoints of all nodes, and the other endpoints of this node.
    pub endpoints: Vec<Endpoint>,
    /// State that the driver reports for this network, in its own format.
    pub driver_state: serde_json::Value,
    /// Reason why the network is missing in the Docker engine of this host; `null` if it exists there or there is no engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine_problem: Option<String>,
    /// The encryption on this node, if the network is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionStatus>,
}

/// `POST /v1/networks/{network}/endpoints`: the endpoint to create on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateEndpoint {
    /// Its name, unique among the network's endpoints of this node.
    pub name: Name,
    /// The requested address; `null` for a free one.
    #[serde(default)]
    pub address: Option<IpAddr>,
    /// The requested address of the other family, in a network with IPv4 and IPv6; `null` for a free one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_address: Option<IpAddr>,
    /// The MAC address; `null` for one that follows from the IP address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<Mac>,
    /// Further names in DNS.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<DnsName>,
    /// The id, if the caller derives it from an id of its own; `null` for a random one. If another endpoint of this node has the
    /// requested name, an endpoint with a given id is created all the same: it is named by its id, and `name` becomes an alias.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<EndpointId>,
}

impl CreateEndpoint {
    /// Returns a request for an endpoint with free addresses.
    pub fn new(name: Name) -> Self {
        Self {
            name,
            address: None,
            second_address: None,
            mac: None,
            aliases: Vec::new(),
            id: None,
        }
    }
}

/// An endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Endpoint {
    /// The endpoint.
    pub id: EndpointId,
    /// Its name.
    pub name: Name,
    /// Its network.
    pub network: NetworkId,
    /// The name of its network.
    pub network_name: Option<Name>,
    /// The node on which it runs.
    pub node: NodeId,
    /// The name of that node.
    pub node_name: Option<Name>,
    /// Its address with the subnet's prefix length.
    pub address: Option<Prefix>,
    /// Its address of the other family, in a network with IPv4 and IPv6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second_address: Option<Prefix>,
    /// Its MAC address.
    pub mac: Mac,
    /// State of the endpoint.
    pub state: EndpointState,
    /// Configuration of its interface in a sandbox; only in the response to a join.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sandbox: Option<Sandbox>,
}

/// Query of `POST …/join`: the sandbox to move the interface into.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinQuery {
    /// Path of the network namespace in the daemon's file system; `null` if the caller moves the interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub netns: Option<String>,
    /// Name of the interface in the sandbox; `null` for the first free of `eth0`, `eth1` ….
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// Whether the sandbox gets no default route through this network. A network of the driver `overlay` leads nowhere else.
    #[serde(default)]
    pub no_default_route: bool,
    /// Name of a TAP device for a virtual machine, instead of `netns`. It is created unless it exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tap: Option<String>,
}

/// An entry of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Entry {
    /// The network.
    pub network: NetworkId,
    /// The table.
    pub table: TableName,
    /// The key.
    pub key: Blob,
    /// The value.
    pub value: Blob,
    /// The node that wrote it.
    pub owner: NodeId,
    /// Time at which its owner wrote it, in milliseconds since 1970; 0 if a release before 0.5.0 stored it.
    pub written_ms: u64,
    /// Whether this node wrote it.
    pub ours: bool,
}

/// `PUT …/entries?key=`: the value to write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PutEntry {
    /// The value.
    pub value: Blob,
    /// Condition for the write.
    #[serde(default)]
    pub mode: PutMode,
}

/// `POST …/entries`: entries of one table, of which all or none are written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PutEntries {
    /// At most 1,000. Of several values for a key, the last one counts.
    pub entries: Vec<KeyValue>,
    /// Condition for each key.
    #[serde(default)]
    pub mode: PutMode,
    /// Remove each entry unless it is written again within this many milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// Remove the entries when this endpoint leaves: the name or id of one that has joined on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Take the keys from any owner. This node deletes each entry when it shows a later one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub claim: bool,
}

impl PutEntries {
    /// Creates a request for permanent entries, from keys and values.
    pub fn new(entries: impl IntoIterator<Item = (Blob, Blob)>) -> Self {
        let entries = entries
            .into_iter()
            .map(|(key, value)| KeyValue { key, value });
        Self {
            entries: entries.collect(),
            ..Self::default()
        }
    }
}

/// An entry to write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct KeyValue {
    /// The key.
    pub key: Blob,
    /// The value.
    pub value: Blob,
}

/// Encoding of a key or prefix in a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub enum Encoding {
    /// Text.
    #[default]
    #[serde(rename = "utf-8", alias = "utf8", alias = "text")]
    Utf8,
    /// Base64 (RFC 4648 §4, with padding).
    #[serde(rename = "base64")]
    Base64,
}

/// Query for one key: `?key=…&encoding=utf-8|base64`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeyQuery {
    /// The key.
    pub key: String,
    /// Encoding of the key.
    #[serde(default)]
    pub encoding: Encoding,
}

/// The query of `GET /v1/watch`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WatchQuery {
    /// The network, by name or id.
    pub network: String,
    /// Only this table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table: Option<TableName>,
    /// Only keys with this prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// Encoding of the prefix.
    #[serde(default)]
    pub encoding: Encoding,
    /// Resume after this revision instead of listing the entries, if the history still contains it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u64>,
}

/// An event of `GET /v1/watch`: first the existing entries, then `synced`, then changes and sync states.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum WatchEvent {
    /// An entry that existed when the watch began.
    Entry(Entry),
    /// Ends the list of existing entries, or begins a resumed watch. Changes follow.
    Synced {
        /// Revision of the last change that the list contains.
        revision: u64,
    },
    /// A change of an entry.
    Change(Change),
    /// Progress of receiving the network's entries on this node: at the start of the watch, and after each change. All earlier
    /// events have been sent.
    State {
        /// The network.
        network: NetworkId,
        /// The progress; `null` if this node is not attached.
        sync: Option<SyncState>,
    },
    /// The node cannot continue from the client's revision. All entries follow again and replace the earlier ones.
    Lagged,
}

/// Kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// The entry is new.
    Created,
    /// The entry has a new value or a new owner.
    Updated,
    /// The owner removed the entry.
    Removed,
    /// The owner left the cluster or the network.
    OwnerLeft,
    /// The owner is down. The entry returns with the owner.
    OwnerDown,
    /// This node has left the network.
    Detached,
}

impl ChangeKind {
    /// Returns whether the entry no longer exists.
    pub fn is_gone(self) -> bool {
        match self {
            Self::Created | Self::Updated => false,
            Self::Removed | Self::OwnerLeft | Self::OwnerDown | Self::Detached => true,
        }
    }

    /// Returns the value in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Updated => "updated",
            Self::Removed => "removed",
            Self::OwnerLeft => "owner_left",
            Self::OwnerDown => "owner_down",
            Self::Detached => "detached",
        }
    }
}

/// A change of an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Change {
    /// Position in this node's history. A later watch can resume after it.
    pub revision: u64,
    /// Kind of the change.
    pub kind: ChangeKind,
    /// The network.
    pub network: NetworkId,
    /// The table.
    pub table: TableName,
    /// The key.
    pub key: Blob,
    /// The new value; `null` if the entry no longer exists.
    pub value: Option<Blob>,
    /// The previous value; `null` if the entry is new.
    pub previous: Option<Blob>,
    /// The node that wrote it.
    pub owner: NodeId,
    /// Time at which its owner wrote it, in milliseconds since 1970; 0 if a release before 0.5.0 stored it.
    pub written_ms: u64,
    /// Whether this node wrote it.
    pub ours: bool,
}

/// Response to `GET` and `POST /v1/token`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Token {
    /// The join token.
    pub token: String,
}

/// `POST /v1/token`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateToken {
    /// Whether to replace the token. The old one is rejected from then on.
    #[serde(default)]
    pub rotate: bool,
}

/// `POST /v1/leave`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Leave {
    /// Leave even if this is the last member, or the cluster cannot confirm the removal now.
    #[serde(default)]
    pub force: bool,
}

/// Response to `POST /v1/leave`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Left {
    /// The cluster that was left.
    pub cluster: ClusterId,
    /// The node that left.
    pub node: NodeId,
    /// Number of remaining members.
    pub remaining: u64,
    /// Whether the node is still in the member list, because no leader confirmed its removal.
    #[serde(default)]
    pub name_in_use: bool,
}
