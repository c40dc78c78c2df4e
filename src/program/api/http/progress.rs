//! JSON types of progress: synchronisation of a network on a node, and replication of changes to the members.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::types::Endpoint;

pub use weft_controller::{Applied, LaggingMember, ListedNetwork, LogPosition};
pub use weft_core::netdb::SyncState;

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
    /// Maximum waiting time in milliseconds, at most 600000.
    #[serde(default)]
    pub wait_ms: Option<u64>,
}

/// `POST /v1/networks/{network}/applied`: the result of the wait, with the number of nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AppliedOn {
    /// The result.
    #[serde(flatten)]
    pub applied: Applied,
    /// Number of other live members that have applied the changes.
    #[serde(default)]
    pub confirmed: Option<usize>,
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
