//! The servers and background tasks of a member.

use futures_util::FutureExt;
use tokio::task::JoinSet;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

#[doc(hidden)]
#[derive(Default)]
pub struct MemberTasks {
    /// One that ends before the shutdown has failed.
    pub(crate) services: JoinSet<&'static str>,
    /// The shutdown waits for them.
    pub(crate) tracker: TaskTracker,
    /// Cancelled when the services must stop.
    pub stop: CancellationToken,
    /// Cancelled after that, for the event loop and the streams.
    pub(crate) stop_loop: CancellationToken,
}

impl MemberTasks {
    /// Runs a service that watches [`Self::stop`]. If it ends before, the node ends with an error.
    pub fn serve(
        &mut self,
        name: &'static str,
        service: impl Future<Output = ()> + Send + 'static,
    ) {
        self.services.spawn(service.map(move |()| name).boxed());
    }

    /// Runs a task until it ends or the services stop.
    pub fn spawn(&self, task: impl Future + Send + 'static) {
        let task = task.map(drop).boxed();
        self.tracker
            .spawn(self.stop.clone().run_until_cancelled_owned(task));
    }
}
