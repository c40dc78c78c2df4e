//! The keys of the labels that the user gave to containers of an engine. The engine may remove the image that shows the difference.

use std::collections::{BTreeMap, BTreeSet};

use redb::{ReadableTable, TableDefinition, WriteTransaction};

use super::{StorageFault, Store, StoreError};
use crate::core::wire::codec;

/// By the engine's id of the container. Limited by the containers of the engine.
const KEYS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("weft_own_label_keys");

/// Creates the table if it does not exist.
pub(super) fn create_table(transaction: &WriteTransaction) -> Result<(), StorageFault> {
    transaction.open_table(KEYS)?;
    Ok(())
}

impl Store {
    /// Returns the keys by the id of the container.
    pub fn own_label_keys(&self) -> Result<BTreeMap<String, BTreeSet<String>>, StoreError> {
        self.read(|transaction| {
            let mut containers = BTreeMap::new();
            for row in transaction.open_table(KEYS)?.iter()? {
                let (id, keys) = row?;
                containers.insert(id.value().to_owned(), codec::decode(keys.value())?);
            }
            Ok(containers)
        })
    }

    /// Stores the keys of these containers.
    pub fn put_own_label_keys(
        &self,
        containers: &BTreeMap<String, BTreeSet<String>>,
    ) -> Result<(), StoreError> {
        self.write(|transaction| {
            let mut table = transaction.open_table(KEYS)?;
            for (id, keys) in containers {
                table.insert(id.as_str(), codec::encode(keys).as_slice())?;
            }
            Ok(())
        })
    }

    /// Removes the keys of a container. The change is on disk with the next durable write.
    pub fn remove_own_label_keys(&self, id: &str) -> Result<(), StoreError> {
        if self.read(|transaction| Ok(transaction.open_table(KEYS)?.get(id)?.is_none()))? {
            return Ok(());
        }
        self.write_lazily(|transaction| {
            transaction.open_table(KEYS)?.remove(id)?;
            Ok(())
        })
    }
}
