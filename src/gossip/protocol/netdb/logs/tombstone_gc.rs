//! Garbage collection of tombstones. The floor of a log is the number up to which its tombstones have been removed.
//!
//! A member whose root hash equals this node's has all log entries; other members are asked for their progress. The
//! owner removes a tombstone when every member of the network has it, or after `floor_after`. In the second case a
//! member that was away longer needs a snapshot.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::LogId;
use crate::model::{Instant, NetworkId, NodeId};

/// Limit of own deletes that are remembered with their time. Tombstones of further deletes are removed only when
/// every member has them.
const DELETES_MAX: usize = 1 << 20;

/// Acknowledged progress of other members in this node's logs.
#[derive(Default, Debug)]
pub(crate) struct AckTracker {
    /// The highest entry number that each member has acknowledged.
    progress: BTreeMap<(NetworkId, NodeId), u64>,
    /// This node's deletes, oldest first.
    deletes: VecDeque<(Instant, LogId, u64)>,
}

impl AckTracker {
    pub(crate) fn record_delete(&mut self, now: Instant, log: LogId, seq: u64) {
        if self.deletes.len() < DELETES_MAX {
            self.deletes.push_back((now, log, seq));
        }
    }

    /// Forgets the deletes that are older than `age`. Returns the newest of them for each log.
    pub(crate) fn expire_deletes(&mut self, now: Instant, age: Duration) -> BTreeMap<LogId, u64> {
        let mut newest = BTreeMap::new();
        while let Some((_, log, seq)) = self.deletes.pop_front_if(|(at, ..)| *at + age <= now) {
            newest.insert(log, seq);
        }
        newest
    }

    pub(crate) fn record_progress(&mut self, network: NetworkId, node: NodeId, prefix: u64) {
        let known = self.progress.entry((network, node)).or_default();
        *known = prefix.max(*known);
    }

    /// Returns the highest entry number that a member has acknowledged.
    pub(crate) fn progress(&self, network: NetworkId, node: NodeId) -> u64 {
        self.progress.get(&(network, node)).copied().unwrap_or(0)
    }

    pub(crate) fn forget_node(&mut self, node: NodeId) {
        self.progress.retain(|(_, member), _| *member != node);
    }

    /// Resets the progress of a member that has detached from a network or attached to it again, because it has
    /// discarded the entries.
    pub(crate) fn forget_member(&mut self, network: NetworkId, node: NodeId) {
        self.progress.remove(&(network, node));
    }

    pub(crate) fn forget_network(&mut self, network: NetworkId) {
        self.progress.retain(|(of, _), _| *of != network);
        self.deletes.retain(|(_, log, _)| log.network != network);
    }
}
