//! Probes from end to end within networks: interfaces, names, connections between containers, services, and the way from a published
//! port to its backends. A node probes a random sample if it has more pairs than its budget.

mod failures;
mod unprobed;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
};

use futures_util::future::join_all;
use rand::{RngExt, seq::SliceRandom};
use weft_cluster::{
    Context, ControllerError,
    calls::AskError,
    context::{OVERLAY, local_store::LocalStore},
    endpoints::properties::record,
};
use weft_core::{
    diagnosis::{Check, Diagnosis, failures::sample_pairs},
    model::{EndpointId, EndpointRecord, NetworkRecord, NodeId, PortProtocol},
    policy::PolicySnapshot,
    services::{hosts::is_host, names::DOMAIN},
    tables::{ENDPOINTS, HOSTS},
};
use weft_dns::SandboxDns;
use weft_transport::{Handle, clock::entropy};

use self::unprobed::Unprobed;
use super::{
    DiagnosisInputs, backends,
    calls::{AskedMembers, BRIEF_ANSWER_WITHIN, DiagnosisClient, DiagnosisQuery},
    host::tcp,
    observation::PacketObserver,
    probe::{OUTSIDE_V4, Probe, ProbeKind, ProbeServer, ProbeSource},
    sandboxes::{NoSandbox, OwnSandbox, ProbeSandboxes, ProbeTarget, SERVED_FOR, ServerAnswer},
};
use crate::{Policies, Service, Services, dataplane::DataplaneSlot};

/// For each pair of the budget, the number of own containers with a checked interface and name.
const CONTAINERS_PER_PAIR: usize = 4;
/// Numbers of the ports of a container or a service that are probed, and of the backends and the clients of a service.
const PORTS_MAX: usize = 4;
const BACKENDS_MAX: usize = 4;
const CLIENTS_MAX: usize = 4;

/// The first attempts of all probes.
#[derive(Default)]
pub(super) struct FirstAttempts {
    passed: Vec<Probe>,
    failed: Vec<(Probe, io::Error)>,
    /// The members that could not be asked.
    pub(super) unreachable: BTreeSet<NodeId>,
    /// Notes, and the checks that could not run.
    pub(super) diagnosis: Diagnosis,
    /// Whether a limit has left out connections.
    is_sample: bool,
}

/// The clients of one container.
struct ProbedContainer {
    record: EndpointRecord,
    node: NodeId,
    clients: Vec<Arc<OwnSandbox>>,
    /// The ports to which published ports lead.
    published: BTreeSet<u16>,
    /// The ports to which its services lead.
    of_services: BTreeSet<u16>,
}

/// Probes the connections within networks.
pub(crate) struct ConnectionChecks {
    context: Context,
    dataplane: DataplaneSlot,
    handle: Handle,
    store: LocalStore,
    services: Services,
    policies: Arc<Policies>,
    sandbox_dns: SandboxDns,
    client: Arc<DiagnosisClient>,
    sandboxes: Arc<ProbeSandboxes>,
    observer: Arc<PacketObserver>,
}

impl ConnectionChecks {
    pub(super) fn new(
        inputs: &DiagnosisInputs<'_>,
        client: &Arc<DiagnosisClient>,
        sandboxes: &Arc<ProbeSandboxes>,
        observer: &Arc<PacketObserver>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.cluster.context.clone(),
            dataplane: inputs.dataplane.clone(),
            handle: inputs.cluster.parts.handle.clone(),
            store: LocalStore::new(&inputs.cluster.parts.store),
            services: inputs.services.clone(),
            policies: inputs.policies.clone(),
            sandbox_dns: inputs.sandbox_dns.clone(),
            client: client.clone(),
            sandboxes: sandboxes.clone(),
            observer: observer.clone(),
        })
    }

    /// Sends the probes for at most `pairs` pairs of containers, and as many for services.
    pub(super) async fn probe_connections(
        &self,
        members: &AskedMembers,
        pairs: usize,
    ) -> Result<FirstAttempts, ControllerError> {
        let mut all = FirstAttempts::default();
        if pairs == 0 || self.dataplane.get().is_none() {
            return Ok(all);
        }
        let own = self.store.access(|store| store.endpoints()).await?;
        let mut networks = self.context.network_list().await?;
        networks.retain(|network| {
            network.driver.as_str() == OVERLAY
                && own
                    .iter()
                    .any(|own| own.joined && own.record.network == network.id)
        });
        networks.shuffle(&mut entropy());
        all.is_sample = networks.len() > pairs;
        networks.truncate(pairs);
        let share = pairs.div_ceil(networks.len().max(1));
        let of_networks = networks
            .into_iter()
            .map(|network| self.probe_network(members, Arc::new(network), share));
        for attempts in join_all(of_networks).await {
            all.append(attempts?);
        }
        if all.is_sample {
            let reason =
                "some connections: the probes are a sample; `weft trace` checks a particular one";
            all.diagnosis.skip(Check::Dataplane, reason);
        }
        Ok(all)
    }

    async fn probe_network(
        &self,
        members: &AskedMembers,
        network: Arc<NetworkRecord>,
        pairs: usize,
    ) -> Result<FirstAttempts, ControllerError> {
        let mut unprobed = Unprobed::default();
        let sources = self.open_sources(&network, pairs, &mut unprobed).await?;
        let mut services = self.services.list(Some(network.name.as_str())).await?;
        for service in &services {
            unprobed.add_service(service);
        }
        services.shuffle(&mut entropy());
        let services_max = pairs.div_ceil(CLIENTS_MAX);
        let has_all_services = services.len() <= services_max
            && services.iter().all(|service| {
                sources.len() <= CLIENTS_MAX
                    && service.spec.ports.len() <= PORTS_MAX
                    && service.ready_backends().count() <= BACKENDS_MAX.min(pairs)
            });
        services.truncate(services_max);
        let (containers, has_all_pairs) = self
            .choose_containers(&network, &sources, &services, pairs)
            .await?;
        let policy = self.policies.snapshot(&network).await?;
        let mut by_node = BTreeMap::<NodeId, Vec<&ProbedContainer>>::new();
        for container in containers.values() {
            by_node.entry(container.node).or_default().push(container);
        }

        let local = sources
            .iter()
            .flat_map(|source| self.local_probes(&network, source));
        let of_nodes = by_node.iter().map(|(node, containers)| {
            self.probe_node(members, &network, &policy, *node, containers)
        });
        let (mut all, of_nodes) =
            tokio::join!(FirstAttempts::of(local.collect()), join_all(of_nodes));
        let mut targets = BTreeMap::new();
        for (attempts, answered) in of_nodes {
            all.append(attempts);
            targets.extend(answered.into_iter().map(|target| (target.endpoint, target)));
        }
        let checked = services
            .iter()
            .map(|service| backends::check(service, &targets, &sources, &policy));
        all.diagnosis
            .findings
            .extend(join_all(checked).await.into_iter().flatten());
        if sources.iter().any(|source| source.path.is_none())
            && let Some(mtu) = self.services.check_host_mtu(&network).await
        {
            let text = format!(
                "the host's interface in network {} has MTU {mtu}, unlike the network; the daemon restores it",
                network.name
            );
            all.diagnosis.findings.push(Check::Mtu.warning(text));
        }
        let mut to_services = Vec::new();
        for service in &services {
            // The balancer would also pass a probe to a backend that must not get any.
            let is_excluded = |id| containers.contains_key(id) && !targets.contains_key(id);
            if service
                .ready_backends()
                .any(|backend| is_excluded(&backend.id))
            {
                unprobed.add_service_address(&service.name);
                continue;
            }
            let kinds = service_probes(service, &targets);
            for source in sources.iter().take(CLIENTS_MAX) {
                let is_possible = |kind: &&ProbeKind| {
                    let ProbeKind::Service {
                        to, target_port, ..
                    } = kind
                    else {
                        return false;
                    };
                    let port = Some(tcp(*target_port));
                    let mut backends = service.ready_backends();
                    source.has_family_of(to.ip())
                        && backends.all(|backend| policy.permits(source.endpoint, backend.id, port))
                };
                to_services.extend(
                    kinds
                        .iter()
                        .filter(is_possible)
                        .map(|kind| source.probe(&network, kind.clone())),
                );
            }
        }
        all.append(FirstAttempts::of(to_services).await);
        unprobed.report(&network.name, &mut all.diagnosis);
        let has_all_ports = targets.values().all(|target| {
            let mut addresses = target.addresses.iter();
            addresses
                .all(|address| BTreeSet::from_iter(target.ports_at(*address)).len() <= PORTS_MAX)
        });
        all.is_sample = !(has_all_pairs && has_all_services && has_all_ports);
        Ok(all)
    }

    /// Opens a sample of the own endpoints.
    async fn open_sources(
        &self,
        network: &NetworkRecord,
        pairs: usize,
        unprobed: &mut Unprobed,
    ) -> Result<Vec<Arc<OwnSandbox>>, ControllerError> {
        let mut own = self.store.own_endpoints(network.id).await?;
        for host in own.iter().filter_map(|stored| record(stored, HOSTS)) {
            unprobed.add_host_ports(&host.allowed);
        }
        own.shuffle(&mut entropy());
        let mut sources = Vec::new();
        for stored in own.iter().take(pairs * CONTAINERS_PER_PAIR) {
            match self
                .sandboxes
                .try_sandbox(network, stored.record.id)
                .await?
            {
                Ok(sandbox) => {
                    if sandbox.path.is_some() {
                        unprobed.add_ports_of(&sandbox, &self.sandboxes).await;
                    }
                    sources.push(Arc::new(sandbox));
                }
                Err(NoSandbox::NotPlaced) => {}
                Err(reason) => unprobed.add_endpoint(&stored.record.name, reason.to_string()),
            }
        }
        Ok(sources)
    }

    /// Returns a sample of the containers of a network, with some backends of each of these services, and whether it has all pairs.
    async fn choose_containers(
        &self,
        network: &NetworkRecord,
        sources: &[Arc<OwnSandbox>],
        services: &[Service],
        pairs: usize,
    ) -> Result<(BTreeMap<EndpointId, ProbedContainer>, bool), ControllerError> {
        let mut rows = self.handle.rows(ENDPOINTS.of(network.id)).await?;
        rows.retain(|row| !is_host(row.owner, row.record.id));
        let mut chosen = BTreeMap::new();
        let unprobed = |index: usize| ProbedContainer {
            record: rows[index].record.clone(),
            node: rows[index].owner,
            clients: Vec::new(),
            published: BTreeSet::new(),
            of_services: BTreeSet::new(),
        };
        for (source, target) in sample_pairs(sources.len(), rows.len(), pairs, entropy().random()) {
            if sources[source].endpoint != rows[target].record.id {
                let container = chosen
                    .entry(rows[target].record.id)
                    .or_insert_with(|| unprobed(target));
                container.clients.push(sources[source].clone());
            }
        }
        for service in services {
            let published = service
                .spec
                .publish
                .iter()
                .filter(|mapping| mapping.port.protocol == PortProtocol::Tcp);
            let mut ready: Vec<_> = service.ready_backends().collect();
            ready.shuffle(&mut entropy());
            for backend in ready.iter().take(BACKENDS_MAX.min(pairs)) {
                if let Some(index) = rows.iter().position(|row| row.record.id == backend.id) {
                    let container = chosen.entry(backend.id).or_insert_with(|| unprobed(index));
                    let listed = service.spec.ports.iter().chain(&service.spec.publish);
                    container
                        .of_services
                        .extend(listed.map(|mapping| mapping.target));
                    if self.services.serves_ports(network.id) {
                        container
                            .published
                            .extend(published.clone().map(|mapping| mapping.target));
                    }
                }
            }
        }
        Ok((chosen, sources.len() * rows.len() <= pairs))
    }

    fn local_probes(&self, network: &Arc<NetworkRecord>, source: &Arc<OwnSandbox>) -> Vec<Probe> {
        let addresses = &source.expected.addresses;
        // Without IPv4, no rule leads an address outside of the network to the DNS process.
        let gateways = network
            .subnets
            .iter()
            .filter(|subnet| addresses.iter().any(|own| subnet.prefix.0.contains(own)));
        let reachable = if addresses.iter().any(IpAddr::is_ipv4) {
            Some(OUTSIDE_V4.into())
        } else {
            gateways.map(|subnet| subnet.gateway).next()
        };
        let server =
            reachable.and_then(|address| self.sandbox_dns.server(source.endpoint, address));
        let name = format!("{}.{}{DOMAIN}", source.expected.endpoint, network.name);
        let is_valid = name
            .split('.')
            .all(|label| !label.is_empty() && !label.starts_with('-'));
        let query = server
            .filter(|_| is_valid)
            .map(|server| ProbeKind::Name { server, name });
        let kinds = [ProbeKind::Interface].into_iter().chain(query);
        kinds.map(|kind| source.probe(network, kind)).collect()
    }

    /// Probes containers of one node. Also returns those that answer probes.
    async fn probe_node(
        &self,
        members: &AskedMembers,
        network: &Arc<NetworkRecord>,
        policy: &PolicySnapshot,
        node: NodeId,
        containers: &[&ProbedContainer],
    ) -> (FirstAttempts, Vec<ProbeTarget>) {
        let endpoints = containers
            .iter()
            .map(|container| container.record.id)
            .collect();
        let (targets, unprobed) = match self
            .request_servers(members, network, node, endpoints)
            .await
        {
            Ok(answered) => answered,
            Err(error) => return (FirstAttempts::unasked(members, node, &error), Vec::new()),
        };
        let has_published = containers
            .iter()
            .any(|container| !container.published.is_empty());
        let mut ports = None;
        if has_published {
            ports = self
                .sandboxes
                .open_network(network.id)
                .await
                .map(|(_, inspector)| ProbeSource::Ports(Arc::new(inspector)));
        }
        let mut probes = Vec::new();
        for target in &targets {
            let container = containers
                .iter()
                .find(|container| container.record.id == target.endpoint);
            probes.extend(
                container.into_iter().flat_map(|container| {
                    container.probes(network, policy, target, ports.as_ref())
                }),
            );
        }
        let mut attempts = FirstAttempts::of(probes).await;
        unprobed.report(&network.name, &mut attempts.diagnosis);
        (attempts, targets)
    }

    async fn request_servers(
        &self,
        members: &AskedMembers,
        network: &NetworkRecord,
        node: NodeId,
        endpoints: Vec<EndpointId>,
    ) -> Result<(Vec<ProbeTarget>, Unprobed), AskError> {
        const { assert!(BRIEF_ANSWER_WITHIN.as_secs() * 2 <= SERVED_FOR.as_secs()) };
        let query = DiagnosisQuery::Serve {
            network: network.id,
            endpoints,
            with_failures: true,
        };
        let member = members.get(&node).ok_or(AskError::Down)?;
        let answers =
            self.client
                .ask_within::<Vec<ServerAnswer>>(member, &query, BRIEF_ANSWER_WITHIN);
        let (mut targets, mut unprobed) = (Vec::new(), Unprobed::default());
        for answer in answers.await? {
            match answer {
                ServerAnswer::Target(target) => targets.push(target),
                ServerAnswer::Failed { name, reason } => unprobed.add_endpoint(&name, reason),
            }
        }
        Ok((targets, unprobed))
    }
}

impl FirstAttempts {
    /// Leaves out the failed probes that may have passed a faulty tunnel to one of these nodes.
    pub(super) fn forget_paths_to(&mut self, nodes: &BTreeSet<NodeId>) {
        self.failed.retain(|(probe, _)| match &probe.kind {
            ProbeKind::Connection { node, .. } => !nodes.contains(node),
            ProbeKind::Service { .. } => nodes.is_empty(),
            ProbeKind::Interface | ProbeKind::Name { .. } => true,
        });
    }

    async fn of(probes: Vec<Probe>) -> Self {
        let results = join_all(probes.iter().map(Probe::attempt)).await;
        let mut attempts = Self::default();
        for (probe, result) in probes.into_iter().zip(results) {
            match result {
                Ok(()) => attempts.passed.push(probe),
                Err(error) => attempts.failed.push((probe, error)),
            }
        }
        attempts
    }

    /// Returns the result for a member that has not started its servers.
    fn unasked(members: &AskedMembers, node: NodeId, error: &AskError) -> Self {
        let mut attempts = Self::default();
        if let Some(member) = members.get(&node) {
            let reason = format!(
                "no connection to the containers of {} was probed: {}",
                member.name,
                member.explain(error)
            );
            attempts.diagnosis.skip(Check::Dataplane, reason);
        }
        attempts
            .unreachable
            .extend(error.is_of_network().then_some(node));
        attempts
    }

    fn append(&mut self, other: Self) {
        self.is_sample |= other.is_sample;
        self.passed.extend(other.passed);
        self.failed.extend(other.failed);
        self.unreachable.extend(other.unreachable);
        self.diagnosis.findings.extend(other.diagnosis.findings);
        self.diagnosis.skipped.extend(other.diagnosis.skipped);
    }
}

impl ProbedContainer {
    /// `ports` is the source of the connections of published ports.
    fn probes(
        &self,
        network: &Arc<NetworkRecord>,
        policy: &PolicySnapshot,
        target: &ProbeTarget,
        ports: Option<&ProbeSource>,
    ) -> Vec<Probe> {
        let mut probes = Vec::new();
        let published = self.record.addresses().map(|prefix| prefix.0.addr());
        for address in published.filter(|address| target.addresses.contains(address)) {
            let redirected = target
                .ports_at(address)
                .filter(|_| target.closed_port.is_some());
            let redirected: BTreeSet<u16> = redirected.collect();
            let mut sample: Vec<u16> = redirected.iter().copied().collect();
            sample.shuffle(&mut entropy());
            sample.sort_by_key(|port| !self.of_services.contains(port));
            sample.truncate(PORTS_MAX);
            let closed_port = target.closed_port;
            let server = match closed_port.filter(|_| !sample.is_empty()) {
                Some(closed_port) => ProbeServer::Redirected { closed_port },
                None => {
                    sample.push(target.own_port);
                    ProbeServer::OwnPort { closed_port }
                }
            };
            let mut add = |source: ProbeSource, port, server| {
                let target = Box::new(self.record.clone());
                let kind = ProbeKind::Connection {
                    target,
                    node: self.node,
                    to: (address, port).into(),
                    server,
                };
                probes.push(Probe {
                    network: network.clone(),
                    source,
                    kind,
                });
            };
            for client in self
                .clients
                .iter()
                .filter(|client| client.has_family_of(address))
            {
                let source = || ProbeSource::Container(client.clone());
                let permits = |port| policy.permits(client.endpoint, self.record.id, port);
                if permits(None) {
                    for port in &sample {
                        add(source(), *port, server);
                    }
                    continue;
                }
                let permitted = target
                    .ports_at(address)
                    .filter(|port| permits(Some(tcp(*port))));
                for port in permitted.take(PORTS_MAX) {
                    add(source(), port, ProbeServer::Unopened);
                }
            }
            for (port, source) in self
                .published
                .intersection(&redirected)
                .take(PORTS_MAX)
                .zip(ports.into_iter().cycle())
            {
                add(source.clone(), *port, server);
            }
        }
        probes
    }
}

impl OwnSandbox {
    pub(super) fn has_family_of(&self, other: IpAddr) -> bool {
        let mut addresses = self.expected.addresses.iter();
        addresses.any(|own| own.is_ipv4() == other.is_ipv4())
    }

    fn probe(self: &Arc<Self>, network: &Arc<NetworkRecord>, kind: ProbeKind) -> Probe {
        Probe {
            network: network.clone(),
            source: ProbeSource::Container(self.clone()),
            kind,
        }
    }
}

/// Returns the probes for the TCP ports of a service on which its probed backends listen.
fn service_probes(
    service: &Service,
    targets: &BTreeMap<EndpointId, ProbeTarget>,
) -> Vec<ProbeKind> {
    let Service { name, spec, .. } = service;
    let backends = service
        .ready_backends()
        .filter_map(|backend| Some((backend, targets.get(&backend.id)?)));
    let backends: Vec<_> = backends.collect();
    let mut kinds = Vec::new();
    for address in &service.addresses {
        let listening = backends.iter().filter_map(|(backend, target)| {
            let own = backend
                .addresses
                .iter()
                .find(|own| own.is_ipv4() == address.is_ipv4())?;
            Some(target.ports_at(*own).collect::<BTreeSet<u16>>())
        });
        let common = listening
            .reduce(|one, other| &one & &other)
            .unwrap_or_default();
        let listed = spec.ports.iter().filter(|mapping| {
            mapping.port.protocol == PortProtocol::Tcp && common.contains(&mapping.target)
        });
        let all = common
            .iter()
            .filter(|_| spec.ports.is_empty())
            .map(|port| (*port, *port));
        let ports = listed
            .map(|mapping| (mapping.port.number, mapping.target))
            .chain(all);
        kinds.extend(
            ports
                .filter(|(port, _)| ProbeTarget::can_probe(*port))
                .take(PORTS_MAX)
                .map(|(port, target_port)| ProbeKind::Service {
                    name: name.clone(),
                    to: (*address, port).into(),
                    target_port,
                }),
        );
    }
    kinds
}
