//! Copies: each network of the cluster has a network of the same name in the engine.
//!
//! A copy that exists is never created again, because stopped containers refer to its id.

use std::collections::BTreeSet;

use tokio::time::Instant;
use weft_controller::Setup;
use weft_core::model::{Family, NetworkId, NetworkRecord, is_internal};

use super::{
    ReconcileError,
    access::EngineAccess,
    copy_requests::CopyCreator,
    listing::EngineNetwork,
    network_lists::NetworkLists,
    removals::{NetworkRemovals, left_to_compose},
};
use crate::docker::{
    creations::Creations,
    definition::{NETWORK_OPTION, NetworkDefinition, TextOptions},
};

pub(super) struct NetworkCopies {
    engine: EngineAccess,
    creations: Creations,
    creator: CopyCreator,
    removals: NetworkRemovals,
    /// Networks of Weft that existed since this node started. If one of them is missing, it was removed.
    seen: BTreeSet<NetworkId>,
}

impl NetworkCopies {
    pub(super) fn new(engine: &EngineAccess, creations: &Creations, creator: &CopyCreator) -> Self {
        Self {
            engine: engine.clone(),
            creations: creations.clone(),
            creator: creator.clone(),
            removals: NetworkRemovals::default(),
            seen: BTreeSet::new(),
        }
    }

    /// Reads the networks. Forgets those that the engine no longer lists.
    pub(super) async fn read_lists(&mut self) -> Result<NetworkLists, ReconcileError> {
        let engine = &self.engine.controller.engine;
        // A network that the plugin stores after this may be missing in the list.
        let before = engine.networks().await?;
        let listed: Vec<EngineNetwork> = self.engine.client.get("/networks").await?;
        let ids: BTreeSet<&String> = listed.iter().map(|network| &network.id).collect();
        for id in before.keys().filter(|id| !ids.contains(id)) {
            engine.remove_network(id).await?;
        }
        let mut ours = engine.networks().await?;
        ours.retain(|id, _| ids.contains(id));
        let wanted = self.engine.controller.networks.states().await?;
        self.seen
            .extend(wanted.iter().map(|state| state.network.id));
        let bridges = listed
            .iter()
            .filter_map(|network| Some((network.bridge_interface()?, network.name.clone())));
        self.engine
            .controller
            .policies
            .set_bridge_names(bridges.collect());
        let existing: BTreeSet<NetworkId> = wanted.iter().map(|state| state.network.id).collect();
        let forgotten = engine.change_notes(|notes| {
            notes.other_pools.retain(|_, id| ids.contains(id));
            notes
                .of_projects
                .retain(|id, _| existing.contains(id) || !self.seen.contains(id));
        });
        forgotten.await?;
        let mut lists = NetworkLists {
            listed,
            wanted,
            ours,
            may_be_replaced: BTreeSet::new(),
        };
        self.removals.handle_list(&lists, Instant::now());
        lists.may_be_replaced = self.removals.may_be_replaced();
        Ok(lists)
    }

    /// Ends the wait for replacements: a prune is none.
    pub(super) async fn handle_prune(&mut self) -> Result<(), ReconcileError> {
        self.read_lists().await?;
        self.removals.forget_missing();
        Ok(())
    }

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
        let left_to_compose = left_to_compose(&self.engine, missing.collect()).await?;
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
                Some(other)
                    if other.is_of(&self.engine.driver) && !lists.ours.contains_key(&other.id) =>
                {
                    None
                }
                Some(other) => {
                    // It may be the copy of a removed network of this name.
                    all &= !other.is_of(&self.engine.driver);
                    let driver = &self.engine.driver;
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
                    || lists.may_be_replaced.contains(&record.id)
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
                        .creator
                        .create_copy(record, name, definition, is_internal(&record.options))
                        .await;
                    all &= created.is_ok();
                    created.err().map(|error| error.to_string())
                }
            };
            match &problem {
                Some(problem) => self.engine.warn(name, problem),
                None => self.engine.end_warning(name),
            }
            self.engine
                .controller
                .engine
                .report_problem(record.id, problem);
        }
        Ok(all)
    }

    /// Removes a network from the engine if its network of Weft was removed. Returns whether this is complete.
    pub(super) async fn remove_if_gone(
        &mut self,
        copy: &EngineNetwork,
        network: NetworkId,
    ) -> bool {
        if !copy.is_of(&self.engine.driver) {
            return true;
        }
        if !self.seen.contains(&network)
            && !self
                .engine
                .controller
                .attachments
                .was_removed(network)
                .await
        {
            return false;
        }
        match self
            .engine
            .client
            .delete(&format!("/networks/{}", copy.id))
            .await
        {
            Ok(()) => {
                tracing::info!(%network, engine = copy.id, "network removed from the Docker engine");
                self.engine.end_warning(&copy.id);
                true
            }
            Err(error) => {
                self.engine.warn(&copy.id, &error.to_string());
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
