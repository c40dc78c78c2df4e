//! Creates networks in the engine for networks of the cluster.

use serde::Deserialize;
use weft_core::model::{Family, NetworkRecord, Prefix};

use super::{
    ReconcileError,
    access::EngineAccess,
    addresses::ContainerAddresses,
    adoption::definition_of,
    listing::{CreatePool, EngineIpamRequest, EngineNetwork, EngineNetworkRequest},
};
use crate::{creations::Creations, definition::NetworkDefinition};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CreatedNetwork {
    id: Option<String>,
}

#[derive(Clone)]
pub(super) struct CopyCreator {
    engine: EngineAccess,
    creations: Creations,
    addresses: ContainerAddresses,
}

impl CopyCreator {
    pub(super) fn new(
        engine: &EngineAccess,
        creations: &Creations,
        addresses: &ContainerAddresses,
    ) -> Self {
        Self {
            engine: engine.clone(),
            creations: creations.clone(),
            addresses: addresses.clone(),
        }
    }

    /// Creates a network in the engine for a network of the cluster.
    pub(super) async fn create_copy(
        &self,
        record: &NetworkRecord,
        name: &str,
        definition: NetworkDefinition,
        internal: bool,
    ) -> Result<(), ReconcileError> {
        let request = self.copy_request(record, name, definition, internal);
        let subnets: Vec<Prefix> = record.subnets.iter().map(|subnet| subnet.prefix).collect();
        self.creations.set_copying(subnets.clone());
        let created = self
            .engine
            .client
            .post::<CreatedNetwork>("/networks/create", &request)
            .await;
        self.creations.set_copying(Vec::new());
        if let Some(id) = created?.id {
            self.engine
                .controller
                .engine
                .put_network(&id, record.id)
                .await?;
            self.creations.accept(&id, &subnets);
            self.creations
                .set_missing(record.id, name != record.name.as_str());
            self.addresses.refresh(&id);
        }
        tracing::info!(network = name, "network created in the Docker engine");
        Ok(())
    }

    /// Creates a removed network of the engine again, with the subnets of the cluster's network.
    pub(super) async fn recreate(
        &self,
        removed: &EngineNetwork,
        record: &NetworkRecord,
    ) -> Result<(), ReconcileError> {
        let definition = definition_of(removed);
        self.create_copy(record, &removed.name, definition, removed.internal)
            .await
    }

    pub(super) fn copy_request<'a>(
        &'a self,
        record: &NetworkRecord,
        name: &'a str,
        definition: NetworkDefinition,
        internal: bool,
    ) -> EngineNetworkRequest<'a> {
        let pools = record.subnets.iter().map(|subnet| CreatePool {
            subnet: subnet.prefix,
            gateway: subnet.gateway,
        });
        EngineNetworkRequest {
            name,
            check_duplicate: true,
            enable_ipv6: record.families().any(|family| family == Family::V6),
            internal,
            driver: &self.engine.driver,
            ipam: EngineIpamRequest {
                driver: &self.engine.driver,
                config: pools.collect(),
                options: definition.ipam_options,
            },
            options: definition.options,
            labels: definition.labels,
        }
    }
}
