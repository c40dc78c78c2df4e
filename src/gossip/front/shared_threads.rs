//! The threads of the light nodes in a process. They run no code of the program, and none of their calls blocks, so nodes can share them.
//!
//! A group has three threads, and ends with its last node. Each node gets a new group until there is one for each core.

use std::{
    io,
    num::NonZeroUsize,
    path::PathBuf,
    sync::{Arc, PoisonError, Weak},
    thread,
};

use tokio::runtime::Handle;
use tracing_mutex::stdsync::Mutex;
use weft_agent::threads::{ProtocolThread, ProtocolThreads};

static GROUPS: Mutex<Vec<Weak<ThreadGroup>>> = Mutex::new(Vec::new());

/// Dropping it waits for the end of its threads.
pub(crate) struct ThreadGroup {
    namespace: Option<PathBuf>,
    node: ProtocolThread,
    gossip: ProtocolThread,
    streams: ProtocolThread,
}

impl ThreadGroup {
    /// Returns a new group, or the one with the fewest nodes.
    pub(crate) fn for_new_node() -> io::Result<Arc<Self>> {
        let namespace = network_namespace();
        let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
        // Each change is a single insert or removal.
        let mut groups = GROUPS.lock().unwrap_or_else(PoisonError::into_inner);
        groups.retain(|group| group.strong_count() > 0);
        let mut usable = Vec::from_iter(groups.iter().filter_map(Weak::upgrade));
        usable.retain(|group| namespace.is_some() && group.namespace == namespace);
        let emptiest = usable.iter().min_by_key(|group| Arc::strong_count(group));
        if let Some(group) = emptiest.filter(|_| usable.len() >= cores) {
            return Ok(group.clone());
        }
        let group = Arc::new(Self {
            namespace,
            node: ProtocolThread::start("weft-node")?,
            gossip: ProtocolThread::start("weft-gossip")?,
            streams: ProtocolThread::start("weft-streams")?,
        });
        groups.push(Arc::downgrade(&group));
        Ok(group)
    }

    /// Returns the runtime for everything but the protocols.
    pub(crate) fn main(&self) -> &Handle {
        self.node.handle()
    }

    pub(crate) fn protocols(&self) -> Arc<ProtocolThreads> {
        ProtocolThreads::within(self.gossip.handle(), self.streams.handle())
    }
}

impl Drop for ThreadGroup {
    fn drop(&mut self) {
        ProtocolThread::join_all([&mut self.node, &mut self.gossip, &mut self.streams]);
    }
}

/// A socket belongs to the network namespace of the thread that opens it. Returns that of this thread; `None` if it is unknown.
fn network_namespace() -> Option<PathBuf> {
    if cfg!(target_os = "linux") {
        std::fs::read_link("/proc/thread-self/ns/net").ok()
    } else {
        Some(PathBuf::new())
    }
}
