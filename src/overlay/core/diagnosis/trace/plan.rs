//! Finds the two ends of a connection by the names that a user has given.

use std::{collections::BTreeSet, net::IpAddr};

use super::{EndQuery, ProbeQuery, Trace, TraceStage, TraceStep};
use crate::{
    diagnosis::list,
    model::{
        EndpointId, EndpointRecord, Family, Name, NetworkId, NetworkRecord, NodeId, Port,
        ReadinessRecord, ServiceRecord,
    },
    services::{
        hosts::is_host,
        names::{
            ALL_NETWORKS, AliasKind, EndpointNameIndex, IndexedEndpoint, readings,
            remove_hidden_hosts,
        },
    },
};

/// Maximum number of followed backends, or containers with one alias. Further ones are not checked.
const TARGETS_MAX: usize = 8;

/// An endpoint with all its names.
#[derive(Clone, Debug)]
pub struct KnownContainer {
    /// The endpoint.
    pub record: EndpointRecord,
    /// Its node.
    pub node: NodeId,
    /// The name of that node.
    pub node_name: Name,
    /// Its aliases.
    pub aliases: Vec<String>,
    /// Whether it gets connections of services.
    pub readiness: ReadinessRecord,
}

/// What one node knows about the cluster.
#[derive(Debug)]
pub struct Directory {
    /// That node.
    pub node: NodeId,
    /// The networks.
    pub networks: Vec<NetworkRecord>,
    /// The endpoints of all networks.
    pub containers: Vec<KnownContainer>,
    /// The services.
    pub services: Vec<ServiceRecord>,
    /// The members that are down. Their endpoints are hidden.
    pub down: Vec<Name>,
}

/// The source of a trace is not one container.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// None has the name.
    #[error("no container has the name or address {0}; `weft endpoint ls` shows all")]
    Unknown(String),
    /// Several have it.
    #[error("several containers have this name: choose one of {0}")]
    Ambiguous(String),
}

/// The connection to one container.
#[derive(Debug)]
pub struct TracePlan<'a> {
    pub(super) network: &'a NetworkRecord,
    /// The source.
    pub source: &'a KnownContainer,
    /// The destination.
    pub target: &'a KnownContainer,
    /// The question for the node of the source.
    pub outgoing: EndQuery,
    /// The question for the node of the destination.
    pub incoming: EndQuery,
    /// What the destination stands for.
    pub(super) meaning: String,
    /// The addresses to which its name may resolve.
    pub(super) addresses: Vec<IpAddr>,
    /// The state of the backends, if it is a service.
    pub(super) backends: Option<String>,
}

/// `NAME[.NETWORK][@NODE]`, the id of an endpoint, or an address.
#[derive(Clone, Copy)]
struct ContainerName<'a> {
    /// The name as a container asks DNS for it.
    query: &'a str,
    /// One of its [`readings`].
    name: &'a str,
    wants_all: bool,
    node: Option<&'a str>,
    address: Option<IpAddr>,
}

impl Directory {
    /// Returns the connections to check, or the steps if the database already shows a failure.
    pub fn plan(
        &self,
        source: &str,
        destination: &str,
        port: Option<Port>,
    ) -> Result<Result<Vec<TracePlan<'_>>, Trace>, SourceError> {
        let mut index = EndpointNameIndex::default();
        for container in &self.containers {
            index.put_record(Some(container.node), container.record.clone());
            index.set_aliases(container.record.id, AliasKind::Long, &container.aliases);
        }
        // A directory has no labels, so every container with the name of a service counts as a backend.
        let backends = |service: &ServiceRecord| {
            index.containers(service.name.as_str(), service.network..=service.network)
        };
        self.plan_with(&index, backends, source, destination, port)
    }

    /// The same with an index of the containers. Their claims select the backends of a service from labels.
    #[doc(hidden)]
    pub fn plan_with_index(
        &self,
        index: &EndpointNameIndex,
        source: &str,
        destination: &str,
        port: Option<Port>,
    ) -> Result<Result<Vec<TracePlan<'_>>, Trace>, SourceError> {
        let backends = |service: &ServiceRecord| index.backends(service);
        self.plan_with(index, backends, source, destination, port)
    }

    fn plan_with<'i>(
        &self,
        index: &'i EndpointNameIndex,
        backends: impl Fn(&ServiceRecord) -> Vec<IndexedEndpoint<'i>>,
        source: &str,
        destination: &str,
        port: Option<Port>,
    ) -> Result<Result<Vec<TracePlan<'_>>, Trace>, SourceError> {
        let sources = self.sources(index, source)?;
        let wanted = ContainerName::read(destination);
        let is_visible = |network| {
            sources
                .iter()
                .any(|source| source.record.network == network)
        };
        for wanted in wanted.readings() {
            let named = self.matching(index, &wanted, is_visible);
            for source in sources.iter().copied() {
                let network = source.record.network;
                let service = self
                    .services(&wanted)
                    .find(|service| service.network == network);
                let mut targets = match service {
                    Some(service) => self.known(&backends(service)),
                    None => named.clone(),
                };
                targets.retain(|target| target.record.network == network);
                // Without backends, the step of the service explains the failure.
                let service = service.filter(|_| !wanted.wants_all || targets.is_empty());
                if let Some(plans) = self.plan_from(source, &wanted, service, targets, port) {
                    return Ok(plans);
                }
            }
        }
        Ok(Err(self.not_found(index, &sources, &wanted)))
    }

    /// Returns the endpoints of one container. Among several containers, that of this node is preferred.
    fn sources(
        &self,
        index: &EndpointNameIndex,
        text: &str,
    ) -> Result<Vec<&KnownContainer>, SourceError> {
        let wanted = ContainerName::read(text);
        let exists =
            |wanted: &ContainerName<'_>| !self.matching(index, wanted, |_| true).is_empty();
        let wanted = wanted.readings().find(exists).unwrap_or(wanted);
        let mut found = self.matching(index, &wanted, |_| true);
        if found.iter().any(|it| it.node == self.node) {
            found.retain(|it| it.node == self.node);
        }
        // The error below suggests this form, which may also be an alias of another container.
        let is_named = |container: &&KnownContainer| container.record.name.as_str() == wanted.name;
        if found.iter().any(is_named) {
            found.retain(is_named);
        }
        let named = |it: &&KnownContainer| format!("{}@{}", it.record.name, it.node_name);
        let containers: BTreeSet<String> = found.iter().map(named).collect();
        match found.first() {
            None => Err(SourceError::Unknown(format!("{text}{}", self.hidden()))),
            Some(_) if containers.len() > 1 => Err(SourceError::Ambiguous(list(containers))),
            Some(first)
                if wanted.address.is_none() && first.record.name.as_str() != wanted.name =>
            {
                Ok(found)
            }
            Some(first) => {
                let is_same = |it: &&KnownContainer| {
                    (it.node, &it.record.name) == (first.node, &first.record.name)
                        && it.is_host() == first.is_host()
                };
                Ok(self.containers.iter().filter(is_same).collect())
            }
        }
    }

    /// Plans the connections to `all` containers of the destination. Returns `None` if the network of the source does not have it.
    fn plan_from<'a>(
        &'a self,
        source: &'a KnownContainer,
        wanted: &ContainerName<'_>,
        service: Option<&ServiceRecord>,
        all: Vec<&'a KnownContainer>,
        port: Option<Port>,
    ) -> Option<Result<Vec<TracePlan<'a>>, Trace>> {
        let network = self.network(source.record.network)?;
        let ready = all.iter().copied().filter(|it| it.is_ready());
        let ready: Vec<_> = ready.collect();
        let name = &network.name;
        let (meaning, target_port, backends) = match service {
            Some(service) => {
                let meaning = format!("service {} of network {name}", service.name);
                match check_service(service, &all, port) {
                    Ok((port, backends)) => (meaning, port, Some(backends)),
                    Err(failure) => {
                        let steps = vec![TraceStage::Name.passed(meaning), failure];
                        return Some(Err(Trace { steps }));
                    }
                }
            }
            None if all.is_empty() => return None,
            None => {
                let named = list(all.iter().map(|it| it.describe()));
                (format!("{named} in network {name}"), port, None)
            }
        };
        let addresses = match service {
            Some(service) => service.addresses.clone(),
            None => all.iter().flat_map(|it| it.addresses()).collect(),
        };
        let family = wanted.address.or_else(|| addresses.first().copied());
        let of_family = |all: &mut dyn Iterator<Item = IpAddr>| {
            all.filter(|it| Some(Family::of(*it)) == family.map(Family::of))
                .last()
        };
        let probe = ProbeQuery {
            name: (wanted.address.is_none() && wanted.node.is_none())
                .then(|| wanted.query.to_owned())
                .filter(|name| all.iter().all(|it| it.record.id.to_string() != *name)),
            service: service
                .and_then(|it| Some((of_family(&mut it.addresses.iter().copied())?, port))),
        };
        let query = |own: &KnownContainer, peer: &KnownContainer, probe| {
            Some(EndQuery {
                own: own.record.clone(),
                own_address: of_family(&mut own.addresses())?,
                peer: peer.record.clone(),
                peer_address: of_family(&mut peer.addresses())?,
                peer_node: peer.node,
                port: target_port,
                probe,
            })
        };
        let targets = if ready.is_empty() { &all } else { &ready };
        let plans = targets.iter().take(TARGETS_MAX).filter_map(|target| {
            Some(TracePlan {
                network,
                source,
                target,
                outgoing: query(source, target, Some(probe.clone()))?,
                incoming: query(target, source, None)?,
                meaning: meaning.clone(),
                addresses: addresses.clone(),
                backends: backends.clone(),
            })
        });
        let plans: Vec<_> = plans.collect();
        if plans.is_empty() {
            let failure = "the two containers have no addresses of the same family";
            let steps = vec![
                TraceStage::Name.passed(meaning),
                TraceStage::Address.failed(failure),
            ];
            return Some(Err(Trace { steps }));
        }
        Some(Ok(plans))
    }

    fn not_found(
        &self,
        index: &EndpointNameIndex,
        sources: &[&KnownContainer],
        wanted: &ContainerName<'_>,
    ) -> Trace {
        let mut elsewhere = Vec::new();
        for wanted in wanted.readings() {
            let containers = self.matching(index, &wanted, |_| true).into_iter();
            elsewhere.extend(containers.map(|container| container.record.network));
            elsewhere.extend(self.services(&wanted).map(|service| service.network));
        }
        let names = |ids: &mut dyn Iterator<Item = NetworkId>| -> BTreeSet<&Name> {
            ids.filter_map(|id| Some(&self.network(id)?.name)).collect()
        };
        let theirs = names(&mut elsewhere.into_iter());
        let own = list(names(&mut sources.iter().map(|it| it.record.network)));
        let (name, source) = (wanted.name, sources.first());
        let failure = match theirs.first().zip(source) {
            Some((network, source)) => TraceStage::Name
                .failed(format!(
                    "the containers are in different networks: {name} is in {}, and {} in {own}; with Docker, `docker network connect {network} {}` on its host connects it",
                    list(&theirs),
                    source.describe(),
                    source.record.name
                )),
            None => TraceStage::Name.failed(format!(
                "no running container and no service has the name or address {name}{}",
                self.hidden()
            )),
        };
        Trace {
            steps: vec![failure],
        }
    }

    fn hidden(&self) -> String {
        match self.down.is_empty() {
            true => String::new(),
            false => format!(
                ", unless it is on a node that is down: {}",
                list(&self.down)
            ),
        }
    }

    fn network(&self, id: NetworkId) -> Option<&NetworkRecord> {
        self.networks.iter().find(|it| it.id == id)
    }

    /// Returns the endpoints with a name, an id or an address, in the networks that `is_visible` accepts.
    fn matching(
        &self,
        index: &EndpointNameIndex,
        wanted: &ContainerName<'_>,
        is_visible: impl Fn(NetworkId) -> bool,
    ) -> Vec<&KnownContainer> {
        let mut found = index.with_name(wanted.name, ALL_NETWORKS, &is_visible);
        for (dot, _) in wanted.name.match_indices('.') {
            let suffix = &wanted.name[dot + 1..];
            let is_selected = |network| is_visible(network) && self.has_name(network, suffix);
            found.extend(index.with_name(&wanted.name[..dot], ALL_NETWORKS, is_selected));
        }
        found.extend(wanted.name.parse().ok().and_then(|id| index.get(id)));
        if let Some(address) = wanted.address {
            found.extend(index.with_address(address));
        }
        if let Some(node_name) = wanted.node {
            let on_node = self
                .containers
                .iter()
                .filter(|known| known.node_name.as_str() == node_name);
            let nodes: BTreeSet<NodeId> = on_node.map(|known| known.node).collect();
            found.retain(|endpoint| endpoint.node.is_some_and(|node| nodes.contains(&node)));
        }
        let has_service = self
            .services(wanted)
            .any(|service| is_visible(service.network));
        remove_hidden_hosts(&mut found, has_service);
        self.known(&found)
    }

    /// Returns the containers of the directory that are among these endpoints.
    fn known(&self, endpoints: &[IndexedEndpoint<'_>]) -> Vec<&KnownContainer> {
        let ids: BTreeSet<EndpointId> = endpoints
            .iter()
            .map(|endpoint| endpoint.record.id)
            .collect();
        let containers = self.containers.iter();
        containers
            .filter(|known| ids.contains(&known.record.id))
            .collect()
    }

    fn has_name(&self, network: NetworkId, name: &str) -> bool {
        let record = self.network(network);
        record.is_some_and(|record| record.name.as_str().eq_ignore_ascii_case(name))
    }

    fn services<'a>(
        &'a self,
        wanted: &ContainerName<'_>,
    ) -> impl Iterator<Item = &'a ServiceRecord> {
        self.services.iter().filter(move |it| {
            let is_named = it.addresses.iter().any(|own| Some(*own) == wanted.address)
                || self.is_named(wanted, it.name.as_str(), it.network);
            is_named && wanted.node.is_none()
        })
    }

    fn is_named(&self, wanted: &ContainerName<'_>, name: &str, network: NetworkId) -> bool {
        let Some((start, rest)) = wanted.name.split_at_checked(name.len()) else {
            return false;
        };
        let is_network = |suffix: &str| self.has_name(network, suffix);
        start.eq_ignore_ascii_case(name)
            && (rest.is_empty() || rest.strip_prefix('.').is_some_and(is_network))
    }
}

/// Returns the port of the backends and their state, or the failure.
fn check_service(
    service: &ServiceRecord,
    backends: &[&KnownContainer],
    port: Option<Port>,
) -> Result<(Option<Port>, String), TraceStep> {
    let (name, ports) = (&service.name, &service.spec.ports);
    let mapping = ports.iter().find(|it| Some(it.port) == port);
    if let Some(port) = port.filter(|_| mapping.is_none() && !ports.is_empty()) {
        let ports = list(ports.iter().map(|it| it.port));
        let text = format!("service {name} does not have port {port}, only {ports}");
        return Err(TraceStage::Service.failed(text));
    }
    let unready: Vec<_> = backends.iter().filter(|it| !it.is_ready()).collect();
    let states = list(unready.iter().map(|it| match it.readiness.is_unhealthy {
        true => format!("{} is unhealthy", it.describe()),
        false => format!("{} is drained", it.describe()),
    }));
    let (ready, all) = (backends.len() - unready.len(), backends.len());
    if ready > 0 {
        let target = mapping.map(|it| Port {
            number: it.target,
            ..it.port
        });
        let separator = if unready.is_empty() { "" } else { "; " };
        let text = format!("{ready} of {all} backends are ready{separator}{states}");
        return Ok((target.or(port), text));
    }
    let Some(first) = unready.first() else {
        let needed = if service.spec.from_labels {
            "its labels"
        } else {
            "that name or alias"
        };
        let text = format!("service {name} has no backend: start a container with {needed}");
        return Err(TraceStage::Service.failed(text));
    };
    let text = format!("service {name} has no ready backend: {states}");
    let container = &first.record.name;
    Err(match first.readiness.is_unhealthy {
        true => TraceStage::Service.failed(format!(
            "{text}; on its node, `docker inspect {container}` or the same with `podman` shows the output of its health check"
        )),
        false => (TraceStage::Service.failed(text))
            .fixed_by(format!("weft endpoint drain {container} --undo")),
    })
}

impl KnownContainer {
    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.record.addresses().map(|it| it.0.addr())
    }

    pub(super) fn is_host(&self) -> bool {
        is_host(self.node, self.record.id)
    }

    fn is_ready(&self) -> bool {
        self.readiness == ReadinessRecord::default()
    }

    pub(super) fn describe(&self) -> String {
        format!("{} on {}", self.record.name, self.node_name)
    }
}

impl<'a> ContainerName<'a> {
    fn read(text: &'a str) -> Self {
        let (name, node) = match text.split_once('@') {
            Some((name, node)) => (name, Some(node)),
            None => (text, None),
        };
        Self {
            query: name,
            name,
            wants_all: false,
            node,
            address: name.parse().ok(),
        }
    }

    fn readings(self) -> impl Iterator<Item = Self> {
        let query = self.query.strip_suffix('.').unwrap_or(self.query);
        let of_dns = readings(query).map(move |reading| Self {
            query,
            name: reading.name,
            wants_all: reading.wants_all,
            ..self
        });
        // The name of a container may end with a dot.
        let with_dot = (query != self.query).then_some(self);
        with_dot.into_iter().chain(of_dns)
    }
}
