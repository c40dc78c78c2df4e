//! Time as an argument: a monotonic instant for deadlines, wall-clock milliseconds for the hybrid logical clock.

use std::{
    fmt,
    ops::{Add, AddAssign},
    time::Duration,
};

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// A time on the monotonic clock, in nanoseconds since its start. Provided by `runtime::clock` or the simulator.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Instant(u64);

impl Instant {
    /// Returns the instant `since_start` after the start of the clock.
    pub fn from_start(since_start: Duration) -> Self {
        Self(u64::try_from(since_start.as_nanos()).unwrap_or(u64::MAX))
    }

    /// Returns the time since the start of the clock.
    pub fn since_start(self) -> Duration {
        Duration::from_nanos(self.0)
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later.
    pub fn saturating_duration_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(
            self.0
                .saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)),
        )
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

/// Unix time in milliseconds. The wall clock can jump: only [`Hlc`] and reports use it.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Default,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
#[serde(transparent)]
pub struct UnixMillis(pub u64);

/// The current time of both clocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Now {
    /// The monotonic clock, used for all deadlines.
    pub instant: Instant,
    /// The wall clock.
    pub wall: UnixMillis,
}

/// A hybrid logical clock timestamp: 48 bits of wall-clock milliseconds, 16 bits of counter.
///
/// It selects the visible entry if two nodes own the same key, and measures propagation delays. It has no other use. Source:
/// Kulkarni et al., "Logical Physical Clocks" (2014).
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Encode,
    Decode,
    Serialize,
    Deserialize,
)]
#[serde(transparent)]
pub struct Hlc(pub u64);

impl Hlc {
    /// Maximum lead over the wall clock. Release 0.1.0 rejects timestamps with a larger lead, so their author writes the
    /// entries again.
    pub const DRIFT_MAX: Duration = Duration::from_secs(60);

    /// Returns the next timestamp: at least the wall clock, and later than `self`, unless `self` is from a wrong clock: more
    /// than half of [`Self::DRIFT_MAX`] ahead. So a wrong clock has no lasting effect after it is corrected.
    pub fn tick(self, wall: UnixMillis) -> Self {
        let now = Self(wall.0.min(u64::MAX >> 16) << 16);
        if self.lead(wall) > Self::DRIFT_MAX / 2 {
            return now;
        }
        now.max(Self(self.0.saturating_add(1)))
    }

    /// Returns whether this timestamp is more than [`Self::DRIFT_MAX`] ahead of `wall`: the clock of its author, or the
    /// one that shows `wall`, is wrong.
    pub fn is_too_far_ahead(self, wall: UnixMillis) -> bool {
        self.lead(wall) > Self::DRIFT_MAX
    }

    fn lead(self, wall: UnixMillis) -> Duration {
        Duration::from_millis(self.wall().0.saturating_sub(wall.0))
    }

    /// Returns the wall-clock part.
    pub fn wall(self) -> UnixMillis {
        UnixMillis(self.0 >> 16)
    }
}

impl fmt::Debug for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Hlc({}.{})", self.0 >> 16, self.0 & 0xffff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamp_increases_when_the_clock_steps_back() {
        let first = Hlc::default().tick(UnixMillis(1_000));

        let second = first.tick(UnixMillis(500));

        assert!(second > first);
        assert_eq!(second.wall(), UnixMillis(1_000));
    }

    #[test]
    fn timestamp_of_a_wrong_clock_does_not_invalidate_the_next_one() {
        let wall = UnixMillis(1_000_000);
        for wrong in [UnixMillis(1_059_999), UnixMillis(9_000_000)] {
            let read = Hlc::default().tick(wrong);

            let next = read.tick(wall);

            assert!(!next.is_too_far_ahead(UnixMillis(wall.0 - 10_000)));
            assert!(next.wall() >= wall);
        }
    }

    #[test]
    fn timestamp_more_than_a_minute_ahead_is_from_a_wrong_clock() {
        let wall = UnixMillis(1_000_000);

        assert!(
            !Hlc::default()
                .tick(UnixMillis(1_060_000))
                .is_too_far_ahead(wall)
        );
        assert!(
            Hlc::default()
                .tick(UnixMillis(1_060_001))
                .is_too_far_ahead(wall)
        );
    }
}
