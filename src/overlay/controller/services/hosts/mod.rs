//! This host in networks: as a member, because a user has joined it or an option selects it, and with their published ports.
//!
//! One function compares the endpoints, rules, sockets and name servers of the host with these reasons. It runs after their changes, and
//! periodically only while the host has one.

mod endpoints;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{Mutex, Notify},
    time::{Instant, sleep},
};
use weft_cluster::{
    Context, ControllerError, Endpoints, MemberDirectory, ServiceError,
    calls::requests::{NotInEffect, PortAnswer, PortQuery},
    context::{faults::FaultReporter, local_store::LocalStore},
    endpoints::properties::record,
};
use weft_core::{
    diagnosis::{
        fault::{FaultCode, FaultSubject, NodeFault},
        list,
    },
    model::{HostRecord, Name, NetworkId, NetworkRecord, NodeId, Port, ServiceRecord},
    overlay::{ComparedItem, StateItemKind},
    services::{
        hosts::{self, HOSTS_OPTION},
        ports::PortPolicy,
    },
    tables::{HOSTS, LABELS, NETWORKS, SERVICES},
};
use weft_dataplane::{DataplaneError, HostLink, HostRules, host_routes};
use weft_dns::{GatewayDns, resolved};
use weft_driver::DriverError;
use weft_store::StoredEndpoint;
use weft_transport::{RowEvent, Stopped};

use self::endpoints::{HostEndpoints, gateways, host_namespace, is_connected};
use super::{
    JoinHost, JoinedHost, KernelAccess, ServiceKey,
    balancers::Balancers,
    check_driver,
    define::retry_hint,
    published::{
        PREPARED_WITHIN, PublishedPorts,
        guard::{PortGuard, PortRefusal},
    },
};
use crate::{
    reconciler::entries::until_synced,
    sandboxes::host_guard::{HostGuard, kernel_error},
};

/// How long the connections of the published ports of release 0.3.0 continue after an upgrade.
const HANDOVER_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Interval at which an upgraded node checks whether the process serves them.
const SERVED_CHECK_EVERY: Duration = Duration::from_millis(10);
/// Interval of comparisons, because other programs delete routes and the settings of the resolver.
const COMPARE_EVERY: Duration = Duration::from_secs(30);
/// The same after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// The memberships of this host.
pub(crate) struct Hosts {
    context: Context,
    store: LocalStore,
    members: MemberDirectory,
    endpoints: HostEndpoints,
    guard: HostGuard,
    kernel: KernelAccess,
    balancers: Arc<Balancers>,
    pub(crate) ports: Arc<PublishedPorts>,
    /// Whether the last comparison has found a port that this node should publish.
    has_ports: AtomicBool,
    policy: OnceLock<PortPolicy>,
    state: Mutex<HostState>,
    /// Notified after each comparison, which may have started the use.
    compared: Notify,
    /// The faults that the last complete comparison has found.
    faults: Arc<FaultReporter>,
    /// The fault of a comparison that did not complete.
    incomplete: Arc<FaultReporter>,
}

struct HostState {
    port_guard: PortGuard,
    handover: Handover,
    /// `None` while the host is in no network.
    dns: Option<GatewayDns>,
}

/// The replacement of the rules with which release 0.3.0 has served published ports.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Handover {
    Unknown,
    /// Some of its connections are open.
    Until(Instant),
    Done,
}

impl Handover {
    fn begin(now: Instant) -> Self {
        Self::Until(now + HANDOVER_MAX)
    }

    fn keeps_connections(self, now: Instant) -> bool {
        matches!(self, Self::Until(end) if now < end)
    }
}

/// The result of a comparison.
#[derive(Default)]
pub(super) struct HostReport {
    /// Why the host is not in a network, or has no rules for it.
    networks: BTreeMap<NetworkId, ControllerError>,
    /// Why a port of a service is not open.
    ports: BTreeMap<ServiceKey, PortRefusal>,
    /// The networks with names in systemd-resolved.
    resolved: BTreeSet<NetworkId>,
    warnings: Vec<String>,
}

impl HostReport {
    pub(super) fn of_network(&self, network: NetworkId) -> Option<String> {
        self.networks.get(&network).map(ToString::to_string)
    }

    pub(super) fn of_service(&self, key: &(NetworkId, Name)) -> Option<String> {
        self.ports.get(key).map(ToString::to_string)
    }
}

impl Hosts {
    pub(super) fn new(
        context: &Context,
        store: &LocalStore,
        members: &MemberDirectory,
        endpoints: &Endpoints,
        guard: &HostGuard,
        kernel: &KernelAccess,
        balancers: &Arc<Balancers>,
    ) -> Self {
        let ports = PublishedPorts::new(
            kernel,
            balancers.port_targets(),
            context.faults().reporter(),
        );
        Self {
            context: context.clone(),
            store: store.clone(),
            members: members.clone(),
            endpoints: HostEndpoints::new(context, store, endpoints, guard, &kernel.dataplane),
            balancers: balancers.clone(),
            ports: Arc::new(ports),
            has_ports: AtomicBool::new(false),
            guard: guard.clone(),
            kernel: kernel.clone(),
            policy: OnceLock::new(),
            state: Mutex::new(HostState {
                port_guard: PortGuard::new(store),
                handover: Handover::Unknown,
                dns: None,
            }),
            compared: Notify::new(),
            faults: context.faults().reporter(),
            incomplete: context.faults().reporter(),
        }
    }

    pub(super) fn set_port_policy(&self, policy: PortPolicy) {
        self.policy.get_or_init(|| policy);
    }

    fn policy(&self) -> &PortPolicy {
        self.policy.get_or_init(PortPolicy::default)
    }

    /// Checks whether this node can open ports. It stores those that other programs use.
    pub(super) async fn check_ports(
        &self,
        query: &PortQuery,
    ) -> Result<PortAnswer, ControllerError> {
        let policy = self.policy();
        let networks = self.context.network_list().await?;
        let allowed = query.ports.iter().filter(|port| policy.allows(**port));
        let allowed: BTreeSet<Port> = allowed.copied().collect();
        let port_guard = &mut self.state.lock().await.port_guard;
        port_guard.load().await?;
        let mut refusals = Vec::new();
        for &port in &allowed {
            if query.is_command {
                port_guard.release(port);
            }
            if let Err(refusal) = port_guard.check(policy, port, &query.on, &networks) {
                refusals.push(refusal);
            } else if self.kernel.dataplane().is_some()
                && let Err(error) = self.ports.probe(port, &query.on).await
            {
                refusals.push(port_guard.handle_failure(port, error).await);
            }
        }
        port_guard.save().await?;
        Ok(refusals
            .first()
            .map_or(Ok(allowed), |refusal| Err(NotInEffect(refusal.to_string()))))
    }

    /// Returns whether the host has an interface or a port in a network, or should have one.
    fn is_used(&self) -> bool {
        !self.guard.interfaces.borrow().is_empty() || self.has_ports() || self.has_problems()
    }

    /// As [`Self::is_used`], after the end of a running reconciliation, which may still be closing the last port.
    pub(super) async fn is_used_when_idle(&self) -> bool {
        let _idle = self.state.lock().await;
        self.is_used()
    }

    pub(super) fn has_ports(&self) -> bool {
        self.has_ports.load(Relaxed)
    }

    fn has_problems(&self) -> bool {
        self.faults.problem().is_some() || self.incomplete.problem().is_some()
    }

    /// Follows the reasons for a membership until the node stops.
    pub(crate) async fn run(self: Arc<Self>) -> Result<(), Stopped> {
        if self.kernel.dataplane().is_none() {
            return Ok(());
        }
        let handle = &self.kernel.handle;
        until_synced(handle, NetworkId::CLUSTER).await;
        let (mut networks, mut services) =
            (handle.watch_table(NETWORKS), handle.watch_table(SERVICES));
        let mut labels = handle.watch_table(LABELS);
        let mut is_due = true;
        loop {
            if is_due && let Err(error) = self.reconcile().await {
                // As a problem, it also starts the retries on a host that is in no network yet.
                self.incomplete.report([comparison_fault(&error)]);
            }
            let interval = if self.has_problems() {
                RETRY_AFTER
            } else {
                COMPARE_EVERY
            };
            let (mut compare, node) = (std::pin::pin!(sleep(interval)), self.context.node());
            is_due = loop {
                let is_relevant = tokio::select! {
                    event = networks.next() => selects_hosts(event?) || self.is_used(),
                    event = services.next() => self.changes_ports(event?),
                    event = labels.next() => is_about(node, event?),
                    () = self.guard.outdated.notified() => {
                        self.guard.rules.lock().await.invalidate();
                        true
                    }
                    () = &mut compare, if self.is_used() => true,
                    () = self.compared.notified() => break false,
                };
                if is_relevant {
                    break true;
                }
            };
        }
    }

    fn changes_ports(&self, event: RowEvent<(NetworkId, Name), ServiceRecord>) -> bool {
        // Only labels change the ports of an existing service.
        let may_close =
            !matches!(&event, RowEvent::Put { row, .. } if !row.record.spec.from_labels);
        let opens = event
            .into_rows()
            .iter()
            .any(|it| !it.record.spec.publish.is_empty());
        opens || (may_close && self.is_used())
    }

    /// Joins a network for a user. On an error, the host keeps its previous state.
    pub(super) async fn join(
        &self,
        network: &NetworkRecord,
        request: JoinHost,
    ) -> Result<JoinedHost, ControllerError> {
        if self.kernel.dataplane().is_none() {
            return Err(DriverError::Sandbox(DataplaneError::NoLinks).into());
        }
        let mut state = self.state.lock().await;
        let before = self.endpoints.of_member(network.id).await?;
        let before = before.as_ref().and_then(|it| record(it, HOSTS));
        let routes = host_routes().await.map_err(DriverError::from)?;
        let allowed = request.allow.clone();
        let joined = async {
            let endpoint = self
                .endpoints
                .enter(network, &request.addresses, &routes)
                .await?;
            self.endpoints
                .set_record(network.id, Some(HostRecord { allowed }))
                .await?;
            let mut report = self.reconcile_locked(&mut state).await?;
            let failure = report.networks.remove(&network.id);
            failure.map_or(Ok((endpoint, report)), Err)
        };
        let (endpoint, report) = match joined.await {
            Ok(joined) => joined,
            Err(error) => {
                self.endpoints.set_record(network.id, before).await?;
                self.reconcile_locked(&mut state).await?;
                return Err(error);
            }
        };
        Ok(JoinedHost {
            network: network.name.clone(),
            interface: hosts::interface(network),
            addresses: endpoint.record.addresses().map(|it| it.0.addr()).collect(),
            allow: request.allow,
            domain: resolved::domain(&network.name),
            dns_server: gateways(network, &endpoint)
                .next()
                .ok_or(ControllerError::NoAddresses(network.name.clone()))?,
            resolved: report.resolved.contains(&network.id),
        })
    }

    /// Ends what [`Self::join`] has begun. Fails if the host stays for another reason; its ports are then closed.
    pub(super) async fn leave(&self, network: &NetworkRecord) -> Result<(), ControllerError> {
        let mut state = self.state.lock().await;
        let name = &network.name;
        let refused = |text: String| Err(ServiceError::Membership(text).into());
        if self.endpoints.of_member(network.id).await?.is_none() {
            return refused(format!("is not in network {name}"));
        }
        self.endpoints.set_record(network.id, None).await?;
        let mut report = self.reconcile_locked(&mut state).await?;
        if let Some(error) = report.networks.remove(&network.id) {
            return Err(error);
        }
        match self.endpoints.of_member(network.id).await? {
            None => Ok(()),
            Some(_) => refused(format!(
                "stays in network {name}, without open ports, for its option {HOSTS_OPTION}: remove that"
            )),
        }
    }

    /// Returns the MTU of the host's interface if it is not that of the network, and then starts a repair.
    pub(super) async fn check_mtu(&self, network: &NetworkRecord) -> Option<u32> {
        let changed = self.endpoints.changed_mtu(network).await;
        changed.inspect(|_| self.guard.outdated.notify_one())
    }

    /// Compares the host's routes and the number of its rules with the kernel, if it is a member of this network.
    pub(super) async fn compare(&self, network: NetworkId) -> Option<ComparedItem> {
        let stored = self.endpoints.of_member(network).await.ok()??;
        let network = self.context.network_by_id(network).await.ok()?;
        let counted = self.guard.rules.lock().await.count().await;
        let (desired, mut actual) = match counted {
            Ok((desired, actual)) => (format!("{desired} rules"), format!("{actual} rules")),
            Err(error) => ("all rules".to_owned(), error.to_string()),
        };
        match host_routes().await {
            Ok(routes) if is_connected(&network, &stored, &routes) => {}
            Ok(_) => actual = format!("no route through {}", hosts::interface(&network)),
            Err(error) => actual = error.to_string(),
        }
        if let Some(mtu) = self.endpoints.changed_mtu(&network).await {
            actual = format!("{} has MTU {mtu}", hosts::interface(&network));
        }
        if desired != actual {
            self.guard.outdated.notify_one();
        }
        Some(ComparedItem {
            kind: StateItemKind::VtepAllowlist,
            name: "weft-host".to_owned(),
            desired: Some(desired),
            actual: Some(actual),
        })
    }

    /// Makes the host a member of the networks for which it has a reason, and of no others.
    pub(super) async fn reconcile(&self) -> Result<HostReport, ControllerError> {
        match self.kernel.dataplane() {
            Some(_) => Box::pin(self.reconcile_locked(&mut *self.state.lock().await)).await,
            None => Ok(HostReport::default()),
        }
    }

    async fn reconcile_locked(&self, state: &mut HostState) -> Result<HostReport, ControllerError> {
        let handle = &self.kernel.handle;
        let services = handle
            .rows(SERVICES)
            .await?
            .into_iter()
            .map(|row| row.record);
        let mut published = Vec::new();
        let mut excluded = Vec::new();
        for mut service in services {
            let publish = &mut service.spec.publish;
            let others = publish.extract_if(.., |mapping| !self.policy().allows(mapping.port));
            excluded.extend(others.map(|mapping| mapping.port));
            if !publish.is_empty() {
                published.push(service);
            }
        }
        let networks = handle
            .rows(NETWORKS)
            .await?
            .into_iter()
            .map(|row| row.record);
        let networks: Vec<_> = networks.filter(|it| check_driver(it).is_ok()).collect();
        let mut report = HostReport::default();
        if !excluded.is_empty() {
            report.warnings.push(format!(
                "the setting publish-ports keeps published ports closed on this node: {}",
                list(excluded)
            ));
        }
        published.retain(|service| networks.iter().any(|network| network.id == service.network));
        self.has_ports.store(!published.is_empty(), Relaxed);
        // First, because a process keeps the namespace that the removal of the last endpoint deletes.
        self.open_ports(state, published.clone(), &networks, &mut report)
            .await?;
        let members = self
            .follow_reasons(&networks, &published, &mut report)
            .await?;
        let former_ports = self
            .former_ports(&mut state.handover, &members, &published)
            .await;
        self.install_rules(&members, former_ports, &mut report)
            .await?;
        self.serve_names(&mut state.dns, &members, &mut report)
            .await;

        let of_networks = networks.iter().filter_map(|network| {
            let error = report.networks.get(&network.id)?;
            let text = format!(
                "this host is not a working member of network {}: {error}",
                network.name
            );
            Some(FaultCode::HostMembership.problem(FaultSubject::Network(network.id), text))
        });
        let of_ports = report.ports.iter().map(|((id, name), refusal)| {
            let text = format!("service {name} is not published on this node: {refusal}");
            let subject = FaultSubject::Service(*id, name.clone());
            let fault = FaultCode::PortNotPublished.problem(subject, text);
            match networks.iter().find(|network| network.id == *id) {
                Some(network) if refusal.needs_command() => {
                    fault.with_remedy("; ", retry_hint(&network.name, name))
                }
                Some(_) | None => fault,
            }
        });
        let warning = |text| FaultCode::HostMembership.warning(FaultSubject::ThisNode, text);
        let warnings = report.warnings.iter().map(warning);
        self.faults
            .report(of_networks.chain(of_ports).chain(warnings));
        self.incomplete.report([]);
        self.compared.notify_one();
        Ok(report)
    }

    /// Opens those ports of these services that the guard permits, and closes all others.
    async fn open_ports(
        &self,
        state: &mut HostState,
        mut services: Vec<ServiceRecord>,
        networks: &[NetworkRecord],
        report: &mut HostReport,
    ) -> Result<(), ControllerError> {
        let guard = &mut state.port_guard;
        guard.load().await?;
        let mut owners = BTreeMap::new();
        for ServiceRecord {
            network,
            name,
            spec,
            ..
        } in &mut services
        {
            for mapping in std::mem::take(&mut spec.publish) {
                let key = (*network, name.clone());
                match guard.check(self.policy(), mapping.port, &spec.on, networks) {
                    Ok(()) => {
                        spec.publish.insert(mapping);
                        owners.insert(mapping.port, key);
                    }
                    Err(refusal) => drop(report.ports.insert(key, refusal)),
                }
            }
        }
        for (port, error) in self.ports.set(networks, &services).await {
            let refusal = guard.handle_failure(port, error).await;
            report
                .ports
                .extend(owners.remove(&port).map(|key| (key, refusal)));
        }
        if let Err(error) = guard.save().await {
            report.warnings.push(format!(
                "cannot store which ports other programs use, so a restart may take them: {error}"
            ));
        }
        Ok(())
    }

    /// Creates, changes and removes the endpoints of the host. Returns those of members.
    async fn follow_reasons<'a>(
        &self,
        networks: &'a [NetworkRecord],
        published: &[ServiceRecord],
        report: &mut HostReport,
    ) -> Result<Vec<(&'a NetworkRecord, StoredEndpoint)>, ControllerError> {
        let labels = self.members.labels().await?;
        let (mut members, mut routes) = (Vec::new(), None);
        for network in networks {
            let services = published
                .iter()
                .filter(|service| service.network == network.id);
            let has_ports = services.clone().next().is_some();
            let is_selected = hosts::is_selected(&network.options, &labels) == Ok(true);
            if is_selected || self.endpoints.is_joined(network.id, has_ports).await? {
                if routes.is_none() {
                    routes = Some(host_routes().await.map_err(DriverError::from)?);
                }
                let entered =
                    self.endpoints
                        .enter(network, &[], routes.as_deref().unwrap_or_default());
                report
                    .networks
                    .extend(entered.await.err().map(|error| (network.id, error)));
                // An interface that exists keeps its rules.
                let member = self.endpoints.of_member(network.id).await?;
                if let Some(endpoint) = member.clone().filter(|endpoint| endpoint.joined) {
                    members.push((network, endpoint));
                    continue;
                }
                if member.is_some() && !has_ports {
                    continue;
                }
            }
            if !has_ports {
                let removed = self.endpoints.remove(network).await;
                report
                    .networks
                    .extend(removed.err().map(|error| (network.id, error)));
            } else if let Err(error) = self.endpoints.keep_for_ports(network).await {
                for service in services {
                    let refusal = PortRefusal::NoEndpoint(error.to_string());
                    report
                        .ports
                        .insert((network.id, service.name.clone()), refusal);
                }
            }
        }
        Ok(members)
    }

    /// Returns the ports with open connections of release 0.3.0. Its rules serve all clients until the process does.
    async fn former_ports(
        &self,
        handover: &mut Handover,
        members: &[(&NetworkRecord, StoredEndpoint)],
        published: &[ServiceRecord],
    ) -> BTreeMap<NetworkId, BTreeMap<Port, BTreeSet<IpAddr>>> {
        if *handover == Handover::Unknown && HostRules::has_port_rules().await {
            let end = Instant::now() + PREPARED_WITHIN;
            for (network, _) in members {
                while self.ports.is_served(network.id).await == Ok(false) && Instant::now() < end {
                    sleep(SERVED_CHECK_EVERY).await;
                }
            }
            *handover = Handover::begin(Instant::now());
        }
        let mut ports = BTreeMap::new();
        if handover.keeps_connections(Instant::now()) {
            for (network, _) in members {
                if self.balancers.may_have_copied_connections(network.id).await {
                    let services = published
                        .iter()
                        .filter(|service| service.network == network.id);
                    let of_network = services.flat_map(|service| {
                        let mappings = service.spec.publish.iter();
                        mappings.map(|mapping| (mapping.port, service.spec.on.clone()))
                    });
                    ports.insert(network.id, of_network.collect());
                }
            }
        }
        if ports.is_empty() {
            *handover = Handover::Done;
        }
        ports
    }

    async fn install_rules(
        &self,
        members: &[(&NetworkRecord, StoredEndpoint)],
        mut former_ports: BTreeMap<NetworkId, BTreeMap<Port, BTreeSet<IpAddr>>>,
        report: &mut HostReport,
    ) -> Result<(), ControllerError> {
        let mut rules = self.guard.rules.lock().await;
        let names = self.interfaces_in_host().await?.into_iter();
        // A member of a network with an unknown record stays closed.
        let unknown = |is_member: bool| HostLink {
            allowed: is_member.then(BTreeSet::new),
            ..HostLink::default()
        };
        let mut links: BTreeMap<_, _> = names.map(|(name, it)| (name, unknown(it))).collect();
        for (network, endpoint) in members {
            let link = HostLink {
                allowed: Some(record(endpoint, HOSTS).unwrap_or_default().allowed),
                gateways: gateways(network, endpoint).collect(),
                published: former_ports.remove(&network.id).unwrap_or_default(),
            };
            links.insert(hosts::interface(network), link);
        }
        let names: BTreeSet<String> = links.keys().cloned().collect();
        if *self.guard.interfaces.borrow() != names {
            self.guard.interfaces.send_replace(names);
        }
        if let Err(error) = rules
            .set(links, &self.guard.outdated)
            .await
            .map_err(kernel_error)
        {
            report
                .warnings
                .extend(members.is_empty().then(|| error.to_string()));
            let failed = members.iter().map(|(it, _)| (it.id, error.clone().into()));
            report.networks.extend(failed);
        }
        Ok(())
    }

    /// Returns the interfaces of endpoints in the host's namespace, and whether each is that of a member.
    async fn interfaces_in_host(&self) -> Result<Vec<(String, bool)>, ControllerError> {
        let endpoints = self.store.access(|store| store.endpoints()).await?;
        let networks: BTreeSet<_> = endpoints.iter().map(|it| it.record.network).collect();
        let Some((dataplane, host)) = self.kernel.dataplane().zip(host_namespace()) else {
            return Ok(Vec::new());
        };
        let placed = networks.into_iter().flat_map(|it| dataplane.remembered(it));
        let placed = placed.filter(|it| it.sandbox == Some(host.id));
        let named = placed.filter_map(|it| {
            let is_member = hosts::is_host(self.context.node(), it.placement.endpoint);
            Some((it.placement.name?, is_member))
        });
        Ok(named.collect())
    }

    async fn serve_names(
        &self,
        dns: &mut Option<GatewayDns>,
        members: &[(&NetworkRecord, StoredEndpoint)],
        report: &mut HostReport,
    ) {
        match dns {
            Some(_) if members.is_empty() => *dns = None,
            Some(dns) => dns.retain(|id| members.iter().any(|(it, _)| it.id == id)),
            None => {}
        }
        for (network, endpoint) in members {
            match self.serve_names_of(dns, network, endpoint).await {
                Ok(is_resolved) => report.resolved.extend(is_resolved.then_some(network.id)),
                Err(error) => report.warnings.push(format!(
                    "this host cannot resolve the names of network {}: {error}",
                    network.name
                )),
            }
        }
    }

    /// Returns whether systemd-resolved uses the server.
    async fn serve_names_of(
        &self,
        dns: &mut Option<GatewayDns>,
        network: &NetworkRecord,
        endpoint: &StoredEndpoint,
    ) -> std::io::Result<bool> {
        let KernelAccess {
            handle,
            routes,
            dns_ttl,
            ..
        } = &self.kernel;
        let namespace = self.kernel.namespace(network.id)?;
        let found = namespace
            .zip(gateways(network, endpoint).next())
            .zip(dns_ttl.get());
        let ((namespace, gateway), ttl) = found.ok_or(std::io::ErrorKind::NotFound)?;
        let dns = match dns {
            Some(dns) => dns,
            None => dns.insert(GatewayDns::new(handle, routes.clone(), *ttl).await?),
        };
        dns.serve(network.id, namespace, gateway).await?;
        resolved::configure(&hosts::interface(network), &network.name, gateway).await
    }
}

fn selects_hosts(event: RowEvent<NetworkId, NetworkRecord>) -> bool {
    let rows = event.into_rows();
    rows.iter()
        .any(|it| it.record.options.contains_key(HOSTS_OPTION))
}

fn is_about<V>(node: NodeId, event: RowEvent<NodeId, V>) -> bool {
    matches!(event, RowEvent::Removed { key, .. } if key == node)
        || event.into_rows().iter().any(|it| it.key == node)
}

fn comparison_fault(error: &ControllerError) -> NodeFault {
    let text =
        format!("cannot update the networks and published ports of this host, retrying: {error}");
    FaultCode::HostComparison.problem(FaultSubject::ThisNode, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_from_before_an_upgrade_are_kept_for_one_day() {
        let start = Instant::now();
        let handover = Handover::begin(start);

        let after = |hours| handover.keeps_connections(start + Duration::from_hours(hours));

        assert_eq!([0, 23, 24].map(after), [true, true, false]);
        assert!(!Handover::Done.keeps_connections(start));
    }
}
