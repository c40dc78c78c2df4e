//! Subscription to changes of the network database.

use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::{
    handle::{Handle, LoopCommand, Stopped},
    waiting_reads::{AttachState, ReadChanges, WaitingRead},
};
use crate::core::{
    model::NetworkId,
    netdb::{EntryView, SyncState},
    watch::{Lagged, RevisedChange, WatchFilter},
};

/// An event for the subscriber.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatcherEvent {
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
    reader: ChangeReader,
    needs_snapshot: bool,
    changes: std::vec::IntoIter<RevisedChange>,
    /// The state to deliver after `changes`.
    new_state: Option<AttachState>,
}

impl Watcher {
    pub(super) fn new(handle: Handle, filter: WatchFilter, from: Option<u64>) -> Self {
        Self {
            reader: ChangeReader::new(handle, filter, from.unwrap_or_default()),
            needs_snapshot: from.is_none(),
            changes: Vec::new().into_iter(),
            new_state: None,
        }
    }

    /// Waits for the next event. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatcherEvent, Stopped> {
        self.next_event().await
    }

    fn next_event(&mut self) -> BoxFuture<'_, Result<WatcherEvent, Stopped>> {
        Box::pin(async move {
            let reader = &mut self.reader;
            loop {
                if let Some(change) = self.changes.next() {
                    return Ok(WatcherEvent::Change(change));
                }
                if let Some((network, state)) = reader.filter.network.zip(self.new_state.take()) {
                    return Ok(WatcherEvent::State { network, state });
                }
                if self.needs_snapshot {
                    let (entries, revision) =
                        reader.handle.list_filtered(reader.filter.clone()).await?;
                    (reader.after, reader.known) = (revision, None);
                    self.needs_snapshot = false;
                    return Ok(WatcherEvent::Snapshot { entries, revision });
                }
                let Ok(read) = reader.next().await? else {
                    self.needs_snapshot = true;
                    return Ok(WatcherEvent::Lagged);
                };
                self.changes = read.batch.changes.into_iter();
                self.new_state = read.new_state;
            }
        })
    }
}

/// Reads the changes that match a filter in batches.
#[derive(Debug)]
pub struct ChangeReader {
    handle: Handle,
    filter: WatchFilter,
    after: u64,
    known: Option<AttachState>,
    /// The request that waits in the event loop.
    request: Option<oneshot::Receiver<Result<ReadChanges, Lagged>>>,
}

impl ChangeReader {
    /// Creates a reader of the changes after a revision.
    pub fn new(handle: Handle, filter: WatchFilter, after: u64) -> Self {
        Self {
            handle,
            filter,
            after,
            known: None,
            request: None,
        }
    }

    /// Waits for changes, or for a new synchronisation state of the filter's network. Cancel-safe.
    pub async fn next(&mut self) -> Result<Result<ReadChanges, Lagged>, Stopped> {
        let request = match self.request.take() {
            Some(request) => request,
            None => self.send_read().await?,
        };
        let request = self.request.insert(request);
        let response = request.await.map_err(|_stopped| Stopped);
        self.request = None;
        if let Ok(Ok(read)) = &response {
            self.after = read.batch.next;
            self.known = read.new_state.or(self.known);
        }
        response
    }

    /// Sends the next read. It wakes the event loop only if there may be an answer already.
    fn send_read(
        &self,
    ) -> BoxFuture<'_, Result<oneshot::Receiver<Result<ReadChanges, Lagged>>, Stopped>> {
        Box::pin(async move {
            let (reply, request) = oneshot::channel();
            let read = WaitingRead {
                after: self.after,
                filter: self.filter.clone(),
                scope: self.handle.scope,
                known: self.known,
                reply,
            };
            let Handle {
                commands, reads, ..
            } = &self.handle;
            match reads.try_send(read) {
                Ok(()) if self.is_current() => {}
                // If the queue of commands is full, the loop is awake.
                Ok(()) => drop(commands.try_send(LoopCommand::Do(Box::new(|_, _| {})))),
                Err(full) => {
                    self.handle
                        .send(LoopCommand::Read(full.into_inner()))
                        .await?;
                }
            }
            Ok(request)
        })
    }

    /// Returns whether this reader has all changes and states that the event loop has published.
    fn is_current(&self) -> bool {
        let state = |network| self.handle.synced.borrow().get(&network).copied();
        self.filter.network.map(state) == self.known && *self.handle.revision.borrow() == self.after
    }
}
