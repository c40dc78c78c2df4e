//! Search for a free address when all addresses of a network are leased: other nodes transfer unused ones.
//!
//! The node first asks the others for an address that is past its cool-down. If there is none in the network, it uses the address
//! that was released first, on any node. Nodes that are down keep their leases, because they use their addresses when they boot
//! without a leader.

use std::{
    collections::{BTreeSet, VecDeque},
    net::IpAddr,
    time::Duration,
};

use bincode::{Decode, Encode};

use crate::model::{Family, NodeId};

/// The address that a node requests from another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum WantedAddress {
    /// This address.
    Specific(IpAddr),
    /// Any address of this family that is past its cool-down.
    Idle(Family),
    /// The address of this family that was released first.
    Released(Family),
}

/// The answer to a request for an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum TransferReply {
    /// The lease with this address belongs to the requesting node now.
    Transferred(IpAddr),
    /// An endpoint has the address.
    InUse,
    /// The node has no such address.
    NotFound {
        /// The time since the oldest release among its addresses in cool-down, in milliseconds.
        released: Option<u64>,
    },
    /// Other nodes have not confirmed the removal of the last endpoint with this address yet, or the leader did not answer.
    Retry,
}

/// The next step of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SearchStep {
    /// Request an address from this node, and pass its answer to [`AddressSearch::handle_reply`].
    Ask(NodeId, WantedAddress),
    /// Request a block from the leader that was returned at least this long ago.
    LeaseIdleBlock(Duration),
    /// End the cool-down of an own address.
    CutShort,
    /// The network has no free address.
    Failed,
}

/// A search for one address of a family.
#[derive(Debug)]
pub struct AddressSearch {
    family: Family,
    /// Nodes that have not been asked for an idle address yet.
    remaining: VecDeque<NodeId>,
    asked: BTreeSet<NodeId>,
    has_asked_leader: bool,
    /// Time since the oldest release on each node; `None` is this node.
    released: Vec<(Duration, Option<NodeId>)>,
    /// A node could not decide yet whether it has a free address.
    is_incomplete: bool,
}

impl AddressSearch {
    /// Starts a search. `nodes` are the live nodes that may have free addresses, `own` is the time since the oldest release on this
    /// node.
    pub fn new(
        family: Family,
        nodes: impl IntoIterator<Item = NodeId>,
        own: Option<Duration>,
    ) -> Self {
        Self {
            family,
            remaining: nodes.into_iter().collect(),
            asked: BTreeSet::new(),
            has_asked_leader: false,
            released: own.map(|age| (age, None)).into_iter().collect(),
            is_incomplete: false,
        }
    }

    /// Replaces the nodes that may have free addresses: other searches move leases meanwhile. Returns whether one of them has not been
    /// asked yet.
    pub fn update_nodes(&mut self, nodes: impl IntoIterator<Item = NodeId>) -> bool {
        let nodes = nodes.into_iter();
        self.remaining = nodes.filter(|node| !self.asked.contains(node)).collect();
        !self.remaining.is_empty()
    }

    /// Returns whether the search still asks nodes for addresses that are past their cool-down.
    pub fn seeks_idle_address(&self) -> bool {
        !self.has_asked_leader
    }

    /// Returns the next step. The search ends when a step succeeds.
    pub fn step(&mut self) -> SearchStep {
        if let Some(node) = self.remaining.pop_front() {
            self.asked.insert(node);
            return SearchStep::Ask(node, WantedAddress::Idle(self.family));
        }
        self.released.sort_unstable();
        if !std::mem::replace(&mut self.has_asked_leader, true) {
            let oldest = self.released.last().map(|(age, _)| *age);
            return SearchStep::LeaseIdleBlock(oldest.unwrap_or_default());
        }
        match self.released.pop() {
            Some((_, Some(node))) => SearchStep::Ask(node, WantedAddress::Released(self.family)),
            Some((_, None)) => SearchStep::CutShort,
            None => SearchStep::Failed,
        }
    }

    /// Processes the answer of a node that has transferred no address.
    pub fn handle_reply(&mut self, node: NodeId, reply: TransferReply) {
        self.is_incomplete |= reply == TransferReply::Retry;
        if let TransferReply::NotFound {
            released: Some(age),
        } = reply
            && !self.has_asked_leader
        {
            self.released.push((Duration::from_millis(age), Some(node)));
        }
    }

    /// Returns whether another search may find an address after this one has failed.
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_got_a_lease_during_the_search_is_asked_and_none_twice() {
        let wanted = WantedAddress::Idle(Family::V4);
        let mut search = AddressSearch::new(Family::V4, [NodeId(2)], None);
        assert_eq!(search.step(), SearchStep::Ask(NodeId(2), wanted));

        assert!(search.update_nodes([NodeId(2), NodeId(3)]));

        assert_eq!(search.step(), SearchStep::Ask(NodeId(3), wanted));
        assert!(!search.update_nodes([NodeId(2), NodeId(3)]));
    }

    #[test]
    fn address_that_was_released_first_is_used_when_no_node_has_an_idle_one() {
        let nodes = [NodeId(2), NodeId(3), NodeId(4)];
        let own = Duration::from_secs(100);
        let mut search = AddressSearch::new(Family::V4, nodes, Some(own));
        let ages = [
            (NodeId(2), Some(50)),
            (NodeId(3), None),
            (NodeId(4), Some(200)),
        ];

        for (node, released) in ages {
            let wanted = WantedAddress::Idle(Family::V4);
            assert_eq!(search.step(), SearchStep::Ask(node, wanted));
            let released = released.map(|seconds| seconds * 1_000);
            search.handle_reply(node, TransferReply::NotFound { released });
        }

        let oldest = Duration::from_secs(200);
        let wanted = WantedAddress::Released(Family::V4);
        let rest: Vec<SearchStep> = (0..5).map(|_| search.step()).collect();
        let expected = [
            SearchStep::LeaseIdleBlock(oldest),
            SearchStep::Ask(NodeId(4), wanted),
            SearchStep::CutShort,
            SearchStep::Ask(NodeId(2), wanted),
            SearchStep::Failed,
        ];
        assert_eq!(rest, expected);
    }
}
