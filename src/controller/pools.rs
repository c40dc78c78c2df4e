//! Address usage of each subnet, and a warning before a subnet is full.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use tokio::time::MissedTickBehavior;

use super::{ControllerError, Networks, PoolView, table_names::blocks_table};
use crate::{
    core::{
        ipam::{AddressBlock, Utilisation},
        model::{BlockRecord, NetworkId, NetworkRecord, NodeId, Prefix, Subnet},
        wire::codec,
    },
    runtime::Stopped,
};

/// Interval at which the leader checks the usage.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

impl Networks {
    /// Returns the size of each subnet, its leased addresses, and the addresses in use as far as this node knows.
    pub async fn ipam(&self) -> Result<Vec<PoolView>, ControllerError> {
        let handle = &self.context.parts.handle;
        let blocks = handle
            .list(NetworkId::CLUSTER, Some(blocks_table()))
            .await?;
        let blocks = blocks
            .iter()
            .filter_map(|entry| codec::decode(entry.value.as_bytes()).ok());
        let blocks: Vec<BlockRecord> = blocks.collect();
        let held = self.context.disk(|store| store.engine_addresses()).await?;
        let mut pools = Vec::new();
        for network in self.context.network_list().await? {
            let endpoints = self.context.endpoints_of(network.id).await?.into_iter();
            let used = endpoints.flat_map(|endpoint| endpoint.record.addresses());
            let used: BTreeSet<IpAddr> = used.map(|address| address.0.addr()).collect();
            let of_it = |block: &&BlockRecord| block.network == network.id;
            let leased: Vec<&BlockRecord> = blocks.iter().filter(of_it).collect();
            let held = held.iter().filter(|(of, _)| *of == network.id);
            let held: Vec<IpAddr> = held.map(|(_, address)| *address).collect();
            let pool = |subnet: &Subnet| PoolView {
                held: held
                    .iter()
                    .filter(|ip| subnet.prefix.0.contains(*ip))
                    .count(),
                ..pool(&network, subnet, (&leased, &used))
            };
            pools.extend(network.subnets.iter().map(pool));
        }
        Ok(pools)
    }

    /// Logs a warning on the leader for each subnet that is almost full. Repeats it only after the usage has fallen.
    pub(super) async fn watch_pools(self) -> Result<(), Stopped> {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut warned = BTreeSet::new();
        loop {
            ticks.tick().await;
            if self.context.parts.raft.leader() != Some(self.context.parts.node) {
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
                    network = %pool.network.name, subnet = %pool.subnet, percent = pool.in_use.percent(),
                    "subnet is almost full: create another network, or one with a larger subnet"
                );
            }
        }
    }
}

/// Returns the pools that are low now and were not at the last check.
fn newly_low<'a>(warned: &mut BTreeSet<Prefix>, pools: &'a [PoolView]) -> Vec<&'a PoolView> {
    let low = pools.iter().filter(|pool| pool.in_use.is_low());
    let before = std::mem::replace(warned, low.clone().map(|pool| pool.subnet).collect());
    low.filter(|pool| !before.contains(&pool.subnet)).collect()
}

fn pool(
    network: &NetworkRecord,
    subnet: &Subnet,
    (leased, used): (&[&BlockRecord], &BTreeSet<IpAddr>),
) -> PoolView {
    let whole = AddressBlock::new(subnet.prefix, subnet.prefix, Some(subnet.gateway));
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
    let blocks = leased.iter().filter(inside);
    let blocks: Vec<(Prefix, NodeId, Utilisation)> = blocks
        .map(|block| (block.prefix, block.node, use_of(block.prefix)))
        .collect();
    PoolView {
        network: network.clone(),
        subnet: subnet.prefix,
        in_use: Utilisation {
            capacity: whole.capacity(),
            ..use_of(subnet.prefix)
        },
        leased: blocks.iter().map(|(.., of)| of.capacity).sum(),
        held: 0,
        blocks,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::model::Name;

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

    fn view(in_use: u128) -> PoolView {
        let name = |text: &str| Name::new(text).unwrap();
        PoolView {
            network: NetworkRecord {
                id: NetworkId(1),
                name: name("app"),
                driver: name("overlay"),
                options: Default::default(),
                subnets: Vec::new(),
            },
            subnet: Prefix("10.0.0.0/24".parse().unwrap()),
            in_use: Utilisation {
                in_use,
                capacity: 100,
            },
            leased: 100,
            held: 0,
            blocks: Vec::new(),
        }
    }
}
