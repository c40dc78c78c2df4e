//! The storage medium of the database: a file, memory, or a simulated disk in tests.

use std::{
    collections::BTreeMap, fs::File, io, os::unix::fs::FileExt, path::PathBuf, sync::PoisonError,
};

use nix::{
    fcntl::{PosixFadviseAdvice, posix_fadvise},
    sys::statvfs::statvfs,
};
use redb::{Database, DatabaseError, StorageBackend, backends::InMemoryBackend};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

/// Cache size of redb. Its default of one gigabyte is too large here, and the kernel caches the file as well.
const CACHE_BYTES: usize = 1024 * 1024;

/// Minimum free space before a full disk counts as usable again. A small amount is freed and used again all the time.
const MIN_FREE_BYTES: u64 = 1024 * 1024;

/// Size of the blocks that are copied on write.
const BLOCK: usize = 4096;

/// Opens an existing database.
pub(super) trait StorageMedium: Send + Sync {
    /// Opens it for reading and writing. This may write, and needs space, to repair the file after a crash or a failed write.
    fn open(&self) -> Result<Database, DatabaseError>;

    /// Opens it without writing to the file. The repair, and all other changes, stay in memory.
    fn open_read_only(&self) -> Result<Database, DatabaseError>;

    /// Writes the cached pages to the disk.
    fn sync(&self) -> io::Result<()>;

    /// Makes the next reads return what is on the disk. After a failed sync, Linux keeps the data in its page cache, marked as
    /// written.
    fn discard_cache(&self) -> io::Result<()>;

    /// Returns whether there is free space.
    fn has_free_space(&self) -> bool;

    /// Returns whether the open file has been deleted.
    fn is_deleted(&self) -> bool {
        false
    }
}

/// A file.
pub(super) struct DiskFile(pub(super) PathBuf);

impl StorageMedium for DiskFile {
    fn open(&self) -> Result<Database, DatabaseError> {
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        builder.set_check_integrity_on_open(true);
        builder.open(&self.0)
    }

    fn open_read_only(&self) -> Result<Database, DatabaseError> {
        let copy = CopyOnWriteFile::of(File::open(&self.0)?)?;
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        builder.set_check_integrity_on_open(true);
        builder.create_with_backend(copy)
    }

    fn sync(&self) -> io::Result<()> {
        File::open(&self.0)?.sync_data()
    }

    fn discard_cache(&self) -> io::Result<()> {
        let file = File::open(&self.0)?;
        // Only written pages can be dropped. If this fails too, Linux marks the rest as written.
        if let Err(error) = file.sync_data() {
            tracing::debug!(%error, "cannot write the cached pages of the data file");
        }
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        Ok(())
    }

    fn has_free_space(&self) -> bool {
        // If the free space is unknown, assume that there is some: the next write shows it.
        statvfs(&self.0).map_or(true, |disk| {
            disk.blocks_available() * disk.fragment_size() >= MIN_FREE_BYTES
        })
    }

    fn is_deleted(&self) -> bool {
        self.0.try_exists().is_ok_and(|exists| !exists)
    }
}

/// The memory of this process. No write fails, so the database is opened only once.
pub(super) struct MemoryMedium;

impl StorageMedium for MemoryMedium {
    fn open(&self) -> Result<Database, DatabaseError> {
        Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(InMemoryBackend::new())
    }

    fn open_read_only(&self) -> Result<Database, DatabaseError> {
        Err(io::Error::from(io::ErrorKind::Unsupported).into())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn discard_cache(&self) -> io::Result<()> {
        Ok(())
    }

    fn has_free_space(&self) -> bool {
        true
    }
}

/// Copy-on-write view of a file: changes stay in memory.
#[derive(Debug)]
struct CopyOnWriteFile {
    file: File,
    changed: Mutex<ChangedBlocks>,
}

#[derive(Debug)]
struct ChangedBlocks {
    len: u64,
    blocks: BTreeMap<u64, Box<[u8; BLOCK]>>,
}

impl CopyOnWriteFile {
    fn of(file: File) -> io::Result<Self> {
        let len = file.metadata()?.len();
        let blocks = BTreeMap::new();
        Ok(Self {
            file,
            changed: Mutex::new(ChangedBlocks { len, blocks }),
        })
    }

    fn changed(&self) -> MutexGuard<'_, ChangedBlocks> {
        self.changed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads a block from the file, padded with zeros beyond its end.
    fn block(&self, number: u64) -> io::Result<Box<[u8; BLOCK]>> {
        let mut block = Box::new([0; BLOCK]);
        let mut filled = 0;
        while filled < BLOCK {
            let at = number * BLOCK as u64 + filled as u64;
            match self.file.read_at(&mut block[filled..], at)? {
                0 => break,
                read => filled += read,
            }
        }
        Ok(block)
    }

    /// Calls `part` for each block in a byte range, with the block number, the range in the block, and the offset in the byte
    /// range.
    fn parts(
        (offset, len): (u64, usize),
        mut part: impl FnMut(u64, std::ops::Range<usize>, usize) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut done = 0;
        while done < len {
            let at = offset + done as u64;
            let within = usize::try_from(at % BLOCK as u64).unwrap_or(0);
            let end = BLOCK.min(within + len - done);
            part(at / BLOCK as u64, within..end, done)?;
            done += end - within;
        }
        Ok(())
    }
}

impl StorageBackend for CopyOnWriteFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.changed().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let changed = self.changed();
        if offset + out.len() as u64 > changed.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Self::parts((offset, out.len()), |number, within, at| {
            let target = &mut out[at..at + within.len()];
            match changed.blocks.get(&number) {
                Some(block) => target.copy_from_slice(&block[within]),
                None => target.copy_from_slice(&self.block(number)?[within]),
            }
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut changed = self.changed();
        changed.blocks.split_off(&len.div_ceil(BLOCK as u64));
        changed.len = len;
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut changed = self.changed();
        changed.len = changed.len.max(offset + data.len() as u64);
        Self::parts((offset, data.len()), |number, within, at| {
            let source = &data[at..at + within.len()];
            let block = match changed.blocks.entry(number) {
                std::collections::btree_map::Entry::Occupied(known) => known.into_mut(),
                std::collections::btree_map::Entry::Vacant(new) => new.insert(self.block(number)?),
            };
            block[within].copy_from_slice(source);
            Ok(())
        })
    }
}
