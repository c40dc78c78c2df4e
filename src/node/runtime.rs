//! The thread that runs the daemon, and the calls into it.
//!
//! **Invariant:** all work of a node is a task of that thread's runtime. So its end releases every port, file and thread, whatever
//! tables and watches the program still has.

use std::{
    sync::{Arc, OnceLock, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

use futures_util::FutureExt;
use tokio::{
    runtime::{Builder, Handle},
    sync::{oneshot, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing_mutex::stdsync::Mutex;
use weft_api::http::LocalApi;
use weft_daemon::{
    config::Config,
    embedded::{EmbeddedState, Embedding},
};

use crate::{Error, ErrorKind};

/// How long a call waits while the daemon starts again.
const RESTARTED_WITHIN: Duration = Duration::from_secs(10);
/// Time limit of [`retry`].
const ARRIVED_WITHIN: Duration = Duration::from_secs(8);
/// Pause before a read or a watch is repeated.
pub(crate) const RETRY_AFTER: Duration = Duration::from_millis(20);
/// Limit of the threads for the disk and for long lists. Further work waits.
const BLOCKING_MAX: usize = 8;

/// Stops the daemon when it is dropped, and waits for that.
pub(crate) struct NodeThread {
    stop: CancellationToken,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// Runs work in the daemon.
#[derive(Clone)]
pub(crate) struct NodeRuntime {
    handle: Handle,
    /// Closed when the thread has released everything.
    state: watch::Receiver<Option<EmbeddedState>>,
    /// Stays empty if the thread panics.
    result: Arc<OnceLock<Result<(), Error>>>,
}

/// Starts the daemon, and waits until it is up.
pub(crate) async fn start(
    embedding: Embedding,
    config: Config,
) -> Result<(NodeThread, NodeRuntime), Error> {
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    let (sender, created) = oneshot::channel();
    let run = move || {
        let (states, state) = watch::channel(None);
        let result = Arc::new(OnceLock::new());
        let built = Builder::new_current_thread()
            .max_blocking_threads(BLOCKING_MAX)
            .thread_name("weft-disk")
            .enable_all()
            .build();
        let runtime = match built {
            Ok(runtime) => runtime,
            Err(error) => return drop(sender.send(Err(error))),
        };
        let handle = runtime.handle().clone();
        if sender
            .send(Ok(NodeRuntime {
                handle,
                state,
                result: result.clone(),
            }))
            .is_ok()
        {
            let ended = runtime.block_on(Box::pin(embedding.run(config, &states, &stopped)));
            result.get_or_init(|| ended.map_err(|error| Error::from(error).without_flags()));
        }
    };
    let failed = |error| {
        Error::new(
            ErrorKind::Other,
            format_args!("cannot start the thread of the node: {error}"),
        )
    };
    let thread = thread::Builder::new()
        .name("weft-node".to_owned())
        .spawn(run)
        .map_err(failed)?;
    let thread = NodeThread {
        stop,
        thread: Mutex::new(Some(thread)),
    };
    let mut runtime = created
        .await
        .map_err(|_dropped| panicked())?
        .map_err(failed)?;
    if runtime.state.wait_for(Option::is_some).await.is_err() {
        return Err(runtime.final_error());
    }
    Ok((thread, runtime))
}

impl NodeThread {
    pub(crate) fn request_stop(&self) {
        self.stop.cancel();
    }

    pub(crate) fn join(&self) {
        let thread = self
            .thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        // A driver may own the node, and drop it on this very thread.
        if let Some(thread) = thread.filter(|thread| thread.thread().id() != thread::current().id())
        {
            // The missing result shows a panic.
            let _ = thread.join();
        }
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        self.request_stop();
        self.join();
    }
}

impl NodeRuntime {
    pub(crate) fn state(&self) -> EmbeddedState {
        self.state
            .borrow()
            .clone()
            .expect("`start` has waited for the first state")
    }

    /// Runs a task until it ends, or until the result is dropped.
    pub(crate) fn spawn(
        &self,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> AbortOnDropHandle<()> {
        AbortOnDropHandle::new(self.handle.spawn(task.boxed()))
    }

    /// Runs one operation.
    pub(crate) async fn call<T, F>(
        &self,
        work: impl FnOnce(LocalApi) -> F + Send + 'static,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send,
    {
        let this = self.clone();
        let (reply, replied) = oneshot::channel();
        let _task = self.spawn(async move {
            let result = match timeout(RESTARTED_WITHIN, this.until_running()).await {
                Ok(api) => work(api).await,
                Err(_elapsed) => Err(Error::new(
                    ErrorKind::Unavailable,
                    "the node is joining its cluster again; retry later",
                )),
            };
            // The caller may have stopped waiting.
            let _ = reply.send(result);
        });
        replied
            .await
            .unwrap_or_else(|_dropped| Err(self.final_error()))
    }

    /// Waits while the daemon starts again. Only for tasks of the node, which end with it.
    pub(crate) async fn until_running(&self) -> LocalApi {
        let mut state = self.state.clone();
        loop {
            let api = state
                .borrow_and_update()
                .as_ref()
                .and_then(|state| state.api.clone());
            match api {
                Some(api) => return api,
                None => state
                    .changed()
                    .await
                    .expect("the sender outlives the tasks"),
            }
        }
    }

    pub(crate) async fn until_ended(&self) -> Result<(), Error> {
        let mut state = self.state.clone();
        while state.changed().await.is_ok() {}
        self.result()
    }

    fn result(&self) -> Result<(), Error> {
        self.result
            .get()
            .cloned()
            .unwrap_or_else(|| Err(panicked()))
    }

    fn final_error(&self) -> Error {
        self.result()
            .err()
            .unwrap_or_else(|| Error::new(ErrorKind::Stopped, "the node has stopped"))
    }
}

/// Repeats a read while its error shows that a decision of the cluster is still on its way to this node.
pub(crate) async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    read: impl Fn() -> F,
    is_pending: fn(&E) -> bool,
) -> Result<T, E> {
    let deadline = Instant::now() + ARRIVED_WITHIN;
    loop {
        match read().await {
            Err(error) if is_pending(&error) && Instant::now() < deadline => {}
            result => return result,
        }
        sleep(RETRY_AFTER).await;
    }
}

fn panicked() -> Error {
    Error::new(ErrorKind::Other, "a task of the node has panicked")
}
