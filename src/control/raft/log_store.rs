//! The Raft log and vote, in tables of the data file.
//!
//! **Invariant:** the log on disk continues the snapshot on disk without a gap.

use std::{fmt::Debug, ops::Bound, ops::RangeBounds};

use openraft::{
    AnyError, LogState, OptionalSend, RaftLogReader,
    storage::{LogFlushed, RaftLogStorage},
};
use redb::{ReadableTable, ReadableTableMetadata, TableDefinition, TableHandle};
use tokio::sync::watch;

use super::{
    disk::RaftDisk,
    peer_logs::{PEER_LOGS, PeerLogs},
    state_machine::snapshot_end,
    types::{Entry, LogId, RaftTypes, StorageError, StorageIOError, Vote},
    wire::{WireEntry, WireLogId, WireVote},
};
use crate::{
    core::wire::codec,
    store::{StorageFault, Store, StoreError},
};

/// Index → entry.
pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("weft_raft_log");

/// Single values by name: vote, commit index, purge position, snapshot and its metadata, positions of other nodes.
pub(super) const STATE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("weft_raft_state");

pub(super) const VOTE: &str = "vote";
pub(super) const COMMITTED: &str = "committed";
pub(super) const PURGED: &str = "purged";

/// Maximum size of the entries in one message, well below the maximum frame size. A message contains at least one entry.
const BATCH_BYTES: usize = 1024 * 1024;

/// The log and the vote. Writes of both are on disk before they are acknowledged.
#[derive(Clone, Debug)]
pub(super) struct RaftLogStore {
    node: u64,
    disk: RaftDisk,
    /// The last entry in the snapshot on disk.
    snapshot_end: watch::Receiver<Option<LogId>>,
    peer_logs: PeerLogs,
}

/// Creates Raft's tables if they do not exist, so that reads succeed. If they exist, no data is written: a start on a full disk
/// works.
pub(super) fn create_tables(store: &Store) -> Result<(), StoreError> {
    let are_there = store.read(|transaction| {
        let mut found = 0;
        for table in transaction.list_tables()? {
            found += usize::from([LOG.name(), STATE.name()].contains(&table.name()));
        }
        Ok(found == 2)
    })?;
    if are_there {
        return Ok(());
    }
    store.write(|transaction| {
        transaction.open_table(LOG)?;
        transaction.open_table(STATE)?;
        Ok(())
    })
}

/// Returns the first and last position of the log on disk.
pub(super) fn log_state(store: &Store) -> Result<LogState<RaftTypes>, StoreError> {
    store.read(|transaction| {
        let purged = purged(&transaction.open_table(STATE)?)?;
        let log = transaction.open_table(LOG)?;
        let last = log.last()?;
        let last = last.map(|(_, bytes)| decode(bytes.value())).transpose()?;
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last.map(|entry| entry.log_id).or(purged),
        })
    })
}

fn purged(
    state: &impl ReadableTable<&'static str, &'static [u8]>,
) -> Result<Option<LogId>, StorageFault> {
    let purged = state.get(PURGED)?;
    let purged = purged.map(|bytes| codec::decode::<WireLogId>(bytes.value()));
    Ok(purged.transpose()?.map(LogId::from))
}

/// Repairs a gap between the snapshot and the log. Release 0.1.0 leaves one if it crashes while it installs a received snapshot.
///
/// The deleted entries are committed without this node: the leader sent the snapshot because this node did not have them. So they
/// can be requested again. A log that continues behind the gap is not repaired, because its entries may need this node.
pub(super) fn repair_gap(store: &Store) -> Result<(), StoreError> {
    let gap = store.read(|transaction| {
        let state = transaction.open_table(STATE)?;
        let end = snapshot_end(&state)?;
        let is_gap = purged(&state)? > end && transaction.open_table(LOG)?.is_empty()?;
        Ok(is_gap.then_some(end))
    })?;
    let Some(end) = gap else {
        return Ok(());
    };
    tracing::warn!(
        "the installation of a Raft snapshot was interrupted; the leader sends it again"
    );
    store.write(|transaction| {
        let mut state = transaction.open_table(STATE)?;
        state.remove(COMMITTED)?;
        match &end {
            Some(end) => state.insert(PURGED, codec::encode(&WireLogId::from(end)).as_slice())?,
            None => state.remove(PURGED)?,
        };
        Ok(())
    })
}

impl RaftLogStore {
    /// `snapshot_end` is the last entry in the snapshot on disk, see [`Self::purge`].
    pub(super) fn new(
        node: u64,
        disk: RaftDisk,
        snapshot_end: watch::Receiver<Option<LogId>>,
        peer_logs: &PeerLogs,
    ) -> Self {
        Self {
            node,
            disk,
            snapshot_end,
            peer_logs: peer_logs.clone(),
        }
    }

    async fn state<T: bincode::Decode<()> + Send + 'static>(
        &self,
        name: &'static str,
    ) -> Result<Option<T>, AnyError> {
        let read = move |store: &Store| {
            store.read(|transaction| {
                let bytes = transaction.open_table(STATE)?.get(name)?;
                Ok(bytes
                    .map(|bytes| codec::decode(bytes.value()))
                    .transpose()?)
            })
        };
        self.disk.run(read).await
    }

    async fn entries(
        &self,
        range: (Bound<u64>, Bound<u64>),
        bytes_max: usize,
    ) -> Result<Vec<Entry>, AnyError> {
        let read = move |store: &Store| {
            store.read(|transaction| {
                let table = transaction.open_table(LOG)?;
                let (mut entries, mut size) = (Vec::new(), 0);
                for row in table.range::<u64>(range)? {
                    let (_, bytes) = row?;
                    size += bytes.value().len();
                    if size > bytes_max && !entries.is_empty() {
                        break;
                    }
                    entries.push(decode(bytes.value())?);
                }
                Ok(entries)
            })
        };
        self.disk.run(read).await
    }
}

fn decode(bytes: &[u8]) -> Result<Entry, StorageFault> {
    Ok(codec::decode::<WireEntry>(bytes)?.into())
}

impl RaftLogReader<RaftTypes> for RaftLogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let range = (range.start_bound().cloned(), range.end_bound().cloned());
        let entries = self.entries(range, usize::MAX).await;
        entries.map_err(|error| StorageIOError::read_logs(error).into())
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        let range = (Bound::Included(start), Bound::Excluded(end));
        let entries = self.entries(range, BATCH_BYTES).await;
        entries.map_err(|error| StorageIOError::read_logs(error).into())
    }
}

impl RaftLogStorage<RaftTypes> for RaftLogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<RaftTypes>, StorageError> {
        let state = self.disk.run(log_state).await;
        Ok(state.map_err(StorageIOError::read_logs)?)
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let bytes = codec::encode(&WireVote::from(vote));
        let write = move |store: &Store| {
            store.write(|transaction| {
                transaction
                    .open_table(STATE)?
                    .insert(VOTE, bytes.as_slice())?;
                Ok(())
            })
        };
        let written = self.disk.run(write).await;
        written.map_err(|error| StorageIOError::write_vote(error).into())
    }

    /// openraft reads the vote only at the start. A former leader must be elected again: otherwise openraft continues the old
    /// term without knowing which entries are committed, and confirms reads of an older state.
    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let vote = self.state::<WireVote>(VOTE).await;
        let vote = vote.map_err(StorageIOError::read_vote)?;
        Ok(vote.map(|vote| {
            let committed = vote.committed && vote.node != self.node;
            Vote::from(WireVote { committed, ..vote })
        }))
    }

    /// Does not wait for the disk: a crash may lose the last of these values.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let peer_logs = self.peer_logs.encode();
        let bytes = committed.map(|id| codec::encode(&WireLogId::from(&id)));
        let write = move |store: &Store| {
            store.write_lazily(|transaction| {
                let mut state = transaction.open_table(STATE)?;
                match &bytes {
                    Some(bytes) => state.insert(COMMITTED, bytes.as_slice())?,
                    None => state.remove(COMMITTED)?,
                };
                state.insert(PEER_LOGS, peer_logs.as_slice())?;
                Ok(())
            })
        };
        let written = self.disk.run(write).await;
        written.map_err(|error| StorageIOError::write(error).into())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        let committed = self.state::<WireLogId>(COMMITTED).await;
        Ok(committed.map_err(StorageIOError::read)?.map(Into::into))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<RaftTypes>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let encode = |entry: Entry| (entry.log_id.index, codec::encode(&WireEntry::from(entry)));
        let rows: Vec<(u64, Vec<u8>)> = entries.into_iter().map(encode).collect();
        let write = move |store: &Store| {
            store.write(|transaction| {
                let mut log = transaction.open_table(LOG)?;
                for (index, bytes) in &rows {
                    log.insert(index, bytes.as_slice())?;
                }
                Ok(())
            })
        };
        match self.disk.run(write).await {
            Ok(()) => {
                callback.log_io_completed(Ok(()));
                Ok(())
            }
            Err(error) => {
                callback.log_io_completed(Err(std::io::Error::other(error.to_string())));
                Err(StorageIOError::write_logs(error).into())
            }
        }
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let write = move |store: &Store| {
            store.write(|transaction| {
                let mut log = transaction.open_table(LOG)?;
                log.retain_in(log_id.index.., |_, _| false)?;
                Ok(())
            })
        };
        let written = self.disk.run(write).await;
        written.map_err(|error| StorageIOError::write_logs(error).into())
    }

    /// Waits until the snapshot on disk has these entries: openraft 0.9 does not wait for the installation of a received
    /// snapshot. Fails if the installation has failed.
    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let installed = self.snapshot_end.wait_for(|end| *end >= Some(log_id));
        let is_installed = installed.await.is_ok();
        if !is_installed {
            let error = AnyError::error("the snapshot that replaces the log was not installed");
            return Err(StorageIOError::write_logs(error).into());
        }
        let bytes = codec::encode(&WireLogId::from(&log_id));
        let write = move |store: &Store| {
            store.write(|transaction| {
                let mut state = transaction.open_table(STATE)?;
                state.insert(PURGED, bytes.as_slice())?;
                let mut log = transaction.open_table(LOG)?;
                log.retain_in(..=log_id.index, |_, _| false)?;
                Ok(())
            })
        };
        let written = self.disk.run(write).await;
        written.map_err(|error| StorageIOError::write_logs(error).into())
    }
}
