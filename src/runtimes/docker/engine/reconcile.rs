//! Reconciliation: compares the engine's lists with the desired state, and removes the difference.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use tokio::time::Instant;

use super::{
    ReconcileError, endpoint_id,
    follow::{EngineFollower, ReconcileScope},
    listing::{
        CreatePool, EngineIpamRequest, EngineNetwork, EngineNetworkRequest, NETWORK_OPTION,
        without_prefix_length,
    },
    unused_addresses::EngineUsage,
};
use crate::{
    controller::{EndpointNames, ListedNetwork, Setup},
    core::model::{Family, NetworkId, NetworkRecord},
};

impl EngineFollower {
    /// Reconciles the engine and this node. Returns whether this is complete.
    pub(super) async fn reconcile(
        &mut self,
        extent: ReconcileScope,
    ) -> Result<bool, ReconcileError> {
        let known = self.controller.engine.networks().await?;
        let concerned: Vec<(String, NetworkId)> = match extent {
            ReconcileScope::All => return self.reconcile_all().await,
            ReconcileScope::Networks(ids) => {
                let known = known.into_iter();
                known.filter(|(id, _)| ids.contains(id)).collect()
            }
            ReconcileScope::Container(container) => {
                let networks = self.places.networks(&container);
                let known = known.into_iter();
                known
                    .filter(|(_, network)| networks.contains(network))
                    .collect()
            }
        };
        let mut all = true;
        for (id, network) in concerned {
            let listed = self.inspect(&id).await?;
            all &= self.name_endpoints(&listed, network).await;
        }
        Ok(all)
    }

    async fn reconcile_all(&mut self) -> Result<bool, ReconcileError> {
        let listed: Vec<EngineNetwork> = self.client.get("/networks").await?;
        let wanted = self.controller.networks.states().await?;
        self.seen
            .extend(wanted.iter().map(|state| state.network.id));
        let ours = self.ours(&listed, &wanted).await?;
        let mut all = self.create_missing(&listed, &ours, &wanted).await;
        let mut in_use = EngineUsage::default();
        for (engines, network) in &ours {
            if wanted.iter().any(|state| state.network.id == *network) {
                let detail = self.inspect(engines).await?;
                record_usage(&mut in_use, &detail, *network);
                all &= self.name_endpoints(&detail, *network).await;
            } else {
                all &= self.remove_if_gone(engines, *network, &listed).await;
            }
        }
        // Other endpoints may wait for the names of the removed ones.
        all &= self.release_unused(&in_use).await? == 0;
        self.check_swarm(&listed, &wanted).await?;
        Ok(all)
    }

    /// Returns the network of Weft for each network of the engine that has one. Removes the ones that the engine no longer lists.
    async fn ours(
        &self,
        listed: &[EngineNetwork],
        wanted: &[ListedNetwork],
    ) -> Result<BTreeMap<String, NetworkId>, ReconcileError> {
        let mut known = self.controller.engine.networks().await?;
        let gone = |id: &String| listed.iter().all(|network| network.id != *id);
        let forgotten: Vec<String> = known.keys().filter(|id| gone(id)).cloned().collect();
        for id in forgotten {
            self.controller.engine.remove_network(&id).await?;
            known.remove(&id);
        }
        for network in listed.iter().filter(|network| self.is_ours(network)) {
            if known.contains_key(&network.id) {
                continue;
            }
            // It was created before the data of this node was lost, so only its name is known.
            let name = network.options.get(NETWORK_OPTION);
            let same = |state: &&ListedNetwork| {
                Some(state.network.name.as_str()) == name.map(|name| name.as_str())
            };
            if let Some(found) = wanted.iter().find(same) {
                self.controller
                    .engine
                    .put_network(&network.id, found.network.id)
                    .await?;
                known.insert(network.id.clone(), found.network.id);
                self.addresses.refresh(&network.id);
            }
        }
        Ok(known)
    }

    fn is_ours(&self, network: &EngineNetwork) -> bool {
        network.is_of(&self.driver)
    }

    /// Creates the missing networks in the engine; returns whether all that are possible exist.
    async fn create_missing(
        &mut self,
        listed: &[EngineNetwork],
        ours: &BTreeMap<String, NetworkId>,
        wanted: &[ListedNetwork],
    ) -> bool {
        let mut all = true;
        let has_one: BTreeSet<&NetworkId> = ours.values().collect();
        for state in wanted {
            let record = &state.network;
            if has_one.contains(&record.id) || !is_usable(record) || state.setup != Setup::Ready {
                self.controller.engine.report_problem(record.id, None);
                continue;
            }
            let name = record.name.as_str();
            if let Some(other) = listed.iter().find(|network| network.name == name) {
                all &= !self.is_ours(other);
                let problem = format!(
                    "the engine has another network of this name (driver {}): remove it, or create one with another name for this network: docker network create --driver weft --ipam-driver weft --opt {NETWORK_OPTION}={name} --ipam-opt {NETWORK_OPTION}={name} NAME",
                    other.driver
                );
                self.warn(name, &problem);
                self.controller
                    .engine
                    .report_problem(record.id, Some(problem));
                continue;
            }
            let created = self.create(record).await;
            let problem = created.err().map(|error| error.to_string());
            match &problem {
                None => drop(self.warnings.remove(name)),
                Some(problem) => {
                    all = false;
                    self.warn(name, problem);
                }
            }
            self.controller.engine.report_problem(record.id, problem);
        }
        all
    }

    async fn create(&self, record: &NetworkRecord) -> Result<(), ReconcileError> {
        let name = record.name.as_str();
        let pools = record.subnets.iter().map(|subnet| CreatePool {
            subnet: subnet.prefix,
            gateway: subnet.gateway,
        });
        let request = EngineNetworkRequest {
            name,
            check_duplicate: true,
            enable_ipv6: record.families().any(|family| family == Family::V6),
            driver: &self.driver,
            ipam: EngineIpamRequest {
                driver: &self.driver,
                config: pools.collect(),
                options: [(NETWORK_OPTION, name)].into(),
            },
            options: [(NETWORK_OPTION, name)].into(),
            labels: [(NETWORK_OPTION, record.id.to_string())].into(),
        };
        let _: serde_json::Value = self.client.post("/networks/create", &request).await?;
        tracing::info!(network = name, "network created in the Docker engine");
        Ok(())
    }

    /// Removes a network from the engine if its network of Weft was removed. Returns whether this is complete.
    async fn remove_if_gone(
        &mut self,
        engines: &str,
        network: NetworkId,
        listed: &[EngineNetwork],
    ) -> bool {
        let is_ours = listed
            .iter()
            .any(|there| there.id == engines && self.is_ours(there));
        let was_removed =
            self.seen.contains(&network) || self.controller.attachments.was_removed(network).await;
        if !is_ours || !was_removed {
            return !is_ours;
        }
        match self.client.delete(&format!("/networks/{engines}")).await {
            Ok(()) => {
                tracing::info!(%network, engine = engines, "network removed from the Docker engine");
                self.warnings.remove(engines);
                true
            }
            Err(error) => {
                self.warn(engines, &error.to_string());
                false
            }
        }
    }

    async fn inspect(&self, engines: &str) -> Result<EngineNetwork, ReconcileError> {
        Ok(self.client.get(&format!("/networks/{engines}")).await?)
    }

    /// Gives endpoints the names of their containers; returns whether no change failed.
    async fn name_endpoints(&mut self, listed: &EngineNetwork, network: NetworkId) -> bool {
        let mut changed = Vec::new();
        for (container, endpoint) in &listed.containers {
            self.containers.inspect_if_new(&self.client, container);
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

    /// Releases addresses and endpoints that the engine no longer has, and returns their number.
    async fn release_unused(&mut self, in_use: &EngineUsage) -> Result<usize, ReconcileError> {
        let reserved = self.controller.engine.reserved().await?;
        let released = self.unused.update(reserved, in_use, Instant::now());
        for unused in &released {
            if let Some(endpoint) = unused.endpoint {
                self.controller
                    .engine
                    .remove(unused.network, endpoint)
                    .await?;
            }
            self.controller
                .engine
                .free_address(unused.network, unused.address)
                .await?;
            let (network, address) = (unused.network, unused.address);
            tracing::info!(%network, %address, "address released: no container has it");
        }
        Ok(released.len())
    }
}

/// A network of the engine needs an IPv4 subnet.
fn is_usable(record: &NetworkRecord) -> bool {
    record.families().any(|family| family == Family::V4)
}

fn record_usage(in_use: &mut EngineUsage, listed: &EngineNetwork, network: NetworkId) {
    let mut addresses: Vec<IpAddr> = Vec::new();
    for endpoint in listed.containers.values() {
        in_use.endpoints.extend(endpoint_id(&endpoint.id).ok());
        addresses.extend(endpoint.addresses());
    }
    let auxiliary = listed.ipam.auxiliary();
    addresses.extend(
        auxiliary.filter_map(|address| without_prefix_length(address).parse::<IpAddr>().ok()),
    );
    let addresses = addresses.into_iter().map(|address| (network, address));
    in_use.addresses.extend(addresses);
}
