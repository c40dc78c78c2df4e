//! Joins the labels of all containers to one document for Traefik.
//!
//! **Invariant:** the servers of a service are in one network, and only routers of that network refer to it or to its middlewares.
//! Containers with different routers for a service do not share it, because one router may lack the authentication of another.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use super::{
    LabelledEndpoint, TraefikValue,
    traefik_labels::{TraefikDefinitions, TraefikLabels, own_name},
};
use crate::model::Name;

/// The routers of a service, and its options.
type ServiceDefinition = [TraefikDefinitions; 2];

/// The names of all routers, services or middlewares. Containers that are not ready count, so that names do not change with health.
struct TraefikNames<T> {
    /// For each name, the networks that have it, and its definitions there.
    networks: BTreeMap<String, BTreeMap<Name, BTreeSet<T>>>,
}

/// The names to which routers and middlewares refer.
struct TraefikReferences {
    services: TraefikNames<ServiceDefinition>,
    middlewares: TraefikNames<TraefikValue>,
}

/// Returns the HTTP routers, services and middlewares. Only ready containers are servers. A name that several networks have becomes
/// `NAME:NETWORK`, and one with several definitions in a network gets the suffix `~NUMBER`.
pub fn traefik(endpoints: &[LabelledEndpoint]) -> TraefikValue {
    let mut all = one_network_per_container(endpoints);
    let mut references = TraefikReferences {
        services: TraefikNames::new(),
        middlewares: TraefikNames::new(),
    };
    for (endpoint, labels) in &all {
        for name in labels.services.keys() {
            references
                .services
                .add(name, &endpoint.network, service_definition(labels, name));
        }
        for (name, middleware) in &labels.middlewares {
            references
                .middlewares
                .add(name, &endpoint.network, Some(middleware.clone()));
        }
    }
    // Traefik rejects empty objects, except the document itself.
    let mut document = TraefikValue::empty();
    let mut routers = TraefikNames::new();
    for (endpoint, labels) in &mut all {
        let network = &endpoint.network;
        for (name, middleware) in &labels.middlewares {
            let name = references
                .middlewares
                .unique(name, network, Some(middleware));
            let resolved = references.resolve(middleware, network, labels);
            document.insert(&["http", "middlewares", &name], resolved);
        }
        if endpoint.is_ready {
            references.add_servers(&mut document, endpoint, labels);
        }
        let mut resolved = TraefikDefinitions::new();
        for (name, router) in &labels.routers {
            let router = references.resolve(router, network, labels);
            routers.add(name, network, Some(router.clone()));
            resolved.insert(name.clone(), router);
        }
        labels.routers = resolved;
    }
    for (endpoint, labels) in all.into_iter().filter(|(endpoint, _)| endpoint.is_ready) {
        for (name, router) in labels.routers {
            let name = routers.unique(&name, &endpoint.network, Some(&router));
            document.insert(&["http", "routers", &name], router);
        }
    }
    document
}

/// Returns `None` for a container without a router for the service, which joins the service of other containers.
fn service_definition(labels: &TraefikLabels, name: &str) -> Option<ServiceDefinition> {
    let options = labels.services.get(name)?.options.clone();
    let routers = labels.routers_of(name);
    (!routers.is_empty()).then_some([routers, options])
}

/// Reads the labels for Traefik. Of a container in several networks, it keeps the one that they name, or else the first by name.
fn one_network_per_container(
    endpoints: &[LabelledEndpoint],
) -> Vec<(&LabelledEndpoint, TraefikLabels)> {
    let read =
        |endpoint: &LabelledEndpoint| TraefikLabels::read(&endpoint.labels).unwrap_or_default();
    let all: Vec<_> = endpoints.iter().map(read).collect();
    let mut networks = BTreeMap::new();
    for (endpoint, labels) in endpoints.iter().zip(&all) {
        let is_other = labels.network.as_deref() != Some(endpoint.network.as_str());
        let rank = (is_other, &endpoint.network);
        let best = networks
            .entry((&endpoint.node, &endpoint.name, labels))
            .or_insert(rank);
        *best = rank.min(*best);
    }
    let chosen = endpoints.iter().zip(&all).filter(|(endpoint, labels)| {
        let best = networks.get(&(&endpoint.node, &endpoint.name, *labels));
        best.is_some_and(|(_, network)| **network == endpoint.network)
    });
    chosen
        .map(|(endpoint, labels)| (endpoint, labels.clone()))
        .collect()
}

impl TraefikReferences {
    fn service(&self, name: &str, network: &Name, labels: &TraefikLabels) -> String {
        self.services
            .unique(name, network, service_definition(labels, name).as_ref())
    }

    /// Returns a router or a middleware of a container with the names that its references have in the document.
    fn resolve(
        &self,
        definition: &TraefikValue,
        network: &Name,
        labels: &TraefikLabels,
    ) -> TraefikValue {
        let mut resolved = definition.clone();
        for path in [&["service"][..], &["errors", "service"]] {
            if let Some(service) = resolved.get_mut(path) {
                rename(service, &|name| self.service(name, network, labels));
            }
        }
        for path in [&["middlewares"][..], &["chain", "middlewares"]] {
            if let Some(middlewares) = resolved.get_mut(path) {
                rename(middlewares, &|name| {
                    self.middlewares
                        .unique(name, network, labels.middlewares.get(name))
                });
            }
        }
        resolved
    }

    fn add_servers(
        &self,
        document: &mut TraefikValue,
        endpoint: &LabelledEndpoint,
        labels: &TraefikLabels,
    ) {
        for (name, service) in &labels.services {
            let name = self.service(name, &endpoint.network, labels);
            let path = |key| ["http", "services", &name, "loadBalancer", key];
            for (key, option) in &service.options {
                document.insert(&path(key), option.clone());
            }
            let address = SocketAddr::new(endpoint.address, service.port.unwrap_or_default());
            let url = format!(
                "{}://{address}",
                service.scheme.as_deref().unwrap_or("http")
            );
            let mut server = TraefikValue::empty();
            server.insert(&["url"], TraefikValue::Text(url));
            if let Some(weight) = service.weight {
                server.insert(&["weight"], TraefikValue::Text(weight.to_string()));
            }
            document.insert(&path("servers"), TraefikValue::List(Vec::new()));
            if let Some(TraefikValue::List(servers)) = document.get_mut(&path("servers")) {
                servers.push(server);
            }
        }
    }
}

/// Replaces the references to this provider in a text or a list.
fn rename(references: &mut TraefikValue, unique: &impl Fn(&str) -> String) {
    match references {
        TraefikValue::Text(reference) => {
            if let Some(name) = own_name(reference) {
                *reference = unique(&name);
            }
        }
        TraefikValue::List(items) => items.iter_mut().for_each(|item| rename(item, unique)),
        TraefikValue::Object(_) => {}
    }
}

impl<T: Ord> TraefikNames<T> {
    fn new() -> Self {
        let networks = BTreeMap::new();
        Self { networks }
    }

    fn add(&mut self, name: &str, network: &Name, definition: Option<T>) {
        let networks = self.networks.entry(name.to_owned()).or_default();
        networks
            .entry(network.clone())
            .or_default()
            .extend(definition);
    }

    /// Returns the name of a definition in the document. It has no network only if no other network has it, and this one has. It has no
    /// number if the name has no other definition, or not this one.
    fn unique(&self, name: &str, network: &Name, definition: Option<&T>) -> String {
        let networks = self.networks.get(name);
        let mut unique = name.to_owned();
        if !networks.is_some_and(|networks| networks.keys().eq([network])) {
            unique += &format!(":{network}");
        }
        let variants = networks.and_then(|networks| networks.get(network));
        let mut variants = variants.filter(|all| all.len() > 1).into_iter().flatten();
        if let Some(index) = variants.position(|other| Some(other) == definition) {
            unique += &format!("~{}", index + 1);
        }
        unique
    }
}
