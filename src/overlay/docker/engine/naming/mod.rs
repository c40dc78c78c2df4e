//! Gives endpoints the names of their containers: those of one container after its events, or all in the list of a network.

mod boot;
mod events;
mod shutdown;

use std::collections::{BTreeMap, BTreeSet};

use weft_controller::{ControllerError, EndpointNames, Faults, UpdateEndpoint};
use weft_core::model::{EndpointId, NetworkId};

use super::{
    ReconcileError,
    access::EngineAccess,
    container_list::ContainerSummary,
    descriptions::EngineInventory,
    endpoint_id,
    engine_checks::EngineVersion,
    events::{ContainerEndpoints, Place},
    follow::ReconcileScope,
    listing::{EngineContainer, EngineNetwork, ListedEndpoint},
    names::{ContainerCache, OldNames, UNCONNECTED_PREFIX},
    network_lists::NetworkLists,
    new_endpoints::NewEndpoints,
    outside_labels::OutsideContainers,
    projects::ProjectNetworks,
    readiness::ContainerReadiness,
    unused_addresses::EngineUsage,
    uplinks::ContainerUplinks,
};

/// Publishes the names, labels and health of the engine's containers.
pub(super) struct ContainerNaming {
    engine: EngineAccess,
    new_endpoints: NewEndpoints,
    known: EngineInventory,
    uplinks: ContainerUplinks,
    outside: OutsideContainers,
    old_names: OldNames,
    readiness: ContainerReadiness,
    places: ContainerEndpoints,
    /// The names that were published for each endpoint. Only changes are published.
    named: BTreeMap<Place, EndpointNames>,
    /// The unapplied options that the engine's networks have in addition to their Weft networks.
    unapplied_options: BTreeMap<String, Vec<String>>,
}

impl ContainerNaming {
    pub(super) fn new(engine: &EngineAccess, new_endpoints: NewEndpoints) -> Self {
        Self {
            engine: engine.clone(),
            new_endpoints,
            known: EngineInventory::default(),
            uplinks: ContainerUplinks::new(engine),
            outside: OutsideContainers::new(engine),
            old_names: OldNames::default(),
            readiness: ContainerReadiness::default(),
            places: ContainerEndpoints::default(),
            named: BTreeMap::new(),
            unapplied_options: BTreeMap::new(),
        }
    }

    /// Begins a run of the engine. Returns the endpoints of containers, for the reader of the events.
    pub(super) async fn start(
        &mut self,
        version: EngineVersion,
    ) -> Result<ContainerEndpoints, ControllerError> {
        self.known.version = version;
        self.places = ContainerEndpoints::default();
        self.named.clear();
        self.outside = OutsideContainers::new(&self.engine);
        self.readiness = ContainerReadiness::default();
        self.forget_removed_containers().await;
        let label_keys = self.engine.controller.engine.own_label_keys().await?;
        self.known.containers = ContainerCache::new(label_keys);
        Ok(self.places.clone())
    }

    /// Ends a run of the engine.
    pub(super) fn stop(&mut self) {
        self.known.containers = ContainerCache::default();
        self.report_warnings();
    }

    /// Waits until something must be reconciled without an event. Cancel-safe.
    pub(super) async fn next_scope(&mut self) -> ReconcileScope {
        tokio::select! {
            networks = self.new_endpoints.overdue() => ReconcileScope::Networks(networks),
            scope = self.known.containers.inspected(&self.engine.client) => scope,
            container = self.old_names.expired() => ReconcileScope::Container(container),
        }
    }

    /// Returns whether a container has a restart policy, and has run in a network of Weft.
    pub(super) fn is_restarted_in_weft(&self, id: &str) -> bool {
        let containers = &self.known.containers;
        containers.get(id).is_some_and(EngineContainer::restarts)
            && !containers.endpoints(id).is_empty()
    }

    /// Returns whether an event that has been handled has named a container.
    pub(super) fn has_seen(&self, id: &str) -> bool {
        self.known.containers.name(id).is_some()
    }

    /// Returns the engine's networks that belong to Weft, as of the last reconciliation.
    pub(super) fn copies(&self) -> impl Iterator<Item = (&EngineNetwork, NetworkId)> {
        self.known.networks.copies()
    }

    /// Gives a container its uplink for IPv6 before its start.
    pub(super) async fn prepare_uplink(&mut self, network: &str, sandbox: &str) {
        self.uplinks
            .handle_request(&mut self.known, network, sandbox)
            .await;
    }

    /// Called with the current lists of networks.
    pub(super) fn set_networks(&mut self, lists: &NetworkLists) {
        self.known.networks.replace(&lists.listed, &lists.ours);
        self.unapplied_options = lists.unapplied_options();
    }

    /// Inspects the containers of a network again if that has failed. Returns their problems.
    pub(super) fn retry_incomplete(&mut self, network: &EngineNetwork) -> Vec<String> {
        self.known
            .containers
            .retry_incomplete(&self.engine.client, network)
    }

    /// Ends a full reconciliation, after all networks were named. Returns whether it is complete.
    pub(super) async fn end_pass(&mut self, in_use: &EngineUsage) -> Result<bool, ReconcileError> {
        self.named
            .retain(|(_, endpoint), _| in_use.endpoints.contains(endpoint));
        for network in self.known.networks.shared() {
            self.known.refresh_shared(&self.engine, &network).await?;
        }
        self.record_projects().await?;
        self.outside.check_all(&self.known);
        self.report_warnings();
        let is_pruned = self.uplinks.prune(&self.known).await;
        self.outside.inspect(&mut self.known).await;
        Ok(is_pruned)
    }

    /// Names the endpoints of one container; returns whether no change failed.
    pub(super) async fn name_container(&mut self, container: &str) -> Result<bool, ReconcileError> {
        let named = self.name_in_all_networks(container).await;
        // The names do not wait for the disk.
        self.record_projects().await?;
        named
    }

    async fn name_in_all_networks(&mut self, container: &str) -> Result<bool, ReconcileError> {
        if self.outside.check(&self.known, container) {
            self.report_warnings();
        }
        let admin = self
            .known
            .containers
            .get(container)
            .filter(|known| known.is_network_admin());
        if let Some(main) = admin
            .and_then(|sidecar| sidecar.main_container())
            .map(str::to_owned)
            && self.uplinks.record_admin_sidecar(&main)
        {
            self.complete_uplink(&main).await;
        }
        let endpoints = self.known.containers.endpoints(container);
        let shared = self.known.shared_networks_of(container);
        if endpoints.is_empty() {
            return self.name_networks(&shared).await;
        }
        let known = self.engine.controller.engine.networks().await?;
        let mut unclear = shared;
        let mut all = true;
        for (id, endpoint) in endpoints {
            let Some(network) = known.get(&id) else {
                continue;
            };
            match self.list_of_one(container, &id, endpoint) {
                Some(listed) => all &= self.name_endpoints(&listed, *network).await,
                None => drop(unclear.insert(id)),
            }
        }
        self.remember_addresses(container).await;
        Ok(all & self.name_networks(&unclear).await?)
    }

    /// Returns a network with only this container, as the engine would list it. `None` if the engine must be asked.
    fn list_of_one(
        &self,
        container: &str,
        network: &str,
        endpoint: EndpointId,
    ) -> Option<EngineNetwork> {
        // Another container may have the old name now.
        if self.old_names.contains(container) {
            return None;
        }
        let mut inspected = self
            .known
            .containers
            .get(container)
            .into_iter()
            .flat_map(|known| known.endpoints());
        let inspected = inspected
            .find(|(of, _)| *of == network)
            .and_then(|(_, id)| endpoint_id(id).ok());
        // The event was attributed to the wrong endpoint. An inspection from before a restart has one that no longer waits.
        if inspected.is_some_and(|inspected| {
            inspected != endpoint && self.new_endpoints.is_waiting(inspected)
        }) {
            return None;
        }
        let listed = ListedEndpoint::new(
            self.known.containers.name(container)?.clone(),
            endpoint.to_string(),
        );
        Some(EngineNetwork {
            id: network.to_owned(),
            name: self.known.networks.listed.get(network)?.name.clone(),
            containers: [(container.to_owned(), listed)].into(),
            ..EngineNetwork::default()
        })
    }

    /// Lists networks of the engine and names their endpoints; returns whether no change failed.
    pub(super) async fn name_networks(
        &mut self,
        ids: &BTreeSet<String>,
    ) -> Result<bool, ReconcileError> {
        let mut all = true;
        if ids.is_empty() {
            return Ok(all);
        }
        for (id, network) in self.engine.controller.engine.networks().await? {
            if ids.contains(&id) {
                let listed = self.engine.inspect(&id).await?;
                all &= self.name_listed(&listed, network).await;
            }
        }
        for id in ids {
            if self.known.networks.is_shared(id) {
                self.known.refresh_shared(&self.engine, id).await?;
            }
        }
        Ok(all)
    }

    /// Names the endpoints in the list of a network; returns whether no change failed.
    pub(super) async fn name_listed(&mut self, listed: &EngineNetwork, network: NetworkId) -> bool {
        let mut containers = BTreeMap::new();
        let mut new = Vec::new();
        for (container, endpoint) in &listed.containers {
            let is_connected = !container.starts_with(UNCONNECTED_PREFIX);
            if let Ok(id) = endpoint_id(&endpoint.id) {
                containers.insert(id, is_connected.then_some(container.as_str()));
            }
            self.known
                .containers
                .inspect_if_new(&self.engine.client, container);
            if self
                .known
                .containers
                .record_listed(container, &listed.id, endpoint)
            {
                new.push(container);
            }
        }
        self.new_endpoints.handle_list(&listed.id, &containers);
        let all = self.name_endpoints(listed, network).await;
        for container in new {
            self.remember_addresses(container).await;
        }
        all
    }

    /// The health comes first: with its alias, an endpoint becomes a backend. The labels come last: the name of the endpoint is the
    /// default name of its service.
    async fn name_endpoints(&mut self, listed: &EngineNetwork, network: NetworkId) -> bool {
        let options = self.unapplied_options.get(&listed.id);
        let options = options.map_or(&[][..], Vec::as_slice);
        let mut health = Vec::new();
        let mut labels = Vec::new();
        let mut unlabelled = Vec::new();
        let mut ports = Vec::new();
        for (container, endpoint) in &listed.containers {
            if let Some(known) = self.known.containers.get(container)
                && let Ok(id) = endpoint_id(&endpoint.id)
            {
                health.extend(
                    self.readiness
                        .health(container, known, id)
                        .map(|is_healthy| (container, id, is_healthy)),
                );
                ports.extend(known.published_ports().map(|published| (id, published)));
                match known.labels(options) {
                    Some(update) => labels.push((id, update)),
                    None => unlabelled.push(id),
                }
            }
        }
        let has_health = self.report_health(network, health).await;
        let is_named = self.rename_endpoints(listed, network).await;
        let is_stored = self.remember_own_label_keys(listed).await;
        let mut is_described = true;
        for container in listed.containers.keys() {
            if let Err(error) = self.describe_container(container).await {
                tracing::debug!(%error, "cannot read the other networks of a container, retrying");
                is_described = false;
            }
        }
        let confirmed = self
            .engine
            .controller
            .endpoints
            .confirm_unlabelled(network, unlabelled)
            .await;
        if let Err(error) = &confirmed {
            tracing::warn!(%error, %network, "cannot publish that containers have no labels, retrying");
        }
        has_health
            && self.describe_endpoints(network, labels).await
            && confirmed.is_ok()
            && is_named
            && is_stored
            && is_described
            && self.report_ports(network, ports).await
    }

    /// Publishes the ports that the engine publishes for containers; returns whether no change failed.
    async fn report_ports(&self, network: NetworkId, ports: Vec<(EndpointId, String)>) -> bool {
        let endpoints = &self.engine.controller.endpoints;
        for (endpoint, ports) in ports {
            if let Err(error) = endpoints
                .set_container_ports(network, endpoint, ports)
                .await
            {
                tracing::warn!(%error, %network, "cannot publish the ports of a container, retrying");
                return false;
            }
        }
        true
    }

    /// Publishes the health of endpoints, each with the id of its container; returns whether no change failed.
    async fn report_health(
        &mut self,
        network: NetworkId,
        health: Vec<(&String, EndpointId, bool)>,
    ) -> bool {
        let update = |is_healthy| UpdateEndpoint {
            healthy: Some(is_healthy),
            ..UpdateEndpoint::default()
        };
        let updates = health
            .iter()
            .map(|(_, endpoint, is_healthy)| (*endpoint, update(*is_healthy)));
        if !self.describe_endpoints(network, updates.collect()).await {
            return false;
        }
        for (container, endpoint, is_healthy) in health {
            self.readiness.record(
                container,
                endpoint,
                is_healthy,
                &self.known.containers.endpoints(container),
            );
        }
        true
    }

    /// Stores which labels are the containers' own, because the engine may remove their images. Returns whether that has succeeded.
    async fn remember_own_label_keys(&mut self, listed: &EngineNetwork) -> bool {
        let keys = self.known.containers.unstored_keys(listed);
        if keys.is_empty() {
            return true;
        }
        let stored = self
            .engine
            .controller
            .engine
            .remember_own_label_keys(keys.clone());
        if let Err(error) = stored.await {
            tracing::debug!(%error, "cannot store the label keys of containers, retrying");
            return false;
        }
        self.known.containers.record_stored_keys(keys);
        true
    }

    /// Publishes the labels or the health of containers; returns whether no change failed.
    async fn describe_endpoints(
        &self,
        network: NetworkId,
        updates: Vec<(EndpointId, UpdateEndpoint)>,
    ) -> bool {
        if !updates.is_empty()
            && let Err(error) = self
                .engine
                .controller
                .endpoints
                .update_all(network, updates)
                .await
        {
            tracing::warn!(%error, %network, "cannot publish the labels and the health of containers, retrying");
            return false;
        }
        true
    }

    async fn rename_endpoints(&mut self, listed: &EngineNetwork, network: NetworkId) -> bool {
        let mut changed = Vec::new();
        for (container, endpoint) in &listed.containers {
            let endpoint = (container.as_str(), endpoint);
            let Some(names) = self
                .known
                .containers
                .names(&self.old_names, listed, endpoint)
            else {
                continue;
            };
            let place = (network, names.endpoint);
            self.places.record(container, place);
            let before = self.named.get(&place);
            if !names.names.is_empty() && before != Some(&names) {
                // A new container name first: then no name is without an endpoint when two containers exchange theirs.
                let before = before.and_then(|before| before.names.first());
                changed.push((before == names.names.first(), names));
            }
        }
        if changed.is_empty() {
            return true;
        }
        changed.sort_by_key(|(is_same, _)| *is_same);
        let changed: Vec<EndpointNames> = changed.into_iter().map(|(_, names)| names).collect();
        match self
            .engine
            .controller
            .endpoints
            .rename(network, changed.clone())
            .await
        {
            Ok(named) => {
                // The others do not exist yet, or their name is in use. The next pass repeats them.
                let named = changed
                    .into_iter()
                    .filter(|names| named.contains(&names.endpoint));
                self.named
                    .extend(named.map(|names| ((network, names.endpoint), names)));
                true
            }
            Err(error) => {
                tracing::warn!(%error, %network, "cannot publish the names of containers, retrying");
                false
            }
        }
    }

    /// Stores the addresses of a container for its next start.
    async fn remember_addresses(&self, container: &str) {
        let Some(known) = self
            .known
            .containers
            .get(container)
            .filter(|known| !known.is_temporary())
        else {
            return;
        };
        let mut endpoints = self.known.containers.endpoints(container);
        // At the start of the engine, a stored address may go to another container. This one could then not start.
        endpoints.retain(|network, _| !known.has_fixed_address(network));
        let endpoints = endpoints.into_values().collect();
        let stored = self.engine.controller.engine.remember_container(
            container,
            known.restarts(),
            endpoints,
        );
        if let Err(error) = stored.await {
            tracing::debug!(%error, "cannot store the addresses of a container: its next start may get others");
        }
    }

    /// Describes a container of a Weft network to its DNS server, and completes its uplink.
    async fn describe_container(&mut self, id: &str) -> Result<(), ReconcileError> {
        self.known.read_other_networks(&self.engine, id).await?;
        // The container's first query waits for the description, and so for this.
        self.complete_uplink(id).await;
        self.known.send_description(&self.engine, id);
        Ok(())
    }

    async fn complete_uplink(&mut self, id: &str) {
        if self.uplinks.complete(&mut self.known, id).await {
            self.report_warnings();
        }
    }

    /// Replaces the warnings about the engine and its containers in `weft status`.
    fn report_warnings(&self) {
        let known = &self.known;
        let of_engine = known.version.mapped_addresses();
        let warnings = of_engine
            .filter(|_| !known.networks.ours.is_empty())
            .into_iter()
            .chain(self.uplinks.warnings())
            .chain(self.outside.warnings(known));
        let faults = Faults {
            warnings: warnings.collect(),
            ..Faults::default()
        };
        let controller = &self.engine.controller;
        controller.reachability.report_faults("docker", faults);
    }

    /// Notes how the Compose projects of this host use their networks, and replaces the warnings about them.
    async fn record_projects(&self) -> Result<(), ReconcileError> {
        let controller = &self.engine.controller;
        let known = &self.known;
        let containers = known.containers.iter().map(|(_, container)| container);
        // One that the engine removes at its end will not need the network again.
        let lasting = containers.filter(|container| !container.is_temporary());
        let users = lasting.map(EngineContainer::as_user);
        let recorded = ProjectNetworks::record_users(controller, known.networks.copies(), users);
        let faults = Faults {
            warnings: recorded.await?,
            ..Faults::default()
        };
        controller
            .reachability
            .report_faults("docker projects", faults);
        Ok(())
    }

    /// Forgets the containers that were removed while this node did not follow the engine.
    async fn forget_removed_containers(&self) {
        let forgotten = async {
            let engine = &self.engine.controller.engine;
            let stored = engine.remembered_containers().await?;
            if !stored.is_empty() {
                let listed: Vec<ContainerSummary> =
                    self.engine.client.list("/containers/json?all=1").await?;
                let listed: BTreeSet<String> =
                    listed.into_iter().map(|container| container.id).collect();
                for id in stored.difference(&listed) {
                    engine.forget_container(id).await?;
                }
            }
            Ok::<(), ReconcileError>(())
        };
        if let Err(error) = forgotten.await {
            tracing::debug!(%error, "cannot forget the addresses of removed containers");
        }
    }
}
