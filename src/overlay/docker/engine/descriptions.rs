//! Describes each container to its DNS server: its networks in the order in which the engine would search them if all were bridges,
//! its links, and the names in its other networks.
//!
//! The engine's own order would put every bridge first, because Weft's endpoints have no gateway.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use weft_core::model::NetworkId;
use weft_dns::{NameSource, SearchedNetwork};

use super::{
    ReconcileError,
    access::EngineAccess,
    endpoint_id,
    engine_checks::EngineVersion,
    listing::{EngineNetwork, NetworkAttachment, short_id},
    names::{ContainerCache, UNCONNECTED_PREFIX},
};

/// What is known of one run of the engine.
#[derive(Default)]
pub(super) struct EngineInventory {
    pub(super) version: EngineVersion,
    pub(super) networks: KnownNetworks,
    pub(super) containers: ContainerCache,
}

/// The networks of the engine at the last full reconciliation.
#[derive(Default)]
pub(super) struct KnownNetworks {
    pub(super) listed: BTreeMap<String, EngineNetwork>,
    /// The network of Weft for each that has one.
    pub(super) ours: BTreeMap<String, NetworkId>,
    /// The names in the other networks that have a container of a Weft network.
    shared: BTreeMap<String, SharedNames>,
}

struct SharedNames {
    names: BTreeSet<String>,
    /// `false` while the aliases of a container are unknown.
    is_complete: bool,
}

impl KnownNetworks {
    pub(super) fn replace(&mut self, listed: &[EngineNetwork], ours: &BTreeMap<String, NetworkId>) {
        self.listed = listed
            .iter()
            .map(|network| (network.id.clone(), network.clone()))
            .collect();
        self.ours = ours.clone();
        self.shared.retain(|id, _| self.listed.contains_key(id));
    }

    /// Returns the networks that belong to a network of Weft.
    pub(super) fn copies(&self) -> impl Iterator<Item = (&EngineNetwork, NetworkId)> {
        let ours = self.ours.iter();
        ours.filter_map(|(id, network)| Some((self.listed.get(id)?, *network)))
    }

    /// Returns whether a network of another driver has a container of a Weft network.
    pub(super) fn is_shared(&self, id: &str) -> bool {
        self.shared.contains_key(id)
    }

    pub(super) fn shared(&self) -> BTreeSet<String> {
        self.shared.keys().cloned().collect()
    }
}

impl EngineInventory {
    /// Reads the names in the other networks of a container, unless they are known.
    pub(super) async fn read_other_networks(
        &mut self,
        engine: &EngineAccess,
        id: &str,
    ) -> Result<(), ReconcileError> {
        let attachments = self.current_attachments(id).into_iter();
        let unknown = attachments
            .map(|(attachment, _)| attachment.network.clone())
            .filter(|network| {
                !self.networks.ours.contains_key(network) && !self.networks.is_shared(network)
            });
        for network in unknown.collect::<Vec<_>>() {
            self.read_shared(engine, &network).await?;
        }
        Ok(())
    }

    /// Reads the names in a shared network again, and describes its containers.
    pub(super) async fn refresh_shared(
        &mut self,
        engine: &EngineAccess,
        network: &str,
    ) -> Result<(), ReconcileError> {
        let mut members = self.read_shared(engine, network).await?;
        members.retain(|id| !self.containers.endpoints(id).is_empty());
        if members.is_empty() {
            self.networks.shared.remove(network);
        }
        for id in members {
            self.send_description(engine, &id);
        }
        Ok(())
    }

    /// Returns the shared networks of a container.
    pub(super) fn shared_networks_of(&self, id: &str) -> BTreeSet<String> {
        let networks = self
            .containers
            .get(id)
            .into_iter()
            .flat_map(|known| known.endpoints());
        networks
            .filter(|(network, _)| self.networks.is_shared(network))
            .map(|(network, _)| network.to_owned())
            .collect()
    }

    /// Returns the networks of a container in the order of the search. Empty if its inspection is from before its start.
    pub(super) fn current_attachments(
        &self,
        id: &str,
    ) -> Vec<(&NetworkAttachment, &EngineNetwork)> {
        let endpoints = self.containers.endpoints(id);
        let attachments = self
            .containers
            .get(id)
            .into_iter()
            .flat_map(|known| known.attachments());
        let mut attachments: Vec<_> = attachments
            .filter_map(|attachment| {
                Some((attachment, self.networks.listed.get(&attachment.network)?))
            })
            .collect();
        let is_current = attachments.iter().any(|(attachment, network)| {
            endpoints.get(&network.id).is_some_and(|current| {
                endpoint_id(&attachment.endpoint).is_ok_and(|shown| shown == *current)
            })
        });
        attachments.retain(|_| is_current);
        attachments.sort_by_key(|(attachment, network)| {
            let has_ipv6_gateway = !attachment.ipv6_address.is_empty()
                && (!network.internal || self.version.has_internal_gateways());
            (
                Reverse(attachment.gw_priority),
                network.internal,
                !has_ipv6_gateway,
                network.name.as_str(),
            )
        });
        attachments
    }

    /// Stores the names in a network of another driver, and returns its containers.
    async fn read_shared(
        &mut self,
        engine: &EngineAccess,
        id: &str,
    ) -> Result<Vec<String>, ReconcileError> {
        let listed = engine.inspect(id).await?;
        let mut names = BTreeSet::new();
        let mut is_complete = true;
        // The default bridge has no names.
        for (container, endpoint) in listed.containers.iter().filter(|_| listed.name != "bridge") {
            self.containers.inspect_if_new(&engine.client, container);
            is_complete &= self.containers.get(container).is_some()
                || container.starts_with(UNCONNECTED_PREFIX);
            let aliases = self
                .containers
                .get(container)
                .into_iter()
                .flat_map(|known| known.aliases(&listed));
            let all = aliases
                .chain([endpoint.name.as_str()])
                .chain(short_id(container));
            names.extend(all.map(str::to_ascii_lowercase));
        }
        self.networks
            .shared
            .insert(id.to_owned(), SharedNames { names, is_complete });
        Ok(listed.containers.into_keys().collect())
    }

    /// Has no effect until the engine has shown the current start of the container.
    pub(super) fn send_description(&self, engine: &EngineAccess, id: &str) {
        let attachments = self.current_attachments(id);
        let searched = attachments
            .iter()
            .map(|(attachment, network)| SearchedNetwork {
                name: network.name.to_ascii_lowercase(),
                source: match self.networks.ours.get(&network.id) {
                    Some(ours) => NameSource::Weft(*ours),
                    None => NameSource::Engine(
                        self.networks
                            .shared
                            .get(&network.id)
                            .map(|shared| shared.names.clone())
                            .unwrap_or_default(),
                    ),
                },
                links: attachment.links(),
                is_internal: network.internal,
            });
        let searched: Vec<SearchedNetwork> = searched.collect();
        let mut shared = attachments
            .iter()
            .filter_map(|(_, network)| self.networks.shared.get(&network.id));
        let is_complete = shared.all(|shared| shared.is_complete);
        for endpoint in attachments
            .iter()
            .filter_map(|(attachment, _)| endpoint_id(&attachment.endpoint).ok())
        {
            engine
                .controller
                .sandbox_dns
                .describe(endpoint, &searched, is_complete);
        }
    }
}
