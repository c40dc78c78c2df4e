//! What a starting node waits for.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use weft_transport::RetryLog;

/// How long a start may wait for other hosts or an operator before the host goes on without it. Most joins take less.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Interval at which the failures of a step are read.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// The current step of the start, with its failed attempts. All clones share it.
#[derive(Clone, Default)]
#[doc(hidden)]
pub struct StartProgress(watch::Sender<StartStep>);

#[derive(Clone, Default)]
struct StartStep {
    name: String,
    failures: Arc<RetryLog>,
    depends_on_others: bool,
    has_left: bool,
}

impl StartProgress {
    /// Begins a step, and returns the log for its failures.
    pub fn begin(&self, step: impl Into<String>) -> Arc<RetryLog> {
        self.replace(step.into(), false)
    }

    /// The same for a step that only another host or an operator can end.
    pub fn begin_wait(&self, step: impl Into<String>) -> Arc<RetryLog> {
        self.replace(step.into(), true)
    }

    /// Records that the start ends, because the node has left its cluster.
    pub fn set_left(&self) {
        self.0.send_modify(|step| step.has_left = true);
    }

    /// Returns the step, with its last failure.
    pub fn step(&self) -> String {
        let step = self.0.borrow();
        let failure = step.failures.last().map(|failure| format!(": {failure}"));
        format!("{}{}", step.name, failure.unwrap_or_default())
    }

    /// Waits until the start has only waited for so long that it must not hold up the host any further.
    pub async fn until_long_wait(&self) {
        let mut last_work = Instant::now();
        while last_work.elapsed() < WAIT_MAX {
            sleep(CHECK_EVERY).await;
            if !self.is_waiting() {
                last_work = Instant::now();
            }
        }
    }

    /// Waits until the current step does not wait.
    pub async fn until_work(&self) {
        while self.is_waiting() {
            sleep(CHECK_EVERY).await;
        }
    }

    /// Returns whether the step may last without a limit.
    fn is_waiting(&self) -> bool {
        let step = self.0.borrow();
        step.depends_on_others || step.failures.last().is_some()
    }

    /// Returns whether the start has failed because the node has left its cluster.
    pub fn has_left(&self) -> bool {
        self.0.borrow().has_left
    }

    fn replace(&self, name: String, depends_on_others: bool) -> Arc<RetryLog> {
        let failures = Arc::<RetryLog>::default();
        self.0.send_replace(StartStep {
            name,
            failures: failures.clone(),
            depends_on_others,
            has_left: false,
        });
        failures
    }
}
