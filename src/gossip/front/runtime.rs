//! The thread or the task that runs the node, and the calls into it.
//!
//! **Invariant:** all work of a node is a task that ends with it. So its end releases every port, file and thread, whatever
//! tables and watches the program still has.

use std::{
    io,
    sync::{Arc, OnceLock, PoisonError, Weak, mpsc},
    thread::{self, JoinHandle},
    time::Duration,
};

use futures_util::future::{BoxFuture, LocalBoxFuture};
use tokio::{
    runtime::{Builder, Handle},
    sync::{oneshot, watch},
    time::timeout,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing_mutex::stdsync::Mutex;
use weft_agent::{AgentError, NodeState, RunningNode, threads::may_block};
use weft_transport::tasks::{TaskGroup, scheduled};

use crate::{
    Error, ErrorKind,
    error::{ConvertError, of_agent},
    shared_threads::ThreadGroup,
};

/// How long a call waits while the node starts again.
const RESTARTED_WITHIN: Duration = Duration::from_secs(10);
/// Limit of the threads for the disk and for long lists. Further work waits.
const BLOCKING_MAX: usize = 8;

/// A call into the node.
///
/// The functions that return it are neither generic nor `async`. Otherwise the compiler would build the futures of the node again in
/// each crate that awaits them.
pub type Call<T> = BoxFuture<'static, Result<T, Error>>;

/// Publishes the state of a node.
pub type StateSender = watch::Sender<Option<NodeState>>;

/// Runs a node until the token is cancelled, on a thread of its own.
pub type RunNode = Box<
    dyn FnOnce(StateSender, CancellationToken) -> LocalBoxFuture<'static, Result<(), Error>> + Send,
>;

/// Stops the node when it is dropped, and waits for its end.
pub(crate) struct NodeThread {
    stop: CancellationToken,
    /// Also `None` if the node runs in a runtime of the program.
    thread: Mutex<Option<UsedThreads>>,
}

enum UsedThreads {
    Own(JoinHandle<()>),
    /// The channel closes when the node has ended.
    Shared(Arc<ThreadGroup>, mpsc::Receiver<()>),
}

/// Runs work in the node.
#[derive(Clone)]
pub struct NodeRuntime(Arc<RuntimeState>);

struct RuntimeState {
    handle: Handle,
    tasks: TaskGroup,
    /// Closed when the node has released everything.
    state: watch::Receiver<Option<NodeState>>,
    /// Stays empty if the node panics.
    result: OnceLock<Result<(), Error>>,
    /// Ends the calls and the watches.
    ended: CancellationToken,
    convert: ConvertError,
}

/// Starts a node on a thread of its own, and waits until it is up.
pub(crate) async fn start_thread(
    run: RunNode,
    convert: ConvertError,
) -> Result<(NodeThread, NodeRuntime), Error> {
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    let (sender, created) = oneshot::channel();
    let run = move || {
        // It is dropped after the runtime.
        let states = StateSender::default();
        let built = Builder::new_current_thread()
            .max_blocking_threads(BLOCKING_MAX)
            .thread_name("weft-disk")
            .enable_all()
            .build();
        let runtime = match built {
            Ok(runtime) => runtime,
            Err(error) => return drop(sender.send(Err(error))),
        };
        let shared = NodeRuntime::new(runtime.handle().clone(), &states, convert);
        if sender.send(Ok(shared.clone())).is_ok() {
            let ended = runtime.block_on(run(states.clone(), stopped));
            shared.0.result.get_or_init(|| ended);
        }
    };
    let thread = thread::Builder::new()
        .name("weft-node".to_owned())
        .spawn(run)
        .map_err(no_thread)?;
    let thread = NodeThread {
        stop,
        thread: Mutex::new(Some(UsedThreads::Own(thread))),
    };
    let runtime = created
        .await
        .map_err(|_dropped| panicked())?
        .map_err(no_thread)?;
    Ok((thread, runtime.until_up().await?))
}

/// Starts a node as a task of an existing runtime, and waits until it is up. `group` has that runtime, unless the program owns it.
pub(crate) async fn start_task(
    handle: Handle,
    group: Option<Arc<ThreadGroup>>,
    run: impl FnOnce(StateSender, CancellationToken) -> Call<()>,
    convert: ConvertError,
) -> Result<(NodeThread, NodeRuntime), Error> {
    let (running, ended) = mpsc::channel();
    let thread = NodeThread {
        stop: CancellationToken::new(),
        thread: Mutex::new(group.map(|group| UsedThreads::Shared(group, ended))),
    };
    let states = StateSender::default();
    let runtime = NodeRuntime::new(handle.clone(), &states, convert);
    let shared = runtime.0.clone();
    let node = run(states.clone(), thread.stop.clone());
    // The token of `thread` ends it.
    handle.spawn(scheduled(async move {
        let _running = running;
        let _states = states;
        let _ended = shared.ended.clone().drop_guard();
        let ended = node.await;
        shared.result.get_or_init(|| ended);
    }));
    Ok((thread, runtime.until_up().await?))
}

pub(crate) fn no_thread(error: io::Error) -> Error {
    Error::new(
        ErrorKind::Other,
        format_args!("cannot start a thread of the node: {error}"),
    )
    .caused_by(error)
}

impl NodeThread {
    /// Returns a second owner of a node that has no thread.
    #[cfg(feature = "simulation")]
    pub(crate) fn share(&self) -> Self {
        Self {
            stop: self.stop.clone(),
            thread: Mutex::default(),
        }
    }

    pub(crate) fn request_stop(&self) {
        self.stop.cancel();
    }

    pub(crate) fn join(&self) {
        let thread = self
            .thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        match thread {
            // A driver may own the node, and drop it on this very thread. The missing result shows a panic.
            Some(UsedThreads::Own(thread)) if thread.thread().id() != thread::current().id() => {
                drop(thread.join());
            }
            Some(UsedThreads::Shared(_group, ended)) if may_block() => drop(ended.recv()),
            Some(_) | None => {}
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
    fn new(handle: Handle, states: &StateSender, convert: ConvertError) -> Self {
        Self(Arc::new(RuntimeState {
            handle,
            tasks: TaskGroup::current(),
            state: states.subscribe(),
            result: OnceLock::new(),
            ended: CancellationToken::new(),
            convert,
        }))
    }

    async fn until_up(self) -> Result<Self, Error> {
        if self
            .0
            .state
            .clone()
            .wait_for(Option::is_some)
            .await
            .is_err()
        {
            return Err(self.final_error());
        }
        Ok(self)
    }

    pub(crate) fn state<T>(&self, read: impl FnOnce(&NodeState) -> T) -> T {
        let state = self.0.state.borrow();
        read(
            state
                .as_ref()
                .expect("the start has waited for the first state"),
        )
    }

    /// Runs a task until it ends, until the result is dropped, or until the node has ended.
    pub(crate) fn spawn(&self, task: BoxFuture<'static, ()>) -> AbortOnDropHandle<Option<()>> {
        let task = self.0.ended.clone().run_until_cancelled_owned(task);
        AbortOnDropHandle::new(self.0.handle.spawn(self.0.tasks.clone().adopt(task)))
    }

    /// Runs one operation.
    pub fn call<T, F>(&self, work: impl FnOnce(Arc<RunningNode>) -> F + Send + 'static) -> Call<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, AgentError>> + Send + 'static,
    {
        let (reply, replied) = oneshot::channel();
        let this = self.clone();
        let task = self.spawn(Box::pin(async move {
            let result = match this.running_soon().await {
                Ok(node) => work(node).await.map_err(|error| this.convert(error)),
                Err(error) => Err(error),
            };
            // The caller may have stopped waiting.
            let _ = reply.send(result);
        }));
        let this = self.clone();
        Box::pin(async move {
            let _task = task;
            replied
                .await
                .unwrap_or_else(|_dropped| Err(this.final_error()))
        })
    }

    fn convert(&self, error: AgentError) -> Error {
        of_agent(error, self.0.convert)
    }

    async fn running_soon(&self) -> Result<Arc<RunningNode>, Error> {
        let running = timeout(RESTARTED_WITHIN, self.until_running()).await;
        running.map_err(|_elapsed| {
            Error::new(
                ErrorKind::Unavailable,
                "the node is joining its cluster again; retry later",
            )
        })
    }

    /// Returns the current start, and a call that ends when that start does.
    pub fn current_start(&self) -> Call<(Arc<RunningNode>, Call<()>)> {
        let this = self.clone();
        self.call(async move |node| {
            let former = Arc::downgrade(&node);
            let ended: Call<()> = Box::pin(async move {
                this.until_replaced(former).await;
                Ok(())
            });
            Ok((node, ended))
        })
    }

    /// Waits while the node starts again. Only for tasks of the node, which end with it.
    pub(crate) async fn until_running(&self) -> Arc<RunningNode> {
        let mut state = self.0.state.clone();
        loop {
            let running = state
                .borrow_and_update()
                .as_ref()
                .and_then(|state| state.running.clone());
            if let Some(running) = running {
                return running;
            }
            if state.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Waits until another start has replaced this one, or none is running. Only for tasks of the node.
    pub(crate) async fn until_replaced(&self, former: Weak<RunningNode>) {
        let is_replaced = |state: &Option<NodeState>| {
            let running = state.as_ref().and_then(|state| state.running.as_ref());
            running.is_none_or(|running| Arc::as_ptr(running) != former.as_ptr())
        };
        // After the end of the node, the next wait is the last one.
        let _ = self.0.state.clone().wait_for(is_replaced).await;
    }

    pub(crate) fn until_ended(&self) -> Call<()> {
        let this = self.clone();
        Box::pin(async move {
            let mut state = this.0.state.clone();
            while state.changed().await.is_ok() {}
            this.result()
        })
    }

    fn result(&self) -> Result<(), Error> {
        self.0
            .result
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

fn panicked() -> Error {
    Error::new(ErrorKind::Other, "a task of the node has panicked")
}
