//! A circuit breaker. After several consecutive timeouts, calls to a plugin fail immediately for some time.
//!
//! Then one call is sent. If it also times out or never ends, the time starts again.

use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

use tokio::time::Instant;
use tracing_mutex::stdsync::{Mutex, MutexGuard};

/// Maximum number of consecutive timeouts.
const LATE_MAX: u32 = 3;
/// How long calls fail immediately.
pub(super) const OPEN_DURATION: Duration = Duration::from_secs(5);

/// The recent results of calls to one plugin. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(super) struct Breaker {
    state: Arc<Mutex<BreakerState>>,
}

#[derive(Debug, Default)]
struct BreakerState {
    /// Number of consecutive timeouts.
    late: u32,
    /// When the next call may be sent, if there were too many timeouts.
    next: Option<Instant>,
}

impl Breaker {
    /// Permits a call, or returns the time until the next one is permitted.
    pub(super) fn admit(&self, now: Instant) -> Result<(), Duration> {
        let mut state = self.state();
        if state.late < LATE_MAX {
            return Ok(());
        }
        match state.next {
            Some(next) if now < next => Err(next - now),
            Some(_) | None => {
                state.next = Some(now + OPEN_DURATION);
                Ok(())
            }
        }
    }

    /// Records the result of a call.
    pub(super) fn record(&self, now: Instant, was_late: bool) {
        let mut state = self.state();
        if was_late {
            state.late = state.late.saturating_add(1);
            state.next = Some(now + OPEN_DURATION);
        } else {
            *state = BreakerState::default();
        }
    }

    fn state(&self) -> MutexGuard<'_, BreakerState> {
        // No code panics while it changes the state, so the state of a poisoned lock is valid.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_fail_after_too_many_timeouts_until_one_succeeds() {
        let (breaker, now) = (Breaker::default(), Instant::now());
        for _ in 0..LATE_MAX {
            assert_eq!(breaker.admit(now), Ok(()));
            breaker.record(now, true);
        }

        assert_eq!(breaker.admit(now), Err(OPEN_DURATION));
        let later = now + OPEN_DURATION;
        assert_eq!(breaker.admit(later), Ok(()));
        assert_eq!(breaker.admit(later), Err(OPEN_DURATION));

        breaker.record(later, false);
        assert_eq!(breaker.admit(later), Ok(()));
    }

    #[test]
    fn only_consecutive_timeouts_count() {
        let (breaker, now) = (Breaker::default(), Instant::now());
        for was_late in [true, true, false, true, true] {
            breaker.record(now, was_late);
        }

        assert_eq!(breaker.admit(now), Ok(()));
    }
}
