//! The networks with a policy, as this node has applied them. After a restore from a backup, the cluster may have older records.

use std::collections::BTreeMap;

use redb::ReadableTable;

use super::{
    Store, StoreError,
    file::{META, set_format},
};
use crate::core::{
    model::{NetworkId, NetworkRecord},
    wire::codec,
};

/// The key in the table of single values.
pub(super) const POLICIES: &str = "policies";

impl Store {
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
            table.insert(POLICIES, codec::encode(&all).as_slice())?;
            drop(table);
            set_format(transaction, !all.is_empty())
        })
    }
}
