//! Tests of the public interface of the store.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use rand::SeedableRng;
use tempfile::TempDir;

use super::{
    faulty_disk::{FaultyDisk, SurvivingWrites},
    *,
};
use crate::core::{
    model::{
        ClusterId, EndpointId, EndpointRecord, Key, Mac, Name, NetworkId, NodeId, Prefix,
        TableEntry, TableName, UnixMillis, Value,
    },
    wire::keyring::{ClusterKey, CommittedKeyring, KeyId, Keyring},
};

fn directory() -> TempDir {
    tempfile::tempdir().unwrap()
}

fn file(directory: &TempDir) -> PathBuf {
    directory.path().join(FILE_NAME)
}

fn identity() -> NodeIdentity {
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    NodeIdentity {
        node: NodeId(7),
        name: Name::new("n7").unwrap(),
        cluster: ClusterId(9),
        credentials: vec![1, 2, 3],
        ring: CommittedKeyring {
            version: 0,
            keys: Keyring::new(KeyId(1), ClusterKey::random(&mut rng)),
        },
    }
}

fn entry(key: &str, value: &[u8]) -> TableEntry {
    TableEntry {
        table: TableName::new("t").unwrap(),
        key: Key::new(key.as_bytes()).unwrap(),
        value: Value::new(value).unwrap(),
    }
}

fn endpoint(id: u128, joined: bool) -> StoredEndpoint {
    StoredEndpoint {
        record: EndpointRecord {
            id: EndpointId(id),
            network: NetworkId(1),
            name: Name::new("web").unwrap(),
            address: None,
            second: None,
            mac: Mac([2, 0, 0, 0, 0, 1]),
        },
        joined,
        entries: vec![entry("k", b"v")],
    }
}

#[test]
fn written_data_is_there_after_reopening() {
    let directory = directory();
    let store = Store::open(directory.path()).unwrap();
    store.set_identity(&identity()).unwrap();
    store.put_endpoint(&endpoint(1, false)).unwrap();
    store.put_endpoint(&endpoint(2, true)).unwrap();
    store.put_endpoint(&endpoint(1, true)).unwrap();
    store.remove_endpoint(EndpointId(2)).unwrap();
    store.put_entry(NetworkId(3), &entry("a", b"")).unwrap();
    store.put_entry(NetworkId(3), &entry("b", b"x")).unwrap();
    let gone = entry("b", b"x");
    store
        .remove_entry(NetworkId(3), &gone.table, &gone.key)
        .unwrap();
    store.set_members(b"members").unwrap();
    drop(store);

    let store = Store::open(directory.path()).unwrap();

    assert_eq!(store.identity().unwrap(), Some(identity()));
    assert_eq!(store.endpoints().unwrap(), [endpoint(1, true)]);
    assert_eq!(store.entries().unwrap(), [(NetworkId(3), entry("a", b""))]);
    assert_eq!(store.members().unwrap(), Some(b"members".to_vec()));
}

#[test]
fn every_start_has_a_new_generation_and_boot_id() {
    let directory = directory();
    let first = Store::open(directory.path()).unwrap().start(1_000).unwrap();

    let store = Store::open(directory.path()).unwrap();
    let second = store.start(900).unwrap();
    store.clear().unwrap();
    let third = store.start(5_000).unwrap();

    assert_eq!(first, (Generation(1_000), Boot(1_000)));
    assert_eq!(second, (Generation(1_001), Boot(1_001)));
    assert_eq!(third, (Generation(5_000), Boot(5_000)));
}

#[test]
fn engine_state_is_stored_until_it_is_removed() {
    let directory = directory();
    let address = |last: u8| IpAddr::from([10, 0, 0, last]);
    let store = Store::open(directory.path()).unwrap();
    store.put_engine_network("abc", NetworkId(3)).unwrap();
    store.put_engine_network("def", NetworkId(4)).unwrap();
    store
        .put_engine_address(NetworkId(3), address(2), false)
        .unwrap();
    store
        .put_engine_address(NetworkId(3), address(3), true)
        .unwrap();
    drop(store);

    let store = Store::open(directory.path()).unwrap();
    store.remove_engine_network("def").unwrap();
    store
        .remove_engine_address(NetworkId(3), address(2))
        .unwrap();
    store
        .remove_engine_address(NetworkId(3), address(9))
        .unwrap();

    let networks = [("abc".to_owned(), NetworkId(3))].into();
    assert_eq!(store.engine_networks().unwrap(), networks);
    let reserved = [(NetworkId(3), address(3))].into();
    assert_eq!(store.engine_addresses().unwrap(), reserved);
    store.clear().unwrap();
    assert!(store.engine_networks().unwrap().is_empty());
    assert!(store.engine_addresses().unwrap().is_empty());
}

#[test]
fn former_addresses_are_forgotten_after_a_start_of_release_0_1_0() {
    let directory = directory();
    let store = Store::open(directory.path()).unwrap();
    let retire = |id: u128| {
        let mut record = endpoint(id, false).record;
        record.address = Some(Prefix("10.0.0.2/24".parse().unwrap()));
        store.retire_endpoint(&record, UnixMillis(1)).unwrap();
        store.former_addresses().unwrap().len()
    };
    store.start(1_000).unwrap();
    assert_eq!(retire(1), 1);

    store.start(2_000).unwrap();
    assert_eq!(store.former_addresses().unwrap().len(), 1);
    // It counts starts, and may return the leases of these addresses.
    store
        .set_meta(STARTS, &codec::encode(&Boot(3_000)))
        .unwrap();
    store.start(4_000).unwrap();

    assert_eq!(store.former_addresses().unwrap(), []);
    assert_eq!(retire(2), 1);
}

#[test]
fn clear_removes_identity_members_endpoints_and_entries() {
    let directory = directory();
    let store = Store::open(directory.path()).unwrap();
    store.set_identity(&identity()).unwrap();
    store.put_endpoint(&endpoint(1, true)).unwrap();
    store.put_entry(NetworkId(3), &entry("a", b"")).unwrap();
    store.set_members(b"members").unwrap();

    store.clear().unwrap();

    assert_eq!(store.identity().unwrap(), None);
    assert_eq!(store.members().unwrap(), None);
    assert!(store.endpoints().unwrap().is_empty());
    assert!(store.entries().unwrap().is_empty());
}

#[test]
fn only_the_owner_may_read_the_file() {
    let directory = directory();
    let inner = directory.path().join("data");
    drop(Store::open(&inner).unwrap());

    let mode = |path: PathBuf| fs::metadata(path).unwrap().permissions().mode() & 0o777;

    assert_eq!(mode(inner.join(FILE_NAME)), 0o600);
    assert_eq!(mode(inner), 0o700);
}

#[test]
fn second_daemon_on_one_directory_gets_an_error() {
    let directory = directory();
    let first = Store::open(directory.path()).unwrap();

    let second = Store::open(directory.path());

    assert!(
        matches!(second, Err(StoreError::InUse { .. })),
        "{second:?}"
    );
    drop(first);
    assert!(Store::open(directory.path()).is_ok());
}

#[test]
fn foreign_file_is_not_changed() {
    let directory = directory();
    for bytes in [
        b"".as_slice(),
        b"x",
        b"some text that is no database at all",
    ] {
        fs::write(file(&directory), bytes).unwrap();

        let opened = Store::open(directory.path());

        assert!(
            matches!(opened, Err(StoreError::Foreign { .. })),
            "{opened:?}"
        );
        assert_eq!(fs::read(file(&directory)).unwrap(), bytes);
    }
}

#[test]
fn database_of_another_program_is_rejected() {
    let directory = directory();
    drop(redb::Database::create(file(&directory)).unwrap());

    let opened = Store::open(directory.path());

    assert!(
        matches!(opened, Err(StoreError::Foreign { .. })),
        "{opened:?}"
    );
}

#[test]
fn unknown_format_version_is_rejected() {
    let directory = directory();
    drop(Store::open(directory.path()).unwrap());
    let database = redb::Database::open(file(&directory)).unwrap();
    let transaction = database.begin_write().unwrap();
    transaction
        .open_table(META)
        .unwrap()
        .insert("format", [0, 99].as_slice())
        .unwrap();
    transaction.commit().unwrap();
    drop(database);

    let opened = Store::open(directory.path());

    assert!(
        matches!(opened, Err(StoreError::Format { found: 99, .. })),
        "{opened:?}"
    );
}

#[test]
fn interrupted_creation_is_repeated() {
    let directory = directory();
    fs::write(directory.path().join("weft.redb.new"), b"half a file").unwrap();

    let store = Store::open(directory.path()).unwrap();

    assert_eq!(store.identity().unwrap(), None);
    assert!(!directory.path().join("weft.redb.new").exists());
}

#[test]
fn error_names_a_directory_that_cannot_be_created() {
    let directory = directory();
    let taken = directory.path().join("file");
    fs::write(&taken, b"").unwrap();

    let error = Store::open(&taken.join("data")).unwrap_err();

    assert!(error.to_string().contains("file/data/weft.redb"), "{error}");
}

/// For many kinds of damage, the file is read correctly or rejected as damaged, without a panic.
#[test]
fn damaged_file_is_rejected_without_a_panic() {
    let directory = directory();
    let store = Store::open(directory.path()).unwrap();
    for id in 0..50 {
        store.put_endpoint(&endpoint(id, true)).unwrap();
    }
    drop(store);
    let whole = fs::read(file(&directory)).unwrap();
    let mut refused = 0;
    let mut check = |bytes: &[u8], what: &str| {
        fs::write(file(&directory), bytes).unwrap();
        match Store::open(directory.path()).and_then(|store| store.endpoints()) {
            Ok(endpoints) => assert_eq!(endpoints.len(), 50, "{what}"),
            Err(StoreError::Corrupt { .. } | StoreError::Foreign { .. }) => refused += 1,
            Err(other) => panic!("{what}: {other:?}"),
        }
    };
    for part in 0..24 {
        let cut = whole.len() * part / 24;
        check(&whole[..cut], &format!("cut off at {cut}"));
    }
    for page in 0..whole.len() / 4096 {
        let mut bytes = whole.clone();
        bytes[page * 4096..][..4096].fill(0xa5);
        check(&bytes, &format!("page {page} overwritten"));
        let mut bytes = whole.clone();
        bytes[page * 4096 + 100] ^= 0x40;
        check(&bytes, &format!("page {page} with a flipped bit"));
    }
    for at in 0..320 {
        let mut bytes = whole.clone();
        bytes[at] ^= 0xff;
        check(&bytes, &format!("header byte {at} inverted"));
    }
    assert!(refused > 100, "{refused}");
}

/// A copy of the file is what remains after a crash: it must contain everything that was acknowledged.
#[test]
fn copy_of_the_file_has_all_acknowledged_writes() {
    let directory = directory();
    let copies = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    for id in 0..20 {
        store.put_endpoint(&endpoint(id, true)).unwrap();
        let copy = copies.path().join(id.to_string());
        fs::create_dir(&copy).unwrap();
        fs::copy(file(&directory), copy.join(FILE_NAME)).unwrap();

        let crashed = Store::open(&copy).unwrap();

        assert_eq!(
            crashed.endpoints().unwrap().len(),
            usize::try_from(id).unwrap() + 1
        );
    }
}

#[test]
fn full_disk_rejects_writes_until_there_is_space() {
    let directory = directory();
    drop(Store::open(directory.path()).unwrap());
    let disk = FaultyDisk::with_content(fs::read(file(&directory)).unwrap());
    let store = disk.store(directory.path()).unwrap();
    store.put_endpoint(&endpoint(1, true)).unwrap();
    let mut large = endpoint(2, true);
    large.entries = (0..40)
        .map(|n| entry(&n.to_string(), &[7; 60_000]))
        .collect();

    disk.set_free_space(Some(0));
    let refused = store.put_endpoint(&large);
    let again = store.put_endpoint(&endpoint(3, true));
    let meanwhile = (store.endpoints().unwrap(), store.is_full());
    let third = store.put_endpoint(&endpoint(3, true));
    disk.set_free_space(None);
    let after = store.endpoints().unwrap();
    store.put_endpoint(&endpoint(4, true)).unwrap();

    assert!(
        matches!(refused, Err(StoreError::Full { .. })),
        "{refused:?}"
    );
    assert!(matches!(again, Err(StoreError::Full { .. })), "{again:?}");
    assert!(matches!(third, Err(StoreError::Full { .. })), "{third:?}");
    assert_eq!(meanwhile, (vec![endpoint(1, true)], true));
    assert!(!store.is_full());
    assert_eq!(after, [endpoint(1, true)]);
    assert_eq!(
        store.endpoints().unwrap(),
        [endpoint(1, true), endpoint(4, true)]
    );
}

/// After a failed write of one thread, redb rejects the calls of all threads without a reason.
#[test]
fn concurrent_calls_on_a_full_disk_fail_as_full_or_succeed() {
    let directory = directory();
    drop(Store::open(directory.path()).unwrap());
    let disk = FaultyDisk::with_content(fs::read(file(&directory)).unwrap());
    let store = disk.store(directory.path()).unwrap();
    store.put_endpoint(&endpoint(1, true)).unwrap();
    disk.set_free_space(Some(0));

    std::thread::scope(|threads| {
        for thread in 0..4 {
            let store = &store;
            threads.spawn(move || {
                for round in 0..50 {
                    let put = store.put_endpoint(&endpoint(thread * 100 + round, true));
                    assert!(matches!(put, Err(StoreError::Full { .. })), "{put:?}");
                    assert_eq!(store.endpoints().unwrap(), [endpoint(1, true)]);
                }
            });
        }
    });

    disk.set_free_space(None);
    store.put_endpoint(&endpoint(2, true)).unwrap();
    assert_eq!(store.endpoints().unwrap().len(), 2);
}

/// Simulates a power failure at each disk operation; unsynced changes are on disk completely, partly or not at all.
#[test]
fn power_failure_loses_no_acknowledged_write_and_leaves_no_partial_one() {
    let directory = directory();
    drop(Store::open(directory.path()).unwrap());
    let fresh = fs::read(file(&directory)).unwrap();
    let write = |disk: &FaultyDisk| -> usize {
        let Ok(store) = disk.store(directory.path()) else {
            return 0;
        };
        let answered = (1..=4).take_while(|id| {
            let mut endpoint = endpoint(*id, true);
            endpoint.entries.push(entry("large", &[7; 3_000]));
            store.put_endpoint(&endpoint).is_ok()
        });
        answered.count()
    };
    let whole = FaultyDisk::with_content(fresh.clone());
    assert_eq!(write(&whole), 4);
    let mut cut_short = 0;

    for power in 0..whole.operations() {
        let disk = FaultyDisk::with_content(fresh.clone());
        disk.set_operations_until_power_failure(power);
        let answered = write(&disk);
        cut_short += usize::from(answered < 4);
        for kept in [
            SurvivingWrites::All,
            SurvivingWrites::None,
            SurvivingWrites::Alternate,
            SurvivingWrites::Torn,
        ] {
            let disk = disk.after_power_cut(kept);
            let store = disk.store(directory.path()).unwrap();
            let there = store.endpoints().unwrap();

            let ids: Vec<u128> = there.iter().map(|endpoint| endpoint.record.id.0).collect();
            let expected: Vec<u128> = (1..=4).take(there.len()).collect();
            assert_eq!(ids, expected, "{power}, {kept:?}");
            assert!(
                there.len() >= answered,
                "{power}, {kept:?}: {} of {answered}",
                there.len()
            );
            assert!(there.iter().all(|endpoint| endpoint.entries.len() == 2));
        }
    }
    assert!(cut_short > 10, "{cut_short}");
}

/// Linux marks the pages of a failed sync as written: they stay in its cache, and later syncs do not write them.
#[test]
fn writes_after_a_failed_sync_do_not_depend_on_lost_pages() {
    let directory = directory();
    drop(Store::open(directory.path()).unwrap());
    let fresh = fs::read(file(&directory)).unwrap();
    let mut failed = 0;
    for sync in 0..3 {
        for kept in [
            SurvivingWrites::All,
            SurvivingWrites::None,
            SurvivingWrites::Alternate,
            SurvivingWrites::Torn,
        ] {
            let disk = FaultyDisk::with_content(fresh.clone());
            let store = disk.store(directory.path()).unwrap();
            store.put_endpoint(&endpoint(1, true)).unwrap();

            disk.fail_sync(sync, kept);
            let mut acknowledged = vec![1];
            for id in 2..=5 {
                // Each endpoint has pages of its own, which later writes do not replace.
                let mut large = endpoint(id, true);
                large.entries.push(entry("large", &[7; 9_000]));
                match store.put_endpoint(&large) {
                    Ok(()) => acknowledged.push(id),
                    Err(StoreError::Io { .. }) => failed += 1,
                    Err(other) => panic!("{sync}, {kept:?}: {other:?}"),
                }
            }
            drop(store);

            let disk = disk.after_power_cut(SurvivingWrites::None);
            let there = disk.store(directory.path()).unwrap().endpoints().unwrap();
            let ids: Vec<u128> = there.iter().map(|endpoint| endpoint.record.id.0).collect();
            assert_eq!(ids, acknowledged, "{sync}, {kept:?}");
        }
    }
    // A commit that is on the disk despite its failed sync is acknowledged.
    assert!(failed >= 6, "{failed}");
}

/// A commit is complete if the disk has room for all but the unused end of its last page.
#[test]
fn write_is_on_a_full_disk_exactly_if_it_was_acknowledged() {
    let directory = directory();
    drop(Store::open(directory.path()).unwrap());
    let content = fs::read(file(&directory)).unwrap();
    let mut large = endpoint(2, true);
    large.entries.push(entry("large", &[7; 34_000]));
    let mut completed_by_chance = 0;
    for free in (0..140_000).step_by(2_000) {
        let disk = FaultyDisk::with_content(content.clone());
        let store = disk.store(directory.path()).unwrap();
        store.put_endpoint(&endpoint(1, true)).unwrap();

        disk.set_free_space(Some(free));
        let written = store.put_endpoint(&large);
        completed_by_chance += usize::from(written.is_ok() && disk.is_exhausted());
        let shown = store.endpoints().unwrap();
        drop(store);

        let disk = disk.after_power_cut(SurvivingWrites::All);
        let stored = disk.store(directory.path()).unwrap().endpoints().unwrap();
        assert!(
            matches!(written, Ok(()) | Err(StoreError::Full { .. })),
            "{free}: {written:?}"
        );
        assert_eq!(stored.len(), 1 + usize::from(written.is_ok()), "{free}");
        assert_eq!(shown, stored, "{free}");
    }
    assert!(completed_by_chance > 0);
}

#[test]
fn failed_commit_that_cannot_be_checked_has_an_unknown_outcome() {
    let directory = directory();
    drop(Store::open(directory.path()).unwrap());
    let disk = FaultyDisk::with_content(fs::read(file(&directory)).unwrap());
    let store = disk.store(directory.path()).unwrap();
    disk.set_operations_until_power_failure(1);

    let failed = store.put_endpoint(&endpoint(1, true)).unwrap_err();

    assert!(failed.has_unknown_outcome(), "{failed}");
}
