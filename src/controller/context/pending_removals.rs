//! Failed removals of table entries. Each one is retried until it succeeds.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use tokio::sync::watch;
use weft_core::{
    model::{Key, NetworkId, TableName},
    netdb::WriteError,
};
use weft_transport::{Handle, PutError};

/// Delay before the first retry. It doubles with each failure.
pub(crate) const FIRST_RETRY: Duration = Duration::from_millis(50);
/// Maximum delay.
pub(crate) const LAST_RETRY: Duration = Duration::from_secs(5);

/// The key of an entry of this node.
pub(crate) type Place = (NetworkId, TableName, Key);

/// Pending removals. There are at most as many as entries of this node, which the database limits.
///
/// **Invariant:** a removal is added or executed only under the lock of its network's entries, so it cannot delete an entry that a later join
/// has written.
#[derive(Debug, Default)]
pub(crate) struct PendingRemovals {
    places: watch::Sender<BTreeSet<Place>>,
}

impl PendingRemovals {
    /// Adds failed removals.
    pub(crate) fn add(&self, places: impl IntoIterator<Item = Place>) {
        self.places.send_if_modified(|pending| {
            let before = pending.len();
            pending.extend(places);
            pending.len() > before
        });
    }

    /// Removes entries from the database, and adds the removals that fail.
    pub(crate) async fn remove_or_add(&self, handle: &Handle, places: Vec<Place>) {
        let results = join_all(places.iter().map(|place| remove_entry(handle, place))).await;
        let failed = places
            .into_iter()
            .zip(results)
            .filter(|(_, is_removed)| !is_removed);
        self.add(failed.map(|(place, _)| place));
    }

    /// Deletes a pending removal: the entry is gone, or it was written again.
    pub(crate) fn cancel(&self, place: &Place) {
        self.places
            .send_if_modified(|pending| pending.remove(place));
    }

    /// Returns whether the removal of an entry is pending.
    pub(crate) fn contains(&self, place: &Place) -> bool {
        self.places.borrow().contains(place)
    }

    /// Returns all pending removals.
    pub(crate) fn pending(&self) -> Vec<Place> {
        self.places.borrow().iter().cloned().collect()
    }

    /// Returns the number of pending removals.
    pub(crate) fn len(&self) -> usize {
        self.places.borrow().len()
    }

    /// Waits until a removal is pending.
    pub(crate) async fn until_pending(&self) {
        self.until(|places| !places.is_empty()).await;
    }

    /// Waits until no removal is pending in a network.
    pub(super) async fn until_done(&self, network: NetworkId) {
        self.until(|places| places.iter().all(|(of, ..)| *of != network))
            .await;
    }

    async fn until(&self, is_so: impl Fn(&BTreeSet<Place>) -> bool) {
        let mut places = self.places.subscribe();
        // The channel cannot close: this struct owns the sender.
        let _ = places.wait_for(|places| is_so(places)).await;
    }
}

/// Removes an entry. Returns `false` if it must be retried.
pub(crate) async fn remove_entry(handle: &Handle, place: &Place) -> bool {
    let (network, table, key) = place.clone();
    let Err(error) = handle.delete(network, table, key).await else {
        return true;
    };
    match error {
        // The entry is gone, or belongs to another node. When a node stops, its entries are removed.
        PutError::Write(
            WriteError::NotFound | WriteError::NotAttached(_) | WriteError::NotOwner { .. },
        )
        | PutError::Stopped(_) => true,
        PutError::Write(
            cause @ (WriteError::AlreadyExists { .. }
            | WriteError::Limit(_)
            | WriteError::Backpressure),
        ) => {
            tracing::warn!(?place, error = %cause, "cannot remove a table entry, retrying");
            false
        }
    }
}
