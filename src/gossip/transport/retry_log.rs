//! Logs the failures of a retried operation: each reason once, however often it is retried.

use std::{collections::BTreeSet, fmt, sync::PoisonError};

use tracing_mutex::stdsync::Mutex;

/// How many reasons are remembered. At the limit all are forgotten, so each may be logged a second time.
const REASONS_MAX: usize = 256;

/// The reasons for which an operation has failed so far.
#[derive(Debug, Default)]
pub struct RetryLog {
    logged: Mutex<BTreeSet<String>>,
    last: Mutex<Option<String>>,
}

impl RetryLog {
    /// Returns whether to log this failure: whether it is the first with its text.
    pub fn is_new(&self, failure: impl fmt::Display) -> bool {
        self.set_last(&failure);
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        if logged.len() >= REASONS_MAX {
            logged.clear();
        }
        logged.insert(failure.to_string())
    }

    /// Records a failure that is not logged.
    pub fn set_last(&self, failure: impl fmt::Display) {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some(failure.to_string());
    }

    /// Returns the most recent failure.
    pub fn last(&self) -> Option<String> {
        self.last
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_logged_once() {
        let log = RetryLog::default();

        let logged = ["no plugin", "no plugin", "timeout", "no plugin"].map(|why| log.is_new(why));

        assert_eq!(logged, [true, false, true, false]);
    }

    #[test]
    fn reasons_that_are_remembered_are_limited() {
        let log = RetryLog::default();

        let all_new = (0..3 * REASONS_MAX).all(|number| log.is_new(number));

        assert!(all_new);
        assert!(log.logged.lock().unwrap().len() <= REASONS_MAX);
    }
}
