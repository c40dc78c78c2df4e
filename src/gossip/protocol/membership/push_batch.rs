//! Combines the pushed updates of a large cluster. The first one after a quiet time is sent at once; those that follow share datagrams.

use std::{collections::BTreeMap, time::Duration};

use super::MemberUpdate;
use crate::model::{Instant, NodeId};

/// The updates that wait for the next push, at most one for each member.
#[derive(Debug, Default)]
pub(super) struct PushBatch {
    updates: BTreeMap<NodeId, MemberUpdate>,
    /// The earliest time of the next push.
    next: Instant,
}

impl PushBatch {
    /// Adds updates. Each replaces an earlier one about the same member.
    pub(super) fn add(&mut self, updates: &[MemberUpdate]) {
        let by_node = updates.iter().map(|update| (update.identity.node, *update));
        self.updates.extend(by_node);
    }

    /// Returns the updates to push now. The next push follows `every` later at the earliest.
    pub(super) fn take(&mut self, now: Instant, every: Duration) -> Vec<MemberUpdate> {
        if self.poll_timeout().is_none_or(|next| next > now) {
            return Vec::new();
        }
        self.next = now + every;
        std::mem::take(&mut self.updates).into_values().collect()
    }

    /// Returns when waiting updates are due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        (!self.updates.is_empty()).then_some(self.next)
    }
}
