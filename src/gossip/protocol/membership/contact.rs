//! When other members last answered, and the attempts to reach them.

use std::time::Duration;

use super::table::MemberTable;
use crate::model::Instant;

/// After this many unanswered announcements the interval doubles, up to eightfold. Before that, a node that was
/// isolated is found soon after the network recovers; nodes that never knew it cannot contact it.
const RETRIES_PER_INTERVAL: u32 = 60;

/// The contact of this node to the other members.
#[derive(Debug)]
pub(super) struct Contact {
    /// When the last datagram or stream reply arrived.
    last_answer: Instant,
    /// Whether any node has answered since the last time that no member was alive.
    has_answer: bool,
    /// Number of unanswered announcements; `None` while no retry is scheduled.
    retries: Option<u32>,
    /// When a member failed last; `None` if that is long ago.
    last_failure: Option<Instant>,
}

impl Contact {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            last_answer: now,
            has_answer: false,
            retries: None,
            last_failure: None,
        }
    }

    /// Records a membership record or a stream reply.
    pub(super) fn record_answer(&mut self, now: Instant) {
        (self.has_answer, self.last_answer) = (true, now);
    }

    /// Records a datagram that may have no membership record.
    pub(super) fn record_datagram(&mut self, now: Instant) {
        self.last_answer = now;
    }

    /// Returns whether any node has answered since the last time that no member was alive.
    pub(super) fn has_answer(&self) -> bool {
        self.has_answer
    }

    /// Returns how long no node has answered.
    pub(super) fn silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.last_answer)
    }

    /// Returns whether the first retry of an announcement must be scheduled: no member answers, but some are known.
    pub(super) fn start_retries(&mut self, table: &MemberTable) -> bool {
        if table.alive_count() == 0 {
            self.has_answer = false;
        }
        let must = !self.has_answer && self.retries.is_none() && table.len() > 0;
        if must {
            self.retries = Some(0);
        }
        must
    }

    /// Counts a retry. Returns `false` if a member has answered; the retries end then.
    pub(super) fn continue_retries(&mut self, table: &MemberTable) -> bool {
        let is_alone = !self.has_answer || table.alive_count() == 0;
        self.retries = is_alone.then(|| self.retries.unwrap_or(0).saturating_add(1));
        is_alone
    }

    /// Returns the delay until the next retry, without jitter.
    pub(super) fn retry_delay(&self, interval: Duration) -> Duration {
        let retries = self.retries.unwrap_or(0);
        interval * (1 << (retries / RETRIES_PER_INTERVAL).min(3))
    }

    /// Records that a member failed. Returns whether no other has failed recently.
    pub(super) fn record_failure(&mut self, now: Instant) -> bool {
        self.last_failure.replace(now).is_none()
    }

    /// Returns whether a member has failed since the given time.
    pub(super) fn has_failure_since(&mut self, since: Instant) -> bool {
        self.last_failure = self.last_failure.filter(|last| *last >= since);
        self.last_failure.is_some()
    }
}
