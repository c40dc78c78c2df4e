//! Detects that this node waits for a processor, by the delay of its timers.
//!
//! The timeouts of the database are a few milliseconds. On an overloaded host they expire without packet loss, and each repetition
//! adds load. So an overloaded node waits longer, combines more in each datagram, and asks one member at a time.

use std::time::Duration;

use crate::model::Instant;

/// Average delay from which the node counts as overloaded. Timers of an idle host are about a millisecond late.
const OVERLOAD: Duration = Duration::from_millis(6);
/// The same with packet loss. Then the repetitions are needed, and they cause short bursts of load themselves.
const OVERLOAD_WITH_LOSS: Duration = Duration::from_millis(30);
/// For how long timers must be late. One write to all nodes can occupy a shared processor for a shorter time.
const LATE_FOR: Duration = Duration::from_millis(250);
/// Interval of measurements meanwhile. Without them, timers that only expire during such writes would always be late.
const MEASURE_EVERY: Duration = Duration::from_millis(50);
/// How long overload lasts after that, and the lowest delay that is assumed meanwhile. Otherwise it would end as soon as the measures
/// against it work, and return with the load that they have saved.
const HOLD: Duration = Duration::from_millis(1_500);
const DELAY_MIN: Duration = Duration::from_millis(40);
/// Limit of the average, so that entries still spread on a host that is always overloaded.
const DELAY_MAX: Duration = Duration::from_millis(250);

/// A moving average of the delay of timers.
#[derive(Debug, Default)]
pub(crate) struct TimerDelay {
    average: Duration,
    last_wake: Instant,
    /// Since when the average shows overload.
    late_since: Option<Instant>,
    overloaded_until: Instant,
}

impl TimerDelay {
    /// Records that the timer for `deadline` has expired now.
    pub(crate) fn record(&mut self, now: Instant, deadline: Instant, is_lossy: bool) {
        let late = now.saturating_duration_since(deadline.max(self.last_wake));
        self.last_wake = now;
        // A single pause is no overload, however long it is.
        let late = late.min(2 * self.average + OVERLOAD);
        self.average = ((self.average + late) / 2).min(DELAY_MAX);
        let threshold = match is_lossy {
            true => OVERLOAD_WITH_LOSS,
            false => OVERLOAD,
        };
        if self.average < threshold {
            self.late_since = None;
            return;
        }
        let is_lasting = *self.late_since.get_or_insert(deadline) + LATE_FOR <= now;
        if (is_lasting && late >= threshold) || now < self.overloaded_until {
            self.overloaded_until = now + HOLD;
        }
    }

    /// Returns the time of the next measurement, while it is unclear whether late timers mean overload.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let is_unclear = self.late_since.is_some() && self.get().is_zero();
        is_unclear.then_some(self.last_wake + MEASURE_EVERY)
    }

    /// Returns the average delay; zero without overload.
    pub(crate) fn get(&self) -> Duration {
        match self.last_wake < self.overloaded_until {
            true => self.average.max(DELAY_MIN),
            false => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_delays_are_overload_and_it_ends_with_them() {
        let (mut delay, mut now) = (TimerDelay::default(), Instant::default());
        let mut wake = |late: u64| {
            let deadline = now + Duration::from_millis(600);
            now = deadline + Duration::from_millis(late);
            delay.record(now, deadline, false);
            !delay.get().is_zero()
        };

        let after_pause = [60_000, 1, 1].map(&mut wake);
        let overloaded = [80, 80, 80].map(&mut wake);
        let afterwards = [1; 8].map(&mut wake);

        assert_eq!(after_pause, [false; 3]);
        assert_eq!((overloaded[0], overloaded[2]), (false, true));
        assert_eq!((afterwards[0], afterwards[7]), (true, false));
    }

    #[test]
    fn short_bursts_of_load_are_no_overload() {
        let mut delay = TimerDelay::default();
        let at = |millis: u64| Instant::from_start(Duration::from_millis(millis));

        for burst in (0..3_000).step_by(300) {
            while let Some(due) = delay.poll_timeout().filter(|due| *due < at(burst)) {
                delay.record(due, due, false);
            }
            for deadline in [burst, burst + 20, burst + 40] {
                delay.record(at(deadline + 15), at(deadline), false);
                assert_eq!(delay.get(), Duration::ZERO);
            }
        }
    }
}
