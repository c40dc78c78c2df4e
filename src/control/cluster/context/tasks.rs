//! The background tasks of the controller.
//!
//! **Invariant:** a panic in one of them ends the controller. Otherwise the node would look healthy, and keep outdated rules.

use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Starts tasks, and notices their panics. All clones share that state.
#[derive(Clone, Default)]
pub struct TaskMonitor {
    panicked: CancellationToken,
}

impl TaskMonitor {
    /// Runs `work` until it ends, or until the result is dropped.
    #[must_use]
    pub fn spawn(&self, work: impl Future<Output: 'static> + Send + 'static) -> JoinSet<()> {
        let mut task = JoinSet::new();
        self.spawn_on(&mut task, work);
        task
    }

    /// The same in an existing set.
    pub fn spawn_on(
        &self,
        tasks: &mut JoinSet<()>,
        work: impl Future<Output: 'static> + Send + 'static,
    ) {
        let panicked = self.panicked.clone();
        let work = AssertUnwindSafe(work.map(drop).boxed()).catch_unwind();
        let monitored = async move {
            if work.await.is_err() {
                panicked.cancel();
            }
        };
        tasks.spawn(monitored.boxed());
    }

    pub async fn until_panic(&self) {
        self.panicked.cancelled().await;
    }
}
