//! Negotiates the wire version with each node, so that nodes of different versions can form one cluster during an
//! upgrade.
//!
//! A node decrypts all versions from [`OLDEST`] to its newest one. It sends the highest version that both nodes
//! support, and the oldest one until it knows the peer's. Each node reports its newest version in a record, until the
//! version of a received datagram shows that the peer knows it. A program from before this record skips it and gets
//! the oldest version.
//!
//! **Invariant:** a node sends a newer version only after the current boot of the receiver has reported that it
//! supports this version.

use std::collections::BTreeMap;

use crate::model::{Boot, NodeId};

/// The oldest supported version.
pub const OLDEST: u8 = 1;

/// The newest supported version. Versions differ in the encryption of datagrams, see [`envelope`](super::envelope).
pub const NEWEST: u8 = 3;

/// The version of the first release that accepts entries with timestamps in the future.
pub(crate) const ACCEPTS_FUTURE_SINCE: u8 = 3;
/// The oldest version in a cluster with a shared secret. A repeated nonce breaks the cipher of earlier ones.
#[doc(hidden)]
pub const OLDEST_WITH_SECRET: u8 = 3;

/// Limit of nodes with a known version. Further nodes get the oldest version.
const PEERS_MAX: usize = 16_384;

/// A peer that has sent this many datagrams without its version supports only the oldest one. A full datagram omits the version.
const REPORTED_WITHIN: u8 = 16;

/// The newest version of this node, and the versions negotiated with others.
#[derive(Clone, Debug)]
pub struct PeerVersions {
    /// The version that each member supports.
    oldest: u8,
    newest: u8,
    peers: BTreeMap<NodeId, PeerVersion>,
}

#[derive(Clone, Copy, Debug)]
struct PeerVersion {
    boot: Boot,
    /// The highest version that both nodes support.
    common: u8,
    /// Whether the peer knows this node's newest version.
    knows_ours: bool,
    /// Number of datagrams that may still report the peer's version. Until it is zero, `common` is only a lower bound.
    awaited: u8,
}

impl PeerVersions {
    /// Creates the state of a node that supports versions up to `newest`.
    pub fn new(newest: u8) -> Self {
        Self {
            oldest: OLDEST,
            newest: newest.clamp(OLDEST, NEWEST),
            peers: BTreeMap::new(),
        }
    }

    /// Sends no older version than this one, because each member supports it.
    pub(crate) fn set_oldest(&mut self, version: u8) {
        self.oldest = version.min(self.newest);
    }

    /// Forgets a node that has been gone for long.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Returns the newest version that this node supports.
    pub fn newest(&self) -> u8 {
        self.newest
    }

    /// Handles the version of an authentic datagram.
    pub fn handle_sealed(&mut self, from: NodeId, boot: Boot, version: u8) {
        let newest = self.newest;
        let Some(peer) = self.peer(from, boot) else {
            return;
        };
        peer.common = peer.common.max(version.min(newest));
        peer.knows_ours |= version >= newest;
        peer.awaited = peer.awaited.saturating_sub(1);
    }

    /// Handles a record with the newest version of a peer.
    pub fn handle_announced(&mut self, from: NodeId, boot: Boot, theirs: u8) {
        let newest = self.newest;
        if let Some(peer) = self.peer(from, boot) {
            peer.common = theirs.clamp(OLDEST, newest);
            peer.knows_ours |= theirs < newest;
            peer.awaited = 0;
        }
    }

    /// Returns the version to use for a node.
    pub fn common_with(&self, node: NodeId) -> u8 {
        let common = self.peers.get(&node).map_or(OLDEST, |peer| peer.common);
        common.max(self.oldest)
    }

    /// Returns the version to report to a node; `None` if it is the oldest one or the node knows it.
    pub fn to_announce(&self, node: NodeId) -> Option<u8> {
        let knows_ours = self.peers.get(&node).is_some_and(|peer| peer.knows_ours);
        (self.newest > OLDEST && !knows_ours).then_some(self.newest)
    }

    /// Returns whether a node has negotiated an older version than this one. A node that has just started has not.
    pub(crate) fn has_peer_before(&self, version: u8) -> bool {
        let mut peers = self.peers.values();
        peers.any(|peer| peer.awaited == 0 && peer.common < version)
    }

    /// Returns the number of known nodes for each negotiated version.
    pub fn negotiated(&self) -> BTreeMap<u8, usize> {
        let mut negotiated = BTreeMap::new();
        for peer in self.peers.values() {
            *negotiated.entry(peer.common).or_default() += 1;
        }
        negotiated
    }

    /// Returns the state of a peer, which is reset when the peer has restarted, because its version may have changed.
    fn peer(&mut self, node: NodeId, boot: Boot) -> Option<&mut PeerVersion> {
        if !self.peers.contains_key(&node) && self.peers.len() >= PEERS_MAX {
            return None;
        }
        let fresh = PeerVersion {
            boot,
            common: OLDEST,
            knows_ours: false,
            awaited: REPORTED_WITHIN,
        };
        let peer = self.peers.entry(node).or_insert(fresh);
        if peer.boot < boot {
            *peer = fresh;
        }
        (peer.boot == boot).then_some(peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    /// Sends one datagram. Returns its version.
    fn announce(from: &PeerVersions, to: &mut PeerVersions) -> u8 {
        let version = from.common_with(PEER);
        to.handle_sealed(PEER, Boot(1), version);
        if let Some(announced) = from.to_announce(PEER) {
            to.handle_announced(PEER, Boot(1), announced);
        }
        version
    }

    /// Sends datagrams between two nodes in turn. Returns their versions.
    fn exchange(one: &mut PeerVersions, other: &mut PeerVersions, rounds: usize) -> Vec<u8> {
        let both = (0..rounds).map(|_| [announce(one, other), announce(other, one)]);
        both.flatten().collect()
    }

    #[test]
    fn newest_common_version_is_used_from_the_second_datagram() {
        let (mut one, mut other) = (PeerVersions::new(NEWEST), PeerVersions::new(NEWEST));

        let sealed = exchange(&mut one, &mut other, 3);

        assert_eq!(sealed[0], OLDEST);
        assert_eq!(sealed[1..], [NEWEST; 5]);
        assert_eq!(
            (one.to_announce(PEER), other.to_announce(PEER)),
            (None, None)
        );
    }

    #[test]
    fn old_node_gets_the_oldest_version() {
        let (mut new, mut old) = (PeerVersions::new(NEWEST), PeerVersions::new(OLDEST));

        let sealed = exchange(&mut new, &mut old, 5);

        assert_eq!(sealed, [OLDEST; 10]);
        assert_eq!(old.to_announce(PEER), None);
    }

    #[test]
    fn version_is_reset_when_a_peer_restarts() {
        let mut ours = PeerVersions::new(NEWEST);
        ours.handle_announced(PEER, Boot(1), NEWEST);
        assert_eq!(ours.common_with(PEER), NEWEST);

        ours.handle_sealed(PEER, Boot(2), OLDEST);
        ours.handle_announced(PEER, Boot(1), NEWEST);

        assert_eq!(ours.common_with(PEER), OLDEST);
    }

    #[test]
    fn reported_versions_are_limited_to_supported_ones() {
        let mut ours = PeerVersions::new(NEWEST);

        ours.handle_announced(PEER, Boot(1), u8::MAX);
        assert_eq!(ours.common_with(PEER), NEWEST);
        ours.handle_announced(PEER, Boot(1), 0);
        assert_eq!(ours.common_with(PEER), OLDEST);
        assert_eq!(PeerVersions::new(u8::MAX).newest(), NEWEST);
        assert_eq!(PeerVersions::new(0).newest(), OLDEST);
    }
}
