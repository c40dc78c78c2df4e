//! The pauses of a watch that cannot proceed, and its report in the status.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use weft_api::http::LocalApi;
use weft_controller::{ControllerError, FaultReporter};
use weft_core::diagnosis::fault::{FaultCode, FaultSubject};
use weft_transport::Backoff;

use crate::runtime::RETRY_AFTER;

/// The longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A watch that has failed for this long is a problem of the node.
const REPORTED_AFTER: Duration = Duration::from_secs(5);

pub(crate) struct WatchRetries {
    /// What is watched.
    subject: String,
    backoff: Backoff,
    failing_since: Option<Instant>,
    /// Dropping it ends the problem.
    reporter: Option<Arc<FaultReporter>>,
}

impl WatchRetries {
    pub(crate) fn new(subject: String) -> Self {
        Self {
            subject,
            backoff: Backoff::new((RETRY_AFTER, PAUSE_MAX)),
            failing_since: None,
            reporter: None,
        }
    }

    /// Called when the watch proceeds.
    pub(crate) fn reset(&mut self) {
        self.backoff.reset();
        self.failing_since = None;
        if let Some(reporter) = self.reporter.take() {
            reporter.report([]);
        }
    }

    /// Waits before the next attempt.
    pub(crate) async fn wait(&mut self, api: LocalApi, error: &ControllerError) {
        if matches!(error, ControllerError::Stopped) {
            // The next start has another registry of faults.
            self.reset();
        } else if self
            .failing_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            >= REPORTED_AFTER
        {
            let message = format!("the watch of {} cannot proceed: {error}", self.subject);
            let register = || api.controller().context.fault_reporter();
            (self.reporter.get_or_insert_with(register))
                .report([FaultCode::Watch.problem(FaultSubject::ThisNode, message)]);
        }
        // A stopped daemon must not stay in memory.
        drop(api);
        self.backoff.wait().await;
    }
}
