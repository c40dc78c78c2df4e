//! Networks with an external IPAM driver. It allocates pools and addresses instead of the leader and the node's blocks.
//!
//! All nodes need its parameters, so they are stored in the network's options with the prefix `weft.ipam.`. The leader ignores
//! these options, and the network driver does not receive them as options.
//!
//! If a driver requires it (`RequiresRequestReplay`), Weft repeats the requests for a network's pool, its gateway and the addresses
//! of this node before the first use: on nodes that did not create the network, and after a restart of the driver.

pub mod journal;

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use weft_contract::{
    AddressRequest, Capability, DriverError, IpamDriver, IpamError, Pool, PoolRequest, Registry,
    Scope, pick_pool,
};
use weft_state::{
    keys::{
        ALLOCATION_REASON, ALLOCATION_STAGE, IPAM, IPAM_AUXILIARY, IPAM_DRIVER, IPAM_OPTION,
        IPAM_POOL, IPAM_RANGE, IPAM_RESERVED, IPAM_SPACE,
    },
    model::{EndpointId, EndpointRecord, Family, Mac, Name, NetworkRecord, Prefix, Subnet},
};
use weft_store::AddressIntent;
use weft_transport::RetryLog;

use super::{
    Context, ControllerError, CreateIpam, CreateNetwork, Dependencies, SubnetRequest,
    context::{local_store::LocalStore, lookups::address_requests, network_locks::NetworkLocks},
    ipam::journal::ReleaseScope,
};

/// The endpoint that gets an address, and its MAC address if known.
#[derive(Clone, Copy)]
pub struct AddressOwner {
    pub endpoint: EndpointId,
    pub mac: Option<Mac>,
}

/// The IPAM driver of a network and its parameters, as stored in the network's options.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NetworkIpam {
    pub driver: Name,
    space: String,
    options: BTreeMap<String, String>,
    /// One for each subnet.
    pools: Vec<ReservedPool>,
}

/// A pool that the driver has allocated for a network.
#[derive(Clone, PartialEq, Eq, Debug)]
struct ReservedPool {
    /// The driver's id of the pool.
    id: String,
    /// The requested part of the pool.
    range: Option<Prefix>,
    gateway: IpAddr,
    /// Addresses of devices outside the cluster. They are reserved, so that the driver does not allocate them.
    reserved: Vec<IpAddr>,
}

impl ReservedPool {
    /// Returns the reserved addresses and the gateway.
    fn own_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.reserved.iter().copied().chain([self.gateway])
    }
}

impl NetworkIpam {
    /// Reads the options of a network. Returns `None` if the leader allocates its addresses.
    pub fn of(network: &NetworkRecord) -> Option<Self> {
        let options = &network.options;
        let ours = |prefix: &'static str| {
            let all = options.iter();
            all.filter_map(move |(name, value)| Some((name.strip_prefix(prefix)?, value)))
        };
        let pools = network.subnets.iter().enumerate();
        let pools = pools.filter_map(|(at, subnet)| {
            let reserved = options.get(&format!("{IPAM_RESERVED}{at}"));
            let reserved = reserved.map(String::as_str).unwrap_or_default();
            Some(ReservedPool {
                id: options.get(&format!("{IPAM_POOL}{at}"))?.clone(),
                range: options
                    .get(&format!("{IPAM_RANGE}{at}"))
                    .and_then(|range| Some(Prefix(range.parse().ok()?))),
                gateway: subnet.gateway,
                reserved: reserved
                    .split(',')
                    .filter_map(|ip| ip.parse().ok())
                    .collect(),
            })
        });
        Some(Self {
            driver: Name::new(options.get(IPAM_DRIVER)?).ok()?,
            space: options.get(IPAM_SPACE).cloned().unwrap_or_default(),
            options: ours(IPAM_OPTION)
                .map(|(name, value)| (name.to_owned(), value.clone()))
                .collect(),
            pools: pools.collect(),
        })
    }

    fn write(&self, options: &mut BTreeMap<String, String>) {
        options.insert(IPAM_DRIVER.to_owned(), self.driver.to_string());
        options.insert(IPAM_SPACE.to_owned(), self.space.clone());
        for (name, value) in &self.options {
            options.insert(format!("{IPAM_OPTION}{name}"), value.clone());
        }
        for (at, pool) in self.pools.iter().enumerate() {
            options.insert(format!("{IPAM_POOL}{at}"), pool.id.clone());
            if let Some(range) = pool.range {
                options.insert(format!("{IPAM_RANGE}{at}"), range.to_string());
            }
            if !pool.reserved.is_empty() {
                let reserved: Vec<String> = pool.reserved.iter().map(IpAddr::to_string).collect();
                options.insert(format!("{IPAM_RESERVED}{at}"), reserved.join(","));
            }
        }
    }

    fn pool(&self, subnet: &Subnet, id: &str) -> Pool {
        Pool {
            id: id.to_owned(),
            prefix: subnet.prefix,
            gateway: Some(subnet.gateway),
        }
    }

    /// Finds a pool of a network by the driver's id.
    fn pool_of(&self, network: &NetworkRecord, id: &str) -> Option<Pool> {
        let mut pools = network.subnets.iter().zip(&self.pools);
        let (subnet, _) = pools.find(|(_, of)| of.id == id)?;
        Some(self.pool(subnet, id))
    }

    /// Returns the journal record for an address that an endpoint already has.
    pub fn intent_for(
        &self,
        network: &NetworkRecord,
        AddressOwner { endpoint, mac }: AddressOwner,
        address: IpAddr,
    ) -> Option<AddressIntent> {
        let mut pools = network.subnets.iter().zip(&self.pools);
        let (_, pool) = pools.find(|(subnet, _)| subnet.prefix.0.contains(&address))?;
        Some(AddressIntent {
            network: network.id,
            endpoint,
            family: Family::of(address),
            pool: pool.id.clone(),
            wanted: None,
            mac,
            given: Some(address),
        })
    }
}

/// Returns the network record without Weft's own options, for the network's driver. The client of a plugin needs those with the
/// address space and the auxiliary addresses, which it sends with each subnet.
pub(super) fn for_driver(mut network: NetworkRecord, is_plugin: bool) -> NetworkRecord {
    let is_subnet_data = |name: &str| name == IPAM_SPACE || name.starts_with(IPAM_AUXILIARY);
    (network.options).retain(|name, _| !is_own(name) || (is_plugin && is_subnet_data(name)));
    network
}

fn is_own(option: &str) -> bool {
    option.starts_with(IPAM) || [ALLOCATION_STAGE, ALLOCATION_REASON].contains(&option)
}

/// Rejects options that only Weft may set.
pub(super) fn check_options(options: &BTreeMap<String, String>) -> Result<(), DriverError> {
    match options.iter().find(|(name, _)| is_own(name)) {
        Some((option, value)) => Err(DriverError::Option {
            option: option.clone(),
            value: value.clone(),
            expected: "options that begin with weft.ipam. or weft.allocation are reserved: use --ipam-driver and --ipam-opt",
        }),
        None => Ok(()),
    }
}

/// Requests address pools and addresses from IPAM drivers.
#[derive(Clone)]
pub struct IpamDrivers {
    context: Context,
    registry: Arc<Registry>,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
    /// Errors of address releases, which are retried. Repeated ones are not logged.
    unreturned: Arc<RetryLog>,
}

impl IpamDrivers {
    pub(super) fn new(parts: &Dependencies, context: &Context, locks: &Arc<NetworkLocks>) -> Self {
        Self {
            context: context.clone(),
            registry: parts.registry.clone(),
            store: LocalStore::new(&parts.store),
            locks: locks.clone(),
            unreturned: Arc::default(),
        }
    }

    /// Requests the pools of a new network from an IPAM driver. On failure, releases all of them.
    pub(super) async fn request_pools(
        &self,
        requested: CreateIpam,
        capability: Capability,
        request: &mut CreateNetwork,
        routed: &[Prefix],
    ) -> Result<NetworkIpam, ControllerError> {
        let driver = self.ipam_driver(&requested.driver).await?;
        let spaces = driver.spaces();
        let mut ipam = NetworkIpam {
            driver: requested.driver,
            space: match capability.data_scope {
                Scope::Local => spaces.local,
                Scope::Global => spaces.global,
            },
            options: requested.options,
            pools: Vec::new(),
        };
        let mut any_v6 = None;
        if request.subnets.is_empty() {
            request.subnets.push(SubnetRequest::default());
        }
        let is_v6 =
            |requested: &SubnetRequest| requested.prefix.is_some_and(|of| of.0.addr().is_ipv6());
        if request.ipv6 && !request.subnets.iter().any(is_v6) {
            // A pool of that family, without a requested prefix.
            request.subnets.push(SubnetRequest::default());
            any_v6 = Some(request.subnets.len() - 1);
        }
        // A pool without a requested prefix must also avoid the routes of all nodes.
        let mut taken = routed.to_vec();
        for network in self.context.network_list().await? {
            taken.extend(network.subnets.iter().map(|subnet| subnet.prefix));
        }
        for (at, subnet) in request.subnets.iter_mut().enumerate() {
            let v6 = is_v6(subnet) || any_v6 == Some(at);
            match take_subnet(&*driver, &ipam, subnet.clone(), v6, &taken).await {
                Ok((pool, given)) => {
                    ipam.pools.push(pool);
                    taken.extend(given.prefix);
                    *subnet = given;
                }
                Err(error) => {
                    release_pools(&*driver, &ipam.pools).await;
                    return Err(error.into());
                }
            }
        }
        ipam.write(&mut request.options);
        Ok(ipam)
    }

    /// Releases the pools of a network that was removed or could not be created.
    pub(super) async fn return_pools(&self, ipam: &NetworkIpam) {
        match self.ipam_driver(&ipam.driver).await {
            Ok(driver) => release_pools(&*driver, &ipam.pools).await,
            Err(error) => {
                tracing::warn!(driver = %ipam.driver, %error, "cannot release address pools");
            }
        }
    }

    /// Requests the addresses of a new endpoint: one for each family of the network, including the addresses in `wanted`. On
    /// failure, releases all of them.
    pub(super) async fn request_addresses(
        &self,
        ipam: &NetworkIpam,
        network: &NetworkRecord,
        wanted: &[IpAddr],
        address_owner: AddressOwner,
    ) -> Result<Vec<Prefix>, ControllerError> {
        let mut given = Vec::new();
        for (family, wanted) in address_requests(network, wanted)? {
            match self
                .ask_address(ipam, network, family, wanted, address_owner)
                .await
            {
                Ok(address) => given.extend(address),
                Err(error) => {
                    self.release_intents(network, ReleaseScope::Given).await?;
                    return Err(error);
                }
            }
        }
        Ok(given)
    }

    /// Requests an address: the wanted one, or any address from the first pool of the family with a free one.
    pub async fn ask_address(
        &self,
        ipam: &NetworkIpam,
        network: &NetworkRecord,
        family: Family,
        wanted: Option<IpAddr>,
        AddressOwner { endpoint, mac }: AddressOwner,
    ) -> Result<Option<Prefix>, ControllerError> {
        let driver = self.ipam_driver(&ipam.driver).await?;
        self.replay(&*driver, ipam, network).await?;
        let mut failure = None;
        let pools = network.subnets.iter().zip(&ipam.pools);
        for (subnet, acquired) in pools.filter(|(subnet, _)| Family::of(subnet.gateway) == family) {
            if wanted.is_some_and(|wanted| !subnet.prefix.0.contains(&wanted)) {
                continue;
            }
            let asked = AddressIntent {
                network: network.id,
                endpoint,
                family,
                pool: acquired.id.clone(),
                wanted,
                mac,
                given: None,
            };
            let pool = ipam.pool(subnet, &acquired.id);
            match self
                .request_address_logged(&*driver, &pool, asked.clone())
                .await
            {
                Ok(address) => {
                    let checked = self
                        .check_assigned(network, subnet, acquired, address)
                        .await;
                    if checked.is_err() {
                        // The address belongs to another endpoint: it must not be released.
                        self.remove_intent(asked).await?;
                    }
                    return checked;
                }
                // The driver may have allocated an address in this pool. Do not try the next pool before this is resolved.
                Err(uncertain) if self.has_intent(&asked).await? => return Err(uncertain),
                Err(error) => failure = Some(error),
            }
        }
        match (failure, wanted) {
            (Some(failure), _) => Err(failure),
            (None, Some(address)) => Err(ControllerError::NoSubnet {
                network: network.name.clone(),
                address,
            }),
            (None, None) => Ok(None),
        }
    }

    async fn has_intent(&self, asked: &AddressIntent) -> Result<bool, ControllerError> {
        let all = self.store.access(|store| store.address_intents()).await?;
        Ok(all.contains(asked))
    }

    /// Rejects an address that is the gateway, reserved, or in use by a local endpoint, even if the driver allocated it.
    async fn check_assigned(
        &self,
        network: &NetworkRecord,
        subnet: &Subnet,
        pool: &ReservedPool,
        address: IpAddr,
    ) -> Result<Option<Prefix>, ControllerError> {
        let holder = self.store.own_endpoint_at(network.id, address).await?;
        if holder.is_some() || pool.own_addresses().any(|own| own == address) {
            return Err(ControllerError::AddressInUse { address });
        }
        let prefix = ipnet::IpNet::new(address, subnet.prefix.0.prefix_len());
        Ok(prefix.ok().map(Prefix))
    }

    /// Repeats the requests for pools and addresses in use, if the driver requires it and has not received them since its start.
    pub(super) async fn replay(
        &self,
        driver: &dyn IpamDriver,
        ipam: &NetworkIpam,
        network: &NetworkRecord,
    ) -> Result<(), ControllerError> {
        if !driver.capability().requires_replay {
            return Ok(());
        }
        for (subnet, acquired) in network.subnets.iter().zip(&ipam.pools) {
            if driver.holds(&acquired.id) {
                continue;
            }
            let request = PoolRequest {
                space: ipam.space.clone(),
                pool: Some(subnet.prefix),
                range: acquired.range,
                options: ipam.options.clone(),
                v6: subnet.gateway.is_ipv6(),
            };
            let pool = driver.request_pool(&request).await?;
            let own = self.store.own_records(network.id).await?;
            let of_endpoints = own.iter().flat_map(EndpointRecord::addresses);
            let of_endpoints = of_endpoints.map(|address| address.0.addr());
            for address in of_endpoints.chain(acquired.own_addresses()) {
                let request = AddressRequest {
                    address: Some(address),
                    is_gateway: address == acquired.gateway,
                    mac: None,
                };
                if subnet.prefix.0.contains(&address)
                    && let Err(error) = driver.request_address(&pool, request).await
                {
                    tracing::warn!(network = %network.name, %address, %error, "cannot report an address in use to the IPAM driver");
                }
            }
        }
        Ok(())
    }

    pub(super) async fn ipam_driver(
        &self,
        name: &Name,
    ) -> Result<Arc<dyn IpamDriver>, ControllerError> {
        Ok(self.registry.ipam(name, self.context.now()).await?)
    }
}

/// Requests a pool, its reserved addresses and its gateway. The gateway is the requested one, else the driver's choice, else any
/// address of the pool. On failure, releases everything.
async fn take_subnet(
    driver: &dyn IpamDriver,
    ipam: &NetworkIpam,
    requested: SubnetRequest,
    v6: bool,
    taken: &[Prefix],
) -> Result<(ReservedPool, SubnetRequest), IpamError> {
    let request = PoolRequest {
        space: ipam.space.clone(),
        pool: requested.prefix,
        range: requested.range,
        options: ipam.options.clone(),
        v6,
    };
    let pool = pick_pool(driver, &request, taken).await?;
    let mut asked = Vec::new();
    let outcome = async {
        // Reserve these addresses first: otherwise the driver could choose one of them as the gateway.
        for reserved in &requested.reserved {
            take_address(driver, &pool, Some(*reserved), false, &mut asked).await?;
        }
        match (requested.gateway, pool.gateway) {
            (None, Some(gateway)) => Ok(gateway),
            (wanted, _) => take_address(driver, &pool, wanted, true, &mut asked).await,
        }
    };
    match outcome.await {
        Ok(gateway) => {
            let acquired = ReservedPool {
                id: pool.id,
                range: requested.range,
                gateway,
                reserved: requested.reserved.clone(),
            };
            let given = SubnetRequest {
                prefix: Some(pool.prefix),
                gateway: Some(gateway),
                ..requested
            };
            Ok((acquired, given))
        }
        Err(error) => {
            release_pool(driver, &pool.id, asked).await;
            Err(error)
        }
    }
}

/// Requests an address that belongs to no endpoint, and appends it to `asked`.
async fn take_address(
    driver: &dyn IpamDriver,
    pool: &Pool,
    address: Option<IpAddr>,
    is_gateway: bool,
    asked: &mut Vec<IpAddr>,
) -> Result<IpAddr, IpamError> {
    let request = AddressRequest {
        address,
        is_gateway,
        mac: None,
    };
    let given = driver.request_address(pool, request).await?;
    asked.push(given);
    Ok(given)
}

async fn release_pools(driver: &dyn IpamDriver, pools: &[ReservedPool]) {
    for pool in pools {
        release_pool(driver, &pool.id, pool.own_addresses()).await;
    }
}

/// Releases a pool, after its gateway and reserved addresses.
async fn release_pool(
    driver: &dyn IpamDriver,
    pool: &str,
    addresses: impl IntoIterator<Item = IpAddr>,
) {
    for address in addresses {
        if let Err(error) = driver.release_address(pool, address).await {
            tracing::debug!(pool, %address, %error, "cannot release an address before its pool");
        }
    }
    if let Err(error) = driver.release_pool(pool).await {
        tracing::warn!(pool, %error, "cannot release an address pool");
    }
}
