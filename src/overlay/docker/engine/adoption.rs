//! Adopts the networks that users create in the engine: finds or creates the cluster's network for each one.
//!
//! **Invariant:** containers can use a network of the engine only after its adoption, and get addresses of the cluster's network. So
//! none gets an address of a subnet that has lost against the network of another host.
//!
//! A network of Compose is replaced only if all members confirm that it is unused: it has no running or stopped container, no table
//! entry, no host and no service from a command. The new network keeps the encryption and the policy of the old network.

use std::{collections::BTreeSet, time::Duration};

use serde::de::IgnoredAny;
use weft_controller::{ControllerError, CreateNetwork, SubnetRequest};
use weft_core::{
    allocator::AllocatorError,
    model::{Family, Name, NetworkRecord, Prefix, is_internal},
};

use super::{
    ReconcileError,
    access::EngineAccess,
    addresses::ContainerAddresses,
    bridge_pools::SubnetReservations,
    copy_requests::CopyCreator,
    listing::{EngineNetwork, IpamConfig},
    network_lists::NetworkLists,
    projects::ProjectNetworks,
};
use crate::{
    creations::Creations,
    definition::{
        DEFINITION_OPTION, Difference, NETWORK_OPTION, NetworkDefinition, check_options,
        describe_difference, given_options, needs_encryption, network_options, usage,
    },
};

/// How long this node waits for the networks that the leader has committed.
const CONFIRM_WITHIN: Duration = Duration::from_secs(2);

/// Why a network of the engine was not adopted.
#[derive(Debug, thiserror::Error)]
enum AdoptionError {
    /// The user must change something.
    #[error("{0}")]
    Rejected(String),
    /// A later attempt may succeed.
    #[error(transparent)]
    Failed(#[from] ReconcileError),
}

impl From<ControllerError> for AdoptionError {
    fn from(error: ControllerError) -> Self {
        match matches!(
            error,
            ControllerError::Refused(_)
                | ControllerError::Driver(_)
                | ControllerError::Older(_)
                | ControllerError::CannotEncrypt { .. }
        ) {
            true => Self::Rejected(error.to_string()),
            false => Self::Failed(error.into()),
        }
    }
}

pub(super) struct NetworkAdoption {
    engine: EngineAccess,
    creations: Creations,
    addresses: ContainerAddresses,
    creator: CopyCreator,
}

impl NetworkAdoption {
    pub(super) fn new(
        engine: &EngineAccess,
        creations: &Creations,
        addresses: &ContainerAddresses,
        creator: &CopyCreator,
    ) -> Self {
        Self {
            engine: engine.clone(),
            creations: creations.clone(),
            addresses: addresses.clone(),
            creator: creator.clone(),
        }
    }

    /// Adopts the new networks, and adds a problem for each that is rejected. Returns `None` if there are none, otherwise whether no
    /// attempt must be repeated.
    pub(super) async fn adopt_new(
        &self,
        lists: &NetworkLists,
        reservations: &SubnetReservations,
        problems: &mut Vec<String>,
    ) -> Option<bool> {
        let is_new = |network: &&EngineNetwork| {
            let has_our_pool =
                network.ipam.driver == self.engine.driver && network.named_network().is_none();
            (network.is_of(&self.engine.driver) || has_our_pool)
                && !lists.ours.contains_key(&network.id)
        };
        let new: Vec<&EngineNetwork> = lists.listed.iter().filter(is_new).collect();
        self.creations
            .expire(&new.iter().flat_map(|network| network.subnets()).collect());
        let mut is_complete = true;
        for network in &new {
            if let Err(error) = Box::pin(self.adopt(network, lists, reservations)).await {
                let is_final = matches!(error, AdoptionError::Rejected(_));
                is_complete &= is_final;
                let problem = format!(
                    "containers cannot use the Docker network {}: {error}",
                    network.name
                );
                self.creations
                    .reject(&network.id, network.subnets(), problem.clone(), is_final);
                problems.push(problem);
            }
        }
        (!new.is_empty()).then_some(is_complete)
    }

    async fn adopt(
        &self,
        network: &EngineNetwork,
        lists: &NetworkLists,
        reservations: &SubnetReservations,
    ) -> Result<(), AdoptionError> {
        if network.driver != self.engine.driver {
            return Err(AdoptionError::Rejected(format!(
                "it has Weft's IPAM driver, but the driver {}: remove it, and {}",
                network.driver,
                usage(&self.engine.driver)
            )));
        }
        let name = network.named_network().unwrap_or(&network.name);
        let name = Name::new(name).map_err(|error| {
            AdoptionError::Rejected(format!(
                "its name is not valid in Weft ({error}): remove it, and choose another name"
            ))
        })?;
        // Weft has created it, for a network that it no longer knows or has not received yet. Or a command in the status has.
        let is_old_copy = network.labels.contains_key(NETWORK_OPTION);
        let record = match self.find(&name).await? {
            Some(record) if is_old_copy => record,
            Some(record) => self.apply_definition(network, record).await?,
            None if is_old_copy => return Ok(()),
            None => {
                // It may be that of a faster host.
                let record = self.create_in_cluster(request_for(network, name)).await?;
                self.creations.mark_new(&network.subnets(), &record);
                self.apply_definition(network, record).await?
            }
        };
        if needs_encryption(&record, &network.options) {
            self.engine
                .controller
                .networks
                .encrypt(record.name.as_str())
                .await?;
        }
        let other_pools = other_subnets(network, &record);
        if !other_pools
            .iter()
            .all(|pool| self.creations.is_automatic(*pool))
        {
            return self.replace(network, &record).await;
        }
        // Engine 20.10 accepts a name twice if Weft creates its copy at the same time.
        let mut twins = lists
            .listed
            .iter()
            .filter(|other| other.name == network.name);
        if let Some(copy) = twins.find(|other| lists.ours.get(&other.id) == Some(&record.id))
            && self
                .engine
                .client
                .delete(&format!("/networks/{}", copy.id))
                .await
                .is_err()
        {
            return self.replace(network, &record).await;
        }
        // The first container makes the engine create a bridge.
        reservations
            .reserve_subnets_of(&record, &lists.listed)
            .await;
        let noted = self.engine.controller.engine.change_notes(|notes| {
            let pools = other_pools.iter().map(|pool| (*pool, network.id.clone()));
            notes.other_pools.extend(pools);
        });
        noted.await?;
        if network.name == record.name.as_str()
            && definition_of(network).is_of_same_project(&record)
        {
            let controller = &self.engine.controller;
            let changed = ProjectNetworks::change(controller, |projects| {
                if is_old_copy {
                    projects.set_outlived_down(record.id);
                } else {
                    projects.set_created(record.id);
                }
            });
            changed.await?;
        }
        self.engine
            .controller
            .engine
            .put_network(&network.id, record.id)
            .await?;
        if network.name == record.name.as_str() {
            // Otherwise its subnet would be offered for the next network of the same Compose file.
            self.creations.set_missing(record.id, false);
        }
        self.creations.accept(&network.id, &network.subnets());
        self.addresses.refresh(&network.id);
        tracing::info!(network = %record.name, engine = network.name, "network of the Docker engine is shared with all hosts");
        Ok(())
    }

    /// Returns the cluster's network if it has what a network of the engine requests. If its Compose file has changed, the network is
    /// updated. If that is impossible and no host uses it, it is created again.
    async fn apply_definition(
        &self,
        network: &EngineNetwork,
        record: NetworkRecord,
    ) -> Result<NetworkRecord, AdoptionError> {
        let networks = &self.engine.controller.networks;
        let definition = definition_of(network);
        let is_own_file =
            network.name == record.name.as_str() && definition.is_of_same_project(&record);
        let update = definition.update_of(&record).filter(|_| is_own_file);
        let mut updated = record.clone();
        if let Some(update) = &update {
            updated
                .options
                .retain(|name, _| !update.remove_options.contains(name));
            updated.options.extend(update.options.clone());
        }
        let difference = match (self.difference(network, &updated), update) {
            (Some(difference), _) => difference,
            (None, None) => return Ok(record),
            (None, Some(update)) => match networks.update(record.name.as_str(), update).await {
                Ok(updated) => {
                    tracing::info!(network = %record.name, "network changed as in its Compose file");
                    return Ok(updated.network);
                }
                Err(error @ ControllerError::Driver(_)) => {
                    Difference::Unchangeable(Box::new(error))
                }
                Err(error) => return Err(error.into()),
            },
        };
        if !is_own_file
            || !self
                .engine
                .controller
                .unused_networks
                .remove_if_unused(&record)
                .await?
        {
            return Err(AdoptionError::Rejected(describe_difference(
                &record,
                &difference,
            )));
        }
        let mut request = request_for(network, record.name.clone());
        definition.inherit_policy(&updated, &mut request.options);
        let created = self.create_in_cluster(request).await?;
        if let Some(difference) = self.difference(network, &created) {
            return Err(AdoptionError::Rejected(describe_difference(
                &created,
                &difference,
            )));
        }
        if needs_encryption(&created, &record.options) {
            return Ok(networks.encrypt(created.name.as_str()).await?);
        }
        Ok(created)
    }

    /// Describes what the cluster's network lacks. An automatic subnet may differ.
    fn difference(&self, network: &EngineNetwork, record: &NetworkRecord) -> Option<Difference> {
        let mut others = other_subnets(network, record).into_iter();
        let chosen = others.find(|other| !self.creations.is_automatic(*other));
        check_settings(network, record)
            .err()
            .or(chosen.map(Difference::Subnet))
    }

    async fn find(&self, name: &Name) -> Result<Option<NetworkRecord>, ControllerError> {
        let networks = self.engine.controller.context.network_list().await?;
        Ok(networks.into_iter().find(|network| network.name == *name))
    }

    /// Creates the cluster's network. Returns the one of another host if that was faster.
    async fn create_in_cluster(
        &self,
        mut request: CreateNetwork,
    ) -> Result<NetworkRecord, ControllerError> {
        let context = &self.engine.controller.context;
        // Without a leader this fails at once, whereas a proposal would delay the names of containers.
        if !context.confirm(CONFIRM_WITHIN).await?.is_confirmed() {
            return Err(ControllerError::NoLeader);
        }
        let name = request.name.clone();
        // The plugin has accepted the subnet of a missing copy, but the network has another name.
        let prefixes = request.subnets.iter().filter_map(|subnet| subnet.prefix);
        let chosen: Vec<Prefix> = prefixes
            .filter(|prefix| self.creations.is_chosen(*prefix))
            .collect();
        for other in context.network_list().await? {
            if other.name != name
                && other
                    .subnets
                    .iter()
                    .any(|subnet| chosen.contains(&subnet.prefix))
            {
                self.engine
                    .controller
                    .unused_networks
                    .remove_if_unused(&other)
                    .await?;
            }
        }
        let mut created = self
            .engine
            .controller
            .networks
            .create(request.clone())
            .await;
        if let Err(ControllerError::Refused(AllocatorError::Overlap { requested, .. })) = created
            && self.creations.is_automatic(requested)
        {
            // Another host has created another network with this subnet. The leader chooses a free one.
            let is_automatic = |subnet: &SubnetRequest| {
                subnet
                    .prefix
                    .is_some_and(|prefix| self.creations.is_automatic(prefix))
            };
            request.subnets.retain(|subnet| !is_automatic(subnet));
            if !request.subnets.iter().any(|subnet| {
                subnet
                    .prefix
                    .is_some_and(|prefix| prefix.0.addr().is_ipv4())
            }) {
                request.subnets.insert(0, SubnetRequest::default());
            }
            created = self.engine.controller.networks.create(request).await;
        }
        if let Err(ControllerError::NetworkExists(_)) = created {
            context.confirm(CONFIRM_WITHIN).await?;
            return context.network(name.as_str()).await;
        }
        created
    }

    /// Creates new networks of Compose again, because another network of their file may have these subnets as fixed ones.
    pub(super) async fn move_out_of(
        &self,
        lists: &NetworkLists,
        subnets: &[Prefix],
    ) -> Result<(), ReconcileError> {
        for network in &lists.listed {
            let id = lists.ours.get(&network.id);
            let Some(record) = lists.records().find(|record| Some(&record.id) == id) else {
                continue;
            };
            let pools = network.subnets();
            let can_move = pools.iter().any(|pool| subnets.contains(pool))
                && pools
                    .iter()
                    .all(|pool| self.creations.is_unchanged(*pool, record));
            // Stopped containers count only while the engine has the network.
            if !can_move
                || !self
                    .engine
                    .controller
                    .unused_networks
                    .remove_if_unused(record)
                    .await?
            {
                continue;
            }
            self.engine
                .client
                .delete(&format!("/networks/{}", network.id))
                .await?;
            let definition = definition_of(network);
            let mut request =
                self.creator
                    .copy_request(record, &network.name, definition, network.internal);
            request.ipam.config.clear();
            self.engine
                .client
                .post::<IgnoredAny>("/networks/create", &request)
                .await?;
        }
        Ok(())
    }

    /// Removes a network of the engine that no container has used. The copy of the cluster's network takes its place.
    async fn replace(
        &self,
        network: &EngineNetwork,
        record: &NetworkRecord,
    ) -> Result<(), AdoptionError> {
        let reason = format!(
            "network {} was created at the same time as another one in the cluster, and now has its final subnet: repeat the command",
            record.name
        );
        self.creations
            .reject(&network.id, network.subnets(), reason, true);
        let path = format!("/networks/{}", network.id);
        self.engine
            .client
            .delete(&path)
            .await
            .map_err(ReconcileError::from)?;
        if network.name != record.name.as_str() {
            // Only the copy with the network's own name returns by itself.
            self.creator.recreate(network, record).await?;
        }
        tracing::info!(network = %record.name, "network of the Docker engine replaced: the cluster's has another subnet");
        Ok(())
    }
}

/// Returns the request for the cluster's network.
fn request_for(network: &EngineNetwork, name: Name) -> CreateNetwork {
    let mut options = network_options(&network.options, network.internal);
    // Under another name, the labels of Compose would make it remove the copies.
    if network.name == name.as_str() {
        options.insert(
            DEFINITION_OPTION.to_owned(),
            definition_of(network).encode(),
        );
    }
    let subnets = network.ipam.config.iter().map(|config| SubnetRequest {
        prefix: config.prefix(),
        gateway: config.gateway(),
        range: config.range(),
        reserved: config.auxiliary().collect(),
    });
    CreateNetwork {
        options,
        subnets: subnets.collect(),
        ipv6: network
            .subnets()
            .iter()
            .any(|subnet| subnet.0.addr().is_ipv6()),
        ..CreateNetwork::overlay(name)
    }
}

pub(super) fn definition_of(network: &EngineNetwork) -> NetworkDefinition {
    let configs = || network.ipam.config.iter();
    let ranges = configs()
        .filter_map(IpamConfig::range)
        .map(|range| range.to_string());
    let auxiliary = configs()
        .flat_map(IpamConfig::auxiliary)
        .map(|address| address.to_string());
    NetworkDefinition {
        labels: network.labels.clone(),
        options: given_options(&network.options),
        ipam_options: network.ipam.options.clone(),
        ranges: ranges.chain(auxiliary).collect(),
        former_allow: Vec::new(),
    }
}

/// Checks everything but the subnets. Returns the difference otherwise.
fn check_settings(network: &EngineNetwork, record: &NetworkRecord) -> Result<(), Difference> {
    check_options(record, &network.options, network.internal)?;
    let families: BTreeSet<Family> = record.families().collect();
    if network
        .subnets()
        .iter()
        .any(|subnet| !families.contains(&Family::of(subnet.0.addr())))
    {
        return Err(Difference::Family);
    }
    // A network with an explicit name is an additional one, which may differ in these.
    if network.named_network().is_some() {
        return Ok(());
    }
    if network.internal && !is_internal(&record.options) {
        return Err(Difference::NotInternal);
    }
    let defined = NetworkDefinition::of(record).unwrap_or_default().ranges;
    match definition_of(network).ranges.difference(&defined).next() {
        Some(range) => Err(Difference::Range(range.to_string())),
        None => Ok(()),
    }
}

/// Returns the subnets of a network of the engine that the cluster's network lacks, or has with another gateway.
fn other_subnets(network: &EngineNetwork, record: &NetworkRecord) -> Vec<Prefix> {
    let is_other = |config: &&IpamConfig| {
        !record.subnets.iter().any(|subnet| {
            Some(subnet.prefix) == config.prefix()
                && config
                    .gateway()
                    .is_none_or(|gateway| gateway == subnet.gateway)
        })
    };
    network
        .ipam
        .config
        .iter()
        .filter(is_other)
        .filter_map(IpamConfig::prefix)
        .collect()
}
