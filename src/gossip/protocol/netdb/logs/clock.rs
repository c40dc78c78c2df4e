//! Timestamps of this node's log entries.

use crate::model::{Hlc, UnixMillis};

/// The hybrid logical clock of this node, corrected to the time of the majority.
#[derive(Debug)]
pub(crate) struct WriteClock {
    latest: Hlc,
    /// The time that the cluster agrees on minus the wall clock of this node, in milliseconds.
    pub(crate) offset: i64,
    /// The greatest timestamp of this node's entries.
    pub(crate) newest_own: Hlc,
    /// Whether a member may reject timestamps in the future.
    pub(crate) peers_reject_future: bool,
}

impl WriteClock {
    pub(super) fn new(wall: UnixMillis) -> Self {
        Self {
            latest: Hlc::default().tick(wall),
            offset: 0,
            newest_own: Hlc::default(),
            peers_reject_future: true,
        }
    }

    /// Returns the wall clock, corrected by the known offset.
    pub(crate) fn corrected(&self, wall: UnixMillis) -> UnixMillis {
        UnixMillis(wall.0.saturating_add_signed(self.offset))
    }

    /// Returns the greatest timestamp that this node has written or received.
    pub(super) fn latest(&self) -> Hlc {
        self.latest
    }

    /// Returns the timestamp for a new write.
    pub(crate) fn tick(&mut self, wall: UnixMillis) -> Hlc {
        self.latest = self.latest.tick(self.corrected(wall));
        self.latest
    }

    /// Records a write of this node.
    pub(super) fn record_write(&mut self, written: Hlc) {
        self.observe(written);
        self.newest_own = self.newest_own.max(written);
    }

    /// Records a timestamp of another node.
    pub(super) fn observe(&mut self, written: Hlc) {
        self.latest = self.latest.max(written);
    }
}
