//! The table entries that users have written.
//!
//! Those with a [lifetime](EntryLifetime) have tables of their own. Releases before 0.5.0 do not read them, so a rollback cannot make
//! such an entry permanent. The entries of the built-in network are in another such table, whatever their lifetime: releases before
//! 0.6.0 would publish them in a network that they do not know.
//!
//! A further table marks the claims. For releases before 0.6.0 they are ordinary entries.
//!
//! **Invariants:** a key is in only one of the two kinds. The transaction that stores the leave of an endpoint removes its entries.

use std::{collections::BTreeSet, ops::Range};

use redb::{ReadableTable, Table, TableDefinition, WriteTransaction};

use super::{
    StorageFault, Store, StoreError,
    write_times::{ENTRY_TIMES, WriteTimes},
};
pub use weft_state::tables::{EntryLifetime, EntryWrite, StoredValue};

use crate::core::{
    model::{Boot, EndpointId, Hlc, Key, NetworkId, TableEntry, TableName, Value},
    wire::codec,
};

type Raw = &'static [u8];

/// The values of permanent entries by their address: (network, table, key).
pub(super) const ENTRIES: TableDefinition<'_, Raw, Raw> = TableDefinition::new("weft_entries");
/// The value, the time and the lifetime of each other entry, by its address.
pub(super) const TEMPORARY: TableDefinition<'_, Raw, Raw> =
    TableDefinition::new("weft_temporary_entries");
/// The same for all entries of the built-in network.
pub(super) const BUILT_IN: TableDefinition<'_, Raw, Raw> =
    TableDefinition::new("weft_built_in_entries");
/// The times of the claims, by their address. An entry with another time was written by an earlier release, and is no claim.
pub(super) const CLAIMS: TableDefinition<'_, Raw, u64> = TableDefinition::new("weft_claims");
/// The addresses of temporary entries by their endpoint.
const BY_ENDPOINT: TableDefinition<'_, (u128, Raw), ()> =
    TableDefinition::new("weft_entries_by_endpoint");
/// The last start that has maintained these two tables.
pub(super) const TEMPORARY_AS_OF: TableDefinition<'_, (), u32> =
    TableDefinition::new("weft_temporary_as_of");

impl Store {
    /// Returns the permanent entries that users have written.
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

    /// Returns all entries of a network, including expired ones.
    #[doc(hidden)]
    pub fn stored_entries(
        &self,
        network: NetworkId,
    ) -> Result<Vec<(TableName, Key, StoredValue)>, StoreError> {
        let Range { start, end } = addresses_in(network);
        self.read(|transaction| {
            let mut entries = Vec::new();
            let addresses = start.as_slice()..end.as_slice();
            let times = transaction.open_table(ENTRY_TIMES)?;
            let claims = transaction.open_table(CLAIMS)?;
            let mut add = |address: &[u8], mut content: StoredValue| {
                let (_, table, key): (NetworkId, _, _) = codec::decode(address)?;
                content.is_claim = claims
                    .get(address)?
                    .is_some_and(|time| time.value() == content.written.0);
                entries.push((table, key, content));
                Ok::<_, StorageFault>(())
            };
            for row in transaction.open_table(ENTRIES)?.range(addresses.clone())? {
                let (address, value) = row?;
                let (entry, written) = with_time(&times, address.value(), value.value())?;
                add(address.value(), permanent(entry.value, written))?;
            }
            for row in transaction
                .open_table(values_of(network))?
                .range(addresses)?
            {
                let (address, content) = row?;
                add(address.value(), decode_temporary(content.value())?)?;
            }
            Ok(entries)
        })
    }

    /// Returns the networks with entries of either kind. It reads one row for each.
    #[doc(hidden)]
    pub fn networks_with_entries(&self) -> Result<BTreeSet<NetworkId>, StoreError> {
        self.read(|transaction| {
            let mut networks = BTreeSet::new();
            for table in [ENTRIES, TEMPORARY, BUILT_IN] {
                let table = transaction.open_table(table)?;
                let mut start = Vec::new();
                while let Some(row) = table.range(start.as_slice()..)?.next() {
                    let (network, _, _): (_, TableName, Key) = codec::decode(row?.0.value())?;
                    networks.insert(network);
                    start = addresses_in(network).end;
                }
            }
            Ok(networks)
        })
    }

    /// Returns an entry of either kind with its time.
    #[doc(hidden)]
    pub fn timed_entry(
        &self,
        network: NetworkId,
        table: &TableName,
        key: &Key,
    ) -> Result<Option<(TableEntry, Hlc)>, StoreError> {
        let address = codec::encode(&(network, table, key));
        self.read(|transaction| {
            if let Some(value) = transaction.open_table(ENTRIES)?.get(address.as_slice())? {
                let times = transaction.open_table(ENTRY_TIMES)?;
                return with_time(&times, &address, value.value()).map(Some);
            }
            let Some(content) = transaction
                .open_table(values_of(network))?
                .get(address.as_slice())?
            else {
                return Ok(None);
            };
            let StoredValue { value, written, .. } = decode_temporary(content.value())?;
            Ok(Some((
                TableEntry {
                    table: table.clone(),
                    key: key.clone(),
                    value,
                },
                written,
            )))
        })
    }

    /// Stores a permanent entry without a time, and replaces the previous value.
    pub fn put_entry(&self, network: NetworkId, entry: &TableEntry) -> Result<(), StoreError> {
        self.put_timed_entry(network, entry, Hlc(0))
    }

    /// Stores a permanent entry with its time, and replaces the previous value.
    #[doc(hidden)]
    pub fn put_timed_entry(
        &self,
        network: NetworkId,
        entry: &TableEntry,
        written: Hlc,
    ) -> Result<(), StoreError> {
        let TableEntry { table, key, value } = entry.clone();
        let content = Some(permanent(value, written));
        self.write_entries(
            network,
            &[EntryWrite {
                table,
                key,
                content,
            }],
        )
        .map(drop)
    }

    /// Removes an entry, if it exists.
    pub fn remove_entry(
        &self,
        network: NetworkId,
        table: &TableName,
        key: &Key,
    ) -> Result<(), StoreError> {
        let removal = EntryWrite {
            table: table.clone(),
            key: key.clone(),
            content: None,
        };
        self.write_entries(network, &[removal]).map(drop)
    }

    /// Applies writes in their order, in one transaction. Returns the writes that undo them.
    #[doc(hidden)]
    pub fn write_entries(
        &self,
        network: NetworkId,
        writes: &[EntryWrite],
    ) -> Result<Vec<EntryWrite>, StoreError> {
        self.change(|transaction| {
            let mut tables = EntryTables::open(transaction, network)?;
            let mut undo = Vec::with_capacity(writes.len());
            for write in writes {
                #[cfg(any(debug_assertions, feature = "mutations"))]
                if write.content.is_none() && self.fault_point.keeps_removed_entries() {
                    continue;
                }
                let address = codec::encode(&(network, &write.table, &write.key));
                let temporary = write.content.as_ref().filter(|content| {
                    network == NetworkId::BUILT_IN || content.lifetime != EntryLifetime::default()
                });
                let permanent = write.content.as_ref().filter(|_| temporary.is_none());
                let former = tables.replace_permanent(&address, permanent)?;
                let mut content = former.or(tables.replace_temporary(&address, temporary)?);
                let claimed = tables.replace_claim(&address, write.content.as_ref())?;
                if let Some(former) = &mut content {
                    former.is_claim = claimed == Some(former.written);
                }
                undo.push(EntryWrite {
                    content,
                    ..write.clone()
                });
            }
            undo.reverse();
            Ok(undo)
        })
    }

    /// Removes all entries of a network.
    #[doc(hidden)]
    pub fn remove_entries(&self, network: NetworkId) -> Result<(), StoreError> {
        let Range { start, end } = addresses_in(network);
        self.change(|transaction| {
            for table in [ENTRIES, ENTRY_TIMES, values_of(network)] {
                let mut table = transaction.open_table(table)?;
                table.retain_in(start.as_slice()..end.as_slice(), |_, _| false)?;
            }
            let mut claims = transaction.open_table(CLAIMS)?;
            claims.retain_in(start.as_slice()..end.as_slice(), |_, _| false)?;
            let mut by_endpoint = transaction.open_table(BY_ENDPOINT)?;
            by_endpoint.retain(|(_, address), ()| !address.starts_with(&start))?;
            Ok(())
        })
    }
}

struct EntryTables<'a> {
    permanent: Table<'a, Raw, Raw>,
    times: Table<'a, Raw, Raw>,
    temporary: Table<'a, Raw, Raw>,
    by_endpoint: Table<'a, (u128, Raw), ()>,
    claims: Table<'a, Raw, u64>,
}

impl<'a> EntryTables<'a> {
    fn open(transaction: &'a WriteTransaction, network: NetworkId) -> Result<Self, StorageFault> {
        Ok(Self {
            permanent: transaction.open_table(ENTRIES)?,
            times: transaction.open_table(ENTRY_TIMES)?,
            temporary: transaction.open_table(values_of(network))?,
            by_endpoint: transaction.open_table(BY_ENDPOINT)?,
            claims: transaction.open_table(CLAIMS)?,
        })
    }

    /// Returns the time of the former claim.
    fn replace_claim(
        &mut self,
        address: &[u8],
        content: Option<&StoredValue>,
    ) -> Result<Option<Hlc>, StorageFault> {
        let former = match content.filter(|content| content.is_claim) {
            Some(claim) => self.claims.insert(address, claim.written.0)?,
            None => self.claims.remove(address)?,
        };
        Ok(former.map(|time| Hlc(time.value())))
    }

    /// Returns the former content.
    fn replace_permanent(
        &mut self,
        address: &[u8],
        content: Option<&StoredValue>,
    ) -> Result<Option<StoredValue>, StorageFault> {
        let mut times = WriteTimes::default();
        let former = if let Some(StoredValue { value, written, .. }) = content {
            times.insert(&decode(address, value.as_bytes())?.1, *written);
            self.permanent.insert(address, value.as_bytes())?
        } else {
            self.permanent.remove(address)?
        };
        let former = former
            .map(|value| with_time(&self.times, address, value.value()))
            .transpose()?;
        times.write(&mut self.times, address)?;
        Ok(former.map(|(entry, written)| permanent(entry.value, written)))
    }

    /// Returns the former content.
    fn replace_temporary(
        &mut self,
        address: &[u8],
        content: Option<&StoredValue>,
    ) -> Result<Option<StoredValue>, StorageFault> {
        let former = match content {
            Some(content) => self
                .temporary
                .insert(address, encode_temporary(content).as_slice())?,
            None => self.temporary.remove(address)?,
        };
        let former: Option<StoredValue> = former
            .map(|bytes| decode_temporary(bytes.value()))
            .transpose()?;
        if let Some(endpoint) = former.as_ref().and_then(|former| former.lifetime.endpoint) {
            self.by_endpoint.remove((endpoint.0, address))?;
        }
        if let Some(endpoint) = content.and_then(|content| content.lifetime.endpoint) {
            self.by_endpoint.insert((endpoint.0, address), ())?;
        }
        Ok(former)
    }
}

pub(super) fn create_tables(transaction: &WriteTransaction) -> Result<(), StorageFault> {
    transaction.open_table(TEMPORARY)?;
    EntryTables::open(transaction, NetworkId::BUILT_IN).map(drop)
}

fn permanent(value: Value, written: Hlc) -> StoredValue {
    StoredValue {
        value,
        written,
        lifetime: EntryLifetime::default(),
        is_claim: false,
    }
}

fn encode_temporary(content: &StoredValue) -> Vec<u8> {
    codec::encode(&(&content.value, content.written, &content.lifetime))
}

fn decode_temporary(bytes: &[u8]) -> Result<StoredValue, StorageFault> {
    let (value, written, lifetime) = codec::decode(bytes)?;
    Ok(StoredValue {
        lifetime,
        ..permanent(value, written)
    })
}

/// Returns the table with the temporary entries of a network.
fn values_of(network: NetworkId) -> TableDefinition<'static, Raw, Raw> {
    if network == NetworkId::BUILT_IN {
        BUILT_IN
    } else {
        TEMPORARY
    }
}

/// Removes the entries that end with an endpoint.
pub(super) fn remove_of_endpoint(
    transaction: &WriteTransaction,
    endpoint: EndpointId,
) -> Result<(), StorageFault> {
    let mut by_endpoint = transaction.open_table(BY_ENDPOINT)?;
    // No encoded number begins with this byte.
    let all = (endpoint.0, [].as_slice())..(endpoint.0, [u8::MAX].as_slice());
    for row in by_endpoint.extract_from_if(all, |_, ()| true)? {
        let (key, _) = row?;
        let (_, address) = key.value();
        transaction.open_table(TEMPORARY)?.remove(address)?;
        transaction.open_table(CLAIMS)?.remove(address)?;
    }
    Ok(())
}

/// Removes the temporary entries if the last start was one of an earlier release. They have vanished then, and must not return.
pub(super) fn handle_start(
    transaction: &WriteTransaction,
    last: Boot,
    now: Boot,
) -> Result<(), StorageFault> {
    let mut as_of = transaction.open_table(TEMPORARY_AS_OF)?;
    if as_of
        .insert((), now.0)?
        .is_none_or(|former| former.value() != last.0)
    {
        transaction.open_table(TEMPORARY)?.retain(|_, _| false)?;
        transaction.open_table(BY_ENDPOINT)?.retain(|_, ()| false)?;
    }
    Ok(())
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
    times: &impl ReadableTable<Raw, Raw>,
    address: &[u8],
    value: &[u8],
) -> Result<(TableEntry, Hlc), StorageFault> {
    let (_, entry) = decode(address, value)?;
    let written = WriteTimes::read(times, address)?.of(&entry);
    Ok((entry, written))
}

#[cfg(test)]
mod tests {
    use redb::ReadableTableMetadata;
    use weft_state::model::UnixMillis;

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

        let stored = store.stored_entries(NETWORK).unwrap().into_iter();
        assert_eq!(
            Vec::from_iter(stored.map(|(.., content)| (content.value, content.written))),
            [
                (entry("a", "old").value, Hlc(7)),
                (entry("b", "new").value, Hlc(0))
            ]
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

        assert_eq!(store.networks_with_entries().unwrap(), networks.into());
        for (removed, network) in networks.into_iter().enumerate() {
            assert_eq!(store.stored_entries(network).unwrap().len(), 2);
            store.remove_entries(network).unwrap();

            let left = 2 * (networks.len() - removed - 1);
            let times = store.read(|transaction| Ok(transaction.open_table(ENTRY_TIMES)?.len()?));
            assert_eq!(store.entries().unwrap().len(), left);
            assert_eq!(times.unwrap(), left as u64);
        }
    }

    #[test]
    fn endpoint_ends_only_the_entries_that_were_last_written_for_it() {
        let store = Store::in_memory().unwrap();
        let writes = [
            ("a", Some(1)),
            ("b", Some(1)),
            ("b", None),
            ("c", Some(1)),
            ("c", Some(2)),
            ("d", None),
            ("d", Some(1)),
        ];
        store
            .write_entries(NETWORK, &writes.map(|(key, endpoint)| write(key, endpoint)))
            .unwrap();

        store.remove_endpoint(EndpointId(1)).unwrap();

        let is_stored = ["a", "b", "c", "d"].map(|key| {
            let TableEntry { table, key, .. } = entry(key, "");
            store.timed_entry(NETWORK, &table, &key).unwrap().is_some()
        });
        assert_eq!(is_stored, [false, true, true, false]);
    }

    #[test]
    fn returned_writes_restore_both_kinds() {
        let store = Store::in_memory().unwrap();
        let content = || store.stored_entries(NETWORK).unwrap();
        store
            .write_entries(NETWORK, &[claim("a", None), write("b", Some(1))])
            .unwrap();
        let before = content();

        let writes = [
            write("a", Some(1)),
            write("a", Some(2)),
            claim("b", None),
            write("c", None),
        ];
        let undo = store.write_entries(NETWORK, &writes).unwrap();
        store.write_entries(NETWORK, &undo).unwrap();

        assert_eq!(content(), before);
    }

    #[test]
    fn format_of_a_temporary_entry_is_fixed() {
        let mut content = write("a", Some(3)).content.unwrap();
        content.lifetime.period = Some(UnixMillis(4)..UnixMillis(5));

        assert_eq!(encode_temporary(&content), [1, b'v', 7, 1, 3, 1, 4, 5]);
    }

    #[test]
    fn claims_of_both_kinds_are_kept_when_the_node_joins_again() {
        let store = Store::in_memory().unwrap();
        let writes = [
            claim("a", None),
            write("b", None),
            claim("c", Some(1)),
            write("d", Some(1)),
        ];
        store.write_entries(NETWORK, &writes).unwrap();

        store.clear_membership().unwrap();

        let stored = store.stored_entries(NETWORK).unwrap().into_iter();
        assert_eq!(
            Vec::from_iter(stored.map(|(.., content)| content.is_claim)),
            [true, false, true, false]
        );
    }

    fn claim(key: &str, endpoint: Option<u128>) -> EntryWrite {
        let mut write = write(key, endpoint);
        write.content.as_mut().unwrap().is_claim = true;
        write
    }

    fn write(key: &str, endpoint: Option<u128>) -> EntryWrite {
        let TableEntry { table, key, value } = entry(key, "v");
        let lifetime = EntryLifetime {
            endpoint: endpoint.map(EndpointId),
            period: None,
        };
        EntryWrite {
            table,
            key,
            content: Some(StoredValue {
                lifetime,
                ..permanent(value, Hlc(7))
            }),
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
