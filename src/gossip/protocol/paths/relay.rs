//! The pairs for which this node relays. Its kernel forwards between the source addresses of their binds.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use super::RelayedPair;
use crate::model::{Instant, NodeId};

/// Limit of bindings, two for each pair and family. Further ones are ignored, so their probes fail, and they use their other relay.
const BINDINGS_MAX: usize = 32_768;
/// Time without a bind from either node after which a pair is removed, and the interval of that check.
const UNUSED_AFTER: Duration = Duration::from_mins(5);
const EXPIRE_EVERY: Duration = Duration::from_mins(1);

/// One node's side of a pair. A node that does not know the family of its peer binds in both.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct BindingKey {
    from: NodeId,
    peer: NodeId,
    is_ipv6: bool,
}

impl BindingKey {
    fn new(from: NodeId, peer: NodeId, source: SocketAddr) -> Self {
        Self {
            from,
            peer,
            is_ipv6: source.is_ipv6(),
        }
    }

    fn of_peer(self) -> Self {
        Self {
            from: self.peer,
            peer: self.from,
            ..self
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct RelayBindings {
    /// The source and the time of the last bind.
    bindings: BTreeMap<BindingKey, (SocketAddr, Instant)>,
    next: Option<Instant>,
}

impl RelayBindings {
    pub(super) fn restore(&mut self, now: Instant, pairs: &[RelayedPair]) {
        for pair in pairs {
            let [one, other] = pair.nodes;
            let key = BindingKey::new(one, other, pair.addresses[0]);
            self.bindings.insert(key, (pair.addresses[0], now));
            self.bindings
                .insert(key.of_peer(), (pair.addresses[1], now));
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
        let key = BindingKey::new(from, peer, source);
        let before = self.bindings.remove(&key);
        let is_new = before.is_none_or(|(address, _)| address != source);
        if is_new {
            // A NAT reuses its ports.
            self.bindings.retain(|_, (address, _)| *address != source);
        }
        if self.bindings.len() < BINDINGS_MAX {
            self.bindings.insert(key, (source, now));
        }
        self.next.get_or_insert(now + EXPIRE_EVERY);
        is_new
    }

    /// Removes the pairs of a member. Returns whether there were any.
    pub(super) fn remove(&mut self, node: NodeId) -> bool {
        let count = self.bindings.len();
        self.bindings
            .retain(|key, _| key.from != node && key.peer != node);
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
        let unused = self.bindings.keys().copied().filter(|&key| {
            let is_bound = is_recent(key) || is_recent(key.of_peer());
            !is_bound && (is_alive(key.from) || is_alive(key.peer))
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

    /// Returns the pairs of which both nodes have bound, once for each family.
    pub(super) fn pairs(&self) -> Vec<RelayedPair> {
        let lower = self.bindings.iter().filter(|(key, _)| key.from < key.peer);
        let pairs = lower.filter_map(|(key, &(one, _))| {
            let &(other, _) = self.bindings.get(&key.of_peer())?;
            Some(RelayedPair {
                nodes: [key.from, key.peer],
                addresses: [one, other],
            })
        });
        pairs.collect()
    }

    /// Returns the number of those pairs, regardless of their families.
    pub(super) fn pair_count(&self) -> usize {
        let mut pairs = self.pairs();
        pairs.dedup_by_key(|pair| pair.nodes);
        pairs.len()
    }
}
