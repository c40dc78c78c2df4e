//! Stopped containers. They refer to a network by the engine's id, which changes when the copy is created again, for example after
//! `docker network prune`. They would not start, so they are connected to the new copy with the same settings.
//!
//! **Invariant:** a container is connected only if its former network was one of Weft.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{
    ContainerFiles, ReconcileError,
    access::EngineAccess,
    container_list::{ContainerSummary, list_containers},
    failed_starts::StartSignals,
    listing::EngineNetwork,
    network_lists::NetworkLists,
    projects::ProjectNetworks,
    reconnection::{reconnect, reconnect_command},
};

/// Maximum number of warnings for one network. Further containers are named when these are repaired.
const WARNINGS_MAX: usize = 8;

pub(super) struct StoppedContainers {
    engine: EngineAccess,
    start_signals: StartSignals,
    /// Networks of the engine to which all stopped containers of their name refer.
    reconnected: BTreeSet<String>,
    /// The warnings about the stopped containers that Weft cannot connect, by the id of the copy.
    warnings: BTreeMap<String, Vec<String>>,
}

impl StoppedContainers {
    pub(super) fn new(engine: &EngineAccess, start_signals: &StartSignals) -> Self {
        Self {
            engine: engine.clone(),
            start_signals: start_signals.clone(),
            reconnected: BTreeSet::new(),
            warnings: BTreeMap::new(),
        }
    }

    /// A container in several networks has one warning about its id.
    pub(super) fn warnings(&self) -> BTreeSet<String> {
        self.warnings.values().flatten().cloned().collect()
    }

    /// Lets stopped containers refer to a missing copy by its name. Compose may create it, and then starts them at once.
    pub(super) async fn forget_removed_ids(
        &mut self,
        lists: &NetworkLists,
        problems: &mut Vec<String>,
    ) {
        self.reconnected.retain(|id| lists.has(id));
        self.warnings.retain(|id, _| lists.has(id));
        for record in lists.records() {
            let name = record.name.to_string();
            if lists.may_be_replaced.contains(&record.id)
                && lists.listed.iter().all(|listed| listed.name != name)
            {
                let missing = EngineNetwork {
                    id: name.clone(),
                    name,
                    ..EngineNetwork::default()
                };
                self.reconnect_stopped(&missing, lists, problems).await;
            }
        }
    }

    /// Connects the stopped containers of an earlier network of this name, once. Adds a problem for each container that fails. Returns
    /// `false` if this must be repeated soon.
    pub(super) async fn reconnect_stopped(
        &mut self,
        network: &EngineNetwork,
        lists: &NetworkLists,
        problems: &mut Vec<String>,
    ) -> bool {
        if self.reconnected.contains(&network.id) && !self.warnings.contains_key(&network.id) {
            return true;
        }
        let name = &network.name;
        let filters = json!({"network": [name], "status": ["created", "exited", "restarting"]});
        let read = async {
            let stopped = list_containers(&self.engine.client, &filters).await?;
            let files = ContainerFiles::new(&self.engine.controller).await?;
            Ok::<_, ReconcileError>((stopped, files))
        };
        let (stopped, files) = match read.await {
            Ok(read) => read,
            Err(error) => {
                self.engine.warn(&network.id, &error.to_string());
                return false;
            }
        };
        let users = stopped.iter().map(ContainerSummary::as_user);
        let recorded =
            ProjectNetworks::record_users(&self.engine.controller, lists.copies(), users);
        if let Err(error) = recorded.await {
            self.engine.warn(&network.id, &error.to_string());
            return false;
        }
        let warnings = self.find_warnings(&files, &stopped, network, lists).await;
        if warnings.is_empty() || !lists.has(&network.id) {
            self.warnings.remove(&network.id);
        } else {
            self.warnings.insert(network.id.clone(), warnings);
        }
        let before = problems.len();
        // The engine cannot connect a container between two attempts. The next one fails, and leaves it stopped.
        let (restarting, stale): (Vec<_>, Vec<_>) = stopped
            .iter()
            .filter(|container| is_stale(container, name, lists))
            .partition(|container| container.is_in_state("restarting"));
        for container in stale {
            let shown = container.name();
            let is_still_stale = |container: &ContainerSummary| is_stale(container, name, lists);
            match reconnect(&self.engine.client, &files, &container.id, name, is_still_stale).await {
                Ok(()) => tracing::info!(network = name, container = shown, "stopped container connected to the new copy of its network"),
                Err(error) => problems.push(format!(
                    "the stopped container {shown} cannot start, because its network {name} was created again ({error}): run `{}`",
                    reconnect_command(&self.engine.client, &files, container, network).await
                )),
            }
        }
        if problems.len() == before && restarting.is_empty() {
            self.reconnected.insert(network.id.clone());
            // A container may have restarted while the copy was missing.
            self.start_signals.failure.notify_one();
        }
        restarting.is_empty()
    }

    /// Returns a warning for each container that only an operator can repair.
    async fn find_warnings(
        &self,
        files: &ContainerFiles,
        stopped: &[ContainerSummary],
        copy: &EngineNetwork,
        lists: &NetworkLists,
    ) -> Vec<String> {
        let network = &copy.name;
        let mut warnings = Vec::new();
        for container in stopped {
            let shown = container.name();
            if warnings.len() == WARNINGS_MAX {
                break;
            } else if container
                .fixed_network_id()
                .is_some_and(|id| !lists.has(id))
            {
                warnings.push(format!(
                    "the stopped container {shown} cannot start, because it was created with the id of a removed network: create it again, as with `docker compose up --force-recreate`"
                ));
            } else if removed_id(container, network, lists)
                .is_some_and(|id| !lists.ownership.is_copy(id))
            {
                let command = reconnect_command(&self.engine.client, files, container, copy).await;
                warnings.push(format!(
                    "the stopped container {shown} cannot start, because it was in another network with the name {network}: remove it, or move it to Weft with `{command}`"
                ));
            }
        }
        warnings
    }
}

/// Returns the id that a container has for the network with this name, if the engine no longer lists it.
fn removed_id<'a>(
    container: &'a ContainerSummary,
    network: &str,
    lists: &NetworkLists,
) -> Option<&'a str> {
    let (_, id) = container.networks().find(|(name, _)| *name == network)?;
    (!id.is_empty() && !lists.has(id)).then_some(id)
}

/// Returns whether a container refers to a removed network of Weft with this name.
fn is_stale(container: &ContainerSummary, network: &str, lists: &NetworkLists) -> bool {
    removed_id(container, network, lists).is_some_and(|id| lists.ownership.is_copy(id))
}
