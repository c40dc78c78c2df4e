//! Errors of writes to the network database.

use crate::model::{LimitError, NetworkId, NodeId};

/// Error of a put or a delete. No state was changed, so the caller may retry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// A create found a visible entry. Update it, or choose another key.
    #[error("the key already has an entry of node {owner}; choose another key")]
    AlreadyExists {
        /// The owner of the visible entry.
        owner: NodeId,
    },
    /// The key has no visible entry to update or delete.
    #[error("no entry with this key")]
    NotFound,
    /// This node is not attached to the network.
    #[error("this node is not attached to network {0}; attach it first")]
    NotAttached(NetworkId),
    /// Only the owner may change an entry.
    #[error("the entry belongs to node {owner}; change it on that node")]
    NotOwner {
        /// The owner of the entry.
        owner: NodeId,
    },
    /// The key, the value or the table name exceeds its limit.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// The limit of tables or log entries is reached. Delete entries, or retry after tombstones have been removed.
    #[error("the limit of tables or log entries is reached; delete entries or retry later")]
    Backpressure,
}
