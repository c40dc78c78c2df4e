//! Tables: reading, and entries that users write. User entries exist as long as this node is a member.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::watch;
use weft_core::{
    model::{Key, NetworkId, TableEntry, TableName, Value},
    netdb::{EntryView, PutMode},
    tables::is_reserved,
    watch::WatchFilter,
};
use weft_transport::{Handle, Watcher};

use super::{
    Context, ControllerError, Dependencies, TableSummary,
    context::{
        local_store::LocalStore, network_locks::NetworkLocks, pending_removals::PendingRemovals,
    },
    endpoints::publish::entry_keys,
};

/// Lists the tables of networks, and writes the entries of users.
#[derive(Clone)]
pub struct NetworkTables {
    context: Context,
    handle: Handle,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
    removals: Arc<PendingRemovals>,
    /// The tables of interest of each network's driver. Users cannot write them.
    driver_tables: watch::Sender<BTreeMap<NetworkId, Vec<TableName>>>,
    /// The name and the id of a network without a record, which users can read.
    unlisted: watch::Sender<Option<(&'static str, NetworkId)>>,
}

impl NetworkTables {
    pub(super) fn new(
        parts: &Dependencies,
        context: &Context,
        locks: &Arc<NetworkLocks>,
        removals: &Arc<PendingRemovals>,
    ) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            store: LocalStore::new(&parts.store),
            locks: locks.clone(),
            removals: removals.clone(),
            driver_tables: watch::Sender::default(),
            unlisted: watch::Sender::default(),
        }
    }

    /// Reserves the tables of interest of a network's driver.
    pub(super) fn set_driver_tables(&self, network: NetworkId, tables: Vec<TableName>) {
        self.driver_tables
            .send_modify(|all| drop(all.insert(network, tables)));
    }

    pub(super) fn remove_driver_tables(&self, network: NetworkId) {
        self.driver_tables
            .send_modify(|all| drop(all.remove(&network)));
    }

    /// Lets users read the tables of a network that has no record, by a name.
    pub(super) fn set_unlisted_network(&self, network: Option<(&'static str, NetworkId)>) {
        self.unlisted.send_replace(network);
    }

    /// Lists the tables of a network that have entries.
    pub async fn list(&self, network: &str) -> Result<Vec<TableSummary>, ControllerError> {
        let network = self.readable_network(network).await?;
        let mut tables: BTreeMap<TableName, u64> = BTreeMap::new();
        for entry in self.handle.list(network, None).await? {
            *tables.entry(entry.table).or_default() += 1;
        }
        let views = tables
            .into_iter()
            .map(|(name, entries)| TableSummary { name, entries });
        Ok(views.collect())
    }

    /// Lists the entries of a table.
    pub async fn entries(
        &self,
        network: &str,
        table: TableName,
    ) -> Result<Vec<EntryView>, ControllerError> {
        let network = self.readable_network(network).await?;
        Ok(self.handle.list(network, Some(table)).await?)
    }

    /// Returns one entry.
    pub async fn get(
        &self,
        network: &str,
        table: TableName,
        key: Key,
    ) -> Result<EntryView, ControllerError> {
        let network = self.readable_network(network).await?;
        let found = self.handle.get(network, table, key).await?;
        found.ok_or(ControllerError::NoSuchEntry)
    }

    /// Writes an entry of this node to disk, then to the database.
    pub async fn put(
        &self,
        network: &str,
        entry: TableEntry,
        mode: PutMode,
    ) -> Result<(), ControllerError> {
        // The network's driver must be ready: only then are its reserved tables known.
        let network = self.context.ready_network(network).await?.id;
        let this = self.clone();
        self.context
            .run_to_completion(async move { this.put_now(network, entry, mode).await })
            .await
    }

    /// Removes an entry of this node.
    pub async fn remove(
        &self,
        network: &str,
        table: TableName,
        key: Key,
    ) -> Result<(), ControllerError> {
        let network = self.context.network(network).await?.id;
        let this = self.clone();
        self.context
            .run_to_completion(async move { this.remove_now(network, table, key).await })
            .await
    }

    /// Watches a network, one of its tables, or a key prefix, from a revision or from now on.
    pub async fn watch(
        &self,
        network: &str,
        table: Option<TableName>,
        prefix: Vec<u8>,
        from: Option<u64>,
    ) -> Result<Watcher, ControllerError> {
        let network = self.readable_network(network).await?;
        let filter = WatchFilter {
            network: Some(network),
            table,
            prefix,
        };
        Ok(self.handle.watch(filter, from))
    }

    async fn readable_network(&self, wanted: &str) -> Result<NetworkId, ControllerError> {
        let listed = self.context.network(wanted).await.map(|network| network.id);
        let unlisted = self.unlisted.borrow().filter(|(name, _)| *name == wanted);
        listed.or_else(|error| unlisted.map(|(_, id)| id).ok_or(error))
    }

    async fn put_now(
        &self,
        network: NetworkId,
        entry: TableEntry,
        mode: PutMode,
    ) -> Result<(), ControllerError> {
        let _lock = self.locks.lock(network).await;
        self.check_writable(network, &entry.table, &entry.key)
            .await?;
        let before = self.stored_entry(network, &entry).await?;
        let stored = entry.clone();
        self.store
            .access(move |store| store.put_entry(network, &stored))
            .await?;
        let TableEntry { table, key, value } = entry.clone();
        let put = self.handle.put(network, (table, key, value), mode);
        if let Err(error) = put.await {
            self.restore(network, entry, before).await?;
            return Err(error.into());
        }
        let place = (network, entry.table, entry.key);
        self.removals.cancel(&place);
        Ok(())
    }

    async fn remove_now(
        &self,
        network: NetworkId,
        table: TableName,
        key: Key,
    ) -> Result<(), ControllerError> {
        let _lock = self.locks.lock(network).await;
        self.check_writable(network, &table, &key).await?;
        let place = (table.clone(), key.clone());
        self.handle.delete(network, table, key).await?;
        let (table, key) = place;
        self.store
            .access(move |store| store.remove_entry(network, &table, &key))
            .await
    }

    /// Rejects entries and tables that Weft or a driver writes.
    async fn check_writable(
        &self,
        network: NetworkId,
        table: &TableName,
        key: &Key,
    ) -> Result<(), ControllerError> {
        let place = (network, table.clone(), key.clone());
        let own = self.store.own_endpoints(network).await?;
        let kept = own
            .iter()
            .any(|endpoint| entry_keys(endpoint).contains(&place));
        let of_driver = {
            let tables = self.driver_tables.borrow();
            tables
                .get(&network)
                .is_some_and(|tables| tables.contains(table))
        };

        if kept || of_driver || is_reserved(table) {
            return Err(ControllerError::ReservedTable(table.to_string()));
        }
        Ok(())
    }

    async fn stored_entry(
        &self,
        network: NetworkId,
        entry: &TableEntry,
    ) -> Result<Option<Value>, ControllerError> {
        let stored = self.store.access(|store| store.entries()).await?;
        let same = stored.into_iter().find(|(of, stored)| {
            *of == network && stored.table == entry.table && stored.key == entry.key
        });
        Ok(same.map(|(_, stored)| stored.value))
    }

    async fn restore(
        &self,
        network: NetworkId,
        entry: TableEntry,
        before: Option<Value>,
    ) -> Result<(), ControllerError> {
        let TableEntry { table, key, .. } = entry;
        self.store
            .access(move |store| match before {
                Some(value) => store.put_entry(network, &TableEntry { table, key, value }),
                None => store.remove_entry(network, &table, &key),
            })
            .await
    }
}
