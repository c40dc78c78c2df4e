//! Services: the leader stores them, and every node balances the connections of its own clients.

mod backends;
mod balancers;
mod define;
mod discovery;
mod drain;
mod effect;
mod feature;
mod hosts;
mod labelled;
mod published;
mod reservations;
mod view;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::sync::watch;
use weft_cluster::{
    AddressLeases, Cluster, Context, ControllerError, Endpoints, MemberDirectory, ServiceError,
    calls::{ClusterClient, requests::EffectQuery},
    context::{
        OVERLAY, faults::FaultReporter, local_store::LocalStore, lookups::address_requests, propose,
    },
    ipam::NetworkIpam,
};
use weft_core::{
    allocator::{Action, AllocatorError, ServiceChange},
    model::{
        Name, NetworkId, NetworkRecord, NodeId, Port, PortError, PortProtocol, ServiceRecord,
        ServiceSpec,
    },
    overlay::{ComparedItem, TunnelSettings},
    services::{lower_case, ports::PortPolicy, reservations::is_reservation},
    tables::SERVICES,
    watch::EntryScope,
};
use weft_dataplane::{Dataplane, KernelBalancer, OpenSandbox};
use weft_dns::InstalledRoutes;
use weft_ports::ProcessPlace;
use weft_raft::Raft;
use weft_transport::Handle;

use self::{
    balancers::{Balancers, reply_routes::RoutedSandboxes},
    define::change_of,
    hosts::Hosts,
};
use crate::{dataplane::DataplaneSlot, sandboxes::host_guard::HostGuard};

pub use self::labelled::BEFORE_LABEL_ERROR;
pub use self::published::port_users;
pub use self::view::{
    CreateService, DrainedEndpoint, JoinHost, JoinedHost, Service, ServiceBackend,
};

/// How long it waits for the committed state.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);
/// Number of proposals while other requests change the same service, or lease its address. Then the request fails.
const ATTEMPTS: usize = 3;
/// Maximum number of ports that a host allows, so that its record fits into one entry. A request with more is rejected.
const ALLOWED_MAX: usize = 16_000;

/// A network and the name of one of its services.
type ServiceKey = (NetworkId, Name);

/// Creates, lists and removes services, and joins this host to networks.
#[derive(Clone)]
pub struct Services {
    context: Context,
    handle: Handle,
    raft: Raft,
    cluster: Arc<ClusterClient>,
    store: LocalStore,
    members: Arc<MemberDirectory>,
    addresses: Arc<AddressLeases>,
    endpoints: Arc<Endpoints>,
    kernel: KernelAccess,
    pub(super) balancers: Arc<Balancers>,
    pub(super) hosts: Arc<Hosts>,
    /// The faults of labels.
    faults: Arc<FaultReporter>,
}

/// What the tasks that program the kernel read.
#[derive(Clone)]
struct KernelAccess {
    /// With stale entries.
    handle: Handle,
    routes: watch::Receiver<InstalledRoutes>,
    dataplane: DataplaneSlot,
    /// Not set on a node without a data plane.
    dns_ttl: Arc<OnceLock<Duration>>,
}

impl KernelAccess {
    /// Returns `None` while this host has no endpoint in the network.
    async fn balancer(&self, network: NetworkId) -> io::Result<Option<KernelBalancer>> {
        match self.namespace(network)? {
            Some(namespace) => KernelBalancer::open(namespace).await,
            None => Ok(None),
        }
    }

    /// Returns whether the bridge was removed with the last endpoint of this host. A change fails if that happens meanwhile.
    async fn lacks_bridge(&self, network: NetworkId) -> bool {
        matches!(self.balancer(network).await, Ok(None))
    }

    fn dataplane(&self) -> Option<&dyn Dataplane> {
        self.dataplane.get().map(Arc::as_ref)
    }

    /// Adds the sandboxes in which an earlier run may have left routes.
    fn adopt_sandboxes(&self, network: NetworkId, routed: &mut RoutedSandboxes) {
        if let Some(dataplane) = self.dataplane() {
            routed.adopt(dataplane.remembered(network));
        }
    }

    fn namespace(&self, network: NetworkId) -> io::Result<Option<OpenSandbox>> {
        self.dataplane()
            .map_or(Ok(None), |it| it.namespace(network))
    }
}

impl Services {
    pub(super) fn new(cluster: &Cluster, guard: &HostGuard, dataplane: &DataplaneSlot) -> Self {
        let (parts, context) = (&cluster.parts, &cluster.context);
        let (members, endpoints) = (&cluster.members, &cluster.endpoints);
        let store = LocalStore::new(&parts.store);
        let kernel = KernelAccess {
            handle: parts.handle.in_scope(EntryScope::WithStale),
            routes: cluster.attachments.feed_positions(),
            dataplane: dataplane.clone(),
            dns_ttl: Arc::default(),
        };
        let balancers = context
            .faults()
            .register(Balancers::new(context, &store, &kernel));
        let hosts = Hosts::new(
            context, &store, members, endpoints, guard, &kernel, &balancers,
        );
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            cluster: Arc::new(ClusterClient::new(parts, context)),
            members: Arc::new(members.clone()),
            addresses: Arc::new(cluster.addresses.clone()),
            endpoints: Arc::new(endpoints.clone()),
            balancers,
            hosts: Arc::new(hosts),
            faults: context.faults().reporter(),
            store,
            kernel,
        }
    }

    /// Lets this node program the kernel. Must be called before the controller runs.
    #[doc(hidden)]
    pub fn configure(&self, dataplane: Arc<dyn Dataplane>, dns_ttl: Duration) {
        self.kernel.dataplane.get_or_init(|| dataplane);
        self.kernel.dns_ttl.get_or_init(|| dns_ttl);
    }

    /// Returns whether this host has the rules for the published ports of a network.
    pub(crate) fn serves_ports(&self, network: NetworkId) -> bool {
        self.balancers
            .port_targets()
            .borrow()
            .contains_key(&network)
            && self.hosts.has_ports()
    }

    /// Sets the ports that this node may publish. Must be called before the controller runs.
    #[doc(hidden)]
    pub fn set_port_policy(&self, policy: PortPolicy) {
        self.hosts.set_port_policy(policy);
    }

    /// Lets the processes of published ports have their sockets next to this one. Must be called before the controller runs.
    #[doc(hidden)]
    pub fn set_control_socket(&self, path: &Path) {
        self.hosts.ports.set_place(ProcessPlace::next_to(path));
    }

    /// Creates a service, and waits until it works on all live nodes. If it does not, removes it again.
    pub async fn create(
        &self,
        network: &str,
        request: CreateService,
    ) -> Result<Service, ControllerError> {
        let (this, network) = (self.clone(), self.context.network(network).await?);
        let created = async move { this.create_now(&network, request).await };
        self.context.run_to_completion(created).await
    }

    /// Lets all live nodes try the ports of a service again that other programs have used, and waits until it works. Creates or
    /// changes it if its labels were refused.
    pub async fn retry(&self, network: &str, name: &str) -> Result<Service, ControllerError> {
        let this = self.clone();
        let name = name.to_owned();
        let network = self.context.network(network).await?;
        let retried = async move {
            let record = this.retry_now(&network, &name).await?;
            let nodes = this.context.admitted_names().await?;
            this.view(&network, record, &nodes).await
        };
        self.context.run_to_completion(retried).await
    }

    /// Lists the services of one network, or of all.
    pub async fn list(&self, network: Option<&str>) -> Result<Vec<Service>, ControllerError> {
        let networks = self.context.one_network_or_all(network).await?;
        let nodes = self.context.admitted_names().await?;
        let mut services = Vec::new();
        for row in self.handle.rows(SERVICES).await? {
            if let Some(network) = networks
                .iter()
                .find(|network| network.id == row.record.network)
                && !is_reservation(&row.record.spec)
            {
                services.push(self.view(network, row.record, &nodes).await?);
            }
        }
        Ok(services)
    }

    /// Counts the ready backends by network and service. A network is missing until this node knows its endpoints.
    #[doc(hidden)]
    pub async fn count_ready_backends(
        &self,
    ) -> Result<BTreeMap<(Name, Name), usize>, ControllerError> {
        let mut counts = BTreeMap::new();
        for network in self.context.network_list().await? {
            let Some(of_network) = self.balancers.get(network.id) else {
                continue;
            };
            let state = of_network.lock().await;
            if !state.is_active() {
                continue;
            }
            let balancer = &state.rules.balancer;
            for name in balancer.services().keys() {
                let ready = balancer.backends(name).filter(|backend| {
                    !backend.readiness.is_unhealthy && !backend.readiness.is_draining
                });
                counts.insert((network.name.clone(), name.clone()), ready.count());
            }
        }
        Ok(counts)
    }

    /// Returns one service.
    pub async fn inspect(&self, network: &str, name: &str) -> Result<Service, ControllerError> {
        let network = self.context.network(network).await?;
        let record = self.find(&network, name).await?;
        self.view(&network, record, &self.context.admitted_names().await?)
            .await
    }

    /// Removes a service, or the reservation of its addresses, and waits until the live nodes have closed its ports.
    pub async fn remove(&self, network: &str, name: &str) -> Result<(), ControllerError> {
        let network = self.context.network(network).await?;
        self.confirm().await?;
        let record = match self.reservation(&network, name).await? {
            Some(reservation) => reservation,
            None => self.find(&network, name).await?,
        };
        let change = change_of(&network, &record.name, Some(record.spec), None);
        self.commit(&network, change).await?;
        let outcome = format!(
            "service {} was removed, but not from all nodes yet",
            record.name
        );
        let query = EffectQuery::Service((network.id, record.name), None);
        self.ask_nodes(&query, || outcome).await
    }

    /// Joins this host to a network, or changes the ports that containers may use.
    pub async fn join_host(
        &self,
        network: &str,
        request: JoinHost,
    ) -> Result<JoinedHost, ControllerError> {
        let network = self.context.ready_network(network).await?;
        check_driver(&network)?;
        if request.allow.len() > ALLOWED_MAX {
            return Err(ControllerError::Named {
                text: format!("a host can allow at most {ALLOWED_MAX} ports"),
                error: Box::new(ServiceError::from(PortError::TooMany).into()),
            });
        }
        self.check_own_ports(request.allow.iter().copied()).await?;
        let hosts = self.hosts.clone();
        let joined = async move { hosts.join(&network, request).await };
        self.context.run_to_completion(joined).await
    }

    /// Removes this host from a network.
    pub async fn leave_host(&self, network: &str) -> Result<(), ControllerError> {
        let (hosts, network) = (self.hosts.clone(), self.context.network(network).await?);
        let left = async move { hosts.leave(&network).await };
        self.context.run_to_completion(left).await
    }

    /// Compares the rules of a network's services and of this host with the kernel, and starts a repair if they differ.
    pub async fn compare(&self, network: NetworkId) -> Vec<ComparedItem> {
        let of_services = self.balancers.compare(network).await;
        let of_host = self.hosts.compare(network).await;
        of_services.into_iter().chain(of_host).collect()
    }

    /// Returns the MTU of the host's interface if it is not that of the network, and then starts a repair.
    pub(crate) async fn check_host_mtu(&self, network: &NetworkRecord) -> Option<u32> {
        self.hosts.check_mtu(network).await
    }

    async fn create_now(
        &self,
        network: &NetworkRecord,
        request: CreateService,
    ) -> Result<Service, ControllerError> {
        let name = lower_case(request.name.as_str()).unwrap_or(request.name);
        let spec = ServiceSpec {
            ports: request.ports,
            publish: request.publish,
            on: request.on,
            sticky: request.sticky,
            from_labels: false,
        };
        let reserved = self
            .take_over_reservation(network, &name, &request.addresses)
            .await?;
        let change = ServiceChange {
            addresses: request.addresses,
            ..change_of(network, &name, reserved, Some(spec))
        };
        let record = self.define(network, change, true).await?;
        tracing::info!(network = %network.name, service = %name, "service created");
        self.view(network, record, &self.context.admitted_names().await?)
            .await
    }

    /// Proposes a change of a service, and waits until this node has received it.
    async fn commit(
        &self,
        network: &NetworkRecord,
        mut change: ServiceChange,
    ) -> Result<(), ControllerError> {
        let name = change.name.clone();
        let wanted = change.addresses.clone();
        for attempt in 1.. {
            self.check(network, &change).await?;
            match propose(&self.raft, Action::ChangeService(change.clone())).await {
                Ok(_) => break,
                // The next check names the conflict.
                Err(ControllerError::Refused(AllocatorError::NetworkChanged(_)))
                    if attempt < ATTEMPTS =>
                {
                    self.confirm().await?;
                }
                Err(ControllerError::Refused(AllocatorError::NetworkChanged(_))) => {
                    return Err(ControllerError::Named {
                        text: format!(
                            "another request changed service {name} at the same time: try again"
                        ),
                        error: Box::new(ControllerError::Overtaken),
                    });
                }
                Err(ControllerError::Refused(
                    AllocatorError::NoFreeAddress(_) | AllocatorError::AddressLeased { .. },
                )) if attempt < ATTEMPTS => {
                    change.addresses = Box::pin(self.addresses.unlease(network, &wanted)).await?;
                }
                Err(error) => return Err(self.context.with_names(error).await),
            }
        }
        self.confirm().await
    }

    async fn check(
        &self,
        network: &NetworkRecord,
        change: &ServiceChange,
    ) -> Result<(), ControllerError> {
        let Some(spec) = &change.spec else {
            return Ok(());
        };
        address_requests(network, &change.addresses)?;
        check_driver(network)?;
        if NetworkIpam::of(network).is_some() {
            return Err(unsupported(
                network,
                "gets its addresses from an IPAM plugin, and services need those of the leader: use another network",
            ));
        }
        spec.check().map_err(ServiceError::from)?;
        let version = Action::ChangeService(change.clone()).version();
        if let Err(older) = self.members.check_versions(version).await {
            return Err(self.context.with_names(older).await);
        }
        let key = (network.id, change.name.clone());
        if change.was.is_none() && self.handle.record(SERVICES, key.clone()).await?.is_some() {
            let (network, name) = (network.name.clone(), key.1);
            return Err(ServiceError::Exists { network, name }.into());
        }
        if spec.publish.is_empty() {
            return Ok(());
        }
        self.check_own_ports(spec.publish.iter().map(|it| it.port))
            .await?;
        for other in self.handle.rows(SERVICES).await? {
            if let Some(port) = other
                .record
                .spec
                .shared_port(spec)
                .filter(|_| other.key != key)
            {
                let of = self.context.network_by_id(other.key.0).await?.name;
                let by = format!("service {} of network {of}", other.key.1);
                return Err(ServiceError::PortInUse { port, by }.into());
            }
        }
        Ok(())
    }

    /// Rejects the ports of gossip and of tunnels. The kernel opens the second only while this host has endpoints.
    async fn check_own_ports(
        &self,
        mut ports: impl Iterator<Item = Port>,
    ) -> Result<(), ControllerError> {
        let own = self.handle.own_state().await?.identity.addr.port();
        let networks = self.context.network_list().await?;
        let tunnels = networks.iter().map(TunnelSettings::port_of);
        let tunnels: BTreeSet<u16> = tunnels.chain([TunnelSettings::PORT]).collect();
        let is_own = |port: &Port| {
            port.number == own
                || (port.protocol == PortProtocol::Udp && tunnels.contains(&port.number))
        };
        ports.find(is_own).map_or(Ok(()), |port| {
            let by = "Weft itself".to_owned();
            Err(ServiceError::PortInUse { port, by }.into())
        })
    }

    async fn confirm(&self) -> Result<(), ControllerError> {
        match self.context.confirm(CONFIRM_WITHIN).await?.is_confirmed() {
            true => Ok(()),
            false => Err(ControllerError::NoLeader),
        }
    }

    async fn find(
        &self,
        network: &NetworkRecord,
        name: &str,
    ) -> Result<ServiceRecord, ControllerError> {
        let found = match lower_case(name) {
            Some(name) => self.handle.record(SERVICES, (network.id, name)).await?,
            None => None,
        };
        let found = found.filter(|record| !is_reservation(&record.spec));
        let (network, name) = (network.name.clone(), name.to_owned());
        Ok(found.ok_or(ServiceError::NotFound { network, name })?)
    }
}

fn node_name(nodes: &BTreeMap<NodeId, Name>, node: NodeId) -> String {
    nodes
        .get(&node)
        .map_or_else(|| node.to_string(), Name::to_string)
}

fn check_driver(network: &NetworkRecord) -> Result<(), ControllerError> {
    match network.driver.as_str() {
        OVERLAY => Ok(()),
        _ => Err(unsupported(
            network,
            "has another driver than overlay, which services and hosts need: use another network",
        )),
    }
}

fn unsupported(network: &NetworkRecord, reason: &'static str) -> ControllerError {
    let network = network.name.clone();
    ServiceError::Unsupported { network, reason }.into()
}
