//! Documents for Prometheus (HTTP service discovery) and Traefik (HTTP provider), made from the labels of containers.
//!
//! **Invariant:** a label is only ever a string of a document. Both programs reject a whole document for one invalid key, so a container
//! with unknown or invalid labels is left out.

use std::{
    collections::BTreeMap,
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
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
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
#[derive(Default)]
struct TraefikLabels {
    routers: BTreeMap<String, TraefikValue>,
    /// The scheme and the port of each service.
    services: BTreeMap<String, (Option<String>, Option<u16>)>,
}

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

/// Returns the HTTP routers and services. Only ready containers are servers. Of two routers with one name, the first is used.
pub fn traefik(endpoints: &[LabelledEndpoint]) -> TraefikValue {
    let mut routers = BTreeMap::new();
    let mut servers: BTreeMap<String, Vec<TraefikValue>> = BTreeMap::new();
    for endpoint in endpoints.iter().filter(|endpoint| endpoint.is_ready) {
        let labels = TraefikLabels::read(&endpoint.labels).unwrap_or_default();
        for (name, router) in labels.routers {
            routers.entry(name).or_insert(router);
        }
        for (name, (scheme, port)) in labels.services {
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
        document.insert(&["http", "routers", &name], router);
    }
    for (name, servers) in servers {
        let path = ["http", "services", &name, "loadBalancer", "servers"];
        document.insert(&path, TraefikValue::List(servers));
    }
    document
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

impl TraefikLabels {
    fn read(labels: &ContainerLabels) -> Result<Self, DiscoveryError> {
        let mut read = Self::default();
        let mut is_enabled = true;
        for (key, value) in labels {
            let lower = key.to_ascii_lowercase();
            let is_known = match lower.split('.').collect::<Vec<_>>()[..] {
                ["traefik", "enable"] => boolean(value).map(|value| is_enabled = value),
                ["traefik", "docker" | "swarm", "network"] => Some(()),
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
