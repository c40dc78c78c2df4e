//! The tables of networks: the agent's tables, with the data file, the list of networks, drivers and endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::sync::watch;
use weft_agent::tables::{self, KeyRange, PutOptions, Reply, Tables};
use weft_state::{
    model::{EndpointId, Key, NetworkId, NetworkRecord, TableEntry, TableName},
    netdb::{EntryView, PutMode},
};
use weft_transport::Watcher;

use super::{
    Context, ControllerError, Dependencies, Endpoints, ServiceError, Setup, TableSummary,
    context::local_store::LocalStore,
};

/// Lists the tables of networks, and writes the entries of users.
#[derive(Clone)]
pub struct NetworkTables {
    tables: Tables,
    networks: Arc<TableNetworks>,
}

impl NetworkTables {
    pub(super) fn new(parts: &Dependencies, context: &Context, endpoints: &Endpoints) -> Self {
        let store = LocalStore::new(&parts.store);
        let networks = Arc::new(TableNetworks {
            context: context.clone(),
            store: store.clone(),
            endpoints: endpoints.clone(),
            driver_tables: watch::Sender::default(),
            unlisted: watch::Sender::default(),
        });
        Self {
            tables: Tables::new(context.agent(), Arc::new(store), Some(networks.clone())),
            networks,
        }
    }

    /// Returns the part that all kinds of nodes share. It has all operations.
    #[doc(hidden)]
    pub fn shared(&self) -> &Tables {
        &self.tables
    }

    /// Reserves the tables of interest of a network's driver.
    pub(super) fn set_driver_tables(&self, network: NetworkId, tables: Vec<TableName>) {
        self.networks
            .driver_tables
            .send_modify(|all| drop(all.insert(network, tables)));
    }

    pub(super) fn remove_driver_tables(&self, network: NetworkId) {
        self.networks
            .driver_tables
            .send_modify(|all| drop(all.remove(&network)));
    }

    /// Lets users read the tables of a network that has no record, by a name.
    #[doc(hidden)]
    pub fn set_unlisted_network(&self, network: Option<(&'static str, NetworkId)>) {
        self.networks.unlisted.send_replace(network);
    }

    /// Lists the tables of a network that have entries.
    pub async fn list(&self, network: &str) -> Result<Vec<TableSummary>, ControllerError> {
        Ok(self.tables.list(network).await?)
    }

    /// Lists the entries of a table.
    pub async fn entries(
        &self,
        network: &str,
        table: TableName,
    ) -> Result<Vec<EntryView>, ControllerError> {
        Ok(self
            .tables
            .entries(network, table, KeyRange::default())
            .await?)
    }

    /// Returns one entry.
    pub async fn get(
        &self,
        network: &str,
        table: TableName,
        key: Key,
    ) -> Result<EntryView, ControllerError> {
        Ok(self.tables.get(network, table, key).await?)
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
        let entries = vec![(entry.key, entry.value)];
        Ok(self
            .tables
            .put_all(network, entry.table, entries, options)
            .await?)
    }

    /// Removes an entry of this node.
    pub async fn remove(
        &self,
        network: &str,
        table: TableName,
        key: Key,
    ) -> Result<(), ControllerError> {
        Ok(self.tables.remove(network, table, key).await?)
    }

    /// Watches a network, one of its tables, or a key prefix, from a revision or from now on.
    pub async fn watch(
        &self,
        network: &str,
        table: Option<TableName>,
        prefix: Vec<u8>,
        from: Option<u64>,
    ) -> Result<Watcher, ControllerError> {
        Ok(self.tables.watch(network, table, prefix, from).await?)
    }
}

/// What the agent's tables need to know of networks.
struct TableNetworks {
    context: Context,
    store: LocalStore,
    endpoints: Endpoints,
    /// The tables of interest of each network's driver. Users cannot write them.
    driver_tables: watch::Sender<BTreeMap<NetworkId, Vec<TableName>>>,
    /// The name and the id of a network without a record, which users can read.
    unlisted: watch::Sender<Option<(&'static str, NetworkId)>>,
}

impl tables::Networks for TableNetworks {
    fn find_readable<'a>(&'a self, wanted: &'a str) -> Reply<'a, NetworkId> {
        Box::pin(async move {
            let listed = self.find_written(wanted).await.map(|network| network.id);
            let unlisted = self.unlisted.borrow().filter(|(name, _)| *name == wanted);
            listed.or_else(|error| unlisted.map(|(_, id)| id).ok_or(error))
        })
    }

    /// Waits for the network's driver: only then are its reserved tables known. A stored key has passed that check, so it can also be
    /// written while the plugin fails, or without the list of networks.
    fn find_writable<'a>(
        &'a self,
        wanted: &'a str,
        keys: Vec<(TableName, Key)>,
    ) -> Reply<'a, NetworkRecord> {
        Box::pin(async move {
            let found = self.find_written(wanted).await?;
            if self.context.setup(found.id) == Setup::Ready {
                return Ok(found);
            }
            let network = found.clone();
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
            Ok(self.context.ready_network(wanted).await?)
        })
    }

    fn find_written<'a>(&'a self, wanted: &'a str) -> Reply<'a, NetworkRecord> {
        Box::pin(async move { Ok(self.context.network_or_stored(wanted).await?) })
    }

    fn is_driver_table(&self, network: NetworkId, table: &TableName) -> bool {
        let of_drivers = self.driver_tables.borrow();
        of_drivers
            .get(&network)
            .is_some_and(|tables| tables.contains(table))
    }

    fn keys_of_driver(
        &self,
        network: NetworkId,
        keys: Vec<(TableName, Key)>,
    ) -> Reply<'_, BTreeSet<Key>> {
        Box::pin(async move { Ok(self.store.keys_of_driver(network, keys).await?) })
    }

    fn joined_endpoint<'a>(
        &'a self,
        network: &'a NetworkRecord,
        wanted: &'a str,
    ) -> Reply<'a, EndpointId> {
        Box::pin(async move {
            let endpoint = match self.endpoints.own_endpoint(network, wanted).await {
                Ok(endpoint) => endpoint,
                Err(error) => return Err(self.context.with_names(error).await.into()),
            };
            if endpoint.joined {
                return Ok(endpoint.record.id);
            }
            let error = ControllerError::Named {
                text: format!(
                    "endpoint {} has not joined network {}, so it cannot have entries: join it first",
                    endpoint.record.name, network.name
                ),
                error: Box::new(
                    ServiceError::Membership("has not joined the endpoint".to_owned()).into(),
                ),
            };
            Err(error.into())
        })
    }
}
