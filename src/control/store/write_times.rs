//! The times at which the stored entries were written. They decide which entry of a key wins, so a restart must not change them.
//!
//! They have tables of their own, which releases before 0.5.0 neither read nor update. Each time therefore has the hash of its
//! entry, and is ignored if such a release has changed the entry.

use bincode::{Decode, Encode};
use redb::{ReadableTable, Table, TableDefinition, WriteTransaction};

use super::{StorageFault, endpoints::ENDPOINTS, entries::ENTRIES};
use crate::core::{
    model::{Hlc, TableEntry},
    wire::{
        codec,
        signature::{Hash, hash},
    },
};

/// With the keys of [`ENTRIES`].
pub(super) const ENTRY_TIMES: TableDefinition<'_, &[u8], &[u8]> =
    TableDefinition::new("weft_entry_times");
/// With the keys of [`ENDPOINTS`]. Only endpoints with published entries have a row.
pub(super) const ENDPOINT_TIMES: TableDefinition<'_, u128, &[u8]> =
    TableDefinition::new("weft_endpoint_times");

/// The times of some entries.
#[doc(hidden)]
#[derive(Clone, Default, PartialEq, Eq, Debug, Encode, Decode)]
pub struct WriteTimes(Vec<(Hash, Hlc)>);

impl WriteTimes {
    /// Adds the time of an entry.
    pub fn insert(&mut self, entry: &TableEntry, written: Hlc) {
        self.0.push((hash(&codec::encode(entry)), written));
    }

    /// Returns the time of an entry. For one without a time it is zero, which loses against every other.
    pub fn of(&self, entry: &TableEntry) -> Hlc {
        let wanted = hash(&codec::encode(entry));
        let found = self.0.iter().find(|(hash, _)| *hash == wanted);
        found.map_or(Hlc(0), |(_, written)| *written)
    }

    pub(super) fn read<K: redb::Key + 'static>(
        table: &impl ReadableTable<K, &'static [u8]>,
        key: K::SelfType<'_>,
    ) -> Result<Self, StorageFault> {
        match table.get(key)? {
            Some(bytes) => Ok(codec::decode(bytes.value())?),
            None => Ok(Self::default()),
        }
    }

    /// Replaces a row, or removes it if there is no time.
    pub(super) fn write<K: redb::Key + 'static>(
        &self,
        table: &mut Table<'_, K, &'static [u8]>,
        key: K::SelfType<'_>,
    ) -> Result<(), StorageFault> {
        if self.0.is_empty() {
            table.remove(key)?;
        } else {
            table.insert(key, codec::encode(self).as_slice())?;
        }
        Ok(())
    }
}

/// Creates the tables, and removes the times of records that an earlier release has removed.
pub(super) fn open_tables(transaction: &WriteTransaction) -> Result<(), StorageFault> {
    remove_orphans(transaction, ENTRY_TIMES, ENTRIES)?;
    remove_orphans(transaction, ENDPOINT_TIMES, ENDPOINTS)
}

/// Removes the rows whose key has no record.
pub(super) fn remove_orphans<K: redb::Key + 'static>(
    transaction: &WriteTransaction,
    rows: TableDefinition<'_, K, &'static [u8]>,
    records: TableDefinition<'_, K, &'static [u8]>,
) -> Result<(), StorageFault> {
    let records = transaction.open_table(records)?;
    let mut rows = transaction.open_table(rows)?;
    Ok(rows.retain(|key, _| !matches!(records.get(key), Ok(None)))?)
}
