//! Properties of the endpoints of this node that features depend on: labels, health and draining.

use std::sync::Arc;

use weft_state::{
    keys::{self, CONTAINER_PORTS},
    model::{ContainerLabels, EndpointId, EndpointRecord, NetworkId, NetworkRecord},
    tables::{CONTAINER_LABELS, READINESS, Table, TableRecord},
};
use weft_store::{EndpointIndex, StoredEndpoint};

use crate::{
    ControllerError, EndpointView, Endpoints, UpdateEndpoint, context::local_store::LocalStore,
    extension::Extension, feature::NetworkFeature,
};

impl Endpoints {
    /// Changes properties of an endpoint, and publishes them.
    pub async fn update(
        &self,
        network: &str,
        endpoint: &str,
        update: UpdateEndpoint,
    ) -> Result<EndpointView, ControllerError> {
        let network = self.context.network(network).await?;
        let stored = self.own_endpoint(&network, endpoint).await?;
        self.update_stored(&network, &stored, update).await?;
        Ok(self.context.view(&stored, None))
    }

    /// The same for endpoints of one network that may not exist. An update without effect takes no lock.
    #[doc(hidden)]
    pub async fn update_all(
        &self,
        network: NetworkId,
        updates: Vec<(EndpointId, UpdateEndpoint)>,
    ) -> Result<(), ControllerError> {
        let network = self.context.network_by_id(network).await?;
        for (id, update) in updates {
            if let Some(stored) = self.store.own_endpoint_by_id(network.id, id).await? {
                self.update_stored(&network, &stored, update).await?;
            }
        }
        Ok(())
    }

    /// Notes that the runtime of a new endpoint reports its labels later.
    #[doc(hidden)]
    pub fn mark_pending(
        &self,
        network: &NetworkRecord,
        endpoint: &mut StoredEndpoint,
    ) -> Result<(), ControllerError> {
        let labels = [(keys::PENDING.to_owned(), String::new())].into();
        for feature in self.features.all()? {
            feature.apply_labels(network, endpoint, &labels);
        }
        Ok(())
    }

    /// Notes that the containers of these endpoints have no labels. Those that a user has set through the API stay.
    #[doc(hidden)]
    pub async fn confirm_unlabelled(
        &self,
        network: NetworkId,
        endpoints: Vec<EndpointId>,
    ) -> Result<(), ControllerError> {
        let features = self.features.all()?;
        let is_pending = move |stored: &StoredEndpoint| {
            features.iter().any(|feature| feature.awaits_labels(stored))
        };
        let pending = self.store.query_endpoints(move |own| {
            let ids = endpoints.iter().copied();
            Vec::from_iter(ids.filter(|id| own.get(*id).is_some_and(&is_pending)))
        });
        let update = UpdateEndpoint {
            labels: Some(ContainerLabels::new()),
            ..UpdateEndpoint::default()
        };
        let updates = pending.await?.into_iter().map(|id| (id, update.clone()));
        self.update_all(network, updates.collect()).await
    }

    /// Stores the [published ports](CONTAINER_PORTS) of an endpoint's container, and keeps its other labels.
    #[doc(hidden)]
    pub async fn set_container_ports(
        &self,
        network: NetworkId,
        id: EndpointId,
        ports: String,
    ) -> Result<(), ControllerError> {
        let stored = self.store.own_endpoint_by_id(network, id).await?;
        let labels = stored.and_then(|stored| record(&stored, CONTAINER_LABELS));
        if labels.is_some_and(|labels| labels.get(CONTAINER_PORTS) == Some(&ports)) {
            return Ok(());
        }
        let change = |endpoint: &mut StoredEndpoint| {
            let mut labels = record(endpoint, CONTAINER_LABELS).unwrap_or_default();
            labels.insert(CONTAINER_PORTS.to_owned(), ports);
            set_record(endpoint, CONTAINER_LABELS, Some(&labels));
        };
        let this = self.clone();
        let changed = async move { this.change_entries(network, id, change).await };
        self.context.run_to_completion(changed).await
    }

    async fn update_stored(
        &self,
        network: &NetworkRecord,
        stored: &StoredEndpoint,
        mut update: UpdateEndpoint,
    ) -> Result<(), ControllerError> {
        let extension = self.features.extension()?;
        extension.take_notes(network, stored.record.id, &mut update);
        let mut now = stored.clone();
        let features = self.features.all()?;
        update.apply(network, &*extension, &features, &mut now);
        if now == *stored {
            return Ok(());
        }
        let (this, network, id) = (self.clone(), network.clone(), stored.record.id);
        let changed = async move {
            let change =
                |endpoint: &mut _| update.apply(&network, &*extension, &features, endpoint);
            this.change_entries(network.id, id, change).await
        };
        self.context.run_to_completion(changed).await
    }

    /// Changes entries of an endpoint, unless it was removed.
    #[doc(hidden)]
    pub async fn change_entries(
        &self,
        network: NetworkId,
        id: EndpointId,
        change: impl FnOnce(&mut StoredEndpoint),
    ) -> Result<(), ControllerError> {
        let _lock = self.locks.lock(network).await;
        let Some(before) = self.store.own_endpoint_by_id(network, id).await? else {
            return Ok(());
        };
        let mut now = before.clone();
        change(&mut now);
        self.publisher.update(&before, &now).await
    }
}

impl UpdateEndpoint {
    fn apply(
        &self,
        network: &NetworkRecord,
        extension: &dyn Extension,
        features: &[Arc<dyn NetworkFeature>],
        endpoint: &mut StoredEndpoint,
    ) {
        let mut readiness = record(endpoint, READINESS).unwrap_or_default();
        readiness.is_unhealthy = self.healthy.map_or(readiness.is_unhealthy, |it| !it);
        readiness.is_draining = self.draining.unwrap_or(readiness.is_draining);
        let is_ready = !readiness.is_unhealthy && !readiness.is_draining;
        set_record(endpoint, READINESS, (!is_ready).then_some(&readiness));
        if let Some(all) = &self.labels {
            extension.store_labels(network, endpoint, all);
            for feature in features {
                feature.apply_labels(network, endpoint, all);
            }
        }
    }
}

/// Returns the record of an endpoint in a table.
pub fn record<V: TableRecord>(endpoint: &StoredEndpoint, table: Table<EndpointId, V>) -> Option<V> {
    let entry = endpoint.entries.iter().find(|it| table.is(&it.table))?;
    table.read_record(&entry.value).ok()
}

/// As [`record`]. The index avoids a search through the entries of a driver, which can be many.
pub fn indexed_record<V: TableRecord>(
    own: &EndpointIndex,
    endpoint: &StoredEndpoint,
    table: Table<EndpointId, V>,
) -> Option<V> {
    let key = table.key(&endpoint.record.id);
    let may_exist = !endpoint.joined || own.publishes(endpoint.record.network, &table.name(), &key);
    may_exist.then(|| record(endpoint, table)).flatten()
}

/// Returns the joined endpoints of a network with their records in a table. Their other entries are not copied.
pub async fn joined_with<V: TableRecord + Send + 'static>(
    store: &LocalStore,
    network: NetworkId,
    table: Table<EndpointId, V>,
) -> Result<Vec<(EndpointRecord, Option<V>)>, ControllerError> {
    let found = store.query_endpoints(move |own| {
        let joined = own.of_network(network).filter(|stored| stored.joined);
        let records =
            joined.map(|stored| (stored.record.clone(), indexed_record(own, stored, table)));
        records.collect()
    });
    found.await
}

/// Replaces or removes the record. A new one is published before the names, so that an unhealthy endpoint is never a backend.
pub fn set_record<V: TableRecord>(
    endpoint: &mut StoredEndpoint,
    table: Table<EndpointId, V>,
    record: Option<&V>,
) {
    let entries = &mut endpoint.entries;
    let at = entries.iter().position(|it| table.is(&it.table));
    let new = record.map(|record| table.entry(&endpoint.record.id, record));
    entries.splice(at.map_or(0..0, |at| at..at + 1), new);
}
