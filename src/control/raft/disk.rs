//! Disk access of Raft. It runs on blocking threads, and retries while the disk is full or reports errors.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use openraft::AnyError;
use tokio_util::sync::CancellationToken;

use crate::store::{Store, StoreError};

/// Interval of the retries.
const TRY_EVERY: Duration = Duration::from_millis(500);

/// The data file with the log, the vote and the snapshots. Clones share it.
///
/// **Invariant:** nothing is acknowledged before it is on disk. While the disk is full or reports errors, openraft is blocked: it
/// neither votes nor acknowledges entries, so the other voters elect another leader. It continues when a retry succeeds. If it
/// received the error, it would stop until the next start of the daemon. Each operation can be repeated, because a failed write may be on
/// disk.
#[derive(Clone, Debug)]
pub(super) struct RaftDisk {
    store: Store,
    /// Number of operations that wait for the disk.
    waiting: Arc<AtomicUsize>,
    stop: CancellationToken,
}

impl RaftDisk {
    /// Operations stop waiting for the disk when `stop` is cancelled.
    pub(super) fn new(store: Store, stop: CancellationToken) -> Self {
        Self {
            store,
            waiting: Arc::default(),
            stop,
        }
    }

    /// Returns whether operations wait for the disk. Then this node neither votes nor acknowledges entries.
    pub(super) fn is_full(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Runs `work` on a blocking thread, and repeats it while the disk is full or reports errors.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Fn(&Store) -> Result<T, StoreError> + Send + Sync + 'static,
    ) -> Result<T, AnyError> {
        let work = Arc::new(work);
        let mut waits = None;
        loop {
            let (store, once) = (self.store.clone(), Arc::clone(&work));
            let done = match tokio::task::spawn_blocking(move || once(&store)).await {
                Ok(done) => done,
                Err(stopped) => return Err(AnyError::new(&stopped)),
            };
            match done {
                Err(
                    error @ (StoreError::Full { .. }
                    | StoreError::Io { .. }
                    | StoreError::Denied { .. }),
                ) => {
                    let _wait = waits.get_or_insert_with(|| DiskWait::begin(&self.waiting, &error));
                    tokio::select! {
                        () = self.stop.cancelled() => return Err(AnyError::new(&error)),
                        () = tokio::time::sleep(TRY_EVERY) => {}
                    }
                }
                Err(error) => return Err(AnyError::new(&error)),
                Ok(done) => return Ok(done),
            }
        }
    }
}

/// Counts one operation that waits for the disk, until it is dropped.
struct DiskWait(Arc<AtomicUsize>);

impl DiskWait {
    fn begin(waiting: &Arc<AtomicUsize>, error: &StoreError) -> Self {
        if waiting.fetch_add(1, Ordering::Relaxed) == 0 {
            // The store logs that the disk is full.
            if !matches!(error, StoreError::Full { .. }) {
                tracing::warn!(%error, "cannot write the Raft log, retrying");
            }
            tracing::warn!("Raft is paused on this node until it can write to its disk");
        }
        Self(Arc::clone(waiting))
    }
}

impl Drop for DiskWait {
    fn drop(&mut self) {
        if self.0.fetch_sub(1, Ordering::Relaxed) == 1 {
            tracing::info!("Raft continues on this node: it can write to its disk");
        }
    }
}
