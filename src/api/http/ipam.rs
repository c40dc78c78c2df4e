//! `GET /v1/ipam`: number of addresses of each subnet that exist, are leased and are in use.

use std::collections::BTreeMap;

use metrics::gauge;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    controller::PoolView,
    core::{
        ipam::Utilisation,
        model::{Name, NetworkId, NodeId, Prefix},
    },
};

/// Addresses of one subnet. Numbers above 2⁶⁴ - 1 are reported as 2⁶⁴ - 1.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Pool {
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
    pub blocks: Vec<LeasedBlock>,
}

/// A block of addresses that is leased to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeasedBlock {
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

pub(super) fn pools(views: Vec<PoolView>, names: &BTreeMap<NodeId, Name>) -> Vec<Pool> {
    views.into_iter().map(|view| pool(view, names)).collect()
}

fn pool(view: PoolView, names: &BTreeMap<NodeId, Name>) -> Pool {
    let block = |(prefix, node, of): (Prefix, NodeId, Utilisation)| LeasedBlock {
        prefix,
        node: (node != NodeId::CLUSTER).then_some(node),
        node_name: names.get(&node).cloned(),
        capacity: saturated(of.capacity),
        in_use: saturated(of.in_use),
    };
    Pool {
        network: view.network.id,
        name: view.network.name,
        subnet: view.subnet,
        capacity: saturated(view.in_use.capacity),
        leased: saturated(view.leased),
        in_use: saturated(view.in_use.in_use),
        held: view.held as u64,
        percent: view.in_use.percent(),
        low: view.in_use.is_low(),
        blocks: view.blocks.into_iter().map(block).collect(),
    }
}

fn saturated(count: u128) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

/// Records the gauges of a scrape.
#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge is a float, and what is in use stays below 2^53"
)]
pub(super) fn record(pools: &[Pool]) {
    for pool in pools {
        let counts = [
            ("capacity", pool.capacity),
            ("leased", pool.leased),
            ("in_use", pool.in_use),
        ];
        for (state, count) in counts {
            gauge!(
                "weft_ipam_addresses",
                "network" => pool.name.to_string(), "subnet" => pool.subnet.to_string(), "state" => state
            )
            .set(count as f64);
        }
        gauge!(
            "weft_ipam_low",
            "network" => pool.name.to_string(), "subnet" => pool.subnet.to_string()
        )
        .set(f64::from(u8::from(pool.low)));
    }
}
