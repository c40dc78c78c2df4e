//! Reads the labels of one container as Traefik's Docker provider does.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    DiscoveryError, TraefikValue, port,
    traefik_options::{TraefikOption, boolean, split_index},
};
use crate::{
    keys,
    model::{ContainerLabels, Name},
    services::labels::{COMPOSE_PROJECT, COMPOSE_SERVICE},
};

/// The label in which a runtime reports the lowest TCP port that a container exposes.
pub const EXPOSED_PORT: &str = keys::EXPOSED_PORT;
/// Added with it: the name of the router and the service of a container that names none.
pub(super) const DEFAULT_NAME: &str = keys::TRAEFIK_NAME;
const PORT_LABEL: &str = "traefik.http.services.NAME.loadbalancer.server.port";
const SERVICE_LABEL: &str = "traefik.http.routers.NAME.service";
/// The name of the provider in Traefik, and of those that the labels were written for.
const OWN_PROVIDERS: [&str; 3] = ["http", "docker", "swarm"];
/// Maximum number of parts of a key. A longer one is invalid.
const DEPTH_MAX: usize = 16;

/// Definitions by their names in lower case.
pub(super) type TraefikDefinitions = BTreeMap<String, TraefikValue>;

/// The routers, services and middlewares of one container.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct TraefikLabels {
    pub(super) routers: TraefikDefinitions,
    pub(super) middlewares: TraefikDefinitions,
    pub(super) services: BTreeMap<String, TraefikService>,
    /// The network through which Traefik should reach the container.
    pub(super) network: Option<String>,
    /// The first label for TCP, UDP or TLS. The document has only the others.
    pub(super) unsupported: Option<String>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct TraefikService {
    pub(super) scheme: Option<String>,
    pub(super) port: Option<u16>,
    pub(super) weight: Option<u32>,
    /// The options of its load balancer.
    pub(super) options: TraefikDefinitions,
}

/// Adds to the replicated labels of a container what Traefik would read from the engine.
pub(in crate::services) fn add_defaults(
    chosen: &mut ContainerLabels,
    name: &Name,
    all: &ContainerLabels,
) {
    let is_of_traefik = |key: &String| key.to_ascii_lowercase().starts_with("traefik.");
    if !chosen.keys().any(is_of_traefik) {
        return;
    }
    let name = match all.get(COMPOSE_SERVICE).zip(all.get(COMPOSE_PROJECT)) {
        Some((service, project)) => format!("{service}-{project}"),
        None => name.to_string(),
    };
    let words = name.split(|character: char| !character.is_ascii_alphanumeric());
    let name = words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join("-");
    if is_name(&name) {
        chosen.insert(DEFAULT_NAME.to_owned(), name.to_ascii_lowercase());
    }
    if let Some(port) = all.get(EXPOSED_PORT).and_then(|text| port(text)) {
        chosen.insert(EXPOSED_PORT.to_owned(), port.to_string());
    }
}

/// Returns the name in a reference, in lower case; `None` if it names another provider.
pub(super) fn own_name(reference: &str) -> Option<String> {
    let lower = reference.trim().to_ascii_lowercase();
    let (name, provider) = lower.split_once('@').unwrap_or((&lower, "http"));
    OWN_PROVIDERS.contains(&provider).then(|| name.to_owned())
}

impl TraefikLabels {
    pub(super) fn read(labels: &ContainerLabels) -> Result<Self, DiscoveryError> {
        let mut read = Self::default();
        let mut is_enabled = None;
        let mut failure = None;
        for (key, value) in labels {
            let parts: Vec<&str> = key.split('.').collect();
            let lower = key.to_ascii_lowercase();
            let is_known = match lower.split('.').collect::<Vec<_>>()[..] {
                ["traefik", "enable"] => boolean(value).map(|value| is_enabled = Some(value)),
                ["traefik", "docker" | "swarm", "network"] => {
                    read.network = Some(value.trim().to_owned());
                    Some(())
                }
                ["traefik", "http", section, name, ..]
                    if is_name(name) && is_plain(key) && is_plain(value) =>
                {
                    parts
                        .get(4..)
                        .filter(|path| path.len() <= DEPTH_MAX)
                        .and_then(|path| read.add(section, name, path, value))
                }
                ["traefik", "http", ..] => None,
                ["traefik", "tcp" | "udp" | "tls", ..] => {
                    read.unsupported.get_or_insert_with(|| key.clone());
                    Some(())
                }
                // Traefik ignores these, too.
                _ => Some(()),
            };
            if is_known.is_none() {
                failure.get_or_insert_with(|| DiscoveryError::Label(key.clone()));
            }
        }
        if is_enabled == Some(false) {
            return Ok(Self::default());
        }
        failure.map_or(Ok(()), Err)?;
        read.apply_defaults(
            labels,
            is_enabled == Some(true) && read.unsupported.is_none(),
        )?;
        for definition in read
            .routers
            .values_mut()
            .chain(read.middlewares.values_mut())
        {
            make_lists(definition);
        }
        Ok(read)
    }

    /// Returns the routers that refer to a service.
    pub(super) fn routers_of(&self, service: &str) -> TraefikDefinitions {
        let mut routers = self.routers.clone();
        routers.retain(|_, router| match router.get_mut(&["service"]) {
            Some(TraefikValue::Text(reference)) => own_name(reference).as_deref() == Some(service),
            Some(_) | None => false,
        });
        routers
    }

    fn add(&mut self, section: &str, name: &str, path: &[&str], value: &str) -> Option<()> {
        if section == "services" {
            return self
                .services
                .entry(name.to_owned())
                .or_default()
                .add(path, value);
        }
        let option = TraefikOption::read(section, path, value)?;
        let definitions = if section == "routers" {
            &mut self.routers
        } else {
            &mut self.middlewares
        };
        if let Some(value) = option.value {
            let path: Vec<&str> = option.path.iter().map(String::as_str).collect();
            let definition = definitions.entry(name.to_owned());
            definition
                .or_insert_with(TraefikValue::empty)
                .insert(&path, value);
        }
        Some(())
    }

    /// Only a container with `traefik.enable=true`, and without labels for TCP or UDP, gets a router that its labels do not name.
    fn apply_defaults(
        &mut self,
        labels: &ContainerLabels,
        is_enabled: bool,
    ) -> Result<(), DiscoveryError> {
        let exposed = labels.get(EXPOSED_PORT).and_then(|text| port(text));
        let name = labels.get(DEFAULT_NAME).filter(|name| is_name(name));
        if let Some(name) = name {
            if self.services.is_empty()
                && exposed.is_some()
                && (is_enabled || !self.routers.is_empty())
            {
                self.services
                    .insert(name.clone(), TraefikService::default());
            }
            if is_enabled && self.routers.is_empty() && self.services.len() == 1 {
                self.routers.insert(name.clone(), TraefikValue::empty());
            }
        }
        for service in self.services.values_mut() {
            service.port = Some(
                service
                    .port
                    .or(exposed)
                    .ok_or(DiscoveryError::NoPort(PORT_LABEL))?,
            );
        }
        for router in self.routers.values_mut() {
            if router.get_mut(&["service"]).is_none() {
                let first = self
                    .services
                    .keys()
                    .next()
                    .ok_or(DiscoveryError::NoPort(PORT_LABEL))?;
                if self.services.len() > 1 {
                    return Err(DiscoveryError::NoPort(SERVICE_LABEL));
                }
                router.insert(&["service"], TraefikValue::Text(first.clone()));
            }
            if let Some(name) = name {
                router.insert(&["rule"], TraefikValue::Text(format!("Host(`{name}`)")));
            }
        }
        Ok(())
    }
}

impl TraefikService {
    fn add(&mut self, path: &[&str], value: &str) -> Option<()> {
        match path.join(".").to_ascii_lowercase().as_str() {
            "loadbalancer.server.port" => self.port = Some(port(value)?),
            "loadbalancer.server.weight" => self.weight = Some(value.trim().parse().ok()?),
            "loadbalancer.server.scheme" => {
                let scheme = value.trim().to_ascii_lowercase();
                self.scheme = Some(
                    ["http", "https", "h2c"]
                        .contains(&scheme.as_str())
                        .then_some(scheme)?,
                );
            }
            _ => {
                let option = TraefikOption::read("services", path, value)?;
                let path: Vec<&str> = option.path.iter().skip(1).map(String::as_str).collect();
                match (option.value, &path[..]) {
                    (Some(value), [key]) => {
                        self.options.entry((*key).to_owned()).or_insert(value);
                    }
                    (Some(value), [key, rest @ ..]) => {
                        let parent = self.options.entry((*key).to_owned());
                        parent
                            .or_insert_with(TraefikValue::empty)
                            .insert(rest, value);
                    }
                    (None, _) | (_, []) => {}
                }
            }
        }
        Some(())
    }
}

/// Replaces keys such as `domains[0]` and `domains[1]` by one list.
fn make_lists(value: &mut TraefikValue) {
    let TraefikValue::Object(fields) = value else {
        return;
    };
    fields.values_mut().for_each(make_lists);
    let mut items = BTreeSet::new();
    for (key, item) in fields.extract_if(.., |key, _| split_index(key).is_some()) {
        items.extend(split_index(&key).map(|(name, index)| (name.to_owned(), index, item)));
    }
    for (name, _, item) in items {
        if let TraefikValue::List(list) =
            fields.entry(name).or_insert(TraefikValue::List(Vec::new()))
        {
            list.push(item);
        }
    }
}

/// Names cannot contain the colon and the tilde with which the document makes them unique.
fn is_name(name: &str) -> bool {
    let is_allowed =
        |character: char| character.is_ascii_alphanumeric() || "-_".contains(character);
    (1..=255).contains(&name.len()) && name.chars().all(is_allowed)
}

/// Traefik decodes the document as YAML, which rejects some characters that JSON allows.
fn is_plain(text: &str) -> bool {
    !text.contains(|character| {
        matches!(
            character,
            '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        )
    })
}
