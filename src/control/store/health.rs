//! Whether the disk accepts writes.

use std::{
    sync::PoisonError,
    time::{Duration, Instant},
};

use tracing_mutex::stdsync::{Mutex, MutexGuard};

use super::{Store, StoreError};

#[derive(Default)]
pub(super) struct WriteHealth(Mutex<WriteState>);

#[derive(Default)]
struct WriteState {
    running_since: Option<Instant>,
    /// The error of the disk since the last durable write.
    failure: Option<String>,
}

/// Ends a write when it is dropped.
pub(super) struct RunningWrite<'a>(&'a WriteHealth);

impl WriteHealth {
    /// The caller is the only writer.
    #[expect(clippy::disallowed_methods, reason = "a disk blocks in real time")]
    pub(super) fn begin_write(&self) -> RunningWrite<'_> {
        self.state().running_since = Some(Instant::now());
        RunningWrite(self)
    }

    /// Notes the result of a write. An error of the data is no fault of the disk.
    pub(super) fn record(&self, error: Option<&StoreError>) {
        match error {
            None => self.state().failure = None,
            Some(
                error @ (StoreError::Full { .. }
                | StoreError::Denied { .. }
                | StoreError::Io { .. }),
            ) => self.state().failure = Some(error.to_string()),
            Some(_) => {}
        }
    }

    fn state(&self) -> MutexGuard<'_, WriteState> {
        // Each change is a single assignment.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for RunningWrite<'_> {
    fn drop(&mut self) {
        self.0.state().running_since = None;
    }
}

impl Store {
    /// Returns for how long the current write has been running. It does not wait for the disk.
    #[doc(hidden)]
    pub fn running_write(&self) -> Option<Duration> {
        Some(self.file.health().state().running_since?.elapsed())
    }

    /// Returns the error of the disk, unless a durable write has succeeded since. It does not wait for the disk.
    #[doc(hidden)]
    pub fn write_failure(&self) -> Option<String> {
        self.file.health().state().failure.clone()
    }
}
