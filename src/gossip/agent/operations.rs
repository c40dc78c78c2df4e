//! Operations that run to their end, even if their caller stops waiting.

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{sync::oneshot, task::JoinHandle};
use tokio_util::task::TaskTracker;
use weft_transport::tasks::scheduled;

use crate::AgentError;

/// The running operations of a node. All clones share them.
#[derive(Clone, Default)]
pub struct Operations(TaskTracker);

impl Operations {
    /// Runs `work` in a task. Fails only after a panic, or if the node stops.
    pub async fn run<T: Send + 'static>(
        &self,
        work: BoxFuture<'static, T>,
    ) -> Result<T, AgentError> {
        let (sender, result) = oneshot::channel();
        let work = work.map(|result| drop(sender.send(result)));
        let task = self.0.spawn(scheduled(work.boxed()));
        result_of(task, result, "an operation of the node panicked").await
    }

    /// Waits until the running operations have ended.
    pub async fn drain(&self) {
        self.0.close();
        self.0.wait().await;
    }
}

/// Waits for a task, and returns the result that it has sent.
///
/// Tasks are boxed and return no value, because the compiler copies tokio's task code for each type of task and result.
pub async fn result_of<T>(
    task: JoinHandle<()>,
    mut result: oneshot::Receiver<T>,
    panicked: &'static str,
) -> Result<T, AgentError> {
    if task.await.is_err_and(|error| error.is_panic()) {
        return Err(AgentError::Broken(panicked));
    }
    result.try_recv().map_err(|_cancelled| AgentError::Stopped)
}
