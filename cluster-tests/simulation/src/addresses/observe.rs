//! Which writes the nodes have received, and the input of the checks that depend on it.

use std::net::IpAddr;

use weft_core::model::{NetworkId, NodeId};

use super::{Violation, check, node::Node, world::World};

/// Two nodes that can reach each other have all of each other's writes after this time.
const SYNC_MILLIS: u64 = 5_000;

/// Time after which an unreachable node is considered down.
const DOWN_MILLIS: u64 = 3_000;

impl World {
    /// Returns whether all nodes that are not down have received all writes of a node (the barrier before an address is
    /// reused).
    pub(super) fn has_propagated(&self, id: NodeId) -> bool {
        let mut others = self.nodes.values();
        others.all(|other| self.gossip.has_all(other.id, id) || self.is_down(other.id, id))
    }

    /// Returns whether two nodes have been partitioned long enough to consider each other down.
    fn is_down(&self, a: NodeId, b: NodeId) -> bool {
        let (Some(a), Some(b)) = (self.nodes.get(&a), self.nodes.get(&b)) else {
            return true;
        };
        let since = a.part.1.max(b.part.1);
        a.part.0 != b.part.0 && self.now - since > DOWN_MILLIS
    }

    /// Checks the address against the holders shown by all nodes that had time to synchronise with these holders.
    pub(super) fn check_propagated(
        &self,
        id: NodeId,
        at: (NetworkId, IpAddr),
    ) -> Result<(), Violation> {
        let viewers = self.nodes.keys().copied();
        let viewers = viewers.filter(|viewer| *viewer == id || self.is_connected(*viewer, id));
        let shown = viewers.flat_map(|viewer| self.gossip.holders(viewer, at));
        let is_member = |id: &NodeId| {
            self.nodes
                .get(id)
                .is_some_and(|it| it.is_member() && !it.is_unknown)
        };
        let counts = |(viewer, holder): &(NodeId, NodeId)| {
            is_member(holder) && self.is_connected(*viewer, *holder)
        };
        check::removal_received(at, id, shown.filter(counts))
    }

    pub(super) fn check_leases(&self) -> Result<(), Violation> {
        // After a recovery the allocator does not know a node's leases until the node has reported them.
        let is_known = |node: &&Node| {
            node.is_member() && !node.is_unknown && !self.log.asked.contains_key(&node.id)
        };
        let members = self.nodes.values().filter(is_known);
        let owned = members.flat_map(|node| {
            node.network_states
                .iter()
                .flat_map(|(network, network_state)| {
                    let blocks = network_state.lease_client.blocks();
                    blocks.map(|prefix| (node.id, *network, prefix))
                })
        });
        check::leases(&self.log.state, owned)
    }

    fn is_connected(&self, a: NodeId, b: NodeId) -> bool {
        let is_settled = |id| {
            let node = self.nodes.get(&id);
            node.is_some_and(|node| self.now - node.part.1 > SYNC_MILLIS)
        };
        self.can_reach(a, b) && is_settled(a) && is_settled(b)
    }
}
