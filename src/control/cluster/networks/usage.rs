//! Address usage of each subnet, and a warning before a subnet is full.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::MissedTickBehavior;
use weft_state::{
    ipam::{AddressBlock, Utilisation},
    model::{BlockRecord, Name, NetworkId, NetworkRecord, NodeId, Prefix, Subnet},
    tables::BLOCKS,
};
use weft_transport::Stopped;

use crate::{ControllerError, Networks};

/// Interval at which the leader checks the usage.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Addresses of one subnet. Numbers above 2⁶⁴ - 1 are reported as 2⁶⁴ - 1.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SubnetUsage {
    /// Id of the network.
    pub network: NetworkId,
    /// Name of the network.
    pub name: Name,
    /// The subnet.
    pub subnet: Prefix,
    /// Number of addresses for endpoints.
    pub capacity: u64,
    /// Number of addresses that are leased to nodes, or reserved.
    pub leased: u64,
    /// Number of addresses that endpoints use, as known on this node.
    pub in_use: u64,
    /// Number of addresses that the container engine on this host has requested, whether an endpoint uses them or not.
    #[serde(default)]
    pub held: u64,
    /// Percentage of addresses in use, rounded up.
    pub percent: u8,
    /// Whether the percentage exceeds the warning threshold.
    #[serde(default)]
    pub low: bool,
    /// The leased blocks.
    pub blocks: Vec<BlockUsage>,
}

/// A block of addresses that is leased to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BlockUsage {
    /// The block.
    pub prefix: Prefix,
    /// The node that assigns its addresses; `null` if they are reserved.
    pub node: Option<NodeId>,
    /// Name of the node, if known.
    pub node_name: Option<Name>,
    /// Number of addresses for endpoints.
    pub capacity: u64,
    /// Number of addresses that endpoints use.
    pub in_use: u64,
}

impl Networks {
    /// Returns the size of each subnet, its leased addresses, and the addresses in use as far as this node knows.
    pub async fn ipam(&self) -> Result<Vec<SubnetUsage>, ControllerError> {
        let names = self.context.node_names().await?;
        let blocks = self.handle.rows(BLOCKS).await?.into_iter();
        let blocks: Vec<BlockRecord> = blocks.map(|row| row.record).collect();
        let held = self.store.access(|store| store.engine_addresses()).await?;
        let mut pools = Vec::new();
        for network in self.context.network_list().await? {
            let used = self.context.used_addresses(network.id).await?;
            let of_it = |block: &&BlockRecord| block.network == network.id;
            let leased: Vec<&BlockRecord> = blocks.iter().filter(of_it).collect();
            let held = held.iter().filter(|(of, _)| *of == network.id);
            let held: Vec<IpAddr> = held.map(|(_, address)| *address).collect();
            let pool = |subnet: &Subnet| SubnetUsage {
                held: held
                    .iter()
                    .filter(|ip| subnet.prefix.0.contains(*ip))
                    .count() as u64,
                ..usage(&network, subnet, &leased, &used, &names)
            };
            pools.extend(network.subnets.iter().map(pool));
        }
        Ok(pools)
    }

    /// Logs a warning on the leader for each subnet that is almost full. Repeats it only after the usage has fallen.
    pub(crate) async fn watch_pools(self) -> Result<(), Stopped> {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut warned = BTreeSet::new();
        loop {
            ticks.tick().await;
            if self.raft.leader() != Some(self.context.node()) {
                warned.clear();
                continue;
            }
            let pools = match self.ipam().await {
                Ok(pools) => pools,
                Err(ControllerError::Stopped) => return Err(Stopped),
                Err(error) => {
                    tracing::debug!(%error, "cannot determine the address usage");
                    continue;
                }
            };
            for pool in newly_low(&mut warned, &pools) {
                tracing::warn!(
                    network = %pool.name, subnet = %pool.subnet, percent = pool.percent,
                    "subnet is almost full: create another network, or one with a larger subnet"
                );
            }
        }
    }
}

/// Returns the pools that are low now and were not at the last check.
fn newly_low<'a>(warned: &mut BTreeSet<Prefix>, pools: &'a [SubnetUsage]) -> Vec<&'a SubnetUsage> {
    let low = pools.iter().filter(|pool| pool.low);
    let before = std::mem::replace(warned, low.clone().map(|pool| pool.subnet).collect());
    low.filter(|pool| !before.contains(&pool.subnet)).collect()
}

fn usage(
    network: &NetworkRecord,
    subnet: &Subnet,
    leased: &[&BlockRecord],
    used: &BTreeSet<IpAddr>,
    names: &BTreeMap<NodeId, Name>,
) -> SubnetUsage {
    let use_of = |prefix: Prefix| {
        let block = AddressBlock::new(prefix, subnet.prefix, Some(subnet.gateway));
        let inside = used.range(prefix.0.network()..=prefix.0.broadcast());
        let inside = inside.filter(|address| block.is_assignable(**address));
        Utilisation {
            in_use: inside.count() as u128,
            capacity: block.capacity(),
        }
    };
    let inside = |block: &&&BlockRecord| subnet.prefix.0.contains(&block.prefix.0);
    let blocks = leased.iter().filter(inside).map(|block| {
        let of_block = use_of(block.prefix);
        BlockUsage {
            prefix: block.prefix,
            node: (block.node != NodeId::CLUSTER).then_some(block.node),
            node_name: names.get(&block.node).cloned(),
            capacity: saturated(of_block.capacity),
            in_use: saturated(of_block.in_use),
        }
    });
    let blocks: Vec<BlockUsage> = blocks.collect();
    let total = use_of(subnet.prefix);
    SubnetUsage {
        network: network.id,
        name: network.name.clone(),
        subnet: subnet.prefix,
        capacity: saturated(total.capacity),
        leased: saturated(blocks.iter().map(|block| u128::from(block.capacity)).sum()),
        in_use: saturated(total.in_use),
        held: 0,
        percent: total.percent(),
        low: total.is_low(),
        blocks,
    }
}

fn saturated(count: u128) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_subnet_is_reported_once_until_its_usage_falls() {
        let mut warned = BTreeSet::new();
        let mut reported = Vec::new();

        for in_use in [79, 80, 95, 100, 79, 79, 81, 80] {
            let pools = [view(in_use)];
            let newly = newly_low(&mut warned, &pools);
            reported.extend(newly.iter().map(|_| in_use));
        }

        assert_eq!(reported, [80, 81]);
    }

    fn view(in_use: u128) -> SubnetUsage {
        let capacity = 100;
        let total = Utilisation { in_use, capacity };
        SubnetUsage {
            network: NetworkId(1),
            name: Name::new("app").unwrap(),
            subnet: Prefix("10.0.0.0/24".parse().unwrap()),
            capacity: saturated(capacity),
            leased: saturated(capacity),
            in_use: saturated(in_use),
            held: 0,
            percent: total.percent(),
            low: total.is_low(),
            blocks: Vec::new(),
        }
    }
}
