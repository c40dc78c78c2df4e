//! The table entries that were written through the API and belong to no endpoint.

use std::ops::Range;

use redb::{ReadTransaction, ReadableTable, TableDefinition};

use super::{
    StorageFault, Store, StoreError,
    write_times::{ENTRY_TIMES, WriteTimes},
};
use crate::core::{
    model::{Hlc, Key, NetworkId, TableEntry, TableName, Value},
    wire::codec,
};

/// The values by (network, table, key).
pub(super) const ENTRIES: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("weft_entries");

impl Store {
    /// Returns the table entries that were written through the API and belong to no endpoint.
    pub fn entries(&self) -> Result<Vec<(NetworkId, TableEntry)>, StoreError> {
        self.read(|transaction| {
            let mut entries = Vec::new();
            for row in transaction.open_table(ENTRIES)?.iter()? {
                let (address, value) = row?;
                entries.push(decode(address.value(), value.value())?);
            }
            Ok(entries)
        })
    }

    /// Returns such entries of one network, with their times.
    #[doc(hidden)]
    pub fn timed_entries(&self, network: NetworkId) -> Result<Vec<(TableEntry, Hlc)>, StoreError> {
        let Range { start, end } = addresses_in(network);
        self.read(|transaction| {
            let mut entries = Vec::new();
            let table = transaction.open_table(ENTRIES)?;
            for row in table.range(start.as_slice()..end.as_slice())? {
                let (address, value) = row?;
                entries.push(with_time(transaction, address.value(), value.value())?);
            }
            Ok(entries)
        })
    }

    /// Returns one such entry with its time.
    #[doc(hidden)]
    pub fn timed_entry(
        &self,
        network: NetworkId,
        table: &TableName,
        key: &Key,
    ) -> Result<Option<(TableEntry, Hlc)>, StoreError> {
        let address = codec::encode(&(network, table, key));
        self.read(|transaction| {
            let value = transaction.open_table(ENTRIES)?.get(address.as_slice())?;
            let entry = value.map(|value| with_time(transaction, &address, value.value()));
            entry.transpose()
        })
    }

    /// Stores such an entry without a time, and replaces the previous value.
    pub fn put_entry(&self, network: NetworkId, entry: &TableEntry) -> Result<(), StoreError> {
        self.put_timed_entry(network, entry, Hlc(0))
    }

    /// Stores such an entry with its time, and replaces the previous value.
    #[doc(hidden)]
    pub fn put_timed_entry(
        &self,
        network: NetworkId,
        entry: &TableEntry,
        written: Hlc,
    ) -> Result<(), StoreError> {
        let address = codec::encode(&(network, &entry.table, &entry.key));
        let mut times = WriteTimes::default();
        times.insert(entry, written);
        self.change(|transaction| {
            let mut table = transaction.open_table(ENTRIES)?;
            table.insert(address.as_slice(), entry.value.as_bytes())?;
            times.write(transaction, ENTRY_TIMES, &address)
        })
    }

    /// Removes such an entry, if it exists.
    pub fn remove_entry(
        &self,
        network: NetworkId,
        table: &TableName,
        key: &Key,
    ) -> Result<(), StoreError> {
        #[cfg(any(debug_assertions, feature = "mutations"))]
        if self.fault_point.keeps_removed_entries() {
            return Ok(());
        }
        let address = codec::encode(&(network, table, key));
        self.change(|transaction| {
            for table in [ENTRIES, ENTRY_TIMES] {
                transaction.open_table(table)?.remove(address.as_slice())?;
            }
            Ok(())
        })
    }

    /// Removes all such entries of a network.
    #[doc(hidden)]
    pub fn remove_entries(&self, network: NetworkId) -> Result<(), StoreError> {
        let Range { start, end } = addresses_in(network);
        self.change(|transaction| {
            for table in [ENTRIES, ENTRY_TIMES] {
                let mut table = transaction.open_table(table)?;
                table.retain_in(start.as_slice()..end.as_slice(), |_, _| false)?;
            }
            Ok(())
        })
    }
}

/// Returns the range of a network's addresses. The byte after the network is the length of a table name, which is at most 63.
fn addresses_in(network: NetworkId) -> Range<Vec<u8>> {
    let start = codec::encode(&network);
    let end = [start.as_slice(), &[u8::MAX]].concat();
    start..end
}

fn decode(address: &[u8], value: &[u8]) -> Result<(NetworkId, TableEntry), StorageFault> {
    let (network, table, key) = codec::decode(address)?;
    let value = Value::new(value).map_err(|limit| StorageFault::Corrupt(limit.to_string()))?;
    Ok((network, TableEntry { table, key, value }))
}

fn with_time(
    transaction: &ReadTransaction,
    address: &[u8],
    value: &[u8],
) -> Result<(TableEntry, Hlc), StorageFault> {
    let (_, entry) = decode(address, value)?;
    let written = WriteTimes::read(&transaction.open_table(ENTRY_TIMES)?, address)?.of(&entry);
    Ok((entry, written))
}

#[cfg(test)]
mod tests {
    use redb::ReadableTableMetadata;

    use super::*;

    const NETWORK: NetworkId = NetworkId(1);

    #[test]
    fn only_entries_that_an_earlier_release_has_not_changed_keep_their_time() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        for key in ["a", "b", "c"] {
            store
                .put_timed_entry(NETWORK, &entry(key, "old"), Hlc(7))
                .unwrap();
        }
        store
            .put_timed_entry(NetworkId(257), &entry("d", "old"), Hlc(7))
            .unwrap();

        let written = store.write(|transaction| {
            let mut table = transaction.open_table(ENTRIES)?;
            table.insert(address("b").as_slice(), b"new".as_slice())?;
            table.remove(address("c").as_slice())?;
            Ok(())
        });
        written.unwrap();
        drop(store);
        let store = Store::open(directory.path()).unwrap();

        assert_eq!(
            store.timed_entries(NETWORK).unwrap(),
            [(entry("a", "old"), Hlc(7)), (entry("b", "new"), Hlc(0))]
        );
        let rows = store.read(|transaction| Ok(transaction.open_table(ENTRY_TIMES)?.len()?));
        assert_eq!(rows.unwrap(), 3);
    }

    #[test]
    fn removal_of_all_entries_keeps_those_of_other_networks() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        let networks = [1, 2, 250, 251, 255, 256, 257, 70_000].map(NetworkId);
        for network in networks {
            for key in ["a", "b"] {
                let entry = entry(key, "v");
                store.put_timed_entry(network, &entry, Hlc(7)).unwrap();
            }
        }

        for (removed, network) in networks.into_iter().enumerate() {
            assert_eq!(store.timed_entries(network).unwrap().len(), 2);
            store.remove_entries(network).unwrap();

            let left = 2 * (networks.len() - removed - 1);
            let times = store.read(|transaction| Ok(transaction.open_table(ENTRY_TIMES)?.len()?));
            assert_eq!(store.entries().unwrap().len(), left);
            assert_eq!(times.unwrap(), left as u64);
        }
    }

    fn entry(key: &str, value: &str) -> TableEntry {
        TableEntry {
            table: TableName::new("t").unwrap(),
            key: Key::new(key.as_bytes()).unwrap(),
            value: Value::new(value.as_bytes()).unwrap(),
        }
    }

    fn address(key: &str) -> Vec<u8> {
        let entry = entry(key, "");
        codec::encode(&(NETWORK, &entry.table, &entry.key))
    }
}
