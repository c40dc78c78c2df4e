//! Tables: reading, and entries that users write. User entries exist as long as this node is a member.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::sync::watch;
use weft_core::{
    model::{Key, NetworkId, NetworkRecord, TableEntry, TableName},
    netdb::{EntryView, PutMode},
    tables::is_reserved,
    watch::WatchFilter,
};
use weft_transport::{Handle, Watcher};

use super::{
    Applied, Context, ControllerError, Dependencies, Setup, TableSummary,
    context::{
        local_store::LocalStore,
        network_locks::NetworkLocks,
        pending_removals::{PendingRemovals, Place, remove_entry},
    },
    endpoints::publish::entry_keys,
};

/// A revision that no history contains. A watch from it begins with a new list.
const EXPIRED_REVISION: u64 = 0;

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
        let network = self.synced_network(network).await?;
        let get = || self.handle.get(network, table.clone(), key.clone());
        if let Some(found) = get().await? {
            return Ok(found);
        }
        self.handle.until_caught_up(Some(network)).await?;
        get().await?.ok_or(ControllerError::NoSuchEntry)
    }

    /// Writes an entry of this node to disk, then to the database.
    pub async fn put(
        &self,
        network: &str,
        entry: TableEntry,
        mode: PutMode,
    ) -> Result<(), ControllerError> {
        let record = self.writable_network(network, &entry).await?;
        let readiness = self.context.readiness();
        match mode {
            PutMode::Upsert => readiness.wait_during_start(record.id).await?,
            PutMode::Create | PutMode::Update => readiness.require(record.id, network).await?,
        }
        let this = self.clone();
        self.context
            .run_to_completion(async move { this.put_now(record, entry, mode).await })
            .await
    }

    /// Removes an entry of this node.
    pub async fn remove(
        &self,
        network: &str,
        table: TableName,
        key: Key,
    ) -> Result<(), ControllerError> {
        let id = self.context.network_or_stored(network).await?.id;
        let this = self.clone();
        let place = (id, table.clone(), key.clone());
        let removed = async move { this.remove_stored(place).await };
        if self.context.run_to_completion(removed).await? {
            return Ok(());
        }
        let owner = self.get(network, table, key).await?.owner;
        if owner == self.context.node() {
            // A later request has written it.
            return Err(ControllerError::NoSuchEntry);
        }
        let error = ControllerError::NotOwner {
            owner: owner.into(),
        };
        Err(self.context.with_names(error).await)
    }

    /// Waits at most `limit` until every live member of a network has all changes of this node, and these are at least `min_nodes`.
    /// Also returns the number of members that have acknowledged them.
    #[doc(hidden)]
    pub async fn applied(
        &self,
        network: &str,
        limit: Duration,
        min_nodes: usize,
    ) -> Result<(Applied, usize), ControllerError> {
        let id = self.context.network_or_stored(network).await?.id;
        self.context
            .readiness()
            .require_restored(id, network)
            .await?;
        self.context.counted_barrier(id, limit, min_nodes).await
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
        let from = match from {
            // The name may have belonged to another network at that revision.
            Some(after) if !self.handle.can_resume(network, after).await? => Some(EXPIRED_REVISION),
            from => from,
        };
        let filter = WatchFilter {
            network: Some(network),
            table,
            prefix,
        };
        Ok(self.handle.watch(filter, from))
    }

    /// Finds a network, and waits until this node shows the entries of all live members.
    async fn readable_network(&self, wanted: &str) -> Result<NetworkId, ControllerError> {
        let network = self.synced_network(wanted).await?;
        self.handle.until_caught_up(Some(network)).await?;
        Ok(network)
    }

    async fn synced_network(&self, wanted: &str) -> Result<NetworkId, ControllerError> {
        let network = self.find_network(wanted).await?;
        self.context.readiness().require(network, wanted).await?;
        Ok(network)
    }

    /// Finds a network, and waits for its driver: only then are its reserved tables known. A stored key has passed that check, so it
    /// can also be written while the plugin fails, or without the list of networks.
    async fn writable_network(
        &self,
        wanted: &str,
        entry: &TableEntry,
    ) -> Result<NetworkRecord, ControllerError> {
        let record = self.context.network_or_stored(wanted).await?;
        if self.context.setup(record.id) == Setup::Ready {
            return Ok(record);
        }
        let network = record.clone();
        let entry = entry.clone();
        let is_stored = self.store.access(move |store| {
            let bound = store.bound_network(network.id)?;
            let stored = store.timed_entry(network.id, &entry.table, &entry.key)?;
            Ok(stored.is_some() && bound.is_some_and(|bound| bound.is_same(&network)))
        });
        if is_stored.await? {
            return Ok(record);
        }
        self.context.ready_network(wanted).await
    }

    async fn find_network(&self, wanted: &str) -> Result<NetworkId, ControllerError> {
        let listed = self
            .context
            .network_or_stored(wanted)
            .await
            .map(|network| network.id);
        let unlisted = self.unlisted.borrow().filter(|(name, _)| *name == wanted);
        listed.or_else(|error| unlisted.map(|(_, id)| id).ok_or(error))
    }

    /// The mode is checked before the entry is stored, so that a crash cannot publish a refused write.
    async fn put_now(
        &self,
        record: NetworkRecord,
        entry: TableEntry,
        mode: PutMode,
    ) -> Result<(), ControllerError> {
        let network = record.id;
        let _lock = self.locks.lock(network).await;
        self.check_writable(network, &entry.table, &entry.key)
            .await?;
        let written = self
            .handle
            .prepare_put(network, vec![entry.clone()], mode)
            .await?;
        let stored = entry.clone();
        let before = self.store.access(move |store| {
            let before = store.timed_entry(network, &stored.table, &stored.key)?;
            store.bind_network(&record)?;
            store.put_timed_entry(network, &stored, written)?;
            Ok(before)
        });
        let before = before.await?;
        let put = self
            .handle
            .put_timed(network, vec![(entry.clone(), written)], false);
        if let Err(error) = put.await {
            let reverted = self.store.access(move |store| match before {
                Some((before, written)) => store.put_timed_entry(network, &before, written),
                None => store.remove_entry(network, &entry.table, &entry.key),
            });
            reverted.await?;
            return Err(error.into());
        }
        self.removals.cancel(&(network, entry.table, entry.key));
        Ok(())
    }

    /// Removes an entry: first on disk, so that it cannot return after a crash. Returns whether this node had it.
    async fn remove_stored(&self, place: Place) -> Result<bool, ControllerError> {
        let (network, table, key) = place.clone();
        let _lock = self.locks.lock(network).await;
        self.check_writable(network, &table, &key).await?;
        let existed = self.store.access(move |store| {
            let exists = store.timed_entry(network, &table, &key)?.is_some();
            if exists {
                store.remove_entry(network, &table, &key)?;
            }
            Ok(exists)
        });
        let existed = existed.await?;
        if existed && !remove_entry(&self.handle, &place).await {
            self.removals.add([place]);
        }
        Ok(existed)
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
}
