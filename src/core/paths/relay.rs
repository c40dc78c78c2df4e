//! The pairs for which this node relays. Its kernel forwards between the source addresses of their binds.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use super::RelayedPair;
use crate::model::{Instant, NodeId};

/// Limit of bindings, two for each pair. Further ones are ignored, so their probes fail, and they use their other relay.
const BINDINGS_MAX: usize = 32_768;
/// Time without a bind from either node after which a pair is removed, and the interval of that check.
const UNUSED_AFTER: Duration = Duration::from_mins(5);
const EXPIRE_EVERY: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(super) struct RelayBindings {
    /// For a node and its peer, the source and the time of its last bind.
    bindings: BTreeMap<(NodeId, NodeId), (SocketAddr, Instant)>,
    next: Option<Instant>,
}

impl RelayBindings {
    pub(super) fn restore(&mut self, now: Instant, pairs: &[RelayedPair]) {
        for pair in pairs {
            let [one, other] = pair.nodes;
            self.bindings.insert((one, other), (pair.addresses[0], now));
            self.bindings.insert((other, one), (pair.addresses[1], now));
            self.next = Some(now + EXPIRE_EVERY);
        }
    }

    /// Returns whether the pairs may have changed.
    pub(super) fn bind(
        &mut self,
        now: Instant,
        from: NodeId,
        peer: NodeId,
        source: SocketAddr,
    ) -> bool {
        let before = self.bindings.remove(&(from, peer));
        let is_new = before.is_none_or(|(address, _)| address != source);
        if is_new {
            // A NAT reuses its ports.
            self.bindings.retain(|_, (address, _)| *address != source);
        }
        if self.bindings.len() < BINDINGS_MAX {
            self.bindings.insert((from, peer), (source, now));
        }
        self.next.get_or_insert(now + EXPIRE_EVERY);
        is_new
    }

    /// Removes the pairs of a member. Returns whether there were any.
    pub(super) fn remove(&mut self, node: NodeId) -> bool {
        let count = self.bindings.len();
        self.bindings
            .retain(|(from, peer), _| *from != node && *peer != node);
        self.bindings.len() != count
    }

    /// Removes the pairs that a running daemon no longer binds. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Instant, is_alive: impl Fn(NodeId) -> bool) -> bool {
        if self.next.take_if(|at| *at <= now).is_none() {
            return false;
        }
        let is_recent = |key| {
            let binding = self.bindings.get(&key);
            binding.is_some_and(|(_, at)| now < *at + UNUSED_AFTER)
        };
        let unused = self.bindings.keys().copied().filter(|&(from, peer)| {
            let is_bound = is_recent((from, peer)) || is_recent((peer, from));
            !is_bound && (is_alive(from) || is_alive(peer))
        });
        let unused: Vec<_> = unused.collect();
        for key in &unused {
            self.bindings.remove(key);
        }
        self.next = (!self.bindings.is_empty()).then_some(now + EXPIRE_EVERY);
        !unused.is_empty()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.next
    }

    /// Returns the pairs of which both nodes have bound.
    pub(super) fn pairs(&self) -> Vec<RelayedPair> {
        let lower = self.bindings.iter().filter(|((from, peer), _)| from < peer);
        let pairs = lower.filter_map(|(&(from, peer), &(one, _))| {
            let &(other, _) = self.bindings.get(&(peer, from))?;
            (one.is_ipv4() == other.is_ipv4()).then_some(RelayedPair {
                nodes: [from, peer],
                addresses: [one, other],
            })
        });
        pairs.collect()
    }
}
