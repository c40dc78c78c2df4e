//! Fault points for tests: the process aborts, as by SIGKILL, before or after a chosen write of this node's endpoints and
//! entries.
//!
//! Debug builds and builds with the feature `mutations` contain them.

#[cfg(any(debug_assertions, feature = "mutations"))]
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering},
};

#[cfg(any(debug_assertions, feature = "mutations"))]
use tracing_mutex::stdsync::Mutex;

/// Before or after the commit of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FaultSide {
    /// The write is not on disk.
    Before,
    /// The write is on disk, and the caller has not been notified.
    After,
}

/// The number of writes, and the write at which the process aborts. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct FaultPoint {
    #[cfg(any(debug_assertions, feature = "mutations"))]
    passed: [Arc<AtomicU32>; 2],
    #[cfg(any(debug_assertions, feature = "mutations"))]
    at: Arc<Mutex<Option<(FaultSide, u32)>>>,
    #[cfg(any(debug_assertions, feature = "mutations"))]
    keeps_removed_entries: Arc<AtomicBool>,
}

impl FaultPoint {
    /// Aborts the process before or after the n-th write from now on.
    #[cfg(any(debug_assertions, feature = "mutations"))]
    pub(super) fn set(&self, side: FaultSide, write: u32) {
        for passed in &self.passed {
            passed.store(0, Ordering::SeqCst);
        }
        *self
            .at
            .lock()
            .expect("no thread panics while it holds the lock") = Some((side, write));
    }

    /// Makes the store ignore removals of entries.
    #[cfg(any(debug_assertions, feature = "mutations"))]
    pub(super) fn keep_removed_entries(&self) {
        self.keeps_removed_entries.store(true, Ordering::SeqCst);
    }

    #[cfg(any(debug_assertions, feature = "mutations"))]
    pub(super) fn keeps_removed_entries(&self) -> bool {
        self.keeps_removed_entries.load(Ordering::SeqCst)
    }

    /// Counts a write at this point, and aborts the process if it is the chosen one.
    #[cfg(any(debug_assertions, feature = "mutations"))]
    pub(super) fn pass(&self, side: FaultSide) {
        let passed = match side {
            FaultSide::Before => &self.passed[0],
            FaultSide::After => &self.passed[1],
        };
        let write = passed.fetch_add(1, Ordering::SeqCst) + 1;
        if *self
            .at
            .lock()
            .expect("no thread panics while it holds the lock")
            == Some((side, write))
        {
            std::process::abort();
        }
    }

    /// Does nothing in this build.
    #[cfg(not(any(debug_assertions, feature = "mutations")))]
    pub(super) fn pass(&self, _side: FaultSide) {}
}
