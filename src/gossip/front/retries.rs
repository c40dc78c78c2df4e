//! The pauses of a watch that cannot proceed, and its report in the status.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use weft_agent::{AgentError, RunningNode, faults::FaultReporter};
use weft_protocol::fault::{FaultCode, FaultSubject};
use weft_transport::Backoff;

use crate::runtime::NodeRuntime;

/// The first and the longest pause after an error.
const PAUSE_MIN: Duration = Duration::from_millis(20);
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
            backoff: Backoff::new((PAUSE_MIN, PAUSE_MAX)),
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
    pub(crate) async fn wait(
        &mut self,
        runtime: &NodeRuntime,
        node: Arc<RunningNode>,
        error: &AgentError,
    ) {
        if matches!(error, AgentError::Stopped) {
            // The next start has other reporters, and this one must not stay in memory.
            self.reset();
            let former = Arc::downgrade(&node);
            drop(node);
            return runtime.until_replaced(former).await;
        }
        if self
            .failing_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            >= REPORTED_AFTER
        {
            let message = format!("the watch of {} cannot proceed: {error}", self.subject);
            let register = || node.agent.reporters.register();
            (self.reporter.get_or_insert_with(register))
                .report([FaultCode::Watch.problem(FaultSubject::ThisNode, message)]);
        }
        drop(node);
        self.backoff.wait().await;
    }
}
