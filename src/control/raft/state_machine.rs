//! The Raft state machine: the allocator in memory, its snapshot on disk, and the pending updates of the cluster log.

use std::{
    io::Cursor,
    sync::{Arc, PoisonError},
};

use openraft::{
    AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, storage::RaftStateMachine,
};
use redb::ReadableTable;
use tokio::sync::{Notify, watch};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

use super::{
    disk::RaftDisk,
    log_store::STATE,
    types::{
        ApplyResult, Entry, LogId, RaftTypes, SnapshotMeta, StorageError, StorageIOError,
        StoredMembership,
    },
    wire::WireMeta,
};
use crate::{
    core::{
        allocator::{ActionResult, Allocator, SnapshotError},
        model::OwnedLogEntry,
        wire::codec,
    },
    store::{StorageFault, Store, StoreError},
};

pub(super) const SNAPSHOT: &str = "snapshot";
pub(super) const SNAPSHOT_META: &str = "snapshot_meta";

/// Maximum number of pending cluster log entries; above it, the complete log is published instead.
const PENDING_MAX: usize = 4_096;

/// An update of the cluster log, which `netdb` distributes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterLogUpdate {
    /// Entries by number. Unless `whole` is set, they have consecutive numbers and follow the previous update.
    pub log_entries: Vec<OwnedLogEntry>,
    /// Tombstones up to this number have been removed.
    pub floor: u64,
    /// Number of the newest entry.
    pub last: u64,
    /// Whether `log_entries` is the complete log up to `last`. Missing numbers are superseded entries.
    pub whole: bool,
}

/// The applied state, and the cluster log updates that are not published yet.
#[derive(Debug, Default)]
pub(super) struct AppliedState {
    pub(super) allocator: Allocator,
    pub(super) last: Option<LogId>,
    pub(super) membership: StoredMembership,
    pending: PendingUpdate,
}

#[derive(Debug)]
enum PendingUpdate {
    LogItems(Vec<OwnedLogEntry>),
    Whole,
}

impl Default for PendingUpdate {
    fn default() -> Self {
        Self::LogItems(Vec::new())
    }
}

/// The state, shared between openraft, readers, and the task that publishes the cluster log.
#[derive(Debug, Default)]
pub(super) struct SharedState {
    state: Mutex<AppliedState>,
    /// Notified when cluster log entries were added.
    pub(super) updates: Notify,
}

impl SharedState {
    pub(super) fn lock(&self) -> MutexGuard<'_, AppliedState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the pending update of the cluster log.
    pub(super) fn take_update(&self) -> Option<ClusterLogUpdate> {
        let mut state = self.lock();
        let pending = std::mem::take(&mut state.pending);
        let (log_entries, floor, whole) = match pending {
            PendingUpdate::LogItems(log_entries) if log_entries.is_empty() => return None,
            PendingUpdate::LogItems(log_entries) => (log_entries, state.allocator.floor(), false),
            PendingUpdate::Whole => {
                let (log_entries, floor) = state.allocator.cluster_log();
                (log_entries, floor, true)
            }
        };
        Some(ClusterLogUpdate {
            log_entries,
            floor,
            last: state.allocator.last_entry_seq(),
            whole,
        })
    }
}

impl AppliedState {
    /// Loads the last snapshot; without a snapshot the state is empty.
    pub(super) fn load(store: &Store) -> Result<Self, LoadError> {
        let Some((meta, bytes)) = read_snapshot(store)? else {
            return Ok(Self::default());
        };
        Ok(Self {
            allocator: Allocator::restore(&bytes)?,
            last: meta.last_log_id,
            membership: meta.last_membership,
            pending: PendingUpdate::Whole,
        })
    }

    pub(super) fn apply(&mut self, entry: Entry) -> ApplyResult {
        self.last = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Ok(ActionResult::Done),
            EntryPayload::Normal(command) => {
                let applied = self.allocator.apply(&command);
                let log_entries = self.allocator.take_new_entries();
                self.pending.add(log_entries);
                applied
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Ok(ActionResult::Done)
            }
        }
    }
}

impl PendingUpdate {
    fn add(&mut self, new: Vec<OwnedLogEntry>) {
        match self {
            Self::LogItems(log_entries) if log_entries.len() + new.len() > PENDING_MAX => {
                *self = Self::Whole;
            }
            Self::LogItems(log_entries) => log_entries.extend(new),
            Self::Whole => {}
        }
    }
}

/// Error of loading the state from disk.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The snapshot is damaged, or was written by an incompatible version.
    #[error("cannot read the Raft snapshot on disk")]
    Snapshot(#[from] SnapshotError),
}

/// The interface of the state machine to openraft. It also builds snapshots.
#[derive(Clone, Debug)]
pub(super) struct AllocatorMachine {
    shared: Arc<SharedState>,
    disk: RaftDisk,
    /// The last entry in the snapshot on disk.
    snapshot_end: watch::Sender<Option<LogId>>,
}

impl AllocatorMachine {
    /// Loads the last snapshot. openraft then applies the log entries after it.
    pub(super) fn load(
        store: &Store,
        disk: RaftDisk,
    ) -> Result<(Self, Arc<SharedState>), LoadError> {
        let state = AppliedState::load(store)?;
        let snapshot_end = watch::Sender::new(state.last);
        let shared = Arc::new(SharedState {
            state: Mutex::new(state),
            updates: Notify::default(),
        });
        shared.updates.notify_one();
        let machine = Self {
            shared: Arc::clone(&shared),
            disk,
            snapshot_end,
        };
        Ok((machine, shared))
    }

    /// Returns the last entry in the snapshot on disk. The channel closes when openraft has stopped the state machine.
    pub(super) fn snapshot_end(&self) -> watch::Receiver<Option<LogId>> {
        self.snapshot_end.subscribe()
    }

    async fn write_snapshot(&self, meta: &SnapshotMeta, bytes: Vec<u8>) -> Result<(), AnyError> {
        let last = meta.last_log_id;
        let meta = WireMeta::from(meta);
        self.disk
            .run(move |store| write_snapshot(store, &meta, &bytes))
            .await?;
        self.snapshot_end.send_if_modified(|end| {
            let is_newer = last > *end;
            *end = last.max(*end);
            is_newer
        });
        Ok(())
    }
}

fn read_snapshot(store: &Store) -> Result<Option<(SnapshotMeta, Vec<u8>)>, StoreError> {
    store.read(|transaction| {
        let table = transaction.open_table(STATE)?;
        let (Some(meta), Some(bytes)) = (table.get(SNAPSHOT_META)?, table.get(SNAPSHOT)?) else {
            return Ok(None);
        };
        let meta = codec::decode::<WireMeta>(meta.value())?;
        Ok(Some((meta.into(), bytes.value().to_vec())))
    })
}

/// Returns the last entry in the snapshot on disk.
pub(super) fn snapshot_end(
    state: &impl ReadableTable<&'static str, &'static [u8]>,
) -> Result<Option<LogId>, StorageFault> {
    let meta = state.get(SNAPSHOT_META)?;
    let meta = meta
        .map(|meta| codec::decode::<WireMeta>(meta.value()))
        .transpose()?;
    Ok(meta.and_then(|meta| meta.last).map(LogId::from))
}

/// Writes a snapshot, unless a newer one was received from the leader in the meantime.
fn write_snapshot(store: &Store, meta: &WireMeta, bytes: &[u8]) -> Result<(), StoreError> {
    store.write(|transaction| {
        let mut table = transaction.open_table(STATE)?;
        if snapshot_end(&table)? <= meta.last.map(LogId::from) {
            table.insert(SNAPSHOT_META, codec::encode(meta).as_slice())?;
            table.insert(SNAPSHOT, bytes)?;
        }
        Ok(())
    })
}

impl RaftSnapshotBuilder<RaftTypes> for AllocatorMachine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<RaftTypes>, StorageError> {
        let (meta, bytes) = {
            let state = self.shared.lock();
            let snapshot_id = match &state.last {
                Some(last) => format!("{}-{}", last.leader_id, last.index),
                None => "empty".to_owned(),
            };
            let meta = SnapshotMeta {
                last_log_id: state.last,
                last_membership: state.membership.clone(),
                snapshot_id,
            };
            (meta, state.allocator.snapshot())
        };
        let written = self.write_snapshot(&meta, bytes.clone()).await;
        written.map_err(|error| StorageIOError::write_snapshot(Some(meta.signature()), error))?;
        Ok(Snapshot {
            meta,
            snapshot: Box::new(Cursor::new(bytes)),
        })
    }
}

impl RaftStateMachine<RaftTypes> for AllocatorMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let state = self.shared.lock();
        Ok((state.last, state.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<ApplyResult>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let applied = {
            let mut state = self.shared.lock();
            entries
                .into_iter()
                .map(|entry| state.apply(entry))
                .collect()
        };
        self.shared.updates.notify_one();
        Ok(applied)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::new(Cursor::new(Vec::new())))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let bytes = snapshot.into_inner();
        let signature = || Some(meta.signature());
        let allocator = Allocator::restore(&bytes)
            .map_err(|error| StorageIOError::read_snapshot(signature(), AnyError::new(&error)))?;
        let written = self.write_snapshot(meta, bytes).await;
        written.map_err(|error| StorageIOError::write_snapshot(signature(), error))?;
        {
            let mut state = self.shared.lock();
            state.allocator = allocator;
            state.last = meta.last_log_id;
            state.membership = meta.last_membership.clone();
            state.pending = PendingUpdate::Whole;
        }
        self.shared.updates.notify_one();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<RaftTypes>>, StorageError> {
        let snapshot = self.disk.run(read_snapshot).await;
        let snapshot = snapshot.map_err(|error| StorageIOError::read_snapshot(None, error))?;
        Ok(snapshot.map(|(meta, bytes)| Snapshot {
            meta,
            snapshot: Box::new(Cursor::new(bytes)),
        }))
    }
}
