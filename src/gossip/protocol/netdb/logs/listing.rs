//! A copy of the entries of one network, which another thread can list while the node continues.

use std::sync::Arc;

use super::{LogId, sorted_keys::SortedKeys, tables::Tables};
use crate::{
    model::{Key, Mutated, NetworkId, NodeId, TableName},
    netdb::EntryView,
};

/// The entries of a network at one time. It shares its memory with the replica, so making it copies no entry.
#[doc(hidden)]
#[derive(Debug)]
pub struct NetworkListing {
    pub(super) network: NetworkId,
    pub(super) me: NodeId,
    pub(super) keys: Arc<SortedKeys>,
    pub(super) tables: Tables,
    /// By the slot of the log.
    pub(super) shown_logs: Vec<Option<LogId>>,
    pub(super) mutated: Mutated,
}

impl NetworkListing {
    /// Returns one table or all, each with the number of its stored keys, which includes the deleted and hidden ones.
    pub fn tables(&self, only: Option<&TableName>) -> impl Iterator<Item = (&TableName, usize)> {
        self.tables
            .iter()
            .filter(move |(name, _)| only.is_none_or(|only| only == *name))
    }

    /// Returns the visible entries with a key prefix, in one table or in all.
    pub fn entries<'a>(
        &'a self,
        only: Option<&'a TableName>,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = EntryView> {
        self.tables(only)
            .flat_map(|(table, _)| self.entries_after(table, prefix, None))
    }

    /// Returns the visible entries of a table with a key prefix, after the key `after`, ordered by key.
    pub fn entries_after<'a>(
        &'a self,
        table: &'a TableName,
        prefix: &'a [u8],
        after: Option<&'a Key>,
    ) -> impl Iterator<Item = EntryView> {
        let first = after.map_or(prefix, |after| prefix.max(after.as_bytes()));
        let id = self.tables.find(table.as_str());
        id.into_iter()
            .flat_map(move |id| self.keys.starting_at(id, first))
            .skip_while(move |record| Some(&record.key) == after)
            .take_while(move |record| record.key.as_bytes().starts_with(prefix))
            .filter_map(move |record| {
                let (version, owner) = record
                    .versions
                    .winner(self.mutated, |at| self.shown_logs[at as usize])?;
                Some(EntryView {
                    network: self.network,
                    table: table.clone(),
                    key: record.key.clone(),
                    value: version.value.clone()?,
                    owner,
                    written: version.written,
                    ours: owner == self.me,
                })
            })
    }
}
