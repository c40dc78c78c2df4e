//! The event feed: sends a driver the entries of other nodes in its tables of interest.
//!
//! It starts with a snapshot of the visible entries, then reads all changes in order. If it lags, it takes a new snapshot, and the
//! driver gets exactly the difference. Rejected batches are sent again. Meanwhile, new changes stay in the node's history, or the
//! feed lags.
//!
//! The feed outlives the driver process: a restarted plugin that has kept its state continues at its position. Otherwise, it
//! receives all entries again.

mod delivered;
mod outbox;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::sync::{oneshot, watch};
use weft_contract::{Driver, TableEvent, TableInterest};
use weft_state::{
    model::{NetworkId, TableName},
    netdb::SyncState,
    watch::WatchFilter,
};
use weft_transport::{Backoff, ChangeReader, Handle, RetryLog, Stopped, clock};

use self::{
    delivered::DeliveredEntries,
    outbox::{EventOutbox, PositionLost},
};

/// How long to wait for the entries of other nodes before the first snapshot, if the driver may have entries from before.
const SYNC_MAX: Duration = Duration::from_secs(2);
/// First and maximum delay after a batch was rejected.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));

/// One driver's feed of one network.
pub(super) struct Feed {
    handle: Handle,
    network: NetworkId,
    tables: BTreeSet<TableName>,
    delivered: DeliveredEntries,
    outbox: EventOutbox,
    /// Position in the node's history up to which changes were read; `None` if a snapshot is due.
    read: Option<u64>,
    feed_positions: FeedPositions,
}

/// For each network, the position in the node's history up to which its driver has received events.
pub(super) type FeedPositions = watch::Sender<BTreeMap<NetworkId, u64>>;

impl Feed {
    /// Creates the feed of a network for a driver that knows no entries. The feed publishes its position in `feed_positions`.
    pub(super) fn new(handle: Handle, network: NetworkId, feed_positions: FeedPositions) -> Self {
        Self {
            handle,
            network,
            tables: BTreeSet::new(),
            delivered: DeliveredEntries::new(network, BTreeSet::new()),
            outbox: EventOutbox::new(clock::seed()),
            read: None,
            feed_positions,
        }
    }

    /// Sends events to a driver that has just created the network, until the node stops.
    ///
    /// It can be cancelled at any point: unconfirmed events are sent to the next driver.
    ///
    /// `initial_sync` is notified when the network is synced and the driver has received all its entries.
    pub(super) async fn run(
        &mut self,
        driver: &dyn Driver,
        interests: &[TableInterest],
        initial_sync: oneshot::Sender<()>,
    ) -> Result<(), Stopped> {
        self.handle = self.handle.in_scope(driver.entry_scope());
        let mut initial_sync = Some(initial_sync);
        let tables = interests.iter().map(|interest| interest.table.clone());
        let tables: BTreeSet<TableName> = tables.collect();
        if tables != self.tables || self.outbox.resume(driver.position(self.network)).is_err() {
            self.tables = tables;
            self.restart();
        }
        loop {
            if self.read.is_none() {
                if driver.outlives_daemon() {
                    self.until_synced().await;
                }
                let (visible, revision) = self.handle.list_filtered(self.filter()).await?;
                self.outbox.push(self.delivered.handle_snapshot(visible));
                self.read = Some(revision);
            }
            self.deliver(driver).await;
            self.publish_position();
            self.follow(driver, &mut initial_sync).await?;
        }
    }

    /// Waits a short time until the network is synced. Otherwise, a driver in another process would remove its state for other
    /// nodes and create it again when their entries arrive.
    async fn until_synced(&self) {
        let mut states = self.handle.synced();
        let synced = states.wait_for(|states| {
            let state = states.get(&self.network);
            state.is_some_and(|state| *state != SyncState::Syncing)
        });
        let _ = tokio::time::timeout(SYNC_MAX, synced).await;
    }

    /// Starts again with all entries.
    fn restart(&mut self) {
        self.delivered = DeliveredEntries::new(self.network, self.tables.clone());
        self.outbox = EventOutbox::new(clock::seed());
        self.read = None;
    }

    /// Reads and sends changes until the feed lags.
    async fn follow(
        &mut self,
        driver: &dyn Driver,
        initial_sync: &mut Option<oneshot::Sender<()>>,
    ) -> Result<(), Stopped> {
        let Some(after) = self.read else {
            return Ok(());
        };
        let mut reader = ChangeReader::new(self.handle.clone(), self.filter(), after);
        loop {
            let Ok(read) = reader.next().await? else {
                tracing::debug!(network = %self.network, "a driver's feed lagged and lists again");
                self.read = None;
                return Ok(());
            };
            let changes = read.batch.changes.into_iter();
            let events: Vec<TableEvent> = changes
                .filter_map(|revised| self.delivered.handle_change(revised.change))
                .collect();
            self.outbox.push(events);
            self.read = Some(read.batch.next);
            self.deliver(driver).await;
            self.publish_position();
            if self.read.is_none() {
                return Ok(());
            }
            if read.new_state == Some(Some(SyncState::Synced))
                && let Some(initial_sync) = initial_sync.take()
            {
                // The receiver may be gone.
                let _ = initial_sync.send(());
            }
        }
    }

    fn publish_position(&self) {
        if let Some(read) = self.read {
            self.feed_positions.send_if_modified(|feed_positions| {
                feed_positions.insert(self.network, read) != Some(read)
            });
        }
    }

    fn filter(&self) -> WatchFilter {
        WatchFilter {
            network: Some(self.network),
            ..WatchFilter::default()
        }
    }

    /// Sends pending events until the driver has confirmed all, or has lost its state.
    async fn deliver(&mut self, driver: &dyn Driver) {
        let mut backoff = Backoff::new(RETRY);
        let log = RetryLog::default();
        while let Some(batch) = self.outbox.next(self.network) {
            let last = batch.last();
            let taken = match driver.event_batch(batch).await {
                Ok(progress) => {
                    let before = self.outbox.taken();
                    if let Err(PositionLost) = self.outbox.handle_taken(progress.through) {
                        tracing::info!(network = %self.network, "a driver has lost its state, sending all entries again");
                        return self.restart();
                    }
                    if let Some(wanted) = progress.pause {
                        tokio::time::sleep(wanted).await;
                    }
                    self.outbox.taken() > before || self.outbox.taken() == last
                }
                Err(error) => {
                    if log.is_new(&error) {
                        tracing::warn!(network = %self.network, %error, "a driver rejected events, retrying");
                    }
                    false
                }
            };
            if taken {
                backoff.reset();
            } else {
                backoff.wait().await;
            }
        }
    }
}
