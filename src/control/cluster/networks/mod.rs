//! Networks: the leader creates and removes them; every node sets them up.

pub mod allocation;
pub mod default_pools;
pub mod encryption;
pub mod mtu;
mod plugins;
pub mod routes;
pub mod update;
pub mod usage;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::sync::{Mutex, watch};
use weft_contract::{Allocation, DEFAULT_IPAM, DriverError, NULL_IPAM, Options, Registry, Scope};
use weft_raft::Raft;
use weft_state::{
    allocator::{self, Action, ActionResult, NetworkSpec, SubnetSpec},
    hosts,
    ipam::check_range,
    model::{Name, NetworkId, NetworkRecord, Port, PortProtocol, Prefix, is_internal},
    netdb::SyncState,
    overlay::{TunnelSettings, is_encrypted},
    tables::{ENDPOINTS, SERVICES, is_reserved},
};
use weft_transport::Handle;

use super::{
    Context, ControllerError, CreateIpam, CreateNetwork, Dependencies, EndpointView, IpamDrivers,
    ListedNetwork, MemberDirectory, NetworkAllocators, NetworkView, Setup, SubnetRequest,
    calls::ClusterClient,
    context::{OVERLAY, local_store::LocalStore, propose},
    feature::NetworkFeatures,
    ipam::{NetworkIpam, check_options},
};
use crate::ServiceError;

/// How long [`Networks::create`] waits for the setup on this node. The network exists even if the setup takes longer.
const SETUP_WAIT: Duration = Duration::from_secs(2);
/// The version of actions of the first release with internal networks. Older nodes would give their containers a default route.
const INTERNAL_SINCE: u8 = 7;
/// Maximum number of endpoints that the error for a network in use names.
const NAMED_MAX: usize = 8;

/// Creates, lists, changes and removes networks.
#[derive(Clone)]
pub struct Networks {
    context: Context,
    handle: Handle,
    raft: Raft,
    cluster: Arc<ClusterClient>,
    registry: Arc<Registry>,
    store: LocalStore,
    members: Arc<MemberDirectory>,
    ipam: Arc<IpamDrivers>,
    allocators: Arc<NetworkAllocators>,
    features: NetworkFeatures,
    /// The prefixes of this host, as it has published them.
    published_prefixes: Arc<Mutex<routes::PublishedPrefixes>>,
    _mtu_faults: Arc<mtu::MtuFaults>,
    /// Why networks are missing in this host's container engine.
    engine_problems: watch::Sender<BTreeMap<NetworkId, String>>,
    /// For each network, the options that are in effect on this node.
    applied_options: watch::Sender<BTreeMap<NetworkId, Options>>,
}

impl CreateNetwork {
    /// Returns whether a network has the drivers, the options and the subnets that this request names.
    #[doc(hidden)]
    pub fn is_fulfilled_by(&self, network: &NetworkRecord) -> bool {
        let ipam = NetworkIpam::of(network).map(|ipam| ipam.driver);
        let has_ipam = match address_source(self.ipam.clone()) {
            Ok(AddressSource::Driver(requested)) => ipam == Some(requested.driver),
            Ok(AddressSource::Leader) => ipam.is_none(),
            Ok(AddressSource::Disabled) => network.subnets.is_empty(),
            Err(_invalid) => false,
        };
        // The prefix 0.0.0.0/20 requests any subnet of that size.
        let mut prefixes = self
            .subnets
            .iter()
            .filter_map(|subnet| subnet.prefix)
            .filter(|prefix| !prefix.0.addr().is_unspecified());
        has_ipam
            && self.driver == network.driver
            && self
                .options
                .iter()
                .all(|(name, value)| network.options.get(name) == Some(value))
            && prefixes.all(|prefix| network.subnets.iter().any(|subnet| subnet.prefix == prefix))
    }
}

impl Networks {
    pub(super) fn new(
        parts: &Dependencies,
        context: &Context,
        members: &MemberDirectory,
        ipam: &IpamDrivers,
        allocators: &NetworkAllocators,
        features: &NetworkFeatures,
    ) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            cluster: Arc::new(ClusterClient::new(parts, context)),
            registry: parts.registry.clone(),
            store: LocalStore::new(&parts.store),
            members: Arc::new(members.clone()),
            ipam: Arc::new(ipam.clone()),
            allocators: Arc::new(allocators.clone()),
            features: features.clone(),
            published_prefixes: Arc::default(),
            _mtu_faults: context
                .faults()
                .register(mtu::MtuFaults::new(context, &parts.handle)),
            engine_problems: watch::Sender::default(),
            applied_options: watch::Sender::default(),
        }
    }

    /// Checks the parts of a request that need no leader.
    #[doc(hidden)]
    pub async fn check(&self, request: &CreateNetwork) -> Result<(), ControllerError> {
        self.context.require_allocator().await?;
        // The prefix 0.0.0.0/20 requests any subnet of that size.
        let named = request.subnets.iter().filter_map(|subnet| subnet.prefix);
        let mut named = named.filter(|prefix| !prefix.0.addr().is_unspecified());
        named.try_for_each(check_range)?;
        let driver = self
            .registry
            .get(&request.driver, self.context.now())
            .await?;
        let mut options = request.options.clone();
        options.retain(|name, _| !name.starts_with(weft_state::keys::IPAM_AUXILIARY));
        check_options(&options)?;
        driver.check_options(&options)?;
        if is_internal(&request.options)
            && let Err(older) = self.members.check_versions(INTERNAL_SINCE).await
        {
            return Err(self.context.with_names(older).await);
        }
        self.check_tunnel_port(&request.options).await?;
        self.features.check(&request.driver, &request.options).await
    }

    /// Rejects a VXLAN port that a service publishes.
    async fn check_tunnel_port(&self, options: &Options) -> Result<(), ControllerError> {
        let option = options.get(TunnelSettings::PORT_OPTION);
        let Some(number) = option.and_then(|port| TunnelSettings::read_port(port)) else {
            return Ok(());
        };
        let protocol = PortProtocol::Udp;
        let port = Port { protocol, number };
        for row in self.handle.rows(SERVICES).await? {
            let published = &row.record.spec.publish;
            if published.iter().any(|mapping| mapping.port == port) {
                let by = format!("service {}", row.record.name);
                return Err(ServiceError::PortInUse { port, by }.into());
            }
        }
        Ok(())
    }

    /// Creates a network through the leader, and waits briefly until this node can use it.
    pub async fn create(&self, request: CreateNetwork) -> Result<NetworkRecord, ControllerError> {
        self.context.require_allocator().await?;
        let this = self.clone();
        let created = async move { this.create_now(request).await };
        self.context.run_in_task(Box::pin(created)).await?
    }

    async fn create_now(
        &self,
        mut request: CreateNetwork,
    ) -> Result<NetworkRecord, ControllerError> {
        self.replace_plugin_ids(&mut request).await?;
        self.check(&request).await?;
        let registry = &self.registry;
        let driver = registry.get(&request.driver, self.context.now()).await?;
        self.apply_default_encryption(&mut request).await?;
        if request.driver.as_str() == OVERLAY {
            let mut prefixes = request.subnets.iter().filter_map(|subnet| subnet.prefix);
            let demand = mtu::MtuDemand {
                name: &request.name,
                options: &request.options,
                has_ipv6: request.ipv6 || prefixes.any(|prefix| prefix.0.addr().is_ipv6()),
            };
            demand.check_all(&self.context, &self.handle).await?;
        }
        let allocator = registry
            .get_allocator(&request.driver, self.context.now())
            .await?;
        let allocation = allocator.as_ref().map(|allocator| allocator.needs());
        let mut allocation = allocation.unwrap_or_default();
        let avoid = self.routed().await?;
        let ipam = match address_source(request.ipam.take())? {
            AddressSource::Driver(spec) => {
                let capability = driver.capability();
                Some(
                    self.ipam
                        .request_pools(spec, capability, &mut request, &avoid)
                        .await?,
                )
            }
            AddressSource::Disabled => {
                check_no_subnets(&request, allocation)?;
                allocation.subnets = false;
                None
            }
            AddressSource::Leader => None,
        };
        if allocator.is_some_and(|allocator| allocator.is_asked()) {
            allocation::mark_awaiting_allocator(&mut request.options);
        }
        let name = request.name.clone();
        let has_named_subnet = request.subnets.iter().any(|subnet| subnet.prefix.is_some());
        let spec = spec(request, allocation, avoid);
        let action = match driver.capability().data_scope {
            Scope::Global => Action::AllocateNetwork(spec),
            Scope::Local => Action::AllocateLocalScope(spec),
        };
        let outcome = match propose(&self.raft, action).await {
            Ok(outcome) => outcome,
            // The network may exist, so its pools may be in use.
            Err(late @ ControllerError::Timeout(_)) => return Err(late),
            // The network was created, but the answer was lost. The request that removed it has released the pools.
            Err(ControllerError::NoSuchNetwork(_)) => {
                return Err(ControllerError::RemovedAgain(name));
            }
            Err(error) => {
                self.return_pools_of(ipam.as_ref()).await;
                return Err(error);
            }
        };
        let ActionResult::Network(record) = outcome else {
            return Err(ControllerError::Broken(
                "unexpected answer of the leader to the creation of a network",
            ));
        };
        let id = record.id;
        let created = self.until_set_up(record, driver.address().is_some()).await;
        if created.is_err() {
            self.remove_failed(id, ipam.as_ref()).await;
        } else if has_named_subnet {
            // For the warning about a route that it overlaps.
            self.features.extension()?.read_prefixes().await;
        }
        created
    }

    /// Waits for the allocator and the driver of a new network.
    async fn until_set_up(
        &self,
        mut record: NetworkRecord,
        has_plugin: bool,
    ) -> Result<NetworkRecord, ControllerError> {
        if allocation::awaits_allocator(&record) {
            record = self.allocators.until_allocated(record).await?;
        }
        if has_plugin {
            self.until_accepted(&record).await?;
        } else {
            let is_ready = |setup: Option<&Setup>| setup == Some(&Setup::Ready);
            self.context.until(record.id, SETUP_WAIT, is_ready).await;
        }
        Ok(record)
    }

    /// Turns on the encryption of a network, unless it is on, and waits until every node has confirmed it.
    pub async fn encrypt(&self, network: &str) -> Result<NetworkRecord, ControllerError> {
        let record = self.context.network(network).await?;
        let record = self.turn_on_encryption(record).await?;
        self.until_encrypted(record).await
    }

    /// Removes a new network after its allocator or its driver has failed.
    async fn remove_failed(&self, id: NetworkId, ipam: Option<&NetworkIpam>) {
        match propose(&self.raft, Action::RemoveNetwork { id }).await {
            Ok(_) | Err(ControllerError::NoSuchNetwork(_)) => self.return_pools_of(ipam).await,
            Err(error) => {
                tracing::warn!(network = %id, %error, "cannot remove a network after its driver failed: the driver is called again");
            }
        }
    }

    async fn return_pools_of(&self, ipam: Option<&NetworkIpam>) {
        if let Some(ipam) = ipam {
            self.ipam.return_pools(ipam).await;
        }
    }

    /// Lists the networks, ordered by id, with their state on this node.
    pub async fn states(&self) -> Result<Vec<ListedNetwork>, ControllerError> {
        let records = self.context.network_list().await?;
        let carried = self.handle.networks().await?;
        let listed = records.into_iter().map(|record| ListedNetwork {
            setup: self.context.setup(record.id),
            sync: state_of(&carried, record.id),
            network: record,
        });
        Ok(listed.collect())
    }

    /// Waits at most `limit` until this node has set up a network and received all its entries. Returns the state of the network.
    pub async fn until_synced(
        &self,
        network: &str,
        limit: Duration,
    ) -> Result<NetworkView, ControllerError> {
        let id = self.context.network(network).await?.id;
        let (mut setups, mut synced) = (self.context.setups(), self.handle.synced());
        let usable = async {
            setups
                .wait_for(|setups| setups.get(&id) == Some(&Setup::Ready))
                .await
                .map(drop)?;
            synced
                .wait_for(|states| states.get(&id) == Some(&SyncState::Synced))
                .await
                .map(drop)
        };
        // The returned state shows whether the wait succeeded.
        let _ = tokio::time::timeout(limit, usable).await;
        self.inspect(network).await
    }

    /// Returns a network, its endpoints, and the driver's state on this node.
    pub async fn inspect(&self, network: &str) -> Result<NetworkView, ControllerError> {
        let record = self.context.network(network).await?;
        let endpoints = self.context.endpoints_of(record.id).await?;
        let driver_state = match self.registry.driver(&record.driver) {
            Some(driver) => driver.inspect(record.id).await,
            None => serde_json::Value::Null,
        };
        let carried = self.handle.networks().await?;
        let id = record.id;
        let encryption = match is_encrypted(&record.options) {
            true => encryption::view(&self.registry, &record.driver).await,
            false => None,
        };
        Ok(NetworkView {
            encryption,
            setup: self.context.setup(record.id),
            sync: state_of(&carried, record.id),
            record,
            endpoints,
            driver_state,
            engine_problem: self.engine_problems.borrow().get(&id).cloned(),
        })
    }

    /// Removes a network with its services through the leader, and waits briefly until this node has removed it. Only hosts may have
    /// endpoints in it.
    pub async fn remove(&self, network: &str) -> Result<(), ControllerError> {
        // Otherwise the endpoints of other nodes could be missed.
        self.context.require_entries(Some(network)).await?;
        let record = self.context.network(network).await?;
        let this = self.clone();
        let removed = async move { this.remove_now(record).await };
        self.context.run_in_task(Box::pin(removed)).await?
    }

    async fn remove_now(&self, record: NetworkRecord) -> Result<(), ControllerError> {
        let mut endpoints = self.context.endpoints_of(record.id).await?;
        endpoints.retain(|it| !hosts::is_host(it.node, it.record.id));
        if !endpoints.is_empty() {
            return Err(ControllerError::NetworkInUse {
                network: record.name,
                by: self.endpoint_labels(&endpoints).await?,
            });
        }
        propose(&self.raft, Action::RemoveNetwork { id: record.id }).await?;
        self.context
            .until(record.id, SETUP_WAIT, |setup| setup.is_none())
            .await;
        self.return_pools_of(NetworkIpam::of(&record).as_ref())
            .await;
        Ok(())
    }

    async fn endpoint_labels(
        &self,
        endpoints: &[EndpointView],
    ) -> Result<Vec<String>, ControllerError> {
        let names = self.context.node_names().await?;
        let named = endpoints.iter().take(NAMED_MAX).map(|endpoint| {
            let node = names.get(&endpoint.node).map(Name::to_string);
            let node = node.unwrap_or_else(|| endpoint.node.to_string());
            format!("{}@{node}", endpoint.record.name)
        });
        let mut named: Vec<String> = named.collect();
        if endpoints.len() > NAMED_MAX {
            named.push(format!("{} more", endpoints.len() - NAMED_MAX));
        }
        Ok(named)
    }

    /// Returns whether this host has an endpoint or a container in a network, or knows a table entry of it. `true` if that is unknown.
    #[doc(hidden)]
    pub async fn is_used_here(&self, network: NetworkId) -> bool {
        let Ok(extension) = self.features.extension() else {
            return true;
        };
        if extension.has_containers(network).await {
            return true;
        }
        let endpoints = self.store.own_endpoints(network).await;
        if !endpoints.is_ok_and(|endpoints| endpoints.is_empty()) {
            return true;
        }
        let entries = self.handle.list(network, None).await;
        !entries.is_ok_and(|entries| entries.iter().all(|entry| is_reserved(&entry.table)))
    }

    /// Returns whether other nodes have endpoints in a network.
    #[doc(hidden)]
    pub async fn is_used_elsewhere(&self, network: NetworkId) -> Result<bool, ControllerError> {
        let endpoints = self.handle.rows(ENDPOINTS.of(network)).await?;
        Ok(endpoints.iter().any(|row| row.owner != self.context.node()))
    }

    /// Records why a network is missing in this host's container engine; `None` if there is no problem.
    #[doc(hidden)]
    pub fn set_engine_problem(&self, network: NetworkId, problem: Option<String>) {
        self.engine_problems.send_modify(|problems| {
            match problem {
                Some(problem) => problems.insert(network, problem),
                None => problems.remove(&network),
            };
        });
    }

    #[doc(hidden)]
    pub fn engine_problems(&self) -> BTreeMap<NetworkId, String> {
        self.engine_problems.borrow().clone()
    }
}

fn state_of(carried: &[(NetworkId, SyncState)], network: NetworkId) -> Option<SyncState> {
    let found = carried.iter().find(|(id, _)| *id == network);
    found.map(|(_, state)| *state)
}

/// Allocator of a network's subnets and addresses.
enum AddressSource {
    /// The leader, which is the default.
    Leader,
    /// An external IPAM driver.
    Driver(CreateIpam),
    /// None: the network has no addresses.
    Disabled,
}

/// Selects the allocator. Rejects options for the built-in IPAM drivers.
fn address_source(ipam: Option<CreateIpam>) -> Result<AddressSource, DriverError> {
    let Some(spec) = ipam else {
        return Ok(AddressSource::Leader);
    };
    let built_in = match spec.driver.as_str() {
        DEFAULT_IPAM => AddressSource::Leader,
        NULL_IPAM => AddressSource::Disabled,
        _ => return Ok(AddressSource::Driver(spec)),
    };
    match spec.options.first_key_value() {
        Some((option, value)) => Err(DriverError::Option {
            option: option.clone(),
            value: value.clone(),
            expected: "the built-in IPAM drivers take no options",
        }),
        None => Ok(built_in),
    }
}

/// Rejects requested subnets for a network without IPAM, and network drivers that need subnets.
fn check_no_subnets(request: &CreateNetwork, needs: Allocation) -> Result<(), DriverError> {
    let expected = if needs.vxlan {
        "the network's driver needs subnets: choose another IPAM driver, or omit --ipam-driver"
    } else if !request.subnets.is_empty() || request.ipv6 {
        "a network with this IPAM driver has no subnets: omit --subnet and --ipv6"
    } else {
        return Ok(());
    };
    Err(DriverError::Option {
        option: "ipam-driver".to_owned(),
        value: NULL_IPAM.to_owned(),
        expected,
    })
}

fn spec(request: CreateNetwork, allocation: Allocation, avoid: Vec<Prefix>) -> NetworkSpec {
    let mut subnets = request.subnets;
    if subnets.is_empty() && allocation.subnets {
        subnets.push(SubnetRequest::default());
    }
    let asked = |asked: SubnetRequest| SubnetSpec {
        subnet: allocator::RequestedSubnet {
            prefix: asked.prefix,
            gateway: asked.gateway,
        },
        range: asked.range,
        reserved: asked.reserved,
    };
    NetworkSpec {
        name: request.name,
        driver: request.driver,
        options: request.options,
        subnets: subnets.into_iter().map(asked).collect(),
        vxlan: allocation.vxlan,
        v6: request.ipv6,
        avoid,
    }
}
