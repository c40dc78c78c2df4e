//! Copies: each network of the cluster has a network of the same name in the engine.
//!
//! A copy that exists is never created again, because stopped containers refer to its id.

use std::collections::BTreeSet;

use serde_json::json;
use tokio::time::Instant;
use weft_controller::{ListedNetwork, Setup};
use weft_core::model::{Family, NetworkId, NetworkRecord, is_internal};

use super::{
    ReconcileError,
    access::EngineAccess,
    container_list::{ContainerSummary, list_containers},
    copy_decision::{CopyAction, CopyFacts, CopyFault, FormerNamesake, Namesake, decide},
    copy_faults,
    copy_requests::CopyCreator,
    listing::EngineNetwork,
    network_lists::NetworkLists,
    ownership::NetworkOwnership,
    projects::ProjectNetworks,
    removals::NetworkRemovals,
};
use crate::{
    creations::Creations,
    definition::{NETWORK_OPTION, NetworkDefinition, TextOptions, project_of},
};

/// What matters only while a copy is missing.
#[derive(Default)]
struct NetworkUsers {
    containers: Vec<ContainerSummary>,
    used_elsewhere: BTreeSet<NetworkId>,
}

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
        let controller = &self.engine.controller;
        let engine = &controller.engine;
        // A network that the plugin stores after this may be missing in the list.
        let before = engine.networks().await?;
        let listed: Vec<EngineNetwork> = self.engine.client.get("/networks").await?;
        let ids: BTreeSet<&String> = listed.iter().map(|network| &network.id).collect();
        let wanted = controller.networks.states().await?;
        let mut ownership = NetworkOwnership::read(controller).await?;
        ownership.add_copies(before.keys().cloned());
        ownership.add_listed(&listed, &self.engine.driver, |name| {
            let mut records = wanted.iter().map(|state| &state.network);
            Some(records.find(|record| record.name.as_str() == name)?.id)
        });
        if ownership.has_removed(&listed) {
            let containers = list_containers(&self.engine.client, &json!({})).await?;
            ownership.forget_unused(&listed, &containers);
        }
        ownership.write(controller).await?;
        for id in before.keys().filter(|id| !ids.contains(id)) {
            engine.remove_network(id).await?;
        }
        let mut ours = engine.networks().await?;
        ours.retain(|id, _| ids.contains(id));
        self.seen
            .extend(wanted.iter().map(|state| state.network.id));
        let bridges = listed
            .iter()
            .filter_map(|network| Some((network.bridge_interface()?, network.name.clone())));
        controller.policies.set_bridge_names(bridges.collect());
        let existing: BTreeSet<NetworkId> = wanted.iter().map(|state| state.network.id).collect();
        let is_kept = |id: &NetworkId| existing.contains(id) || !self.seen.contains(id);
        let records = wanted.iter().map(|state| &state.network);
        ProjectNetworks::change(controller, |projects| projects.retain(records, is_kept)).await?;
        engine
            .change_notes(|notes| notes.other_pools.retain(|_, id| ids.contains(id)))
            .await?;
        let mut lists = NetworkLists {
            listed,
            wanted,
            ours,
            ownership,
            may_be_replaced: BTreeSet::new(),
        };
        self.removals.handle_list(&lists, Instant::now());
        lists.may_be_replaced = self.removals.may_be_replaced();
        Ok(lists)
    }

    /// Called at the end of a prune.
    pub(super) async fn handle_prune(&mut self) -> Result<(), ReconcileError> {
        self.read_lists().await?;
        self.removals.handle_prune();
        Ok(())
    }

    /// Creates the missing copies, and reports those that stay missing. Returns whether all that are possible exist.
    pub(super) async fn create_missing(
        &self,
        lists: &NetworkLists,
        warnings: &mut Vec<String>,
    ) -> Result<bool, ReconcileError> {
        let controller = &self.engine.controller;
        let driver = &self.engine.driver;
        let is_missing = |record: &&NetworkRecord| {
            is_usable(record) && lists.named(record.name.as_str()).is_none()
        };
        let settled = lists.records().filter(|record| !is_missing(record));
        self.creations
            .set_settled(settled.map(|record| record.id).collect());
        let projects = ProjectNetworks::read(controller).await?;
        let mut users = NetworkUsers::default();
        let contested = Vec::from_iter(lists.records().filter(is_missing).filter(|record| {
            projects.contains(record.id) || lists.ownership.other(record.name.as_str()).is_some()
        }));
        if !contested.is_empty() {
            users.containers = list_containers(&self.engine.client, &json!({})).await?;
        }
        for record in contested {
            if controller.networks.is_used_elsewhere(record.id).await? {
                users.used_elsewhere.insert(record.id);
            }
        }
        let mut all = true;
        for state in &lists.wanted {
            let record = &state.network;
            let name = record.name.as_str();
            let facts = self.facts(state, lists, &projects, &users);
            let mut problem = None;
            match decide(facts) {
                CopyAction::Keep => {}
                CopyAction::Wait => all = false,
                action @ (CopyAction::Create | CopyAction::Restore) => {
                    let created = self.create(record, action).await;
                    all &= created.is_ok();
                    problem = created.err().map(|error| error.to_string());
                }
                CopyAction::Report(fault) => {
                    // The copy of a removed network ends with its last container.
                    all &= facts.namesake != Some(Namesake::OfOtherNetwork);
                    let text = copy_faults::describe(fault, record, lists, driver);
                    match fault {
                        CopyFault::NotInternal | CopyFault::NameInUse => problem = Some(text),
                        CopyFault::NameReserved | CopyFault::ProjectDown => warnings.push(text),
                    }
                }
            }
            match &problem {
                Some(problem) => self.engine.warn(name, problem),
                None => self.engine.end_warning(name),
            }
            controller.engine.report_problem(record.id, problem);
        }
        if !controller.engine.is_booting_alone() {
            warnings.extend(copy_faults::unknown_copies(lists, driver));
        }
        Ok(all)
    }

    fn facts(
        &self,
        state: &ListedNetwork,
        lists: &NetworkLists,
        projects: &ProjectNetworks,
        users: &NetworkUsers,
    ) -> CopyFacts {
        let record = &state.network;
        let name = record.name.as_str();
        let namesake = |listed: &EngineNetwork| match lists.ours.get(&listed.id) {
            Some(id) if *id != record.id => Namesake::OfOtherNetwork,
            Some(_) if is_internal(&record.options) && !listed.internal => Namesake::RoutedCopy,
            Some(_) => Namesake::Copy,
            None if listed.is_of(&self.engine.driver) => Namesake::Unadopted,
            None => Namesake::OfOtherDriver,
        };
        let former = lists.ownership.other(name).map(|other| {
            let mut references = users.containers.iter().flat_map(ContainerSummary::networks);
            FormerNamesake {
                is_of_compose: other.project.is_some(),
                has_clashed: other.clashed_with == Some(record.id),
                has_containers: references
                    .any(|(of, id)| of == name && !lists.ownership.is_copy(id)),
            }
        });
        let is_used_elsewhere = users.used_elsewhere.contains(&record.id);
        CopyFacts {
            is_ready: is_usable(record) && state.setup == Setup::Ready,
            namesake: lists.named(name).map(namesake),
            is_available: lists.ours.values().any(|id| *id == record.id),
            is_of_compose: project_of(record).is_some(),
            former,
            removal: self.removals.removal(record.id),
            project: projects.facts(record, &users.containers, is_used_elsewhere),
            may_be_created: (NetworkDefinition::of(record).is_some() && self.creations.is_busy())
                || lists.may_be_replaced.contains(&record.id)
                || self.creations.has_undecided_subnet(record),
        }
    }

    async fn create(
        &self,
        record: &NetworkRecord,
        action: CopyAction,
    ) -> Result<(), ReconcileError> {
        let changed = ProjectNetworks::change(&self.engine.controller, |projects| {
            if action == CopyAction::Restore {
                projects.set_outlived_down(record.id);
            } else if projects.contains(record.id) {
                projects.set_restored(record.id);
            }
        });
        changed.await?;
        let definition = NetworkDefinition::of(record).unwrap_or_else(|| plain_definition(record));
        let name = record.name.as_str();
        let internal = is_internal(&record.options);
        self.creator
            .create_copy(record, name, definition, internal)
            .await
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
