//! Copies: each network of the cluster has a network of the same name in the engine.
//!
//! A copy that exists is never created again, because stopped containers refer to its id.

use serde::Deserialize;
use weft_controller::Setup;
use weft_core::model::{Family, NetworkId, NetworkRecord, Prefix, is_internal};

use super::{
    ReconcileError,
    follow::EngineFollower,
    listing::{CreatePool, EngineIpamRequest, EngineNetwork, EngineNetworkRequest},
    reconcile::NetworkLists,
};
use crate::docker::definition::{NETWORK_OPTION, NetworkDefinition, TextOptions};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CreatedNetwork {
    id: Option<String>,
}

impl EngineFollower {
    /// Creates the missing copies; returns whether all that are possible exist.
    pub(super) async fn create_missing(
        &mut self,
        lists: &NetworkLists,
    ) -> Result<bool, ReconcileError> {
        let namesake = |record: &NetworkRecord| {
            let mut listed = lists.listed.iter();
            listed.find(|network| network.name == record.name.as_str())
        };
        let settled = lists
            .records()
            .filter(|record| namesake(record).is_some() || !is_usable(record));
        self.creations
            .set_settled(settled.map(|record| record.id).collect());
        let missing = lists.records().filter(|record| namesake(record).is_none());
        let left_to_compose = self.left_to_compose(missing.collect()).await?;
        let mut all = true;
        for state in &lists.wanted {
            let record = &state.network;
            let name = record.name.as_str();
            let definition = NetworkDefinition::of(record);
            let problem = match namesake(record) {
                _ if !is_usable(record) || state.setup != Setup::Ready => None,
                Some(copy)
                    if lists.ours.get(&copy.id) == Some(&record.id)
                        && is_internal(&record.options)
                        && !copy.internal =>
                {
                    Some(format!(
                        "it is internal, but an older release has created its copy with a default route: stop its containers and run `docker network rm {name}`"
                    ))
                }
                Some(_) if lists.ours.values().any(|id| *id == record.id) => None,
                // Its adoption reports the problem.
                Some(other) if other.is_of(&self.driver) && !lists.ours.contains_key(&other.id) => {
                    None
                }
                Some(other) => {
                    // It may be the copy of a removed network of this name.
                    all &= !other.is_of(&self.driver);
                    let driver = &self.driver;
                    let is_built_in = ["bridge", "host", "none"].contains(&other.name.as_str());
                    let removal = if is_built_in { "" } else { "remove it, or " };
                    Some(format!(
                        "the engine has another network of this name (driver {}): {removal}create one with another name for this network: docker network create --driver {driver} --ipam-driver {driver} --ipam-opt {NETWORK_OPTION}={name} NAME",
                        other.driver
                    ))
                }
                None if left_to_compose.contains(&record.id) => None,
                // Compose may be creating or replacing this network, or a new network has its subnet as a pool.
                None if (definition.is_some() && self.creations.is_busy())
                    || self.removals.may_be_replaced(record.id)
                    || record
                        .subnets
                        .iter()
                        .any(|subnet| self.creations.is_undecided(subnet.prefix)) =>
                {
                    all = false;
                    None
                }
                None => {
                    let definition = definition.unwrap_or_else(|| plain_definition(record));
                    let created = self
                        .create_copy(record, name, definition, is_internal(&record.options))
                        .await;
                    all &= created.is_ok();
                    created.err().map(|error| error.to_string())
                }
            };
            match &problem {
                Some(problem) => self.warn(name, problem),
                None => drop(self.warnings.remove(name)),
            }
            self.controller.engine.report_problem(record.id, problem);
        }
        Ok(all)
    }

    /// Creates a network in the engine for a network of the cluster.
    pub(super) async fn create_copy(
        &mut self,
        record: &NetworkRecord,
        name: &str,
        definition: NetworkDefinition,
        internal: bool,
    ) -> Result<(), ReconcileError> {
        let request = self.copy_request(record, name, definition, internal);
        let subnets: Vec<Prefix> = record.subnets.iter().map(|subnet| subnet.prefix).collect();
        self.creations.set_copying(subnets.clone());
        let created = self
            .client
            .post::<CreatedNetwork>("/networks/create", &request)
            .await;
        self.creations.set_copying(Vec::new());
        if let Some(id) = created?.id {
            self.controller.engine.put_network(&id, record.id).await?;
            self.creations.accept(&id, &subnets);
            self.creations
                .set_missing(record.id, name != record.name.as_str());
            self.addresses.refresh(&id);
        }
        tracing::info!(network = name, "network created in the Docker engine");
        Ok(())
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
            driver: &self.driver,
            ipam: EngineIpamRequest {
                driver: &self.driver,
                config: pools.collect(),
                options: definition.ipam_options,
            },
            options: definition.options,
            labels: definition.labels,
        }
    }

    /// Removes a network from the engine if its network of Weft was removed. Returns whether this is complete.
    pub(super) async fn remove_if_gone(
        &mut self,
        copy: &EngineNetwork,
        network: NetworkId,
    ) -> bool {
        if !copy.is_of(&self.driver) {
            return true;
        }
        if !self.seen.contains(&network) && !self.controller.attachments.was_removed(network).await
        {
            return false;
        }
        match self.client.delete(&format!("/networks/{}", copy.id)).await {
            Ok(()) => {
                tracing::info!(%network, engine = copy.id, "network removed from the Docker engine");
                self.warnings.remove(&copy.id);
                true
            }
            Err(error) => {
                self.warn(&copy.id, &error.to_string());
                false
            }
        }
    }
}

/// Returns the labels and options for a network that was not created through Docker. Earlier releases recognise a copy by them.
fn plain_definition(record: &NetworkRecord) -> NetworkDefinition {
    let with = |value: String| TextOptions::from([(NETWORK_OPTION.to_owned(), value)]);
    NetworkDefinition {
        labels: with(record.id.to_string()),
        options: with(record.name.to_string()),
        ipam_options: with(record.name.to_string()),
        ..NetworkDefinition::default()
    }
}

/// A network of the engine needs an IPv4 subnet.
fn is_usable(record: &NetworkRecord) -> bool {
    record.families().any(|family| family == Family::V4)
}
