//! Subscription to changes of the network database.

use tokio::sync::watch;

use super::handle::{Handle, Stopped, SyncStates};
use crate::core::{
    model::NetworkId,
    netdb::{EntryView, SyncState},
    watch::{RevisedChange, WatchFilter},
};

/// Maximum number of changes to examine in one request to the event loop.
const LOOK_AT: usize = 512;

/// An event for the subscriber.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatchEvent {
    /// All visible entries at `revision`. Later changes follow as events.
    Snapshot {
        /// The entries.
        entries: Vec<EntryView>,
        /// The revision of the snapshot.
        revision: u64,
    },
    /// One change.
    Change(RevisedChange),
    /// The synchronisation state of the filter's network. Sent once at the start and after each change.
    State {
        /// The network.
        network: NetworkId,
        /// The state. `None` if this node is not attached to the network.
        state: Option<SyncState>,
    },
    /// Some changes were dropped because the history is full. A snapshot follows.
    Lagged,
}

/// A subscription to the entries that match a filter. It stores only its position and the changes that were read but
/// not delivered.
///
/// **Invariant:** a state is delivered after all earlier changes. So when the subscriber receives `Synced`, it has
/// received all entries.
#[derive(Debug)]
pub struct Watcher {
    handle: Handle,
    revision: watch::Receiver<u64>,
    synced: watch::Receiver<SyncStates>,
    filter: WatchFilter,
    /// The current revision. `None` while a snapshot is due.
    at: Option<u64>,
    read: std::vec::IntoIter<RevisedChange>,
    /// The last delivered state. `None` while one is due.
    delivered: Option<Option<SyncState>>,
}

impl Watcher {
    pub(super) fn new(handle: Handle, filter: WatchFilter, from: Option<u64>) -> Self {
        Self {
            revision: filter.network.map_or_else(
                || handle.revision(),
                |network| handle.network_changed(network),
            ),
            synced: handle.synced(),
            handle,
            delivered: None,
            filter,
            at: from,
            read: Vec::new().into_iter(),
        }
    }

    /// Waits for the next event.
    pub async fn next(&mut self) -> Result<WatchEvent, Stopped> {
        loop {
            if let Some(change) = self.read.next() {
                return Ok(WatchEvent::Change(change));
            }
            let Some(at) = self.at else {
                let (entries, revision) = self.handle.list_filtered(self.filter.clone()).await?;
                self.at = Some(revision);
                return Ok(WatchEvent::Snapshot { entries, revision });
            };
            // Changes after this read wake the watcher again.
            self.revision.mark_unchanged();
            self.synced.mark_unchanged();
            let (batch, state) = self.handle.look(at, self.filter.clone(), LOOK_AT).await?;
            let Ok(batch) = batch else {
                self.at = None;
                self.delivered = None;
                return Ok(WatchEvent::Lagged);
            };
            self.at = Some(batch.next);
            self.read = batch.changes.into_iter();
            if batch.next != at {
                continue;
            }
            if let Some(network) = self.filter.network
                && self.delivered != Some(state)
            {
                self.delivered = Some(state);
                return Ok(WatchEvent::State { network, state });
            }
            self.changed().await?;
        }
    }

    /// Waits until new events may be available.
    async fn changed(&mut self) -> Result<(), Stopped> {
        let changed = tokio::select! {
            changed = self.revision.changed() => changed,
            changed = self.synced.changed() => changed,
        };
        changed.map_err(|_stopped| Stopped)
    }
}
