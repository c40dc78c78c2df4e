//! The owner of each visible entry is a member that the node considers alive and that is attached to the network.

use weft_core::{model::NodeId, watch::WatchFilter};

use super::Violation;
use crate::Simulation;

const PROPERTY: &str = "only entries of live, attached nodes are visible";

/// Checks all running machines. The property must hold at any time.
pub fn only_live_owners_are_visible(world: &Simulation) -> Result<(), Violation> {
    for at in world.running() {
        let node = world.machines[at].node.as_ref().expect("it runs");
        let alive: Vec<NodeId> = node.membership().alive().collect();
        let ours = world.machines[at].id;
        for entry in node.list(&WatchFilter::default()).0 {
            let is_alive = entry.owner == ours
                || entry.owner == NodeId::CLUSTER
                || alive.contains(&entry.owner);
            let attached = entry.owner == NodeId::CLUSTER
                || node
                    .netdb()
                    .writers(entry.network)
                    .any(|attached| attached == entry.owner);
            if !is_alive || !attached {
                let seen = format!(
                    "machine {at} shows {:?} of node {}, alive: {is_alive}, attached: {attached}",
                    entry.key, entry.owner
                );
                return Err(Violation {
                    property: PROPERTY,
                    seen,
                });
            }
        }
    }
    Ok(())
}
