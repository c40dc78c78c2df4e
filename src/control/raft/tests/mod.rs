//! openraft's test suite for the log store and the state machine, and tests with a damaged disk.

mod cluster;
mod confirm;
mod election;
mod faults;
mod leadership_transfer;
mod propose;
mod recover;
mod rollback;
mod snapshot;

use openraft::{
    EntryPayload,
    storage::{RaftLogReader, RaftLogStorageExt},
    testing::{StoreBuilder, Suite, log_id},
};
use redb::ReadableTable;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    disk::RaftDisk,
    log_store::{LOG, RaftLogStore, create_tables},
    peer_logs::PeerLogs,
    state_machine::AllocatorMachine,
    types::{Entry, RaftTypes, StorageError},
};
use crate::{
    core::{
        allocator::{Action, Proposal, TokenSecret},
        model::Hlc,
    },
    store::{FILE_NAME, Store, StoreError},
};

#[test]
fn openraft_storage_suite_passes() {
    Suite::test_all(TestStoreBuilder).unwrap();
}

/// The file is truncated, or a bit is flipped, at many positions: the log is read as written, or the file is rejected as
/// damaged.
#[tokio::test]
async fn damaged_log_is_read_correctly_or_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let written: Vec<Entry> = (1..=64).map(entry).collect();
    {
        let store = Store::open(directory.path()).unwrap();
        create_tables(&store).unwrap();
        let mut log = log_store(&store);
        log.blocking_append(written.clone()).await.unwrap();
    }
    let path = directory.path().join(FILE_NAME);
    let whole = std::fs::read(&path).unwrap();
    let (mut refused, mut read) = (0, 0);
    for part in 0..48 {
        let at = whole.len() / 48 * part + part;
        let mut flipped = whole.clone();
        flipped[at] ^= 1 << (part % 8);
        for damaged in [&whole[..at], &flipped[..]] {
            std::fs::write(&path, damaged).unwrap();
            let store = match Store::open(directory.path()) {
                Ok(store) => store,
                Err(StoreError::Corrupt { .. } | StoreError::Foreign { .. }) => {
                    refused += 1;
                    continue;
                }
                // An empty file counts as new.
                Err(other) => panic!("at {at}: {other}"),
            };
            if damaged.is_empty() {
                continue;
            }
            match log_store(&store).try_get_log_entries(..).await {
                Ok(entries) => {
                    assert_eq!(entries, written, "at {at}");
                    read += 1;
                }
                Err(_refused) => refused += 1,
            }
        }
    }
    assert!(refused > 20 && read > 5, "{refused} refused, {read} read");
}

#[tokio::test]
async fn entry_of_a_newer_version_is_distinguished_from_damage() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    create_tables(&store).unwrap();
    let mut log = log_store(&store);
    log.blocking_append([entry(1)]).await.unwrap();
    let renewed = store.write(|transaction| {
        let mut log = transaction.open_table(LOG)?;
        let mut bytes = log.get(1)?.unwrap().value().to_vec();
        // The action follows the log id (three numbers), the kind of payload, and two numbers of the command.
        assert_eq!(bytes[6], 8, "{bytes:?}");
        bytes[6] = 200;
        log.insert(1, bytes.as_slice())?;
        Ok(())
    });
    renewed.unwrap();

    let refused = log.try_get_log_entries(..).await.unwrap_err().to_string();

    let message = "data that only a newer version of weft can read";
    assert!(refused.contains(message), "{refused}");
}

/// Returns a log store of node 9 that deletes entries without a snapshot, as openraft's test suite requires.
fn log_store(store: &Store) -> RaftLogStore {
    let (_, snapshot_end) = watch::channel(Some(log_id(u64::MAX, 0, u64::MAX)));
    RaftLogStore::new(9, disk(store), snapshot_end, &PeerLogs::default())
}

/// Returns a disk whose errors are returned: a node that stops does not repeat failed operations.
fn disk(store: &Store) -> RaftDisk {
    let stop = CancellationToken::new();
    stop.cancel();
    RaftDisk::new(store.clone(), stop)
}

fn entry(index: u64) -> Entry {
    let command = Proposal {
        at: Hlc(index),
        request: index.into(),
        action: Action::RotateToken {
            secret: TokenSecret([7; 16]),
        },
    };
    Entry {
        log_id: log_id(1, 0, index),
        payload: EntryPayload::Normal(command),
    }
}

struct TestStoreBuilder;

impl StoreBuilder<RaftTypes, RaftLogStore, AllocatorMachine, TempDir> for TestStoreBuilder {
    async fn build(&self) -> Result<(TempDir, RaftLogStore, AllocatorMachine), StorageError> {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        create_tables(&store).unwrap();
        let (machine, _shared) = AllocatorMachine::load(&store, disk(&store)).unwrap();
        Ok((directory, log_store(&store), machine))
    }
}
