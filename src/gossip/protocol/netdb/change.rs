//! Change events for watchers. They describe the difference between visible values, not the message that caused it.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::logs::VisibleChange;
use crate::model::{Hlc, Key, NetworkId, NodeId, TableName, Value};

/// Why an entry is no longer visible.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalReason {
    /// The owner deleted it.
    Removed,
    /// The owner left the network or the cluster.
    OwnerLeft,
    /// The owner is down. The entry becomes visible again when the owner returns.
    OwnerDown,
    /// This node detached from the network.
    Detached,
}

/// What happened to an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryChangeKind {
    /// The entry became visible.
    Created,
    /// The value or the owner of a visible entry changed.
    Updated,
    /// The entry is no longer visible.
    Deleted(RemovalReason),
}

/// One change of a visible entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntryChange {
    /// What happened.
    pub kind: EntryChangeKind,
    /// The network of the entry.
    pub network: NetworkId,
    /// The table of the entry.
    pub table: TableName,
    /// The key of the entry.
    pub key: Key,
    /// The new visible value; `None` after a delete.
    pub value: Option<Value>,
    /// The previous visible value; `None` for a new entry.
    pub previous: Option<Value>,
    /// The owner of the entry.
    pub owner: NodeId,
    /// When the owner wrote the visible value; after a delete, the last visible one.
    pub written: Hlc,
    /// Whether this node wrote the entry.
    pub ours: bool,
}

/// A visible entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EntryView {
    /// The network of the entry.
    pub network: NetworkId,
    /// The table of the entry.
    pub table: TableName,
    /// The key of the entry.
    pub key: Key,
    /// The visible value.
    pub value: Value,
    /// The owner, which wrote it.
    pub owner: NodeId,
    /// When it was written.
    pub written: Hlc,
    /// Whether this node wrote the entry.
    pub ours: bool,
}

/// Capacity that an empty queue keeps.
const CHANGES_KEPT: usize = 64;

/// Changes that have not been polled yet.
#[derive(Debug)]
pub(super) struct ChangeQueue {
    me: NodeId,
    waiting: VecDeque<EntryChange>,
}

impl ChangeQueue {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            waiting: VecDeque::new(),
        }
    }

    /// Returns the next change.
    pub(super) fn pop(&mut self) -> Option<EntryChange> {
        let change = self.waiting.pop_front();
        if change.is_none() {
            // The initial sync of a network can queue very many changes.
            self.waiting.shrink_to(CHANGES_KEPT);
        }
        change
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the changes after the first `count` ones.
    pub(super) fn after(&self, count: usize) -> impl Iterator<Item = &EntryChange> {
        self.waiting.iter().skip(count)
    }

    /// Reserves capacity for `count` changes.
    pub(super) fn reserve(&mut self, count: usize) {
        self.waiting.reserve(count);
    }

    /// Queues change events for differences.
    pub(super) fn report(
        &mut self,
        network: NetworkId,
        differences: impl IntoIterator<Item = VisibleChange>,
        reason: RemovalReason,
    ) {
        for VisibleChange {
            table,
            key,
            before,
            after,
        } in differences
        {
            let (kind, seen) = match (&before, &after) {
                (None, Some(after)) => (EntryChangeKind::Created, after),
                (Some(_), Some(after)) => (EntryChangeKind::Updated, after),
                (Some(before), None) => (EntryChangeKind::Deleted(reason), before),
                (None, None) => continue,
            };
            let (owner, written) = (seen.owner, seen.written);
            self.waiting.push_back(EntryChange {
                kind,
                network,
                table,
                key,
                value: after.map(|seen| seen.value),
                previous: before.map(|seen| seen.value),
                owner,
                written,
                ours: owner == self.me,
            });
        }
    }
}
