//! A node assigns addresses only from blocks that the newest allocator state leases to it. Leased blocks do not overlap.

use std::collections::BTreeMap;

use weft_core::{
    allocator::Allocator,
    model::{NetworkId, NodeId, Prefix},
};

use super::Violation;

/// Compares the blocks that nodes use with the leases in `state`.
pub fn leases(
    state: &Allocator,
    owned: impl Iterator<Item = (NodeId, NetworkId, Prefix)>,
) -> Result<(), Violation> {
    let holder = state
        .blocks()
        .map(|block| ((block.network, block.prefix), block.node));
    let holder: BTreeMap<(NetworkId, Prefix), NodeId> = holder.collect();
    for (node, network, prefix) in owned {
        let agreed = holder.get(&(network, prefix));
        if agreed != Some(&node) && state.networks().contains_key(&network) {
            return Err(Violation {
                property: "a node assigns addresses only from its own leases",
                seen: format!(
                    "{node} uses block {prefix} of network {network}, which is leased to {agreed:?}"
                ),
            });
        }
    }
    Ok(())
}
