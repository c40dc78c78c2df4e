//! The order in which a node uses the ready backends of a service: nearby ones first, if their labels ask for that.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use serde::{Deserialize, Serialize};

use super::slots::key;
use crate::model::{Labels, NodeId, Port, PortMapping, mix};

/// The label of a node that names its zone.
const ZONE_LABEL: &str = "zone";

/// The distance of a backend from the node of a client. As a preference, it is the first distance that counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum BackendDistance {
    /// On that node.
    Node,
    /// In its zone.
    Zone,
    /// Anywhere.
    #[default]
    Any,
}

/// The place of a node in the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodeLocality {
    /// The node; `None` if all backends are equally far.
    pub node: Option<NodeId>,
    /// The nodes with its zone.
    pub zone: BTreeSet<NodeId>,
}

/// The zones of all nodes, from the view of one.
#[derive(Debug)]
pub struct NodeZones {
    own: NodeId,
    zones: BTreeMap<NodeId, String>,
}

/// The ready backends of a service, each with its addresses.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackendChoice {
    /// By their distance, the nearest first. No group is empty.
    pub groups: Vec<Vec<Vec<IpAddr>>>,
    /// Whether the address of a client selects its backend.
    pub is_sticky: bool,
    /// The published TCP ports for which the labels of a backend, given by its first address, have another target than the service.
    pub own_targets: Vec<(IpAddr, PortMapping)>,
}

impl NodeLocality {
    /// Returns the distance of a node.
    pub fn distance(&self, other: NodeId) -> BackendDistance {
        if self.node == Some(other) {
            BackendDistance::Node
        } else if self.zone.contains(&other) {
            BackendDistance::Zone
        } else {
            BackendDistance::Any
        }
    }
}

impl NodeZones {
    /// Returns the view of a node that knows no labels.
    pub fn new(own: NodeId) -> Self {
        let zones = BTreeMap::new();
        Self { own, zones }
    }

    /// Handles the labels of a node; `None` after their removal. Returns whether [`Self::locality`] may have changed.
    pub fn handle_labels(&mut self, node: NodeId, labels: Option<&Labels>) -> bool {
        let zone = labels
            .and_then(|labels| labels.get(ZONE_LABEL))
            .map(str::to_owned);
        let before = self.zones.remove(&node);
        let own = self.zones.get(&self.own).cloned();
        let is_near = node == self.own || (own.is_some() && (own == zone || own == before));
        let is_changed = is_near && zone != before;
        self.zones.extend(zone.map(|zone| (node, zone)));
        is_changed
    }

    /// Returns the place of the own node.
    pub fn locality(&self) -> NodeLocality {
        let own = self.zones.get(&self.own);
        let same = self.zones.iter().filter(|(_, zone)| Some(*zone) == own);
        NodeLocality {
            node: Some(self.own),
            zone: same.map(|(node, _)| *node).collect(),
        }
    }
}

impl BackendChoice {
    /// Returns all backends in the order for a TCP connection. `turn` counts the connections of the service.
    pub fn for_connection(
        &self,
        client: IpAddr,
        turn: usize,
    ) -> Box<dyn Iterator<Item = &[IpAddr]> + '_> {
        if self.is_sticky {
            return Box::new(self.by_score(key(client)));
        }
        let rotated = self.groups.iter().flat_map(move |group| {
            let (earlier, later) = group.split_at(turn % group.len().max(1));
            later.iter().chain(earlier)
        });
        Box::new(rotated.map(Vec::as_slice))
    }

    /// Returns all backends in the order for a UDP flow. It is the same after a restart.
    pub fn for_flow(&self, client: SocketAddr) -> impl Iterator<Item = &[IpAddr]> {
        let port = if self.is_sticky { 0 } else { client.port() };
        self.by_score(key(client.ip()) ^ u64::from(port))
    }

    /// Returns the target of a published port at a backend, if it has its own.
    pub fn own_target(&self, backend: &[IpAddr], port: Port) -> Option<u16> {
        let mut targets = self.own_targets.iter();
        let found = targets
            .find(|(address, mapping)| backend.first() == Some(address) && mapping.port == port);
        found.map(|(_, mapping)| mapping.target)
    }

    /// Returns the addresses of the nearest group.
    pub fn nearest(&self) -> BTreeSet<IpAddr> {
        self.groups
            .iter()
            .take(1)
            .flatten()
            .flatten()
            .copied()
            .collect()
    }

    /// Sorts each group by rendezvous hashing.
    fn by_score(&self, client: u64) -> impl Iterator<Item = &[IpAddr]> {
        self.groups.iter().flat_map(move |group| {
            let mut sorted: Vec<&[IpAddr]> = group.iter().map(Vec::as_slice).collect();
            sorted.sort_by_cached_key(|addresses| {
                Reverse(
                    addresses
                        .first()
                        .map(|first| mix(key(*first) ^ mix(client))),
                )
            });
            sorted
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_rotate_in_the_nearest_group_before_the_next_one() {
        let choice = choice(&[&[1, 2], &[3]], false);

        let orders = [0, 1, 2].map(|turn| numbers(choice.for_connection(address(9), turn)));

        assert_eq!(orders, [[1, 2, 3], [2, 1, 3], [1, 2, 3]]);
    }

    #[test]
    fn sticky_client_moves_only_with_its_backend() {
        let all = choice(&[&[1, 2, 3]], true);
        let fewer = choice(&[&[1, 2]], true);

        for client in (10..50).map(address) {
            let mut order = numbers(all.for_connection(client, 0));
            assert_eq!(numbers(all.for_flow((client, 53).into())), order);
            order.retain(|number| *number != 3);
            assert_eq!(numbers(fewer.for_connection(client, 1)), order);
        }
    }

    fn choice(groups: &[&[u8]], is_sticky: bool) -> BackendChoice {
        let backends = |group: &&[u8]| group.iter().map(|number| vec![address(*number)]).collect();
        let groups = groups.iter().map(backends).collect();
        BackendChoice {
            groups,
            is_sticky,
            own_targets: Vec::new(),
        }
    }

    fn address(number: u8) -> IpAddr {
        [10, 0, 0, number].into()
    }

    fn numbers<'a>(backends: impl Iterator<Item = &'a [IpAddr]>) -> Vec<u8> {
        let number = |found: &[IpAddr]| (0..=u8::MAX).find(|number| found == [address(*number)]);
        backends.filter_map(number).collect()
    }
}
