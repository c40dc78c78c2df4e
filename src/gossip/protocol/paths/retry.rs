//! The repetition of a message that has no answer yet.

use std::time::Duration;

use crate::model::Instant;

/// The interval is this share of the time that has passed, so a short failure ends soon, and a long one costs little.
const SHARE_OF_WAIT: u32 = 6;

#[derive(Clone, Copy, Debug)]
pub(super) struct RetryTimer {
    since: Instant,
    next: Instant,
    count: u32,
}

impl RetryTimer {
    /// Creates a timer that is first due at this time.
    pub(super) fn new(at: Instant) -> Self {
        Self {
            since: at,
            next: at,
            count: 0,
        }
    }

    /// Returns whether the message is due, and then schedules the next one.
    pub(super) fn poll(&mut self, now: Instant, shortest: Duration, longest: Duration) -> bool {
        let is_due = self.next <= now;
        if is_due {
            if self.count == 0 {
                self.since = now;
            }
            self.count = self.count.saturating_add(1);
            self.next = now
                + (self.waited(now) / SHARE_OF_WAIT)
                    .max(shortest)
                    .min(longest);
        }
        is_due
    }

    /// Makes the next message due now.
    pub(super) fn hurry(&mut self, now: Instant) {
        self.next = self.next.min(now);
    }

    pub(super) fn next(&self) -> Instant {
        self.next
    }

    /// Returns the number of messages without an answer.
    pub(super) fn count(&self) -> u32 {
        self.count
    }

    /// Returns the time since the first of them.
    pub(super) fn waited(&self, now: Instant) -> Duration {
        if self.count == 0 {
            return Duration::ZERO;
        }
        now.saturating_duration_since(self.since)
    }
}
