//! The addresses that the containers of an engine had last, until the containers are removed. They reserve no address.

use std::{collections::BTreeMap, net::IpAddr};

use bincode::{Decode, Encode};
use redb::{ReadableTable, TableDefinition, WriteTransaction};

use super::{StorageFault, Store, StoreError};
use crate::core::{model::NetworkId, wire::codec};

/// By the engine's id of the container. Limited by the containers of the engine.
const CONTAINERS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("weft_containers");

/// A container of an engine.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct StoredContainer {
    /// Whether it has a restart policy.
    pub restarts: bool,
    /// Its last addresses.
    pub addresses: Vec<(NetworkId, IpAddr)>,
}

/// Creates the table if it does not exist.
pub(super) fn create_table(transaction: &WriteTransaction) -> Result<(), StorageFault> {
    transaction.open_table(CONTAINERS)?;
    Ok(())
}

impl Store {
    /// Returns a container.
    pub fn container(&self, id: &str) -> Result<Option<StoredContainer>, StoreError> {
        self.read(|transaction| {
            let found = transaction.open_table(CONTAINERS)?.get(id)?;
            Ok(found
                .map(|bytes| codec::decode(bytes.value()))
                .transpose()?)
        })
    }

    /// Returns the containers by id.
    pub fn containers(&self) -> Result<BTreeMap<String, StoredContainer>, StoreError> {
        self.read(|transaction| {
            let mut containers = BTreeMap::new();
            for row in transaction.open_table(CONTAINERS)?.iter()? {
                let (id, container) = row?;
                containers.insert(id.value().to_owned(), codec::decode(container.value())?);
            }
            Ok(containers)
        })
    }

    /// Stores a container, or removes it. The change is on disk with the next durable write.
    pub fn set_container(
        &self,
        id: &str,
        container: Option<&StoredContainer>,
    ) -> Result<(), StoreError> {
        if self.container(id)?.as_ref() == container {
            return Ok(());
        }
        self.write_lazily(|transaction| {
            let mut table = transaction.open_table(CONTAINERS)?;
            match container {
                Some(container) => table.insert(id, codec::encode(container).as_slice())?,
                None => table.remove(id)?,
            };
            Ok(())
        })
    }
}
