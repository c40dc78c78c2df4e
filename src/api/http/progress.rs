//! JSON types of progress: synchronisation of a network on a node, and replication of changes to the members.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::types::Endpoint;
use crate::core::model::{Generation, Name, NetworkId, NodeId};

pub use crate::{controller::ListedNetwork, core::netdb::SyncState};

/// Number of attached networks by progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct SyncCounts {
    /// Syncing.
    pub syncing: u64,
    /// Synced.
    pub synced: u64,
    /// Degraded.
    pub degraded: u64,
}

/// Query of requests that can wait: `?wait_ms=10000`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WaitQuery {
    /// Maximum waiting time in milliseconds.
    #[serde(default)]
    pub wait_ms: Option<u64>,
}

/// `POST /v1/networks/{network}/applied`: whether all live members have applied the changes that this node had written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Applied {
    /// The network.
    pub network: NetworkId,
    /// The last of these changes.
    pub version: Version,
    /// Whether all live members have applied it.
    pub applied: bool,
    /// Live members that have not confirmed it in time.
    pub lacking: Vec<Lacking>,
}

/// Position in the log of a node.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub struct Version {
    /// Generation: one start of the node's process.
    pub generation: Generation,
    /// Attach epoch: one attachment of the node to the network.
    pub epoch: u64,
    /// Number of the log entry: 1, 2, 3 …; 0 if there is none.
    pub seq: u64,
}

/// A member that may lack a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Lacking {
    /// The node.
    pub node: NodeId,
    /// Name of the node, if known.
    pub name: Option<Name>,
}

/// `POST …/endpoints/{endpoint}/leave`: the endpoint, and the result of the wait if one was requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeftEndpoint {
    /// The endpoint.
    #[serde(flatten)]
    pub endpoint: Endpoint,
    /// Members that have applied the change; only with `wait_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied: Option<Applied>,
}
