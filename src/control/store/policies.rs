//! The networks with a policy, as this node has applied them. After a restore from a backup, the cluster may have older records.

use std::collections::BTreeMap;

use redb::{ReadableTable, TableDefinition, WriteTransaction};

use super::{
    StorageFault, Store, StoreError,
    file::{META, set_format},
};
use crate::core::{
    model::{NetworkId, NetworkRecord},
    wire::codec,
};

/// The key in the table of single values.
pub(super) const POLICIES: &str = "policies";

/// The denied flows, by network.
const DENIALS: TableDefinition<'_, u32, &[u8]> = TableDefinition::new("weft_denials");

pub(super) fn create_table(transaction: &WriteTransaction) -> Result<(), StorageFault> {
    transaction.open_table(DENIALS)?;
    Ok(())
}

impl Store {
    /// Returns the encoded log of a network's denied flows.
    pub fn denials(&self, network: NetworkId) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|transaction| {
            let log = transaction.open_table(DENIALS)?.get(network.0)?;
            Ok(log.map(|log| log.value().to_vec()))
        })
    }

    /// Replaces it. It is removed with the policy.
    pub fn set_denials(&self, network: NetworkId, log: &[u8]) -> Result<(), StoreError> {
        self.write(|transaction| {
            transaction.open_table(DENIALS)?.insert(network.0, log)?;
            Ok(())
        })
    }

    /// Returns the networks.
    pub fn policies(&self) -> Result<BTreeMap<NetworkId, NetworkRecord>, StoreError> {
        Ok(self.meta(POLICIES)?.unwrap_or_default())
    }

    /// Stores or removes one. Releases without policies cannot open the file while it has any.
    pub fn set_policy(
        &self,
        network: NetworkId,
        record: Option<&NetworkRecord>,
    ) -> Result<(), StoreError> {
        if self.policies()?.get(&network) == record {
            return Ok(());
        }
        self.write(|transaction| {
            let mut table = transaction.open_table(META)?;
            let stored = table.get(POLICIES)?;
            let stored = stored.map(|bytes| codec::decode(bytes.value()));
            let mut all: BTreeMap<_, _> = stored.transpose()?.unwrap_or_default();
            match record {
                Some(record) => all.insert(network, record.clone()),
                None => all.remove(&network),
            };
            if record.is_none() {
                transaction.open_table(DENIALS)?.remove(network.0)?;
            }
            table.insert(POLICIES, codec::encode(&all).as_slice())?;
            drop(table);
            set_format(transaction, !all.is_empty())
        })
    }
}
