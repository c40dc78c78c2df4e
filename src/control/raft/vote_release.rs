//! Release of a vote: a voter that is about to leave the cluster gives its vote to another node first.
//!
//! The other nodes ignore a node as soon as it is removed from the cluster. If its vote were still needed for a majority then, the
//! cluster could not elect a leader or change its voters any more. Therefore the vote is released while the node is a member.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

/// Time after the last request until a node may be a voter again; longer than it needs to remove its endpoints and leave.
const EXPIRY: Duration = Duration::from_mins(1);

/// The nodes that release their votes, each with the time of its last request.
#[derive(Clone, Debug, Default)]
pub(super) struct ReleasedVotes(BTreeMap<u64, Instant>);

impl ReleasedVotes {
    /// Returns whether a node releases its vote.
    pub(super) fn contains(&self, node: u64, now: Instant) -> bool {
        let asked = self.0.get(&node);
        asked.is_some_and(|asked| now.saturating_duration_since(*asked) < EXPIRY)
    }

    /// Adds a node; returns whether it is new.
    pub(super) fn add(&mut self, node: u64, now: Instant) -> bool {
        let is_new = !self.contains(node, now);
        self.0
            .retain(|_, asked| now.saturating_duration_since(*asked) < EXPIRY);
        self.0.insert(node, now);
        is_new
    }
}
