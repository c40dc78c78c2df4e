//! The counters of the limits of published ports.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// How often each limit has applied, in the order of [`PortLimit::ALL`].
pub(crate) type PortLimitCounts = [u64; PortLimit::ALL.len()];

/// The counts of this process. Those of a daemon are the sum of the reports of its processes.
static COUNTS: [AtomicU64; PortLimit::ALL.len()] =
    [const { AtomicU64::new(0) }; PortLimit::ALL.len()];

/// A reason for which a client of a published port was not served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PortLimit {
    /// A TCP connection was reset, because too many were open.
    Connections,
    /// A UDP flow was evicted or not created, because there were too many.
    Flows,
    /// A TCP connection was reset, or a datagram dropped, because no backend took it.
    NoBackend,
}

impl PortLimit {
    /// All reasons.
    pub const ALL: [Self; 3] = [Self::Connections, Self::Flows, Self::NoBackend];

    /// Returns the value of the label in the metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Flows => "flows",
            Self::NoBackend => "no_backend",
        }
    }

    /// Returns how often it has applied.
    pub fn total(self) -> u64 {
        COUNTS[self as usize].load(Relaxed)
    }

    pub(crate) fn count(self) {
        COUNTS[self as usize].fetch_add(1, Relaxed);
    }
}

/// Returns the counts since the last call.
pub(crate) fn take_counts() -> PortLimitCounts {
    COUNTS.each_ref().map(|count| count.swap(0, Relaxed))
}

pub(crate) fn add_counts(counts: PortLimitCounts) {
    for (total, count) in COUNTS.iter().zip(counts) {
        total.fetch_add(count, Relaxed);
    }
}
