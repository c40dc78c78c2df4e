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
    /// While all members accept timestamps in the future: the greatest one that an attachment may have kept.
    pub(crate) tolerated: Option<Hlc>,
}

impl WriteClock {
    pub(super) fn new(wall: UnixMillis) -> Self {
        Self {
            latest: Hlc::default().tick(wall),
            offset: 0,
            newest_own: Hlc::default(),
            tolerated: None,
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

    /// Returns the timestamp for the next write.
    pub(super) fn next(&self, wall: UnixMillis) -> Hlc {
        self.latest.tick(self.corrected(wall))
    }

    /// Records a write with the timestamp from [`Self::next`].
    pub(super) fn record_write(&mut self, written: Hlc) {
        self.latest = written;
        self.newest_own = self.newest_own.max(written);
    }

    /// Records a timestamp of another node.
    pub(super) fn observe(&mut self, written: Hlc) {
        self.latest = self.latest.max(written);
    }
}
