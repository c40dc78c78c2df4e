//! Documents for Prometheus (HTTP service discovery) and Traefik (HTTP provider), made from the labels of containers.
//!
//! **Invariant:** a label is only ever a string of a document. Both programs reject a whole document for one invalid key, so a container
//! with unknown or invalid labels is left out.
//!
//! **Invariant:** the servers of a service of Traefik are in one network, and only routers of that network refer to it. Containers
//! with different routers for a service do not share it, because one router may lack the authentication of another.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use schemars::JsonSchema;
use serde::Serialize;

use super::labels::list;
use crate::model::{ContainerLabels, Name};

/// A container with replicated labels.
#[derive(Clone, Debug)]
pub struct LabelledEndpoint {
    /// The name of its network.
    pub network: Name,
    /// The name of its node.
    pub node: String,
    /// Its name.
    pub name: Name,
    /// Its first address.
    pub address: IpAddr,
    /// Whether it is healthy and not draining.
    pub is_ready: bool,
    /// Its labels.
    pub labels: ContainerLabels,
}

/// Why a container is missing in a document.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// The label is unknown, or has an invalid value.
    #[error("the label {0:?} is not supported, or has an invalid value; see docs/hosts.md")]
    Label(String),
    /// No label has the port.
    #[error("it needs the label {0}")]
    NoPort(&'static str),
}

/// A target of Prometheus.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, JsonSchema)]
pub struct PrometheusTarget {
    /// Its address and port.
    pub targets: Vec<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// A part of Traefik's dynamic configuration.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(untagged)]
pub enum TraefikValue {
    /// A string, a number or a boolean: Traefik converts it.
    Text(String),
    /// A list.
    List(Vec<Self>),
    /// An object.
    Object(BTreeMap<String, Self>),
}

/// The routers and services of one container, by name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct TraefikLabels {
    routers: BTreeMap<String, TraefikValue>,
    /// The scheme and the port of each service.
    services: BTreeMap<String, (Option<String>, Option<u16>)>,
    /// The network through which Traefik should reach the container.
    network: Option<String>,
}

/// For each name in the document, the different definitions that containers have.
struct TraefikVariants<T>(BTreeMap<String, BTreeSet<T>>);

/// For each name of a router, or of a service, the networks that have it.
#[derive(Default)]
struct TraefikNames<'a>(BTreeMap<&'a str, BTreeSet<&'a Name>>);

/// Returns why these labels have no effect in a document.
pub fn check(labels: &ContainerLabels) -> Result<(), DiscoveryError> {
    prometheus_port(labels)?;
    TraefikLabels::read(labels).map(drop)
}

/// Returns the targets: all containers with the label `prometheus.port`, also unhealthy ones.
pub fn prometheus(endpoints: &[LabelledEndpoint]) -> Vec<PrometheusTarget> {
    let target = |endpoint: &LabelledEndpoint| {
        let port = prometheus_port(&endpoint.labels).ok()??;
        let mut labels = BTreeMap::new();
        for (key, value) in &endpoint.labels {
            // Those of Traefik contain password hashes, and Prometheus shows the labels of its targets.
            if key.to_ascii_lowercase().starts_with("traefik") {
                continue;
            }
            let name = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            labels.insert(format!("__meta_weft_label_{name}"), value.clone());
            let special = match key.to_ascii_lowercase().as_str() {
                "prometheus.path" => "__metrics_path__",
                "prometheus.scheme" => "__scheme__",
                "prometheus.job" => "job",
                _ => continue,
            };
            labels.insert(special.to_owned(), value.clone());
        }
        labels.extend([
            ("network".to_owned(), endpoint.network.to_string()),
            ("node".to_owned(), endpoint.node.clone()),
            ("container".to_owned(), endpoint.name.to_string()),
        ]);
        let targets = vec![SocketAddr::new(endpoint.address, port).to_string()];
        Some(PrometheusTarget { targets, labels })
    };
    endpoints.iter().filter_map(target).collect()
}

/// Returns the HTTP routers and services. Only ready containers are servers. A name that several networks have becomes
/// `NAME:NETWORK`, and one with several definitions in a network gets the suffix `~NUMBER`.
pub fn traefik(endpoints: &[LabelledEndpoint]) -> TraefikValue {
    let all = one_network_per_container(endpoints);
    // Containers that are not ready count, so that names do not change with health.
    let mut router_names = TraefikNames::default();
    let mut service_names = TraefikNames::default();
    for (endpoint, labels) in &all {
        router_names.add(labels.routers.keys(), &endpoint.network);
        service_names.add(labels.services.keys(), &endpoint.network);
    }
    let mut service_variants = TraefikVariants(BTreeMap::new());
    for (endpoint, labels) in &all {
        for name in labels.services.keys() {
            let routers = labels.routers_of(name);
            if !routers.is_empty() {
                service_variants.add(service_names.unique(name, &endpoint.network), routers);
            }
        }
    }
    let service_name = |name: &str, network: &Name, labels: &TraefikLabels| {
        service_variants.unique(
            service_names.unique(name, network),
            &labels.routers_of(name),
        )
    };
    let mut router_variants = TraefikVariants(BTreeMap::new());
    let mut routers = BTreeSet::new();
    for (endpoint, labels) in &all {
        for (name, router) in &labels.routers {
            let name = router_names.unique(name, &endpoint.network);
            let mut router = router.clone();
            if let Some(service) = router.service() {
                router.set_service(service_name(&service, &endpoint.network, labels));
            }
            router_variants.add(name.clone(), router.clone());
            routers.extend(endpoint.is_ready.then_some((name, router)));
        }
    }
    let mut servers: BTreeMap<String, Vec<TraefikValue>> = BTreeMap::new();
    for (endpoint, labels) in all.iter().filter(|(endpoint, _)| endpoint.is_ready) {
        for (name, (scheme, port)) in &labels.services {
            let name = service_name(name, &endpoint.network, labels);
            let address = SocketAddr::new(endpoint.address, port.unwrap_or_default());
            let url = format!("{}://{address}", scheme.as_deref().unwrap_or("http"));
            let mut server = TraefikValue::empty();
            server.insert(&["url"], TraefikValue::Text(url));
            servers.entry(name).or_default().push(server);
        }
    }
    // Traefik rejects empty objects, except the document itself.
    let mut document = TraefikValue::empty();
    for (name, router) in routers {
        let name = router_variants.unique(name, &router);
        document.insert(&["http", "routers", &name], router);
    }
    for (name, servers) in servers {
        let path = ["http", "services", &name, "loadBalancer", "servers"];
        document.insert(&path, TraefikValue::List(servers));
    }
    document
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

fn prometheus_port(labels: &ContainerLabels) -> Result<Option<u16>, DiscoveryError> {
    let mut labels = labels.iter();
    let found = labels.find(|(key, _)| key.eq_ignore_ascii_case("prometheus.port"));
    let read = |(key, value): (&String, &String)| {
        port(value).ok_or_else(|| DiscoveryError::Label(key.clone()))
    };
    found.map(read).transpose()
}

fn port(text: &str) -> Option<u16> {
    text.trim().parse().ok().filter(|port| *port != 0)
}

impl<'a> TraefikNames<'a> {
    fn add(&mut self, names: impl Iterator<Item = &'a String>, network: &'a Name) {
        for name in names {
            self.0.entry(name).or_default().insert(network);
        }
    }

    /// Returns the name in the document. It is unchanged only if no other network has it, and this one has. No name contains a colon.
    fn unique(&self, name: &str, network: &Name) -> String {
        match self.0.get(name) {
            Some(networks) if networks.iter().eq([&network]) => name.to_owned(),
            Some(_) | None => format!("{name}:{network}"),
        }
    }
}

impl<T: Ord> TraefikVariants<T> {
    fn add(&mut self, name: String, definition: T) {
        self.0.entry(name).or_default().insert(definition);
    }

    /// Returns the name of one definition. It is unchanged if it has no other, or not this one. No name contains a tilde.
    fn unique(&self, name: String, definition: &T) -> String {
        let several = self.0.get(&name).filter(|all| all.len() > 1);
        match several.and_then(|all| all.iter().position(|other| other == definition)) {
            Some(index) => format!("{name}~{}", index + 1),
            None => name,
        }
    }
}

impl TraefikLabels {
    /// Returns the routers that refer to a service.
    fn routers_of(&self, service: &str) -> BTreeMap<String, TraefikValue> {
        let mut routers = self.routers.clone();
        routers.retain(|_, router| router.service().as_deref() == Some(service));
        routers
    }

    fn read(labels: &ContainerLabels) -> Result<Self, DiscoveryError> {
        let mut read = Self::default();
        let mut is_enabled = true;
        for (key, value) in labels {
            let lower = key.to_ascii_lowercase();
            let is_known = match lower.split('.').collect::<Vec<_>>()[..] {
                ["traefik", "enable"] => boolean(value).map(|value| is_enabled = value),
                ["traefik", "docker" | "swarm", "network"] => {
                    read.network = Some(value.trim().to_owned());
                    Some(())
                }
                ["traefik", "http", kind, name, ref path @ ..] if Name::new(name).is_ok() => {
                    match kind {
                        "routers" => read.add_to_router(name, path, value),
                        "services" => read.add_to_service(name, path, value),
                        _ => None,
                    }
                }
                ["traefik", ..] => None,
                _ => Some(()),
            };
            is_known.ok_or_else(|| DiscoveryError::Label(key.clone()))?;
        }
        if !is_enabled {
            return Ok(Self::default());
        }
        let has_port = |(_, port): &(Option<String>, Option<u16>)| port.is_some();
        let first = read.services.keys().next();
        if !read.services.values().all(has_port) || (first.is_none() && !read.routers.is_empty()) {
            let label = "traefik.http.services.NAME.loadbalancer.server.port";
            return Err(DiscoveryError::NoPort(label));
        }
        for router in read.routers.values_mut() {
            if let (TraefikValue::Object(fields), Some(first)) = (router, first) {
                let service = fields.entry("service".to_owned());
                service.or_insert_with(|| TraefikValue::Text(first.clone()));
            }
        }
        Ok(read)
    }

    fn add_to_router(&mut self, name: &str, path: &[&str], value: &str) -> Option<()> {
        let text = |text: &str| TraefikValue::Text(text.to_owned());
        let value = match path {
            // Traefik decodes the document as YAML, which rejects some characters that JSON allows.
            _ if value.chars().any(|c| c > '~' && !c.is_alphanumeric()) => return None,
            ["rule" | "service"] | ["tls", "certresolver" | "options"] => text(value),
            ["priority"] => text(&value.trim().parse::<i32>().ok()?.to_string()),
            ["entrypoints" | "middlewares"] => {
                let names: Vec<_> = list(value).map(text).collect();
                (!names.is_empty()).then_some(TraefikValue::List(names))?
            }
            ["tls"] if boolean(value)? => TraefikValue::empty(),
            ["tls"] => return Some(()),
            _ => return None,
        };
        let router = self.routers.entry(name.to_owned());
        router
            .or_insert_with(TraefikValue::empty)
            .insert(path, value);
        Some(())
    }

    fn add_to_service(&mut self, name: &str, path: &[&str], value: &str) -> Option<()> {
        let service = self.services.entry(name.to_owned()).or_default();
        match path {
            ["loadbalancer", "server", "port"] => service.1 = Some(port(value)?),
            ["loadbalancer", "server", "scheme"] if ["http", "https", "h2c"].contains(&value) => {
                service.0 = Some(value.to_owned());
            }
            _ => return None,
        }
        Some(())
    }
}

impl TraefikValue {
    fn empty() -> Self {
        Self::Object(BTreeMap::new())
    }

    /// Returns the service of a router, unless it names another provider than this one.
    fn service(&self) -> Option<String> {
        let Self::Object(fields) = self else {
            return None;
        };
        let Self::Text(service) = fields.get("service")? else {
            return None;
        };
        let lower = service.trim().to_ascii_lowercase();
        let (name, provider) = lower.split_once('@').unwrap_or((&lower, "http"));
        (provider == "http").then(|| name.to_owned())
    }

    fn set_service(&mut self, service: String) {
        if let Self::Object(fields) = self {
            fields.insert("service".to_owned(), Self::Text(service));
        }
    }

    /// Adds a value below objects, unless the path has one.
    fn insert(&mut self, path: &[&str], value: Self) {
        let (Self::Object(fields), [first, rest @ ..]) = (self, path) else {
            return;
        };
        let field = fields.entry((*first).to_owned());
        match rest {
            [] => {
                field.or_insert(value);
            }
            _ => field.or_insert_with(Self::empty).insert(rest, value),
        }
    }
}

fn boolean(text: &str) -> Option<bool> {
    text.trim().to_ascii_lowercase().parse().ok()
}
