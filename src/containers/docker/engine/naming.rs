//! Gives endpoints the names of their containers: those of one container after its events, or all in the list of a network.

use std::collections::{BTreeMap, BTreeSet};

use weft_controller::{EndpointNames, UpdateEndpoint};
use weft_core::model::{EndpointId, NetworkId, UnixMillis};

use super::{
    ReconcileError, endpoint_id,
    follow::{EngineFollower, ReconcileScope},
    listing::{EngineEvent, EngineNetwork, ListedEndpoint},
    names::UNCONNECTED_PREFIX,
    new_endpoints::ConnectedEndpoint,
};

impl EngineFollower {
    /// Returns what to reconcile after a container was connected to a network.
    pub(super) fn handle_connect(&mut self, event: EngineEvent) -> ReconcileScope {
        if event
            .actor
            .attributes
            .get("type")
            .is_some_and(|driver| *driver != self.driver)
        {
            return self.handle_other_network(event);
        }
        let network = event.actor.id;
        let Some(container) = event.actor.attributes.get("container") else {
            return ReconcileScope::Networks(BTreeSet::new());
        };
        self.containers.inspect(&self.client, container);
        let at = UnixMillis(event.time / 1_000_000);
        match self.new_endpoints.handle_connect(&network, container, at) {
            ConnectedEndpoint::Found(endpoint) => {
                self.containers
                    .record_endpoint(container, &network, endpoint);
                ReconcileScope::Container(container.clone())
            }
            ConnectedEndpoint::Listed => ReconcileScope::Container(container.clone()),
            ConnectedEndpoint::Unknown => ReconcileScope::Networks([network].into()),
        }
    }

    /// Returns what to reconcile after an event that adds no endpoint of Weft: a container has left a network, or entered one of another
    /// driver.
    pub(super) fn handle_other_network(&mut self, event: EngineEvent) -> ReconcileScope {
        let is_shared = self.networks.is_shared(&event.actor.id);
        if let Some(container) = event.actor.attributes.get("container") {
            let is_new_network =
                event.action == "connect" && !self.containers.endpoints(container).is_empty();
            if is_shared
                || is_new_network
                || self.uplinks.contains(container)
                || self.has_network_labels(container)
            {
                self.containers.inspect(&self.client, container);
            }
        }
        ReconcileScope::Networks(is_shared.then_some(event.actor.id).into_iter().collect())
    }

    /// Names the endpoints of one container; returns whether no change failed.
    pub(super) async fn name_container(&mut self, container: &str) -> Result<bool, ReconcileError> {
        self.check_outside_container(container);
        self.record_project_of(container).await?;
        let admin = self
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
        let endpoints = self.containers.endpoints(container);
        let shared = self.shared_networks_of(container);
        if endpoints.is_empty() {
            return self.name_networks(&shared).await;
        }
        let known = self.controller.engine.networks().await?;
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
            self.containers.name(container)?.clone(),
            endpoint.to_string(),
        );
        Some(EngineNetwork {
            id: network.to_owned(),
            name: self.networks.listed.get(network)?.name.clone(),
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
        for (id, network) in self.controller.engine.networks().await? {
            if ids.contains(&id) {
                let listed = self.inspect(&id).await?;
                all &= self.name_listed(&listed, network).await;
            }
        }
        for id in ids {
            if self.networks.is_shared(id) {
                self.refresh_shared(id).await?;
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
            self.containers.inspect_if_new(&self.client, container);
            if self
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
    pub(super) async fn name_endpoints(
        &mut self,
        listed: &EngineNetwork,
        network: NetworkId,
    ) -> bool {
        let options = self.unapplied_options.get(&listed.id);
        let options = options.map_or(&[][..], Vec::as_slice);
        let mut health = Vec::new();
        let mut labels = Vec::new();
        let mut unlabelled = Vec::new();
        for (container, endpoint) in &listed.containers {
            if let Some(known) = self.containers.get(container)
                && let Ok(id) = endpoint_id(&endpoint.id)
            {
                health.extend(
                    self.readiness
                        .health(container, known, id)
                        .map(|is_healthy| (container, id, is_healthy)),
                );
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
    }

    /// Publishes the health of endpoints, each with the id of its container; returns whether no change failed.
    pub(super) async fn report_health(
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
                &self.containers.endpoints(container),
            );
        }
        true
    }

    /// Stores which labels are the containers' own, because the engine may remove their images. Returns whether that has succeeded.
    async fn remember_own_label_keys(&mut self, listed: &EngineNetwork) -> bool {
        let keys = self.containers.unstored_keys(listed);
        if keys.is_empty() {
            return true;
        }
        let stored = self.controller.engine.remember_own_label_keys(keys.clone());
        if let Err(error) = stored.await {
            tracing::debug!(%error, "cannot store the label keys of containers, retrying");
            return false;
        }
        self.containers.record_stored_keys(keys);
        true
    }

    /// Publishes the labels or the health of containers; returns whether no change failed.
    async fn describe_endpoints(
        &self,
        network: NetworkId,
        updates: Vec<(EndpointId, UpdateEndpoint)>,
    ) -> bool {
        if !updates.is_empty()
            && let Err(error) = self.controller.endpoints.update_all(network, updates).await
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
            let Some(names) = self.containers.names(&self.old_names, listed, endpoint) else {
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
            .containers
            .get(container)
            .filter(|known| !known.is_temporary())
        else {
            return;
        };
        let mut endpoints = self.containers.endpoints(container);
        // At the start of the engine, a stored address may go to another container. This one could then not start.
        endpoints.retain(|network, _| !known.has_fixed_address(network));
        let endpoints = endpoints.into_values().collect();
        let stored =
            self.controller
                .engine
                .remember_container(container, known.restarts(), endpoints);
        if let Err(error) = stored.await {
            tracing::debug!(%error, "cannot store the addresses of a container: its next start may get others");
        }
    }
}
