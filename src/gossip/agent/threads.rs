//! The threads of the protocols, on which no call blocks.
//!
//! | thread | runs |
//! |---|---|
//! | `weft-gossip` | the event loop, with the failure detector |
//! | `weft-streams` | the TLS connections to other nodes, and protocols of the packages above that must not wait |
//! | the workers of the main runtime | everything else. They may block in netlink calls, in `setns` and on the disk |
//!
//! Each of the two threads has a runtime of its own, because a runtime with blocked workers serves no socket and no timer.

use std::{
    cell::Cell,
    io,
    panic::resume_unwind,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::{JoinSet, spawn_blocking},
};
use weft_transport::{
    streams::{CallRejection, Caller, Handler, Service},
    tasks::scheduled,
};

/// Maximum number of threads for work that blocks; further operations wait.
const BLOCKING_MAX: usize = 4;

thread_local! {
    static MAY_BLOCK: Cell<bool> = const { Cell::new(true) };
}

/// Returns `false` on these threads.
pub fn may_block() -> bool {
    MAY_BLOCK.get()
}

/// Both threads of a node.
pub struct ProtocolThreads {
    pub streams: ProtocolThread,
    pub gossip: ProtocolThread,
}

impl ProtocolThreads {
    pub fn start() -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            gossip: ProtocolThread::start("weft-gossip")?,
            streams: ProtocolThread::start("weft-streams")?,
        }))
    }

    /// Starts no thread, and runs the protocols in runtimes that the caller owns.
    pub fn within(gossip: &Handle, streams: &Handle) -> Arc<Self> {
        let borrowed = |runtime: &Handle| ProtocolThread {
            handle: runtime.clone(),
            runtime: None,
        };
        Arc::new(Self {
            gossip: borrowed(gossip),
            streams: borrowed(streams),
        })
    }

    /// Waits until the threads have ended and closed their sockets. The node must have been dropped.
    pub async fn join(self: Arc<Self>) {
        let threads = Arc::into_inner(self).into_iter();
        let threads = threads.flat_map(|threads| [threads.streams, threads.gossip]);
        let runtimes = Vec::from_iter(threads.filter_map(|mut thread| thread.runtime.take()));
        if !runtimes.is_empty() {
            // A cancelled task drops them too.
            let _ = spawn_blocking(move || drop(runtimes)).await;
        }
    }
}

/// A thread with a runtime. Its tasks end when it is dropped.
pub struct ProtocolThread {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl ProtocolThread {
    pub fn start(name: &'static str) -> io::Result<Self> {
        let is_first = AtomicBool::new(true);
        // The first thread is the worker. Later ones run `spawn_blocking`.
        let next_name = move || match is_first.swap(false, Ordering::Relaxed) {
            true => name.to_owned(),
            false => "weft-disk".to_owned(),
        };
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(BLOCKING_MAX)
            .thread_name_fn(next_name)
            .on_thread_start(|| MAY_BLOCK.set(false))
            .enable_all()
            .build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Ends the tasks of some threads, and blocks until these have ended. It may be called in asynchronous code.
    pub fn join_all<const N: usize>(threads: [&mut Self; N]) {
        if !may_block() {
            return;
        }
        // Tokio does not let a thread of a runtime wait for another runtime. Without a further thread, they end in the background.
        thread::scope(|scope| {
            let join = move || drop(threads.map(|thread| thread.runtime.take()));
            drop(thread::Builder::new().spawn_scoped(scope, join));
        });
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Calls `start` so that the tasks that it spawns, and the sockets that it registers, belong to this thread.
    pub fn adopt<T>(&self, start: impl FnOnce() -> T) -> T {
        let _entered = self.handle.enter();
        start()
    }
}

impl Drop for ProtocolThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Asynchronous code must not wait for a thread.
            runtime.shutdown_background();
        }
    }
}

/// Runs a future in another runtime, as if it were awaited here. Returns `None` if that runtime has stopped.
pub async fn run_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let mut task = JoinSet::new();
    task.spawn_on(scheduled(work), runtime);
    match task.join_next().await? {
        Ok(done) => Some(done),
        Err(error) => resume_unwind(error.try_into_panic().ok()?),
    }
}

/// Answers the calls of the protocols on the thread of the streams, and all others in the main runtime.
pub struct CallDispatcher {
    pub handler: Arc<dyn Handler>,
    pub main: Handle,
}

impl Handler for CallDispatcher {
    fn call(
        &self,
        caller: Caller,
        service: Service,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, CallRejection>> {
        match service {
            Service::Sync
            | Service::Datagrams
            | Service::Raft
            | Service::Propose
            | Service::Reachability => self.handler.call(caller, service, request),
            Service::Join | Service::Keys => Box::pin(async move {
                let handler = self.handler.clone();
                let call = async move { handler.call(caller, service, request).await };
                let answer = run_on(&self.main, call).await;
                answer.unwrap_or_else(|| Err(CallRejection("the node has stopped".to_owned())))
            }),
        }
    }

    fn is_entitled(&self, request: &[u8]) -> bool {
        self.handler.is_entitled(request)
    }
}
