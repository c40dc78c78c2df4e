//! Stopped containers. They refer to a network by the engine's id, which changes when the copy is created again, for example after
//! `docker network prune`. They would not start, so they are connected to the new copy with the same settings.
//!
//! **Invariant:** a container is connected only if its former network was one of Weft.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use super::{
    ContainerFiles, ReconcileError,
    access::EngineAccess,
    container_list::{ContainerSummary, list_containers},
    failed_starts::StartSignals,
    listing::EngineNetwork,
    network_lists::NetworkLists,
    projects::ProjectNetworks,
};
use crate::docker::definition::MAC_OPTION;

/// The settings of an endpoint that are left from its last start. A user has chosen the others.
const OF_LAST_START: [&str; 10] = [
    "NetworkID",
    "EndpointID",
    "Gateway",
    "IPAddress",
    "IPPrefixLen",
    "IPv6Gateway",
    "GlobalIPv6Address",
    "GlobalIPv6PrefixLen",
    "MacAddress",
    "DNSNames",
];

pub(super) struct StoppedContainers {
    engine: EngineAccess,
    start_signals: StartSignals,
    /// Networks of the engine to which all stopped containers of their name refer.
    reconnected: BTreeSet<String>,
    /// A warning for each copy that has the name of a stopped container's former network.
    warnings: BTreeMap<String, String>,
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

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.warnings.values().cloned()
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
        let stopped = match list_containers(&self.engine.client, &filters).await {
            Ok(stopped) => stopped,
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
        let is_of_other = |id| !lists.ownership.is_copy(id);
        let mut others = stopped.iter();
        match others.find(|container| removed_id(container, name, lists).is_some_and(is_of_other)) {
            Some(container) if lists.has(&network.id) => {
                let shown = container.name();
                let warning = format!(
                    "the stopped container {shown} cannot start, because it was in another network with the name {name}: remove it, or move it to Weft with `docker network disconnect --force {name} {shown} && docker network connect {name} {shown}`"
                );
                self.warnings.insert(network.id.clone(), warning);
            }
            Some(_) | None => drop(self.warnings.remove(&network.id)),
        }
        let before = problems.len();
        // The engine cannot connect a container between two attempts. The next one fails, and leaves it stopped.
        let (restarting, stale): (Vec<_>, Vec<_>) = stopped
            .iter()
            .filter(|container| stale_settings(container, name, lists).is_some())
            .partition(|container| container.is_in_state("restarting"));
        for container in stale {
            let shown = container.name();
            match self.reconnect(&container.id, network, lists).await {
                Ok(()) => tracing::info!(network = name, container = shown, "stopped container connected to the new copy of its network"),
                Err(error) => problems.push(format!(
                    "the stopped container {shown} cannot start, because its network {name} was created again ({error}): run `docker network disconnect --force {name} {shown} && docker network connect {name} {shown}`"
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

    async fn reconnect(
        &self,
        id: &str,
        network: &EngineNetwork,
        lists: &NetworkLists,
    ) -> Result<(), ReconcileError> {
        // The list lacks the aliases.
        let container: ContainerSummary = self
            .engine
            .client
            .get(&format!("/containers/{id}/json"))
            .await?;
        let Some(settings) = stale_settings(&container, &network.name, lists) else {
            return Ok(());
        };
        let mut settings = settings.clone();
        settings.retain(|name, _| !OF_LAST_START.contains(&name.as_str()));
        let mut settings = Value::Object(settings);
        let file = ContainerFiles::new(&self.engine.controller)
            .await?
            .read(id)
            .await;
        if file.is_none() {
            tracing::warn!(
                container = id,
                network = network.name,
                "cannot read the engine's data directory: a fixed MAC address of this container may be lost; if it has one, create it again"
            );
        }
        if let Some(mac) = file
            .as_ref()
            .and_then(|file| file.chosen_mac(&network.name))
        {
            settings["MacAddress"] = json!(mac);
            let mut options = settings["DriverOpts"]
                .as_object()
                .cloned()
                .unwrap_or_default();
            options.insert(MAC_OPTION.to_owned(), json!(mac));
            settings["DriverOpts"] = options.into();
        }
        // This replaces the settings of the same name in one step.
        let request = json!({"Container": id, "EndpointConfig": settings});
        let path = format!("/networks/{}/connect", network.name);
        self.engine
            .client
            .post::<IgnoredAny>(&path, &request)
            .await?;
        Ok(())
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

/// Returns the settings of a container for a network, if they refer to a removed network of Weft.
fn stale_settings<'a>(
    container: &'a ContainerSummary,
    network: &str,
    lists: &NetworkLists,
) -> Option<&'a Map<String, Value>> {
    let id = removed_id(container, network, lists)?;
    container
        .settings(network)
        .filter(|_| lists.ownership.is_copy(id))
}
