//! Reports failed or stalled writes, and a deleted data file. A full disk has a field of its own in the status.

use std::time::Duration;

use tokio::{task::spawn_blocking, time::timeout};
use weft_state::diagnosis::fault::{FaultCode, FaultSubject, NodeFault};
use weft_store::{Store, StoreError};

use super::faults::{FaultInputs, FaultReporter, FaultSource, FoundFaults};

/// A write that has been running for this long is a problem.
const STALLED_AFTER: Duration = Duration::from_secs(20);
/// How long the status waits for one access to the disk.
const PROBE_WITHIN: Duration = Duration::from_secs(1);
const CHECK_DISK: &str = "read the kernel's log, and check the disk, its mount and its quota";

pub(crate) struct DiskFaults {
    store: Store,
    /// Logs the beginning and the end of the problem.
    reporter: FaultReporter,
}

impl DiskFaults {
    pub(super) fn new(store: &Store) -> Self {
        Self {
            store: store.clone(),
            reporter: FaultReporter::default(),
        }
    }

    pub(crate) async fn fault(&self) -> Option<NodeFault> {
        let fault = self.find().await.map(|(message, remedy)| {
            let fault = FaultCode::Disk.problem(FaultSubject::ThisNode, message);
            fault.with_remedy(": ", remedy)
        });
        self.reporter.report(fault.clone());
        fault
    }

    async fn is_deleted(&self) -> bool {
        if self.store.directory().is_none() {
            return false;
        }
        let store = self.store.clone();
        let check = spawn_blocking(move || store.is_deleted());
        matches!(timeout(PROBE_WITHIN, check).await, Ok(Ok(true)))
    }

    /// Returns the problem and its remedy.
    async fn find(&self) -> Option<(String, &'static str)> {
        let store = &self.store;
        let file = self.store.path().display();
        let running = store.running_write();
        if running.is_some_and(|running| running >= STALLED_AFTER) {
            let message = format!(
                "a write to {file} has not finished for more than {STALLED_AFTER:?}, so this node accepts no changes"
            );
            return Some((
                message,
                "check that its disk responds, and that the file system is not frozen",
            ));
        }
        if self.is_deleted().await {
            return Some((
                format!("{file} has been deleted, so this node loses its state when it stops"),
                "replace this node, as after the loss of its disk",
            ));
        }
        if store.write_failure().is_none() || store.is_full() {
            return None;
        }
        if running.is_none() {
            let store = store.clone();
            let probe = spawn_blocking(move || store.write(|_| Ok(())));
            // The store records the result, also if it comes too late.
            let _result = timeout(PROBE_WITHIN, probe).await;
        }
        let failure = store.write_failure()?;
        let message = format!("the writes to this node's disk fail ({failure})");
        Some((message, CHECK_DISK))
    }
}

/// Returns the problem for a read that has failed.
pub(crate) fn unreadable(error: &StoreError) -> NodeFault {
    let message = format!("the reads from this node's disk fail ({error})");
    let fault = FaultCode::Disk.problem(FaultSubject::ThisNode, message);
    fault.with_remedy(": ", CHECK_DISK)
}

impl FaultSource for DiskFaults {
    fn faults<'a>(&'a self, _: FaultInputs<'a>) -> FoundFaults<'a> {
        Box::pin(async move { Ok(Vec::from_iter(self.fault().await)) })
    }
}
