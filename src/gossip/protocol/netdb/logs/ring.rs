//! The ring of a network: its live attached nodes, sorted by a hash. Every node computes the same ring without
//! communication.

use std::{collections::BTreeSet, sync::Arc};

use crate::{
    membership::LARGE_ABOVE,
    model::{self, NetworkId, NodeId, place},
};

/// The ring has 32 sections, so a parent in [`Ring::path_to_root`] has about as many children among 1,000 nodes.
const SECTION_BITS: u32 = 5;

/// The nodes of one network in ring order.
#[derive(Clone, Debug)]
pub(crate) struct Ring {
    network: NetworkId,
    me: NodeId,
    /// Sorted by hash. Copies share the list until one of them changes it.
    nodes: Arc<Vec<(u64, NodeId)>>,
    ours: Option<usize>,
}

impl Ring {
    /// Creates the ring of `network`. It contains `me` if this node is attached.
    pub(crate) fn new(network: NetworkId, me: NodeId, nodes: impl Iterator<Item = NodeId>) -> Self {
        let mut nodes: Vec<_> = nodes.map(|node| place(network, node)).collect();
        nodes.sort_unstable();
        nodes.dedup();
        let ours = nodes.binary_search(&place(network, me)).ok();
        Self {
            network,
            me,
            nodes: Arc::new(nodes),
            ours,
        }
    }

    /// Returns the same ring from the view of another node.
    pub(crate) fn viewed_by(&self, me: NodeId) -> Self {
        let ours = self.nodes.binary_search(&place(self.network, me)).ok();
        Self {
            me,
            ours,
            ..self.clone()
        }
    }

    /// Adds or removes a node.
    pub(crate) fn set(&mut self, node: NodeId, is_on: bool) {
        let place = place(self.network, node);
        match self.nodes.binary_search(&place) {
            Ok(at) if !is_on => drop(Arc::make_mut(&mut self.nodes).remove(at)),
            Err(at) if is_on => Arc::make_mut(&mut self.nodes).insert(at, place),
            Ok(_) | Err(_) => return,
        }
        self.ours = self
            .nodes
            .binary_search(&model::place(self.network, self.me))
            .ok();
    }

    /// Returns every node of the ring except this one.
    pub(crate) fn others(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.nodes.iter().map(|(_, node)| *node);
        nodes.filter(|node| *node != self.me)
    }

    /// Returns whether a node is at most `distance` steps from this one.
    pub(crate) fn is_near(&self, node: NodeId, distance: usize) -> bool {
        (1..=distance).any(|distance| self.at_distance(distance).any(|near| near == node))
    }

    /// Returns the nodes `distance` steps before and after this one: one node if both are the same, none if this node
    /// is not on the ring.
    pub(crate) fn at_distance(&self, distance: usize) -> impl Iterator<Item = NodeId> {
        let len = self.nodes.len();
        let pair = self.ours.filter(|_| len > 1).map(|at| {
            let after = (at + distance) % len;
            let before = (at + len - distance % len) % len;
            (at, after, before)
        });
        pair.into_iter()
            .flat_map(|(at, after, before)| {
                let second = (before != after).then_some(before);
                std::iter::once(after)
                    .chain(second)
                    .filter(move |&found| found != at)
            })
            .map(|at| self.nodes[at].1)
    }

    /// Returns the same nodes as [`Self::at_distance`] on a ring without the `silent` nodes.
    pub(crate) fn past(
        &self,
        silent: &BTreeSet<NodeId>,
        distance: usize,
    ) -> impl Iterator<Item = NodeId> {
        self.among(|node| !silent.contains(&node), distance)
    }

    /// The same on a ring of this node and the selected ones.
    pub(crate) fn among(
        &self,
        is_selected: impl Fn(NodeId) -> bool,
        distance: usize,
    ) -> impl Iterator<Item = NodeId> {
        let len = self.nodes.len();
        let walk = |step: fn(usize, usize, usize) -> usize| {
            let at = self.ours?;
            let nodes = (1..len).map(|steps| self.get(step(at, steps, len)));
            nodes.filter(|node| is_selected(*node)).nth(distance - 1)
        };
        let after = walk(|at, steps, len| (at + steps) % len);
        let before = walk(|at, steps, len| (at + len - steps) % len);
        after
            .into_iter()
            .chain(before.filter(|before| Some(*before) != after))
    }

    /// Returns the number of nodes on the ring, including this one.
    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether the ring has so many nodes that the protocols avoid redundant messages.
    pub(crate) fn is_large(&self) -> bool {
        self.len() > LARGE_ABOVE
    }

    /// Returns the node after this one.
    pub(crate) fn successor(&self) -> Option<NodeId> {
        self.at_distance(1).next()
    }

    /// Returns the ancestors of this node in a tree that changes little when nodes join: the first node of its section of the ring, and
    /// the first node of the whole ring. They may be the same.
    pub(crate) fn path_to_root(&self) -> impl Iterator<Item = NodeId> {
        let (ours, _) = place(self.network, self.me);
        let section = ours & !(u64::MAX >> SECTION_BITS);
        let firsts = [section, 0].into_iter().filter_map(|start| {
            let at = self.nodes.partition_point(|(hash, _)| *hash < start);
            self.nodes.get(at).map(|(_, node)| *node)
        });
        firsts.filter(|node| *node != self.me)
    }

    /// Returns the node at a position of the ring.
    pub(crate) fn get(&self, place: usize) -> NodeId {
        self.nodes[place].1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring(me: u64, nodes: u64) -> Ring {
        Ring::new(NetworkId(1), NodeId(me), (1..=nodes).map(NodeId))
    }

    #[test]
    fn tree_has_one_root_two_levels_and_few_children() {
        let whole = ring(1, 1_000);
        let root = whole.get(0);
        let mut children = std::collections::BTreeMap::<NodeId, usize>::new();

        for node in (1..=1_000).map(NodeId) {
            let path = Vec::from_iter(whole.viewed_by(node).path_to_root());

            assert_eq!(path.last(), (node != root).then_some(&root));
            if let Some(parent) = path.first() {
                *children.entry(*parent).or_default() += 1;
                assert!(
                    whole
                        .viewed_by(*parent)
                        .path_to_root()
                        .all(|above| above == root)
                );
            }
        }
        assert!(children.values().all(|count| *count < 80), "{children:?}");
    }

    #[test]
    fn neighbourhood_is_symmetric() {
        for me in 1..=7 {
            for neighbour in ring(me, 7).at_distance(1) {
                assert!(
                    ring(neighbour.0, 7)
                        .at_distance(1)
                        .any(|back| back == NodeId(me))
                );
            }
        }
    }

    #[test]
    fn updated_ring_equals_new_ring() {
        let mut changed = ring(4, 3);
        for (node, is_on) in [(9, true), (2, false), (4, true), (4, true), (7, false)] {
            changed.set(NodeId(node), is_on);
        }

        let made = Ring::new(
            NetworkId(1),
            NodeId(4),
            [1, 3, 4, 9].map(NodeId).into_iter(),
        );
        assert_eq!(changed.nodes, made.nodes);
        assert_eq!(changed.ours, made.ours);
    }

    #[test]
    fn small_rings_have_no_duplicate_neighbours() {
        assert_eq!(ring(1, 2).at_distance(1).collect::<Vec<_>>(), [NodeId(2)]);
        assert_eq!(ring(1, 2).at_distance(2).count(), 0);
        assert_eq!(ring(1, 1).at_distance(1).count(), 0);
    }

    #[test]
    fn silent_nodes_are_skipped() {
        for (me, distance) in [(1, 1), (4, 1), (7, 2), (2, 3)] {
            let silent = BTreeSet::from([3, 5, 6].map(NodeId));
            let responsive = [1, 2, 4, 7, 8, 9].map(NodeId).into_iter();
            let without = Ring::new(NetworkId(1), NodeId(me), responsive);

            let past: Vec<_> = ring(me, 9).past(&silent, distance).collect();

            assert_eq!(past, without.at_distance(distance).collect::<Vec<_>>());
        }
        let all = (1..=9).map(NodeId).collect();
        assert_eq!(ring(1, 9).past(&all, 1).count(), 0);
    }

    #[test]
    fn nearest_members_are_the_neighbours_in_the_cluster_scope() {
        let ring = Ring::new(NetworkId::CLUSTER, NodeId(4), (1..=8).map(NodeId));

        let nearest = model::nearest_first(NodeId(4), ring.others(), |node| *node);

        let by_distance = (1..=4).flat_map(|distance| ring.at_distance(distance));
        assert_eq!(nearest, Vec::from_iter(by_distance));
    }

    #[test]
    fn node_outside_the_ring_has_no_neighbours() {
        assert_eq!(ring(9, 3).at_distance(1).count(), 0);
        assert_eq!(ring(9, 3).others().count(), 3);
    }
}
