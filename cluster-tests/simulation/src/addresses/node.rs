//! One node: its disk, its leased blocks, and its pending operations.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_core::{
    allocator::{AddressSearch, LeaseClient},
    model::{Instant, NetworkId, NetworkRecord, NodeId, Prefix},
};

use super::operation::Operation;

/// The state of one network's addresses on a node.
#[derive(Default, Debug)]
pub(super) struct NetworkState {
    pub(super) lease_client: LeaseClient,
    /// At most one: the controller serialises them with a lock.
    pub(super) operation: Option<Operation>,
    /// The search for an address that other nodes may transfer, and the number of its current step.
    pub(super) search: Option<AddressSearch>,
    pub(super) search_step: u64,
}

/// A node.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) id: NodeId,
    /// Number of restarts.
    pub(super) life: u64,
    /// The partition that contains the node, and the time of the last change in milliseconds.
    pub(super) part: (u8, u64),
    /// When the node was removed from the cluster, while it does not yet know of it.
    pub(super) exclude_node: Option<Instant>,
    /// Whether a restored state has lacked the node, and it has not leased its addresses again.
    pub(super) is_unknown: bool,
    /// The endpoints, on disk.
    pub(super) endpoints: BTreeSet<(NetworkId, IpAddr)>,
    /// The networks that the node knows.
    pub(super) networks: BTreeMap<NetworkId, NetworkRecord>,
    pub(super) network_states: BTreeMap<NetworkId, NetworkState>,
}

impl Node {
    pub(super) fn new(id: NodeId) -> Self {
        Self {
            id,
            life: 0,
            part: (0, 0),
            exclude_node: None,
            is_unknown: false,
            endpoints: BTreeSet::new(),
            networks: BTreeMap::new(),
            network_states: BTreeMap::new(),
        }
    }

    /// Restarts the node: only the data on disk remains.
    pub(super) fn restart(&mut self) {
        self.life += 1;
        self.network_states.clear();
    }

    /// Returns the addresses of the node's endpoints in a network.
    pub(super) fn used(&self, network: NetworkId) -> Vec<IpAddr> {
        let used = self.endpoints.iter().filter(|(of, _)| *of == network);
        used.map(|(_, address)| *address).collect()
    }

    /// Returns the leased blocks and the endpoint addresses outside them; with `only_used`, only the endpoint addresses.
    pub(super) fn owned(&self, only_used: bool) -> Vec<(NetworkId, Prefix)> {
        let blocks = self
            .network_states
            .iter()
            .flat_map(|(network, network_state)| {
                network_state
                    .lease_client
                    .blocks()
                    .map(|prefix| (*network, prefix))
            });
        let mut owned: Vec<_> = blocks.filter(|_| !only_used).collect();
        for (network, address) in &self.endpoints {
            let has =
                |(of, block): &(NetworkId, Prefix)| of == network && block.0.contains(address);
            if !owned.iter().any(has) {
                owned.push((*network, Prefix((*address).into())));
            }
        }
        owned
    }

    /// Returns whether the node was not removed from the cluster.
    pub(super) fn is_member(&self) -> bool {
        self.exclude_node.is_none()
    }
}
