//! Keeps the engine's bridges out of Weft's subnets. A container in two networks with the same subnet does not start.
//!
//! For a bridge, the engine avoids only the host's routes and the subnets of its own IPAM driver. So each subnet of Weft that lies in
//! the engine's pools gets a reservation: a network without containers that occupies the subnet in that driver.

use std::collections::BTreeSet;

use ipnet::IpNet;
use serde::{Deserialize, de::IgnoredAny};
use weft_core::{
    ipam::{AddressSpaceName, DefaultPools, unique_local_pool},
    model::{NetworkRecord, Prefix, Subnet, is_internal},
};

use super::{
    access::EngineAccess,
    listing::{CreatePool, EngineIpamRequest, EngineNetwork, EngineNetworkRequest, GATEWAY_BRIDGE},
    network_lists::NetworkLists,
};
use crate::definition::{RESERVED_OPTION, TextOptions};

/// The engine's next bridges are expected among the first 2⁸ subnets of a pool.
const NEXT_BRIDGES_BITS: u8 = 8;

/// A pool from which the engine takes the subnets of its bridges, the lowest free one first.
#[derive(Deserialize, Clone, Copy, Debug)]
#[serde(rename_all = "PascalCase")]
pub(super) struct BridgePool {
    base: Prefix,
    /// The prefix length of the subnets.
    size: u8,
}

impl BridgePool {
    /// Returns the configured pools, or else the engine's built-in ones. Weft's built-in local pools are the same.
    pub(super) fn or_built_in(configured: Vec<Self>) -> Vec<Self> {
        if !configured.is_empty() {
            return configured;
        }
        let (pools, _) =
            DefaultPools::default().of(AddressSpaceName::Local, false, unique_local_pool(0));
        let pools = pools.into_iter().map(|pool| Self {
            base: pool.base,
            size: pool.length,
        });
        pools.collect()
    }

    /// Returns whether the engine can take this subnet from the pool.
    pub(super) fn has_subnet(self, subnet: IpNet) -> bool {
        subnet.prefix_len() == self.size && self.base.0.contains(&subnet)
    }
}

/// Returns the beginning of each pool.
pub(super) fn next_bridges(pools: &[BridgePool]) -> Vec<Prefix> {
    let beginnings = pools.iter().filter_map(|BridgePool { base, size }| {
        let length = size
            .saturating_sub(NEXT_BRIDGES_BITS)
            .max(base.0.prefix_len());
        IpNet::new(base.0.network(), length).ok().map(Prefix)
    });
    beginnings.collect()
}

pub(super) struct SubnetReservations {
    engine: EngineAccess,
    /// The pools from which the engine takes the subnets of its bridges.
    bridge_pools: Vec<BridgePool>,
}

impl SubnetReservations {
    pub(super) fn new(engine: &EngineAccess, bridge_pools: Vec<BridgePool>) -> Self {
        Self {
            engine: engine.clone(),
            bridge_pools,
        }
    }

    pub(super) fn bridge_pools(&self) -> &[BridgePool] {
        &self.bridge_pools
    }

    /// Creates and removes reservations, and adds a problem for each subnet that collides with the bridge of all containers. Returns
    /// whether no call failed.
    pub(super) async fn reserve_subnets(
        &self,
        lists: &NetworkLists,
        problems: &mut Vec<String>,
    ) -> bool {
        let mut all = true;
        let subnets = lists.records().flat_map(|record| &record.subnets);
        let subnets: BTreeSet<String> = subnets.map(|subnet| subnet.prefix.to_string()).collect();
        for network in lists
            .listed
            .iter()
            .filter(|network| network.driver == self.engine.driver)
        {
            if network
                .options
                .get(RESERVED_OPTION)
                .is_some_and(|subnet| !subnets.contains(subnet))
            {
                all &= self
                    .engine
                    .client
                    .delete(&format!("/networks/{}", network.id))
                    .await
                    .is_ok();
            }
        }
        let gateway = lists
            .listed
            .iter()
            .find(|network| network.name == GATEWAY_BRIDGE);
        let gateway = gateway.map(EngineNetwork::subnets).unwrap_or_default();
        for record in lists.records() {
            self.reserve_subnets_of(record, &lists.listed).await;
            let mut subnets = record.subnets.iter().filter(|subnet| subnet.vni.is_some());
            if let Some(subnet) =
                subnets.find(|subnet| gateway.iter().any(|other| overlap(*other, subnet.prefix)))
                && !is_internal(&record.options)
            {
                problems.push(format!(
                    "containers cannot start in network {}: its subnet {} overlaps that of {GATEWAY_BRIDGE}; stop the containers in Weft's networks and run `docker network rm {GATEWAY_BRIDGE}`, so that the engine chooses another one",
                    record.name, subnet.prefix
                ));
            }
        }
        all
    }

    /// Creates the reservations that a network needs. A subnet that the engine already uses needs none.
    pub(super) async fn reserve_subnets_of(
        &self,
        record: &NetworkRecord,
        listed: &[EngineNetwork],
    ) {
        for Subnet {
            prefix,
            gateway,
            vni,
        } in &record.subnets
        {
            let is_in_pool = self
                .bridge_pools
                .iter()
                .any(|pool| overlap(pool.base, *prefix));
            let is_taken = || {
                let engines = listed
                    .iter()
                    .filter(|network| network.ipam.driver != self.engine.driver);
                engines
                    .flat_map(EngineNetwork::subnets)
                    .any(|other| overlap(other, *prefix))
            };
            if vni.is_none() || !gateway.is_ipv4() || !is_in_pool || is_taken() {
                continue;
            }
            let name = format!(
                "{}-reserved-{}-{}",
                self.engine.driver,
                prefix.0.addr(),
                prefix.0.prefix_len()
            );
            let request = EngineNetworkRequest {
                name: &name,
                check_duplicate: true,
                enable_ipv6: false,
                internal: true,
                driver: &self.engine.driver,
                ipam: EngineIpamRequest {
                    driver: "default",
                    config: vec![CreatePool {
                        subnet: *prefix,
                        gateway: *gateway,
                    }],
                    options: TextOptions::new(),
                },
                options: [(RESERVED_OPTION.to_owned(), prefix.to_string())].into(),
                labels: TextOptions::new(),
            };
            match self
                .engine
                .client
                .post::<IgnoredAny>("/networks/create", &request)
                .await
            {
                Ok(_) => {
                    tracing::info!(network = %record.name, subnet = %prefix, "subnet reserved in the Docker engine: it lies in the pools of the engine's bridges");
                }
                Err(error) => self.engine.warn(&name, &error.to_string()),
            }
        }
    }
}

pub(crate) fn overlap(one: Prefix, other: Prefix) -> bool {
    one.0.contains(&other.0) || other.0.contains(&one.0)
}
