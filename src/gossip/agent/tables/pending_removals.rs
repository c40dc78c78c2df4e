//! Failed removals of table entries. Each one is retried until it succeeds.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use tokio::sync::watch;
use weft_protocol::{
    model::{Key, NetworkId, TableName},
    netdb::WriteError,
};
use weft_transport::{Backoff, Handle, PutError};

/// Delay before the first retry. It doubles with each failure.
pub const FIRST_RETRY: Duration = Duration::from_millis(50);
/// Maximum delay.
pub const LAST_RETRY: Duration = Duration::from_secs(5);

/// The key of an entry of this node.
pub type Place = (NetworkId, TableName, Key);

/// Pending removals. There are at most as many as entries of this node, which the database limits.
///
/// **Invariant:** a removal is added or executed only under the lock of its network's entries, so it cannot delete an entry that a later join
/// has written.
#[derive(Debug, Default)]
pub struct PendingRemovals {
    places: watch::Sender<BTreeSet<Place>>,
}

impl PendingRemovals {
    /// Adds failed removals.
    pub fn add(&self, places: impl IntoIterator<Item = Place>) {
        self.places.send_if_modified(|pending| {
            let before = pending.len();
            pending.extend(places);
            pending.len() > before
        });
    }

    /// Removes entries from the database, and adds the removals that fail.
    pub async fn remove_or_add(&self, handle: &Handle, places: Vec<Place>) {
        let results = join_all(places.iter().map(|place| remove_entry(handle, place))).await;
        let failed = places
            .into_iter()
            .zip(results)
            .filter(|(_, is_removed)| !is_removed);
        self.add(failed.map(|(place, _)| place));
    }

    /// Deletes a pending removal: the entry is gone, or it was written again.
    pub fn cancel(&self, place: &Place) {
        self.places
            .send_if_modified(|pending| pending.remove(place));
    }

    /// Returns whether the removal of an entry is pending.
    pub fn contains(&self, place: &Place) -> bool {
        self.places.borrow().contains(place)
    }

    /// Retries the removals with increasing delays, until the node stops. `attempt` takes the locks, and calls [`Self::cancel`] after a
    /// success.
    pub async fn retry<'a>(&self, attempt: impl Fn(Place) -> BoxFuture<'a, ()>) {
        loop {
            self.until(|places| !places.is_empty()).await;
            let mut backoff = Backoff::new((FIRST_RETRY, LAST_RETRY));
            while !self.is_empty() {
                backoff.wait().await;
                let pending = self.places.borrow().clone();
                for place in pending {
                    attempt(place).await;
                }
            }
        }
    }

    pub fn len(&self) -> usize {
        self.places.borrow().len()
    }

    pub fn is_empty(&self) -> bool {
        self.places.borrow().is_empty()
    }

    /// Waits until no removal is pending in a network.
    pub async fn until_done(&self, network: NetworkId) {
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
pub fn remove_entry<'a>(handle: &'a Handle, place: &'a Place) -> BoxFuture<'a, bool> {
    Box::pin(async move {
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
    })
}
