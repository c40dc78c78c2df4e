//! Address pools of the IPAM protocol: the subnets of the networks. The id of a pool contains the network and the subnet, so only a
//! pool that is no subnet of its network needs stored state.

use std::{
    collections::BTreeMap,
    fmt,
    net::IpAddr,
    str::FromStr,
    sync::{Arc, PoisonError},
};

use ipnet::IpNet;
use tracing_mutex::stdsync::Mutex;
use weft_controller::{Controller, ControllerError};
use weft_core::model::{Family, NetworkId, NetworkRecord, Prefix, Subnet};

use super::{HandlerState, call::PluginCallError, new_network};
use crate::definition::NETWORK_OPTION;

/// Address space of all pools: the local one, which an engine outside a swarm uses.
pub(super) const ADDRESS_SPACE: &str = "weft-local";

/// Maximum number of consecutive requests for a pool of which the engine uses none.
const UNUSED_MAX: u32 = 8;

/// Replaces the network in the id of a pool if it was not known when the pool was requested.
const ANY_NETWORK: &str = "any";

/// The id of a pool, written as `weft/3/10.0.0.0/24` or `weft/any/10.0.0.0/24`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct PoolId {
    /// `None`: that of [`network_by_pool`].
    pub(super) network: Option<NetworkId>,
    pub(super) prefix: Prefix,
}

impl fmt::Display for PoolId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.network {
            Some(network) => write!(f, "weft/{network}/{}", self.prefix),
            None => write!(f, "weft/{ANY_NETWORK}/{}", self.prefix),
        }
    }
}

impl FromStr for PoolId {
    type Err = PluginCallError;

    fn from_str(text: &str) -> Result<Self, PluginCallError> {
        let parts = || {
            let (network, prefix) = text.strip_prefix("weft/")?.split_once('/')?;
            Some(Self {
                network: match network {
                    ANY_NETWORK => None,
                    id => Some(NetworkId(id.parse().ok()?)),
                },
                prefix: Prefix(prefix.parse().ok()?),
            })
        };
        parts().ok_or_else(|| PluginCallError::BadPool(text.to_owned()))
    }
}

/// Pools that an engine has requested without naming a subnet, and has neither used nor released, with the number of requests.
///
/// The engine rejects a pool that contains a name server or overlaps a route of the host, and requests the next one. Weft always
/// returns the subnet of the network, so the engine would repeat its request forever.
#[derive(Clone, Default)]
pub(super) struct UnusedPools {
    requests: Arc<Mutex<BTreeMap<PoolId, u32>>>,
}

impl UnusedPools {
    /// Counts a request. Returns an error if the engine rejects the pool again and again.
    pub(super) fn handle_request(&self, pool: PoolId) -> Result<(), PluginCallError> {
        let count = self.with(|requests| {
            let count = requests.entry(pool).or_default();
            *count += 1;
            *count
        });
        match count > UNUSED_MAX {
            true => Err(PluginCallError::RejectedPool(pool.prefix)),
            false => Ok(()),
        }
    }

    /// Forgets the requests for a pool that the engine uses or releases.
    pub(super) fn handle_use(&self, pool: PoolId) {
        self.with(|requests| requests.remove(&pool));
    }

    fn with<T>(&self, change: impl FnOnce(&mut BTreeMap<PoolId, u32>) -> T) -> T {
        // Each change is a single insert or remove, so the map of a poisoned lock is valid.
        change(&mut self.requests.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Returns the requested subnet of a network, or the first one of the family if the request is empty.
pub(super) fn subnet_of<'a>(
    network: &'a NetworkRecord,
    family: Family,
    requested: &str,
) -> Result<&'a Subnet, PluginCallError> {
    let of_family = |subnet: &&Subnet| Family::of(subnet.gateway) == family;
    let mut subnets = network.subnets.iter().filter(of_family).peekable();
    if subnets.peek().is_none() {
        let name = network.name.clone();
        return Err(match family {
            Family::V4 => PluginCallError::NoIpv4(name),
            Family::V6 => PluginCallError::NoIpv6(name),
        });
    }
    let wanted = requested.parse::<IpNet>().ok();
    let found = subnets.find(|subnet| requested.is_empty() || Some(subnet.prefix.0) == wanted);
    found.ok_or_else(|| PluginCallError::OtherSubnet {
        network: network.name.clone(),
        has: network.subnets.iter().map(|subnet| subnet.prefix).collect(),
        asked: requested.to_owned(),
    })
}

/// Returns the Weft network that the options of a Docker network name; `None` without a name, or if this node has no such network.
pub(super) async fn network_by_options(
    controller: &Controller,
    options: &BTreeMap<String, String>,
) -> Result<Option<NetworkRecord>, PluginCallError> {
    let Some(name) = options.get(NETWORK_OPTION) else {
        return Ok(None);
    };
    match controller.context.known_network(name).await {
        Err(ControllerError::NoSuchNetwork(_)) => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// Returns the overlay network with this subnet. The subnets of overlay networks do not overlap.
pub(super) async fn network_by_subnet(
    controller: &Controller,
    prefix: Prefix,
) -> Result<Option<NetworkRecord>, PluginCallError> {
    let has = |subnet: &Subnet| subnet.prefix == prefix && subnet.vni.is_some();
    let mut networks = controller.context.network_list().await?.into_iter();
    Ok(networks.find(|network| network.subnets.iter().any(has)))
}

/// Returns the pools of the engine that are no subnet of their network, each with that network.
pub(super) async fn other_pools(
    controller: &Controller,
) -> Result<BTreeMap<Prefix, NetworkId>, ControllerError> {
    let pools = controller.engine.notes().await?.other_pools;
    if pools.is_empty() {
        return Ok(BTreeMap::new());
    }
    let networks = controller.engine.networks().await?;
    let existing = pools
        .into_iter()
        .filter_map(|(pool, id)| Some((pool, *networks.get(&id)?)));
    Ok(existing.collect())
}

/// Returns the network of a pool that was offered before its network was known.
pub(super) async fn network_by_pool(
    controller: &Controller,
    prefix: Prefix,
) -> Result<Option<NetworkRecord>, PluginCallError> {
    let Some(id) = other_pools(controller).await?.remove(&prefix) else {
        return network_by_subnet(controller, prefix).await;
    };
    let mut networks = controller.context.network_list().await?.into_iter();
    Ok(networks.find(|network| network.id == id))
}

/// Returns the network of a pool, and the gateway of its subnet.
pub(super) async fn network_and_gateway(
    state: &HandlerState,
    pool: PoolId,
) -> Result<(NetworkRecord, IpAddr), PluginCallError> {
    let controller = &state.controller;
    let network = match pool.network {
        None => new_network::until_subnet_exists(state, pool.prefix).await?,
        Some(id) => match controller.context.network_by_id(id).await {
            // After the start of the daemon, the network may not be synced yet.
            Err(ControllerError::NoSuchNetwork(_)) => controller.engine.ready_by_id(id).await?,
            found => found?,
        },
    };
    let mut subnets = network.subnets.iter();
    let subnet = subnets.find(|subnet| subnet.prefix == pool.prefix);
    let gateway = match (subnet, pool.network) {
        (Some(subnet), _) => subnet.gateway,
        (None, None) => subnet_of(&network, Family::of(pool.prefix.0.addr()), "")?.gateway,
        (None, Some(_)) => return Err(PluginCallError::BadPool(pool.to_string())),
    };
    Ok((network, gateway))
}

#[cfg(test)]
mod tests {
    use weft_core::model::Name;

    use super::*;

    #[test]
    fn requested_subnet_is_returned_or_the_first_of_the_family() {
        let subnet = |prefix: &str, gateway: &str| Subnet {
            prefix: Prefix(prefix.parse().unwrap()),
            gateway: gateway.parse().unwrap(),
            vni: None,
        };
        let mut network = NetworkRecord {
            id: NetworkId(3),
            name: Name::new("app").unwrap(),
            driver: Name::new("overlay").unwrap(),
            options: BTreeMap::new(),
            subnets: vec![
                subnet("fd00::/64", "fd00::1"),
                subnet("10.0.0.0/24", "10.0.0.1"),
                subnet("10.0.1.0/24", "10.0.1.1"),
            ],
        };
        let gateway = |network: &NetworkRecord, family, requested: &str| {
            let found = subnet_of(network, family, requested);
            found.map(|subnet| subnet.gateway.to_string())
        };

        let first = gateway(&network, Family::V4, "").unwrap();
        let named = gateway(&network, Family::V4, "10.0.1.0/24").unwrap();
        let v6 = gateway(&network, Family::V6, "").unwrap();
        let other = gateway(&network, Family::V4, "10.0.2.0/24");
        network.subnets.truncate(1);
        let none = gateway(&network, Family::V4, "");

        assert_eq!([first, named, v6], ["10.0.0.1", "10.0.1.1", "fd00::1"]);
        assert!(matches!(other, Err(PluginCallError::OtherSubnet { .. })));
        assert!(matches!(none, Err(PluginCallError::NoIpv4(_))));
    }

    #[test]
    fn pool_that_the_engine_keeps_rejecting_is_refused() {
        let pools = UnusedPools::default();
        let pool: PoolId = "weft/3/10.0.0.0/24".parse().unwrap();

        for _ in 0..3 {
            for _ in 0..UNUSED_MAX {
                assert!(pools.handle_request(pool).is_ok());
            }
            pools.handle_use(pool);
        }
        for _ in 0..UNUSED_MAX {
            assert!(pools.handle_request(pool).is_ok());
        }

        let refused = pools.handle_request(pool).unwrap_err().to_string();
        assert!(refused.contains("--subnet 10.0.0.0/24"), "{refused}");
    }

    #[test]
    fn pool_id_is_parsed_and_written() {
        let pool = PoolId {
            network: Some(NetworkId(3)),
            prefix: Prefix("10.0.0.0/24".parse().unwrap()),
        };

        assert_eq!(pool.to_string(), "weft/3/10.0.0.0/24");
        assert_eq!(pool.to_string().parse::<PoolId>().unwrap(), pool);
        let any = PoolId {
            network: None,
            ..pool
        };
        assert_eq!("weft/any/10.0.0.0/24".parse::<PoolId>().unwrap(), any);
        for foreign in [
            "",
            "weft/3",
            "weft/x/10.0.0.0/24",
            "xlocal/10.0.0.0/24#0",
            "weft/3/10.0.0.0",
        ] {
            assert!(foreign.parse::<PoolId>().is_err(), "{foreign}");
        }
    }
}
