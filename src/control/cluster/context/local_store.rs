//! Access to the data file from asynchronous code, and queries of this node's endpoints.

use std::{collections::BTreeSet, net::IpAddr};

use tokio::{sync::oneshot, task::spawn_blocking};
use weft_agent::operations::result_of;
use weft_state::model::{EndpointId, EndpointRecord, Key, Name, NetworkId, TableName};
use weft_store::{EndpointIndex, Store, StoreError, StoredEndpoint};

use crate::ControllerError;

/// The data file of this node.
#[derive(Clone)]
pub struct LocalStore {
    store: Store,
}

impl LocalStore {
    pub fn new(store: &Store) -> Self {
        Self {
            store: store.clone(),
        }
    }

    /// Accesses the data file in a thread that may block.
    ///
    /// `work` continues if the future is dropped, and then the caller's locks no longer protect it. So a write that needs a lock or a
    /// later step belongs in [`Context::run_in_task`](super::Context::run_in_task).
    pub async fn access<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ControllerError> {
        let store = self.store.clone();
        let (sender, result) = oneshot::channel();
        let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(sender.send(work(&store))));
        let task = spawn_blocking(work);
        Ok(result_of(task, result, "an access to the data file panicked").await??)
    }

    /// Queries the endpoints of this node. Needs another thread only if they are not in memory.
    pub async fn query_endpoints<T: Send + 'static>(
        &self,
        query: impl Fn(&EndpointIndex) -> T + Send + 'static,
    ) -> Result<T, ControllerError> {
        if let Some(found) = self.store.try_query_endpoints(&query) {
            return Ok(found);
        }
        self.access(move |store| store.query_endpoints(query)).await
    }

    /// Returns the stored endpoints of this node in a network.
    pub async fn own_endpoints(
        &self,
        network: NetworkId,
    ) -> Result<Vec<StoredEndpoint>, ControllerError> {
        self.query_endpoints(move |own| own.of_network(network).cloned().collect())
            .await
    }

    /// Returns those of the keys that a driver has published for an endpoint of this node.
    pub(crate) async fn keys_of_driver(
        &self,
        network: NetworkId,
        keys: Vec<(TableName, Key)>,
    ) -> Result<BTreeSet<Key>, ControllerError> {
        self.query_endpoints(move |own| {
            keys.iter()
                .filter(|(table, key)| own.publishes(network, table, key))
                .map(|(_, key)| key.clone())
                .collect()
        })
        .await
    }

    pub(crate) async fn own_records(
        &self,
        network: NetworkId,
    ) -> Result<Vec<EndpointRecord>, ControllerError> {
        let own = self.query_endpoints(move |own| {
            let records = own.of_network(network).map(|own| own.record.clone());
            records.collect()
        });
        own.await
    }

    pub async fn own_endpoint_by_id(
        &self,
        network: NetworkId,
        id: EndpointId,
    ) -> Result<Option<StoredEndpoint>, ControllerError> {
        let found = self
            .query_endpoints(move |own| own.get(id).cloned())
            .await?;
        Ok(found.filter(|found| found.record.network == network))
    }

    pub async fn own_endpoint_named(
        &self,
        network: NetworkId,
        name: Name,
    ) -> Result<Option<StoredEndpoint>, ControllerError> {
        self.query_endpoints(move |own| own.named(network, &name).next().cloned())
            .await
    }

    pub async fn own_endpoint_at(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Result<Option<StoredEndpoint>, ControllerError> {
        self.query_endpoints(move |own| own.at(network, address).cloned())
            .await
    }

    /// Returns whether an engine has reserved the address. Then it is not free after the removal of its endpoint.
    pub async fn is_reserved(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Result<bool, ControllerError> {
        self.access(move |store| store.is_engine_address(network, address))
            .await
    }
}
