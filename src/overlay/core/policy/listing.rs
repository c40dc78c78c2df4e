//! The permissions of a network, as `weft policy ls` shows them.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Permission, PolicyMode, PolicySnapshot, PolicySource};
use crate::{
    keys::CONTAINER_PORTS,
    model::{ContainerLabels, EndpointId, Name, NodeId, Port, ServiceRecord},
    services::hosts::ports_name,
};

/// `GET /v1/policy`: the policy of one network.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct PolicyListing {
    /// The name of the network.
    pub network: Name,
    /// Its mode.
    pub mode: PolicyMode,
    /// The permissions of all its containers.
    pub allow: Vec<Permission>,
    /// Its containers, ordered by name.
    pub containers: Vec<ListedContainer>,
    /// The containers or hosts that each source of a permission includes, except for `any`.
    pub sources: BTreeMap<PolicySource, Vec<Name>>,
}

/// A container as a destination.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ListedContainer {
    /// Its name.
    pub name: Name,
    /// The name of its node.
    pub node: String,
    /// The permissions in its label.
    pub allow: Vec<Permission>,
    /// Its ports to which published ports lead.
    pub published: BTreeSet<Port>,
    /// Why its label is invalid or unknown.
    pub error: Option<String>,
}

impl PolicySnapshot {
    /// Lists the permissions of the network with this name and these services.
    pub fn listing(
        &self,
        network: Name,
        services: &[ServiceRecord],
        nodes: &BTreeMap<NodeId, Name>,
    ) -> PolicyListing {
        self.listing_with_labels(network, services, nodes, &BTreeMap::new())
    }

    /// As [`Self::listing`], with the replicated labels of the containers, which have the ports that their runtimes publish.
    #[doc(hidden)]
    pub fn listing_with_labels(
        &self,
        network: Name,
        services: &[ServiceRecord],
        nodes: &BTreeMap<NodeId, Name>,
        labels: &BTreeMap<EndpointId, ContainerLabels>,
    ) -> PolicyListing {
        let mut published = BTreeMap::<EndpointId, BTreeSet<Port>>::new();
        for (endpoint, labels) in labels {
            let texts = labels.get(CONTAINER_PORTS).into_iter();
            let ports = texts.flat_map(|text| text.split(','));
            let ports = ports.filter_map(|port| port.parse().ok());
            published.insert(*endpoint, ports.collect());
        }
        for service in services {
            let targets = service.spec.publish.iter().map(|mapping| Port {
                number: mapping.target,
                ..mapping.port
            });
            for backend in self.endpoints.index.backends(service) {
                let ports = published.entry(backend.record.id).or_default();
                ports.extend(targets.clone());
            }
        }
        let mut endpoints: Vec<_> = self.endpoints.all().collect();
        endpoints.sort_by(|one, other| one.record.name.cmp(&other.record.name));
        let lists = endpoints.iter().flat_map(|endpoint| &endpoint.allow);
        let permissions = lists
            .chain([&self.policy.allow])
            .flat_map(|list| list.iter());
        let named = permissions.filter(|permission| permission.source != PolicySource::Any);
        let mut sources: BTreeMap<_, _> = named
            .map(|permission| (permission.source.clone(), Vec::new()))
            .collect();
        let mut containers = Vec::new();
        for endpoint in endpoints {
            let name = endpoint.record.name;
            // A host that only publishes ports has no interface.
            if name == ports_name(endpoint.node) {
                continue;
            }
            for source in &endpoint.sources {
                if let Some(clients) = sources.get_mut(source) {
                    clients.push(name.clone());
                }
            }
            if endpoint.is_host {
                continue;
            }
            let invalid = endpoint.allow.as_ref().err();
            let invalid = invalid.map(|error| format!("its label is invalid: {error}"));
            let pending = || "its labels are not known yet".to_owned();
            let node = nodes.get(&endpoint.node);
            containers.push(ListedContainer {
                name,
                node: node.map_or(endpoint.node.to_string(), Name::to_string),
                allow: endpoint.allow.unwrap_or_default().iter().cloned().collect(),
                published: published.remove(&endpoint.record.id).unwrap_or_default(),
                error: invalid.or(endpoint.is_pending.then(pending)),
            });
        }
        PolicyListing {
            network,
            mode: self.policy.mode,
            allow: self.policy.allow.iter().cloned().collect(),
            containers,
            sources,
        }
    }
}
