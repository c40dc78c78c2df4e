//! What a node has learnt about its pairs, and stores. Decisions that last, such as the encryption of a new network, depend only on
//! this, and not on the current path: during a fault, any pair may use a tunnel.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use crate::model::NodeId;

/// The lasting results of all pairs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PathHistory {
    /// The advertised addresses of this node and of the member when a check last found the pair direct.
    pub direct: BTreeMap<NodeId, [SocketAddr; 2]>,
    /// The members beyond a NAT or a stateful firewall. They stay here while they are off, until their pair is found direct.
    pub separated: BTreeSet<NodeId>,
    /// The advertised addresses that are private ones of another site. Only a rare call goes there.
    pub foreign: BTreeMap<NodeId, SocketAddr>,
    /// The further addresses of the direct members. A node that starts without its private network cannot get them by gossip.
    pub listed: BTreeMap<NodeId, Vec<SocketAddr>>,
}

/// The part of [`PathHistory`] for one pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct PairHistory {
    pub(super) direct: Option<[SocketAddr; 2]>,
    pub(super) is_separated: bool,
    pub(super) foreign: Option<SocketAddr>,
}

impl PathHistory {
    /// Removes the results of other nodes than the members.
    pub fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.direct.retain(|node, _| is_member(node));
        self.listed.retain(|node, _| is_member(node));
        self.separated.retain(&is_member);
        self.foreign.retain(|node, _| self.separated.contains(node));
    }

    pub(super) fn insert(&mut self, node: NodeId, pair: PairHistory) {
        self.direct.extend(pair.direct.map(|direct| (node, direct)));
        self.separated.extend(pair.is_separated.then_some(node));
        self.foreign
            .extend(pair.foreign.map(|foreign| (node, foreign)));
    }

    pub(super) fn pairs(&self) -> impl Iterator<Item = (NodeId, PairHistory)> {
        self.separated.iter().chain(self.direct.keys()).map(|node| {
            let pair = PairHistory {
                direct: self.direct.get(node).copied(),
                is_separated: self.separated.contains(node),
                foreign: self.foreign.get(node).copied(),
            };
            (*node, pair)
        })
    }
}
