//! Labels of containers: which of them other nodes receive, and the services that they define.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    balancer::lower_case, choice::BackendDistance, discovery, ports::MappingRange,
    reservations::is_reservation,
};
use crate::{
    keys::{self, DEFAULT_NAME, PROJECT, REPLICAS, SINCE, STATEFUL, TOO_LARGE},
    model::{
        ComposeService, ContainerLabels, Name, NetworkRecord, PORTS_MAX, PortError, PortMapping,
        ServiceSpec, UnixMillis,
    },
};

/// The name of the service of which the container is a backend.
pub const SERVICE: &str = keys::SERVICE;
/// The published ports of that service, separated by commas.
pub const PUBLISH: &str = keys::PUBLISH;
/// The ports of its address.
pub const PORTS: &str = keys::PORTS;
/// Whether it is sticky.
pub const STICKY: &str = keys::STICKY;
/// The addresses of hosts at which its published ports are open.
pub const ON: &str = keys::ON;
/// Whether nodes use their own backends first, or those of their zone.
pub const PREFER: &str = keys::PREFER;
/// The labels that give a service its properties.
#[doc(hidden)]
pub const PROPERTIES: [&str; 5] = [PUBLISH, PORTS, STICKY, ON, PREFER];
/// The only network in which the labels apply, for a container in several.
pub const NETWORK: &str = keys::NETWORK;
/// `false` excludes a container from the probes of the diagnosis.
#[doc(hidden)]
pub const PROBE: &str = keys::PROBE;
/// The name of a container's service in its Compose file.
pub(crate) const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// The name of that file's project.
pub(super) const COMPOSE_PROJECT: &str = "com.docker.compose.project";
/// `True` for a container of `docker compose run`, which has the labels of its service, and another command.
const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";
/// Added by the node of the container while its service [belongs](super::claims) to another project: that project.
pub const OWNER: &str = keys::OWNER;
/// Maximum number of characters of a project's name that are replicated and compared.
const PROJECT_MAX: usize = 255;
/// The option of a network with the prefixes of further labels to replicate, separated by commas. Others may contain secrets.
pub const LABELS_OPTION: &str = keys::LABELS;
/// Maximum length of the replicated keys and values of a container, in bytes. Beyond it, none is replicated, and the status shows that.
const LABELS_MAX: usize = 4_096;

/// Why the labels of a container have no effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ContainerLabelError {
    /// The name of the service is invalid.
    #[error("the label {SERVICE} is {0:?}: use at most 63 letters, digits, '_', '.' and '-'")]
    Name(String),
    /// A port is invalid.
    #[error(transparent)]
    Port(#[from] PortError),
    /// A value is neither true nor false.
    #[error("the label {STICKY} is {0:?}: use true or false")]
    Sticky(String),
    /// The labels were not replicated.
    #[error("its labels have more than {LABELS_MAX} bytes: remove some, or choose longer prefixes")]
    TooLarge,
}

/// Why the labels of a container define no service.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceLabelError {
    #[error(transparent)]
    Basic(#[from] ContainerLabelError),
    #[error("the label {ON} has {0:?}: use addresses of hosts, separated by commas")]
    On(String),
    #[error("the label {PREFER} is {0:?}: use node or zone")]
    Prefer(String),
}

/// The service that the labels of a container define.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ServiceLabels {
    pub name: Name,
    pub spec: ServiceSpec,
    pub preference: BackendDistance,
}

/// What a node must do for a service that labels define.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LabelStep<'a> {
    /// No change.
    Keep,
    /// Create the service, or replace its properties.
    Put(&'a ServiceSpec),
    /// Report that a container of this node has other labels than the service.
    Conflict,
    /// No container has the labels any more.
    Remove,
}

/// Returns the service of a container; `None` if Compose has not created it.
#[doc(hidden)]
pub fn compose_service(all: &ContainerLabels) -> Option<ComposeService> {
    let part = |key: &str| Some(String::from_iter(all.get(key)?.chars().take(PROJECT_MAX)));
    Some(ComposeService {
        name: format!("{}/{}", part(COMPOSE_PROJECT)?, part(COMPOSE_SERVICE)?),
        is_job: all
            .get(COMPOSE_ONE_OFF)
            .is_some_and(|value| value.eq_ignore_ascii_case("true")),
    })
}

/// Returns the labels of a container that the nodes of a network receive.
pub fn replicated(network: &NetworkRecord, name: &Name, all: &ContainerLabels) -> ContainerLabels {
    let is_excluding = |(key, value): (&String, &String)| {
        (key.eq_ignore_ascii_case(NETWORK) && value.trim() != network.name.as_str())
            || (key == COMPOSE_ONE_OFF && value.eq_ignore_ascii_case("true"))
    };
    if all.iter().any(is_excluding) {
        return ContainerLabels::new();
    }
    let prefixes = network.options.get(LABELS_OPTION).into_iter();
    let prefixes = prefixes.flat_map(|option| list(option));
    let prefixes: Vec<String> = prefixes.map(str::to_ascii_lowercase).collect();
    let mut chosen = ContainerLabels::new();
    for (key, value) in all {
        let lower = key.to_ascii_lowercase();
        if lower == SERVICE || lower == PROBE || PROPERTIES.contains(&lower.as_str()) {
            chosen.insert(lower, value.trim().to_owned());
        } else if prefixes.iter().any(|prefix| lower.starts_with(prefix))
            && ![PROJECT, DEFAULT_NAME, SINCE, OWNER].contains(&lower.as_str())
        {
            chosen.insert(key.clone(), value.clone());
        }
    }
    let has_default_name = !chosen.contains_key(SERVICE);
    if PROPERTIES.iter().any(|key| chosen.contains_key(*key)) {
        let default = all.get(COMPOSE_SERVICE).cloned();
        let default = default.unwrap_or_else(|| name.to_string());
        chosen.entry(SERVICE.to_owned()).or_insert(default);
    }
    let length: usize = chosen
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    if length > LABELS_MAX {
        return [(TOO_LARGE.to_owned(), String::new())].into();
    }
    expand_ranges(&mut chosen);
    discovery::add_defaults(&mut chosen, name, all);
    if let Some(project) = all.get(COMPOSE_PROJECT)
        && chosen.contains_key(SERVICE)
    {
        chosen.insert(
            PROJECT.to_owned(),
            project.chars().take(PROJECT_MAX).collect(),
        );
        chosen.extend(has_default_name.then(|| (DEFAULT_NAME.to_owned(), String::new())));
    }
    if let Some(service) = all.get(STATEFUL) {
        let service = service.chars().take(2 * PROJECT_MAX);
        chosen.insert(STATEFUL.to_owned(), service.collect());
    }
    chosen
}

/// Adds [`STATEFUL`] to all labels of a container that writes to a volume.
#[doc(hidden)]
pub fn mark_stateful(all: &mut ContainerLabels) {
    let is_replica = all.iter().any(|(key, value)| {
        key.eq_ignore_ascii_case(REPLICAS) && keys::parse_boolean(value) == Some(true)
    });
    if let Some(project) = all.get(COMPOSE_PROJECT)
        && let Some(service) = all.get(COMPOSE_SERVICE)
        && !is_replica
    {
        all.insert(STATEFUL.to_owned(), format!("{project}/{service}"));
    }
}

/// Replaces valid ranges by their ports, because release 0.3.0 reads no ranges.
fn expand_ranges(labels: &mut ContainerLabels) {
    for key in [PUBLISH, PORTS] {
        if labels.get(key).is_some_and(|value| value.contains('-'))
            && let Ok(ports) = mappings(labels, key)
            && ports.len() <= PORTS_MAX
        {
            let texts: Vec<String> = ports.iter().map(ToString::to_string).collect();
            labels.insert(key.to_owned(), texts.join(","));
        }
    }
}

/// Returns the result of [`replicated`] with the time since which the container has a service; `None` if the stored labels are the same.
pub fn changed(
    mut stored: ContainerLabels,
    mut chosen: ContainerLabels,
    now: UnixMillis,
) -> Option<ContainerLabels> {
    let since = stored.remove(SINCE);
    let owner = stored.remove(OWNER);
    if stored == chosen {
        return None;
    }
    if chosen.contains_key(PROJECT) {
        chosen.insert(SINCE.to_owned(), since.unwrap_or_else(|| now.0.to_string()));
        let owner = owner.filter(|_| stored.get(SERVICE) == chosen.get(SERVICE));
        chosen.extend(owner.map(|owner| (OWNER.to_owned(), owner)));
    }
    Some(chosen)
}

/// Returns the service that replicated labels define, if any.
#[doc(hidden)]
pub fn read(labels: &ContainerLabels) -> Result<Option<ServiceLabels>, ServiceLabelError> {
    let Some((name, mut spec)) = service(labels)? else {
        return Ok(None);
    };
    for text in labels.get(ON).into_iter().flat_map(|value| list(value)) {
        let address = text.parse().or(Err(ServiceLabelError::On(text.to_owned())));
        spec.on.insert(address?);
    }
    if labels.contains_key(ON) && spec.on.is_empty() {
        // An unset variable in a Compose file must not open the ports at all addresses.
        return Err(ServiceLabelError::On(String::new()));
    }
    spec.check().map_err(ContainerLabelError::from)?;
    let preference = match labels.get(PREFER) {
        None => BackendDistance::Any,
        Some(value) if value.eq_ignore_ascii_case("node") => BackendDistance::Node,
        Some(value) if value.eq_ignore_ascii_case("zone") => BackendDistance::Zone,
        Some(value) => return Err(ServiceLabelError::Prefer(value.clone())),
    };
    Ok(Some(ServiceLabels {
        name,
        spec,
        preference,
    }))
}

/// Returns the service that replicated labels define, if any, without the labels [`ON`] and [`PREFER`].
pub fn service(
    labels: &ContainerLabels,
) -> Result<Option<(Name, ServiceSpec)>, ContainerLabelError> {
    if labels.contains_key(TOO_LARGE) {
        return Err(ContainerLabelError::TooLarge);
    }
    let Some(name) = labels.get(SERVICE) else {
        return Ok(None);
    };
    let name = lower_case(name).ok_or_else(|| ContainerLabelError::Name(name.clone()))?;
    let sticky = labels.get(STICKY).map_or(Ok(false), |value| {
        keys::parse_boolean(value).ok_or_else(|| ContainerLabelError::Sticky(value.clone()))
    })?;
    let spec = ServiceSpec {
        ports: mappings(labels, PORTS)?,
        publish: mappings(labels, PUBLISH)?,
        on: BTreeSet::new(),
        sticky,
        from_labels: true,
    };
    spec.check()?;
    Ok(Some((name, spec)))
}

fn mappings(labels: &ContainerLabels, key: &str) -> Result<BTreeSet<PortMapping>, PortError> {
    let mut all = BTreeSet::new();
    for text in labels.get(key).into_iter().flat_map(|value| list(value)) {
        all.extend(text.parse::<MappingRange>()?);
    }
    Ok(all)
}

/// Decides about one service. `labelled` has the labels of all its containers, and whether each is on this node.
///
/// The service keeps its properties while one container agrees with them, so nodes with contradictory labels do not replace them in turn.
/// A container with only the name agrees with every service.
pub fn decide<'a, K>(
    existing: Option<&ServiceSpec>,
    labelled: &'a BTreeMap<K, (bool, ServiceSpec)>,
) -> LabelStep<'a> {
    let all = || labelled.values().map(|(_, spec)| spec);
    let mut own = labelled.values().filter(|(is_own, _)| *is_own);
    let Some(existing) = existing else {
        let first = own.next();
        return first.map_or(LabelStep::Keep, |(_, spec)| LabelStep::Put(spec));
    };
    if labelled.is_empty() && existing.from_labels {
        return LabelStep::Remove;
    }
    if is_reservation(existing) {
        return decide(None, labelled);
    }
    let is_replaceable =
        existing.from_labels && !all().any(|spec| agrees(spec, existing) && !is_plain(spec));
    let is_differing = |spec: &ServiceSpec| {
        !agrees(spec, existing) && (!is_plain(spec) || (is_replaceable && all().all(is_plain)))
    };
    match own.find(|(_, spec)| is_differing(spec)) {
        None => LabelStep::Keep,
        Some((_, spec)) if is_replaceable => LabelStep::Put(spec),
        Some(_) => LabelStep::Conflict,
    }
}

/// Returns whether labels have the properties of a service. They need not repeat the `--on` of a command.
pub(super) fn agrees(labelled: &ServiceSpec, service: &ServiceSpec) -> bool {
    (&labelled.ports, &labelled.publish, labelled.sticky)
        == (&service.ports, &service.publish, service.sticky)
        && (labelled.on == service.on || (labelled.on.is_empty() && !service.from_labels))
}

/// Returns whether labels have only the name of a service.
pub(super) fn is_plain(labelled: &ServiceSpec) -> bool {
    labelled.ports.is_empty() && labelled.publish.is_empty() && !labelled.sticky
}

/// Splits a value at commas and white space.
pub(crate) fn list(value: &str) -> impl Iterator<Item = &str> {
    let parts = value.split(|c: char| c == ',' || c.is_whitespace());
    parts.filter(|part| !part.is_empty())
}
