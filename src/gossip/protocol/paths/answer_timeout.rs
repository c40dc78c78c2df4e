//! How long a pair waits for an answer before it repeats a message.
//!
//! With fixed intervals, an answer that is only late would count as lost. The search for another path then makes the other node search
//! too, and on a busy host it causes the next late answer, so it would never end.
//!
//! Messages have no numbers, so a round trip is counted from the newest one. An outage therefore does not lengthen it, and the last
//! answer of a series gives the exact time.

use std::time::Duration;

use crate::model::Instant;

/// The timeout on a fast link between idle hosts.
pub(super) const TIMEOUT_MIN: Duration = Duration::from_millis(100);
/// Limit of the timeout, so that a pair that is always slow also replaces a failed path.
const TIMEOUT_MAX: Duration = Duration::from_secs(3);
/// For how long a round trip counts, unless a similar one follows.
const MEMORY: Duration = Duration::from_secs(10);

/// The longest recent round trip of a pair.
#[derive(Debug, Default)]
pub(super) struct AnswerTimeout {
    longest: Duration,
    expires: Instant,
}

impl AnswerTimeout {
    /// Records an answer. `sent_at` is the time of the newest message that it may belong to.
    pub(super) fn record_answer(&mut self, now: Instant, sent_at: Instant) {
        let round_trip = now.saturating_duration_since(sent_at);
        let longest = self.longest(now);
        if round_trip >= longest / 2 {
            self.longest = longest.max(round_trip);
            self.expires = now + MEMORY;
        }
    }

    /// Returns the timeout of a node whose overload slows its failure detection down by this factor.
    pub(super) fn get(&self, now: Instant, slowdown: u32) -> Duration {
        (self.longest(now) * 3 / 2)
            .max(TIMEOUT_MIN * slowdown)
            .min(TIMEOUT_MAX)
    }

    fn longest(&self, now: Instant) -> Duration {
        if now < self.expires {
            self.longest
        } else {
            Duration::ZERO
        }
    }
}
