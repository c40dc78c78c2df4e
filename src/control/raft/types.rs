//! The types of openraft, instantiated for Weft.

use std::io::Cursor;

use openraft::EmptyNode;

use crate::{
    core::allocator::{ActionResult, AllocatorError, Proposal},
    runtime::RaftRuntime,
};

/// Result of applying an entry. Blank entries and membership changes give `Done`.
pub(super) type ApplyResult = Result<ActionResult, AllocatorError>;

openraft::declare_raft_types!(
    /// The log contains the allocator's commands. Nodes are identified by id; the transport finds their addresses.
    pub(super) RaftTypes:
        D = Proposal,
        R = ApplyResult,
        NodeId = u64,
        Node = EmptyNode,
        AsyncRuntime = RaftRuntime,
);

pub(super) type Entry = openraft::Entry<RaftTypes>;
pub(super) type LogId = openraft::LogId<u64>;
pub(super) type Vote = openraft::Vote<u64>;
pub(super) type StoredMembership = openraft::StoredMembership<u64, EmptyNode>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<u64, EmptyNode>;
pub(super) type StorageError = openraft::StorageError<u64>;
pub(super) type StorageIOError = openraft::StorageIOError<u64>;
