//! Documents for Prometheus (HTTP service discovery) and Traefik (HTTP provider), made from the labels of containers.
//!
//! **Invariant:** a label is only ever a string of a document. Both programs reject a whole document for one invalid key, so a container
//! with unknown or invalid labels is left out.

mod traefik;
mod traefik_labels;
mod traefik_options;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use schemars::JsonSchema;
use serde::Serialize;

pub(super) use self::traefik_labels::add_defaults;
use self::traefik_labels::{DEFAULT_NAME, TraefikLabels};
pub use self::{traefik::traefik, traefik_labels::EXPOSED_PORT};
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
    #[error("the label {0:?} is not supported, or has an invalid value; see docs/guides/hosts.md")]
    Label(String),
    /// No label has the port, or the service of a router.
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

/// Returns why these labels, or some of them, have no effect in a document.
pub fn check(labels: &ContainerLabels) -> Result<(), DiscoveryError> {
    prometheus_port(labels)?;
    let unsupported = TraefikLabels::read(labels)?.unsupported;
    unsupported.map_or(Ok(()), |key| Err(DiscoveryError::Label(key)))
}

/// Returns the targets: all containers with the label `prometheus.port`, also unhealthy ones.
pub fn prometheus(endpoints: &[LabelledEndpoint]) -> Vec<PrometheusTarget> {
    let target = |endpoint: &LabelledEndpoint| {
        let port = prometheus_port(&endpoint.labels).ok()??;
        let mut labels = BTreeMap::new();
        for (key, value) in &endpoint.labels {
            // Those of Traefik contain password hashes, and Prometheus shows the labels of its targets.
            if key.to_ascii_lowercase().starts_with("traefik")
                || [DEFAULT_NAME, EXPOSED_PORT, crate::keys::CONTAINER_PORTS]
                    .contains(&key.as_str())
            {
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

impl TraefikValue {
    fn empty() -> Self {
        Self::Object(BTreeMap::new())
    }

    fn get_mut(&mut self, path: &[&str]) -> Option<&mut Self> {
        match (self, path) {
            (value, []) => Some(value),
            (Self::Object(fields), [first, rest @ ..]) => fields.get_mut(*first)?.get_mut(rest),
            (Self::Text(_) | Self::List(_), _) => None,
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
