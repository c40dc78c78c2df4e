//! A simulated disk for tests. It can be full, fail to sync, or lose power at a chosen operation.

#![expect(clippy::unwrap_in_result, reason = "a test may panic")]

use std::{io, path::Path, sync::Arc};

use redb::{Database, DatabaseError, StorageBackend};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

use super::{Store, StoreError, fault_point::FaultPoint, file::DataFile, medium::StorageMedium};

/// A disk in memory. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct FaultyDisk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    /// Content as the program reads it, with writes that are not synced.
    cached: Vec<u8>,
    /// Content that is certainly on disk: the state at the last sync.
    durable: Vec<u8>,
    /// Changes since the last sync; after a power failure, any part of them may be on disk.
    pending: Vec<DiskChange>,
    /// Free space in bytes; `None` for no limit.
    room: Option<u64>,
    /// Number of operations until the power failure; `None` for no failure.
    power: Option<u64>,
    /// Number of syncs until one fails, and which of the unsynced changes are on disk then.
    failing_sync: Option<(u64, SurvivingWrites)>,
    operations: u64,
}

#[derive(Clone, Debug)]
enum DiskChange {
    Length(u64),
    Write(u64, Vec<u8>),
}

/// Which of the unsynced changes are on disk after a power failure, or after a failed sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SurvivingWrites {
    /// All of them.
    All,
    /// None of them.
    None,
    /// Every second one.
    Alternate,
    /// All, except the second half of the last one.
    Torn,
}

impl FaultyDisk {
    /// Creates a disk with the given content.
    pub fn with_content(bytes: Vec<u8>) -> Self {
        Self(Arc::new(Mutex::new(DiskState {
            cached: bytes.clone(),
            durable: bytes,
            ..DiskState::default()
        })))
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap()
    }

    /// Sets the free space; `None` for no limit.
    pub fn set_free_space(&self, bytes: Option<u64>) {
        self.state().room = bytes;
    }

    /// Returns whether a write has used the last free byte.
    #[cfg(test)]
    pub(super) fn is_exhausted(&self) -> bool {
        self.state().room == Some(0)
    }

    /// Sets the number of operations until the power failure.
    pub fn set_operations_until_power_failure(&self, operations: u64) {
        self.state().power = Some(operations);
    }

    /// Returns the number of writes and syncs.
    pub fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Makes a sync fail after `successful` other ones. As on Linux, the data stays readable until the cache is discarded, and
    /// later syncs do not write it.
    pub fn fail_sync(&self, successful: u64, kept: SurvivingWrites) {
        self.state().failing_sync = Some((successful, kept));
    }

    /// Returns the disk as it is after a power failure.
    pub fn after_power_cut(&self, kept: SurvivingWrites) -> Self {
        Self::with_content(self.state().surviving(kept))
    }

    /// Opens the disk as the data file of a directory that contains a data file.
    pub fn store(&self, directory: &Path) -> Result<Store, StoreError> {
        Ok(Store {
            founding: Default::default(),
            file: Arc::new(DataFile::open_on(directory, Box::new(self.clone()))?),
            endpoint_index: Arc::default(),
            fault_point: FaultPoint::default(),
        })
    }

    fn change(&self, change: DiskChange, len: u64) -> io::Result<()> {
        let mut state = self.state();
        state.operate()?;
        match &mut state.room {
            None => {}
            Some(left) if *left >= len => *left -= len,
            Some(left) => {
                // As on Linux, the bytes that fit are written.
                if let DiskChange::Write(offset, mut data) = change {
                    data.truncate(usize::try_from(std::mem::take(left)).unwrap());
                    let part = DiskChange::Write(offset, data);
                    apply(&mut state.cached, &part);
                    state.pending.push(part);
                }
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
        apply(&mut state.cached, &change);
        state.pending.push(change);
        Ok(())
    }
}

impl StorageMedium for FaultyDisk {
    fn open(&self) -> Result<Database, DatabaseError> {
        Database::builder().create_with_backend(self.clone())
    }

    fn open_read_only(&self) -> Result<Database, DatabaseError> {
        let copy = Self::with_content(self.state().cached.clone());
        Database::builder().create_with_backend(copy)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn discard_cache(&self) -> io::Result<()> {
        let mut state = self.state();
        state.operate()?;
        state.sync()?;
        state.cached = state.durable.clone();
        Ok(())
    }

    fn has_free_space(&self) -> bool {
        self.state().room.is_none()
    }
}

impl DiskState {
    /// Returns the content on disk if only these unsynced changes are written.
    fn surviving(&self, kept: SurvivingWrites) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        let last = self.pending.len().saturating_sub(1);
        for (at, change) in self.pending.iter().enumerate() {
            match (kept, change) {
                (SurvivingWrites::None, _) => {}
                (SurvivingWrites::Alternate, _) if at % 2 == 1 => {}
                (SurvivingWrites::Torn, DiskChange::Write(offset, data)) if at == last => {
                    apply(
                        &mut bytes,
                        &DiskChange::Write(*offset, data[..data.len() / 2].to_vec()),
                    );
                }
                (
                    SurvivingWrites::All | SurvivingWrites::Alternate | SurvivingWrites::Torn,
                    change,
                ) => apply(&mut bytes, change),
            }
        }
        bytes
    }

    /// Writes the unsynced changes, or some of them if this sync is to fail.
    fn sync(&mut self) -> io::Result<()> {
        let failing = match &mut self.failing_sync {
            Some((0, kept)) => Some(*kept),
            Some((left, _)) => {
                *left -= 1;
                None
            }
            None => None,
        };
        self.durable = self.surviving(failing.unwrap_or(SurvivingWrites::All));
        self.pending.clear();
        if failing.is_some() {
            self.failing_sync = None;
            return Err(io::Error::other("simulated sync failure"));
        }
        Ok(())
    }

    fn operate(&mut self) -> io::Result<()> {
        self.operations += 1;
        match &mut self.power {
            Some(0) => Err(io::Error::other("simulated power failure")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

fn apply(bytes: &mut Vec<u8>, change: &DiskChange) {
    let index = |at: u64| usize::try_from(at).unwrap();
    match change {
        DiskChange::Length(len) => bytes.resize(index(*len), 0),
        DiskChange::Write(offset, data) => {
            let (from, to) = (index(*offset), index(*offset) + data.len());
            if bytes.len() < to {
                bytes.resize(to, 0);
            }
            bytes[from..to].copy_from_slice(data);
        }
    }
}

impl StorageBackend for FaultyDisk {
    fn len(&self) -> io::Result<u64> {
        Ok(self.state().cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let state = self.state();
        let from = usize::try_from(offset).unwrap();
        let found = state.cached.get(from..from + out.len());
        let found = found.ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(found);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        // The file is sparse, so only writes need space.
        self.change(DiskChange::Length(len), 0)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.state();
        state.operate()?;
        state.sync()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.change(DiskChange::Write(offset, data.to_vec()), data.len() as u64)
    }
}
