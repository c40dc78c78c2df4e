//! The offset between the monotonic clocks of two nodes, with its uncertainty.
//!
//! A node reads its clock after the request for it was sent, and before the answer is received. So each exchange gives an
//! interval that contains the offset (Cristian, "Probabilistic clock synchronization", 1989), and so does the intersection
//! of all. One fast request and one fast answer are enough, also if the others were retransmitted.

/// Assumed limit of the difference between the rates of two clocks. An interval widens at this rate.
const DRIFT: f64 = 50e-6;

/// An interval that contains the other clock minus this node's clock, when the other one shows `at`. In microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct OffsetBounds {
    at: f64,
    low: f64,
    high: f64,
}

impl OffsetBounds {
    /// Returns the result of one exchange.
    pub(super) fn of_exchange(sent: u64, theirs: u64, received: u64) -> Self {
        let at = theirs as f64;
        Self {
            at,
            low: at - received as f64,
            high: at - sent as f64,
        }
    }

    /// Returns the intersection with a later result, at its time.
    pub(super) fn refine(self, later: Self) -> Self {
        self.intersect(later, later.at)
    }

    /// Returns half of the width. If the clocks drift more than assumed, the bounds cross and this is half of the gap.
    pub(super) fn uncertainty(self) -> f64 {
        (self.high - self.low).abs() / 2.0
    }

    /// Returns the middle of the interval; zero if the clocks may be equal, or differ by less than their `resolution`.
    pub(super) fn measurable_offset(self, resolution: f64) -> f64 {
        let middle = f64::midpoint(self.low, self.high);
        if middle.abs() <= self.uncertainty() + resolution {
            0.0
        } else {
            middle
        }
    }

    fn intersect(self, other: Self, at: f64) -> Self {
        let drift = |bounds: Self| (at - bounds.at).abs() * DRIFT;
        Self {
            at,
            low: (self.low - drift(self)).max(other.low - drift(other)),
            high: (self.high + drift(self)).min(other.high + drift(other)),
        }
    }
}

/// The clock of another node, compared before and after a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemoteClock {
    pub(super) before: OffsetBounds,
    pub(super) after: OffsetBounds,
}

impl RemoteClock {
    /// Converts a time of the other node to this node's clock. Also returns the uncertainty.
    pub(super) fn to_local(self, theirs: u64) -> (f64, f64) {
        let bounds = self.before.intersect(self.after, theirs as f64);
        let offset = f64::midpoint(bounds.low, bounds.high);
        (bounds.at - offset, bounds.uncertainty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_exchange_shows_no_offset_between_equal_clocks() {
        let slow_response = |theirs| OffsetBounds::of_exchange(1_000, theirs, 425_000);

        assert_eq!(slow_response(2_000).measurable_offset(1_000.0), 0.0);
        assert_eq!(slow_response(5_213_000).measurable_offset(1_000.0), 5e6);
    }

    const AHEAD: u64 = 7_000_000;

    #[test]
    fn one_fast_message_in_each_direction_is_enough() {
        let slow_answer = exchange(0, 100, 200_000, 0.0);
        let slow_request = exchange(300_000, 400_000, 100, 0.0);

        let before = slow_answer.refine(slow_request);
        let clock = RemoteClock {
            before,
            after: before,
        };

        let (local, uncertainty) = clock.to_local(AHEAD + 700_000);
        assert!((local - 700_000.0).abs() <= uncertainty);
        assert!(uncertainty < 150.0, "{uncertainty}");
    }

    #[test]
    fn error_of_a_drifting_clock_is_within_the_uncertainty() {
        for drift in [-40e-6, 0.0, 40e-6] {
            let clock = RemoteClock {
                before: exchange(0, 50, 300, drift),
                after: exchange(60_000_000, 300, 50, drift),
            };

            for real in [1_000, 20_000_000, 59_000_000] {
                let (local, uncertainty) = clock.to_local(theirs(real, drift));

                let error = (local - real as f64).abs();
                assert!(error <= uncertainty, "{drift}, {real}: {error}");
                assert!(uncertainty < 2_000.0, "{uncertainty}");
            }
        }
    }

    fn exchange(sent: u64, request: u64, answer: u64, drift: f64) -> OffsetBounds {
        OffsetBounds::of_exchange(sent, theirs(sent + request, drift), sent + request + answer)
    }

    fn theirs(real: u64, drift: f64) -> u64 {
        AHEAD + (real as f64 * (1.0 + drift)) as u64
    }
}
