//! Tables: reading, and entries that users write.

mod built_in;
mod commit_delay;
mod expiry;
pub(super) mod request;
mod writer;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::sync::watch;
use weft_core::{
    model::{Key, NetworkId, TableEntry, TableName, Value},
    netdb::{EntryView, PutMode},
    watch::WatchFilter,
};
use weft_transport::{Handle, Watcher};

use self::{
    expiry::EntryExpiry,
    request::{KeyRange, PutOptions, TableOperation},
    writer::{TableWriter, WrittenNetwork},
};
use super::{
    Applied, Context, ControllerError, Dependencies, Endpoints, MemberDirectory, Setup,
    TableSummary,
    context::{
        local_store::LocalStore, network_locks::NetworkLocks, pending_removals::PendingRemovals,
    },
    members::namesakes::Namesakes,
};

/// A revision that no history contains. A watch from it begins with a new list.
const EXPIRED_REVISION: u64 = 0;

/// Lists the tables of networks, and writes the entries of users.
#[derive(Clone)]
pub struct NetworkTables {
    context: Context,
    handle: Handle,
    store: LocalStore,
    writer: Arc<TableWriter>,
    namesakes: Arc<Namesakes>,
    pub(super) expiry: Arc<EntryExpiry>,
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
        members: &MemberDirectory,
        endpoints: &Endpoints,
    ) -> Self {
        let driver_tables = watch::Sender::default();
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            store: LocalStore::new(&parts.store),
            writer: TableWriter::new(
                parts,
                context,
                locks,
                removals,
                endpoints,
                driver_tables.subscribe(),
            ),
            namesakes: members.namesakes.clone(),
            expiry: EntryExpiry::new(parts, context, locks, removals),
            driver_tables,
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
        let counted = self.handle.query_network(network, None, |listing| {
            let tables = listing.tables(None).map(|(name, _)| TableSummary {
                name: name.clone(),
                entries: listing.entries_after(name, &[], None).count() as u64,
            });
            Vec::from_iter(tables.filter(|table| table.entries > 0))
        });
        let mut tables = counted.await?;
        tables.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(tables)
    }

    /// Lists the entries of a table.
    pub async fn entries(
        &self,
        network: &str,
        table: TableName,
    ) -> Result<Vec<EntryView>, ControllerError> {
        self.entries_in(network, table, KeyRange::default()).await
    }

    /// Lists a part of a table.
    #[doc(hidden)]
    pub async fn entries_in(
        &self,
        network: &str,
        table: TableName,
        range: KeyRange,
    ) -> Result<Vec<EntryView>, ControllerError> {
        let network = self.readable_network(network).await?;
        let listed = self
            .handle
            .query_network(network, Some(table.clone()), move |listing| {
                let entries = listing.entries_after(&table, &range.prefix, range.after.as_ref());
                entries.take(range.limit.unwrap_or(usize::MAX)).collect()
            });
        Ok(listed.await?)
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
        let options = PutOptions {
            mode,
            ..PutOptions::default()
        };
        self.put_all(
            network,
            entry.table,
            vec![(entry.key, entry.value)],
            options,
        )
        .await
    }

    /// Writes entries of one table, all or none.
    #[doc(hidden)]
    pub async fn put_all(
        &self,
        network: &str,
        table: TableName,
        entries: Vec<(Key, Value)>,
        options: PutOptions,
    ) -> Result<(), ControllerError> {
        let mode = options.mode;
        let operation = TableOperation::put(entries, options)?;
        let written = self
            .writable_network(network, operation.keys(&table))
            .await?;
        let readiness = self.context.readiness();
        match mode {
            PutMode::Upsert => readiness.wait_during_start(written.id()).await?,
            PutMode::Create | PutMode::Update => readiness.require(written.id(), network).await?,
        }
        self.namesakes.until_predecessors_are_down().await?;
        self.writer.write(written, table, operation).await
    }

    /// Removes an entry of this node.
    pub async fn remove(
        &self,
        network: &str,
        table: TableName,
        key: Key,
    ) -> Result<(), ControllerError> {
        let written = self.network_or_stored(network).await?;
        let removed = self
            .writer
            .write(written, table.clone(), TableOperation::Remove(key.clone()))
            .await;
        if !matches!(removed, Err(ControllerError::NoSuchEntry)) {
            return removed;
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
        let id = self.network_or_stored(network).await?.id();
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
        keys: Vec<(TableName, Key)>,
    ) -> Result<WrittenNetwork, ControllerError> {
        let found = self.network_or_stored(wanted).await?;
        let network = match &found {
            WrittenNetwork::Listed(record) if self.context.setup(record.id) != Setup::Ready => {
                record.clone()
            }
            WrittenNetwork::Listed(_) | WrittenNetwork::BuiltIn => return Ok(found),
        };
        let is_stored = self.store.access(move |store| {
            let bound = store.bound_network(network.id)?;
            for (table, key) in &keys {
                if store.timed_entry(network.id, table, key)?.is_none() {
                    return Ok(false);
                }
            }
            Ok(bound.is_some_and(|bound| bound.is_same(&network)))
        });
        if is_stored.await? {
            return Ok(found);
        }
        Ok(WrittenNetwork::Listed(
            self.context.ready_network(wanted).await?,
        ))
    }

    async fn network_or_stored(&self, wanted: &str) -> Result<WrittenNetwork, ControllerError> {
        if wanted == NetworkId::BUILT_IN_NAME {
            self.carry_built_in().await?;
            return Ok(WrittenNetwork::BuiltIn);
        }
        Ok(WrittenNetwork::Listed(
            self.context.network_or_stored(wanted).await?,
        ))
    }

    async fn find_network(&self, wanted: &str) -> Result<NetworkId, ControllerError> {
        let listed = self
            .network_or_stored(wanted)
            .await
            .map(|network| network.id());
        let unlisted = self.unlisted.borrow().filter(|(name, _)| *name == wanted);
        listed.or_else(|error| unlisted.map(|(_, id)| id).ok_or(error))
    }
}
