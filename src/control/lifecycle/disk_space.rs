//! Start on a full disk: the daemon waits for free space, because a service manager would give up after some restarts.

use std::{sync::Arc, time::Duration};

use tokio::{task::spawn_blocking, time::sleep};
use weft_store::StoreError;

use crate::{DaemonError, StartProgress};

/// Interval between attempts while the disk is full.
const TRY_EVERY: Duration = Duration::from_secs(1);

/// Retries an operation while the disk is full. The first failure is logged.
pub async fn wait_for<T: Send + 'static>(
    progress: &StartProgress,
    work: impl Fn() -> Result<T, StoreError> + Send + Sync + 'static,
) -> Result<T, DaemonError> {
    let work = Arc::new(work);
    let log = progress.begin("opening its data file");
    loop {
        let once = Arc::clone(&work);
        let done = spawn_blocking(move || once()).await;
        match done.map_err(anyhow::Error::from)? {
            Err(error @ StoreError::Full { .. }) => {
                if log.is_new(&error) {
                    tracing::warn!(%error, "the disk is full; the node starts once there is free space");
                }
            }
            done => return Ok(done?),
        }
        sleep(TRY_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use weft_store::{FILE_NAME, Store, faulty_disk::FaultyDisk};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn start_waits_for_free_space_but_not_after_other_errors() {
        let directory = tempfile::tempdir().unwrap();
        drop(Store::open(directory.path()).unwrap());
        let disk = FaultyDisk::with_content(fs::read(directory.path().join(FILE_NAME)).unwrap());
        let store = disk.store(directory.path()).unwrap();
        disk.set_free_space(Some(0));
        let (place, stored) = (directory.path().to_owned(), store.clone());

        let progress = StartProgress::default();
        let started = wait_for(&progress, move || store.start(7));
        let (started, ()) = tokio::join!(started, async {
            sleep(TRY_EVERY * 3 / 2).await;
            assert!(stored.is_full());
            disk.set_free_space(None);
        });
        let again = wait_for(&progress, move || Store::open(&place)).await;

        assert!(started.is_ok(), "{started:?}");
        // The store is still open in this test.
        assert!(again.is_err_and(|error| matches!(error, DaemonError::Refused(_))));
    }
}
