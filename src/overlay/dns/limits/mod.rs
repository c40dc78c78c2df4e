//! Limits that keep one container or one name server from using up what all share.
//!
//! | resource | mechanism |
//! |---|---|
//! | descriptors and memory of waiting queries and of connections | [`Slots`] |
//! | datagrams that arrive at a shared socket | [`FairQueue`] |
//! | processor time | [`Turns`] |

mod queue;
mod slots;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio::{sync::Mutex, task::yield_now};

pub(super) use self::{
    queue::{FairQueue, QueueOwner},
    slots::{Slot, Slots},
};

/// Maximum length of a query that is decoded, in bytes.
pub(super) const QUERY_MAX: usize = 4096;
/// Maximum number of waiting queries: for one resolver of the host, and for the engine. See [`Slots`].
pub(super) const WAITING_MAX: usize = 256;
/// Number of messages after which other tasks run.
pub(super) const TURN: usize = 32;

/// How often each limit has applied, in the order of [`DnsLimit::ALL`].
pub(crate) type DnsLimitCounts = [u64; DnsLimit::ALL.len()];

/// The counts of all servers of this process. Those of a daemon include the reports of its DNS process.
static COUNTS: [AtomicU64; DnsLimit::ALL.len()] =
    [const { AtomicU64::new(0) }; DnsLimit::ALL.len()];

/// A limit with a counter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DnsLimit {
    /// A query was evicted or refused, because too many waited.
    WaitingQueries,
    /// A TCP connection was closed, because too many were open.
    Connections,
    /// A query or a connection was evicted or refused, because of the limit for all sandboxes together.
    AllContainers,
    /// A datagram was dropped, because the server on the host was overloaded.
    Backlog,
    /// A message was not decoded, because of its length or its number of records.
    MessageSize,
}

impl DnsLimit {
    #[doc(hidden)]
    pub const ALL: [Self; 5] = [
        Self::WaitingQueries,
        Self::Connections,
        Self::AllContainers,
        Self::Backlog,
        Self::MessageSize,
    ];

    /// Returns the value of the label in the metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::WaitingQueries => "waiting_queries",
            Self::Connections => "connections",
            Self::AllContainers => "all_containers",
            Self::Backlog => "backlog",
            Self::MessageSize => "message_size",
        }
    }

    /// Returns how often it has applied.
    pub fn total(self) -> u64 {
        COUNTS[self as usize].load(Relaxed)
    }

    pub(super) fn count(self) {
        COUNTS[self as usize].fetch_add(1, Relaxed);
    }
}

/// Returns the counts since the last call.
pub(super) fn take_counts() -> DnsLimitCounts {
    COUNTS.each_ref().map(|count| count.swap(0, Relaxed))
}

/// Adds the counts of another process.
pub(super) fn add_counts(counts: DnsLimitCounts) {
    for (total, count) in COUNTS.iter().zip(counts) {
        total.fetch_add(count, Relaxed);
    }
}

/// Gives a group of tasks the processor time of one: after [`TURN`] messages of the group, all other tasks of the thread run.
#[derive(Default)]
pub(super) struct Turns {
    messages: Mutex<usize>,
}

impl Turns {
    /// Waits until the caller may handle one message. Callers are served in their order.
    pub(super) async fn wait(&self) {
        let mut messages = self.messages.lock().await;
        *messages = (*messages + 1) % TURN;
        if *messages == 0 {
            // The lock stops the other tasks of the group meanwhile.
            yield_now().await;
        }
    }
}
