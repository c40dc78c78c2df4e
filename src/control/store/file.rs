//! The data file: creation, lock, transactions, and reopening after a failed write.

use std::{
    cell::Cell,
    fmt,
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Read},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    panic::{self, AssertUnwindSafe},
    path::{Path, PathBuf},
    sync::{
        PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use redb::{
    Database, DatabaseError, Durability, ReadTransaction, ReadableDatabase, ReadableTable,
    TableDefinition, WriteTransaction,
};
use tracing_mutex::stdsync::{Mutex, RwLock};

use super::{
    error::{StorageFault, StoreError},
    health::WriteHealth,
    medium::{DiskFile, MemoryMedium, StorageMedium},
};

/// The name of the file in the data directory.
pub const FILE_NAME: &str = "weft.redb";

/// The first bytes of a redb database.
const MAGIC: [u8; 9] = *b"redb\x1a\x0a\xa9\x0d\x0a";

/// Format version of the tables and their content.
const FORMAT: u16 = 1;
/// The format while a network has a policy. Only its number differs: earlier releases would ignore the policy, and must not start.
const FORMAT_WITH_POLICY: u16 = 2;
/// The format of a node with a shared secret. Only its number differs: earlier releases would wait for a leader, and must not start.
const FORMAT_WITH_SECRET: u16 = 3;
/// The key of a single value that marks such a node.
pub(super) const SHARED_SECRET: &str = "shared_secret";

/// Single values by name: format, identity, start counter, members, labels.
pub(super) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("weft_meta");

/// The number of durable commits, which shows whether a failed one is on the disk. Earlier releases ignore it.
const COMMITS: TableDefinition<'_, (), u64> = TableDefinition::new("weft_commits");

/// The open database, with its lock.
pub(super) struct DataFile {
    path: PathBuf,
    medium: Box<dyn StorageMedium>,
    opened: RwLock<DatabaseState>,
    /// Locked from the start of a write until its outcome is known.
    writing: Mutex<()>,
    /// Whether the last write failed because the disk is full.
    full: AtomicBool,
    health: WriteHealth,
    /// Lock on the directory. The file itself may not exist yet when two daemons start.
    _lock: Option<DirectoryLock>,
}

/// Locks a directory until it is dropped or the process ends.
struct DirectoryLock(File);

impl Drop for DirectoryLock {
    /// Closing is not enough: a child process shares the lock between its `fork` and its `exec`.
    fn drop(&mut self) {
        if let Err(error) = self.0.unlock() {
            tracing::debug!(%error, "cannot unlock the data directory, closing it");
        }
    }
}

/// State of the database.
enum DatabaseState {
    /// Closed after a failed write.
    Closed,
    /// Read-only: the repair after a failed write cannot be written.
    ReadOnly(Database),
    /// Open for reading and writing.
    ReadWrite(Database),
}

impl DatabaseState {
    /// Returns the database, if it is open for this purpose.
    fn for_access(&self, purpose: DatabaseAccess) -> Option<&Database> {
        match (self, purpose) {
            (Self::ReadWrite(database), _) | (Self::ReadOnly(database), DatabaseAccess::Read) => {
                Some(database)
            }
            (Self::Closed, _) | (Self::ReadOnly(_), DatabaseAccess::Write) => None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DatabaseAccess {
    Read,
    Write,
}

impl fmt::Debug for DataFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DataFile").field(&self.path).finish()
    }
}

impl DataFile {
    /// Opens the file in `directory`. Creates both if necessary.
    pub(super) fn open(directory: &Path) -> Result<Self, StoreError> {
        // A program may change its working directory later.
        let path = directory.join(FILE_NAME);
        let medium = DiskFile(std::path::absolute(&path).unwrap_or(path));
        Self::open_on(directory, Box::new(medium))
    }

    /// Like [`Self::open`], with a storage medium that the caller chooses.
    pub(super) fn open_on(
        directory: &Path,
        medium: Box<dyn StorageMedium>,
    ) -> Result<Self, StoreError> {
        let path = directory.join(FILE_NAME);
        let at = |fault: StorageFault| fault.at(path.clone());
        let lock = lock(directory).map_err(at)?;
        if !path.try_exists().map_err(StorageFault::Io).map_err(at)? {
            create(directory, &path).map_err(at)?;
        }
        // A sync may have failed shortly before the last daemon ended.
        medium
            .discard_cache()
            .map_err(StorageFault::Io)
            .map_err(at)?;
        let database = open(&path, || medium.open())?;
        Ok(Self {
            path,
            medium,
            opened: RwLock::new(DatabaseState::ReadWrite(database)),
            writing: Mutex::default(),
            full: AtomicBool::new(false),
            health: WriteHealth::default(),
            _lock: Some(lock),
        })
    }

    /// Creates a database without a file. Its path is empty.
    pub(super) fn in_memory() -> Result<Self, StoreError> {
        let database = MemoryMedium
            .open()
            .map_err(|error| StorageFault::from(error).at(PathBuf::new()))?;
        let file = Self {
            path: PathBuf::new(),
            medium: Box::new(MemoryMedium),
            opened: RwLock::new(DatabaseState::ReadWrite(database)),
            writing: Mutex::default(),
            full: AtomicBool::new(false),
            health: WriteHealth::default(),
            _lock: None,
        };
        file.write(Durability::Immediate, |transaction| {
            set_format(transaction, false)
        })?;
        Ok(file)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.medium.is_deleted()
    }

    /// Returns whether a write failed because the disk is full, and there is still no space.
    pub(super) fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed) && !self.medium.has_free_space()
    }

    pub(super) fn health(&self) -> &WriteHealth {
        &self.health
    }

    /// Runs `body` in a write transaction. After [`StoreError::Io`] it may be on the disk, after any other error it is not.
    pub(super) fn write<T>(
        &self,
        durability: Durability,
        body: impl Fn(&WriteTransaction) -> Result<T, StorageFault>,
    ) -> Result<T, StoreError> {
        with_result(body, |body| self.commit(durability, body))
    }

    fn commit(
        &self,
        durability: Durability,
        body: Body<'_, WriteTransaction>,
    ) -> Result<(), StoreError> {
        let _only_writer = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let _running = self.health.begin_write();
        let is_durable = matches!(durability, Durability::Immediate);
        let failed_commit = Cell::new(None);
        let mut written = self.with(DatabaseAccess::Write, &|database| {
            let mut transaction = database.begin_write()?;
            transaction
                .set_durability(durability)
                .map_err(|error| StorageFault::Corrupt(error.to_string()))?;
            // The body may delete the table.
            let number = if is_durable {
                commits(&transaction)? + 1
            } else {
                0
            };
            body(&transaction)?;
            if is_durable {
                transaction.open_table(COMMITS)?.insert((), number)?;
            }
            if let Err(error) = transaction.commit() {
                failed_commit.set(is_durable.then_some(number));
                return Err(error.into());
            }
            Ok(())
        });
        if let (Err(error), Some(number)) = (&written, failed_commit.take()) {
            match self.is_on_disk(number) {
                Ok(true) => written = Ok(()),
                Ok(false) => {}
                Err(unreadable) => {
                    tracing::debug!(%unreadable, "cannot find the outcome of a failed commit");
                    written = Err(error.with_unknown_outcome(self.path.clone()));
                }
            }
        }
        if is_durable || written.is_err() {
            self.health.record(written.as_ref().err());
        }
        match &written {
            Err(error @ StoreError::Full { .. }) => {
                if !self.full.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        %error,
                        "changes are rejected until the disk has space; existing endpoints keep working"
                    );
                }
            }
            Ok(()) if is_durable => self.clear_full(),
            Ok(()) | Err(_) => {}
        }
        written
    }

    /// Returns whether a failed commit is on the disk. That happens if all but its last bytes were written, or only the sync has failed.
    fn is_on_disk(&self, commit: u64) -> Result<bool, StoreError> {
        {
            let mut opened = self.opened.write().unwrap_or_else(PoisonError::into_inner);
            *opened = DatabaseState::Closed;
            // Otherwise the file may have pages that are only in the cache.
            let synced = self.medium.sync().map_err(StorageFault::Io);
            synced.map_err(|fault| fault.at(self.path.clone()))?;
        }
        self.read(|transaction| match transaction.open_table(COMMITS) {
            Ok(table) => Ok(table.get(())?.is_some_and(|last| last.value() == commit)),
            Err(redb::TableError::TableDoesNotExist(_)) => Ok(false),
            Err(error) => Err(error.into()),
        })
    }

    /// Ends the "full" state after a successful write, if there is enough space.
    fn clear_full(&self) {
        let was_full = self.full.load(Ordering::Relaxed);
        if was_full && self.medium.has_free_space() && self.full.swap(false, Ordering::Relaxed) {
            tracing::info!(file = %self.path.display(), "the disk has space again");
        }
    }

    /// Runs `body` on the current state.
    pub(super) fn read<T>(
        &self,
        body: impl Fn(&ReadTransaction) -> Result<T, StorageFault>,
    ) -> Result<T, StoreError> {
        with_result(body, |body| {
            self.with(DatabaseAccess::Read, &|database| {
                body(&database.begin_read()?)
            })
        })
    }

    /// Runs `act`. If a write of another thread has failed in the meantime, redb rejects everything until the file is opened
    /// again; then reopens it and repeats `act` with exclusive access.
    fn with(&self, purpose: DatabaseAccess, act: Body<'_, Database>) -> Result<(), StoreError> {
        let beside = {
            let opened = self.opened.read().unwrap_or_else(PoisonError::into_inner);
            opened.for_access(purpose).map(act)
        };
        let done = match beside {
            None | Some(Err(StorageFault::NeedsReopen)) => {
                return self.with_exclusive_access(purpose, act);
            }
            Some(done) => done,
        };
        if matches!(done, Err(StorageFault::Io(_))) {
            *self.opened.write().unwrap_or_else(PoisonError::into_inner) = DatabaseState::Closed;
        }
        done.map_err(|fault| fault.at(self.path.clone()))
    }

    fn with_exclusive_access(
        &self,
        purpose: DatabaseAccess,
        act: Body<'_, Database>,
    ) -> Result<(), StoreError> {
        let mut opened = self.opened.write().unwrap_or_else(PoisonError::into_inner);
        // Another thread may already have reopened it.
        let mut done = opened.for_access(purpose).map(act);
        if matches!(done, None | Some(Err(StorageFault::NeedsReopen))) {
            // Close a read-only copy before the file is changed.
            *opened = DatabaseState::Closed;
            *opened = self.open_again(purpose)?;
            done = opened.for_access(purpose).map(act);
        }
        let done = done.unwrap_or(Err(StorageFault::NeedsReopen));
        if matches!(done, Err(StorageFault::Io(_) | StorageFault::NeedsReopen)) {
            *opened = DatabaseState::Closed;
        }
        done.map_err(|fault| fault.at(self.path.clone()))
    }

    /// Opens the file after a failed write. redb then checks all pages, and returns to the last complete transaction.
    fn open_again(&self, purpose: DatabaseAccess) -> Result<DatabaseState, StoreError> {
        let discarded = self.medium.discard_cache().map_err(StorageFault::Io);
        discarded.map_err(|fault| fault.at(self.path.clone()))?;
        match open(&self.path, || self.medium.open()) {
            Err(StoreError::Full { .. } | StoreError::Io { .. } | StoreError::Denied { .. })
                if purpose == DatabaseAccess::Read =>
            {
                let database = open(&self.path, || self.medium.open_read_only())?;
                Ok(DatabaseState::ReadOnly(database))
            }
            opened => opened.map(DatabaseState::ReadWrite),
        }
    }
}

/// The work in a transaction, without its type. So the code around it is in a program only once, instead of 80 times.
type Body<'a, T> = &'a dyn Fn(&T) -> Result<(), StorageFault>;

/// Passes `body` to `run`, and returns its last result.
fn with_result<I, T>(
    body: impl Fn(&I) -> Result<T, StorageFault>,
    run: impl FnOnce(Body<'_, I>) -> Result<(), StoreError>,
) -> Result<T, StoreError> {
    let result = Cell::new(None);
    run(&|input| body(input).map(|value| result.set(Some(value))))?;
    Ok(result
        .take()
        .expect("no transaction succeeds without its body"))
}

fn commits(transaction: &WriteTransaction) -> Result<u64, StorageFault> {
    let table = transaction.open_table(COMMITS)?;
    Ok(table.get(())?.map_or(0, |last| last.value()))
}

/// Creates the directory if necessary, and locks it.
fn lock(directory: &Path) -> Result<DirectoryLock, StorageFault> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700);
    builder.create(directory).map_err(|error| {
        let other = directory.ancestors().find(|path| path.exists());
        StorageFault::Io(match other.filter(|path| !path.is_dir()) {
            Some(other) => io::Error::new(
                io::ErrorKind::NotADirectory,
                format!("{} is not a directory", other.display()),
            ),
            None => error,
        })
    })?;
    let file = File::open(directory).map_err(StorageFault::Io)?;
    match file.try_lock() {
        Ok(()) => Ok(DirectoryLock(file)),
        Err(TryLockError::WouldBlock) => Err(StorageFault::InUse),
        Err(TryLockError::Error(error)) => Err(StorageFault::Io(error)),
    }
}

/// Creates an empty data file under a temporary name and renames it, so that a crash never leaves an incomplete one.
fn create(directory: &Path, path: &Path) -> Result<(), StorageFault> {
    let unfinished = path.with_extension("redb.new");
    match fs::remove_file(&unfinished) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(StorageFault::Io(error));
        }
        Ok(()) | Err(_) => {}
    }
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    options.open(&unfinished).map_err(StorageFault::Io)?;
    let database = Database::builder().create(&unfinished)?;
    let transaction = database.begin_write()?;
    set_format(&transaction, false)?;
    transaction.commit()?;
    drop(database);
    fs::rename(&unfinished, path).map_err(StorageFault::Io)?;
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(StorageFault::Io)
}

/// Stores the lowest format that fits the content.
pub(super) fn set_format(
    transaction: &WriteTransaction,
    has_policy: bool,
) -> Result<(), StorageFault> {
    let mut table = transaction.open_table(META)?;
    let format = if table.get(SHARED_SECRET)?.is_some() {
        FORMAT_WITH_SECRET
    } else if has_policy {
        FORMAT_WITH_POLICY
    } else {
        FORMAT
    };
    table.insert("format", format.to_be_bytes().as_slice())?;
    Ok(())
}

fn open(
    path: &Path,
    opener: impl Fn() -> Result<Database, DatabaseError>,
) -> Result<Database, StoreError> {
    let at = |fault: StorageFault| fault.at(path.to_owned());
    let foreign = || StoreError::Foreign {
        path: path.to_owned(),
    };
    if !has_magic(path).map_err(StorageFault::Io).map_err(at)? {
        return Err(foreign());
    }
    restrict_access(path)
        .map_err(StorageFault::Io)
        .map_err(at)?;
    // redb can panic on a damaged file, because it does not check all data before use. Report that as damage, too.
    let opened = panic::catch_unwind(AssertUnwindSafe(|| {
        let database = opener()?;
        let format = format_of(&database)?;
        Ok((database, format))
    }));
    let (database, format) = match opened {
        Ok(opened) => opened.map_err(at)?,
        Err(_panic) => return Err(at(StorageFault::Corrupt("inconsistent pages".into()))),
    };
    match format {
        Some(FORMAT | FORMAT_WITH_POLICY | FORMAT_WITH_SECRET) => Ok(database),
        Some(found) => Err(StoreError::Format {
            path: path.to_owned(),
            found,
            expected: FORMAT,
        }),
        None => Err(foreign()),
    }
}

/// Changes nothing if the mode is right, so that it succeeds on a read-only file system.
fn restrict_access(path: &Path) -> io::Result<()> {
    if fs::metadata(path)?.permissions().mode() & 0o7777 == 0o600 {
        return Ok(());
    }
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))
}

fn has_magic(path: &Path) -> io::Result<bool> {
    let mut first = [0; MAGIC.len()];
    match File::open(path)?.read_exact(&mut first) {
        Ok(()) => Ok(first == MAGIC),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the file's format; `None` if the database belongs to another program.
fn format_of(database: &Database) -> Result<Option<u16>, StorageFault> {
    let transaction = database.begin_read()?;
    let table = match transaction.open_table(META) {
        Ok(table) => table,
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let format = table.get("format")?;
    let bytes = format.and_then(|format| format.value().try_into().ok());
    Ok(bytes.map(u16::from_be_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_descriptor_does_not_keep_the_directory_locked() {
        let directory = tempfile::tempdir().unwrap();
        let locked = lock(directory.path()).unwrap();
        let _inherited = locked.0.try_clone().unwrap();
        assert!(matches!(lock(directory.path()), Err(StorageFault::InUse)));

        drop(locked);

        assert!(lock(directory.path()).is_ok());
    }
}
