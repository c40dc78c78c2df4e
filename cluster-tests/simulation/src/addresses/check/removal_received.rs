//! When a node reuses an address of another node, every node that can reach it has already received the removal of the
//! old endpoint: none still shows the old holder.

use std::net::IpAddr;

use weft_core::model::{NetworkId, NodeId};

use super::Violation;

/// Checks an address that `node` assigns. `shown` lists (viewer, holder) pairs of the nodes within its reach.
pub fn removal_received(
    at: (NetworkId, IpAddr),
    node: NodeId,
    shown: impl Iterator<Item = (NodeId, NodeId)>,
) -> Result<(), Violation> {
    let mut others = shown.filter(|(_, holder)| *holder != node);
    match others.next() {
        None => Ok(()),
        Some((viewer, holder)) => Err(Violation {
            property: "an address is reused only when all reachable nodes have received its release",
            seen: format!(
                "{node} assigns {} of network {}, and {viewer} still shows it on {holder}",
                at.1, at.0
            ),
        }),
    }
}
