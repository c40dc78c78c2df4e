//! Finds the peers that have missed a key rotation, because their daemon had stopped shortly before it.
//!
//! A peer that is known to be away keeps its preshared key. Until the failure detector reports it, a rotation replaces that key, and
//! the next handshake would fail. All nodes rotate at the same time, so a peer whose own key has not changed still has the former one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use weft_core::{
    model::NodeId,
    overlay::{PeerChange, PeerConfig, PeerStatus, WireguardPublicKey, wireguard_address},
};

/// The time in which a stopped daemon is detected, and in which all running ones rotate.
const RECENT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct RecentRotations {
    /// The time of this node's rotation, and the peers that were not away before it.
    own: Option<(Instant, Vec<PeerConfig>)>,
    /// The rotating key of each node, and when it has changed.
    keys: BTreeMap<NodeId, (WireguardPublicKey, Option<Instant>)>,
    away: BTreeSet<NodeId>,
}

impl RecentRotations {
    /// Called before this node rotates. Of several recent rotations, the first counts.
    pub(super) fn handle_own_rotation(&mut self, now: Instant, mut peers: Vec<PeerStatus>) {
        self.expire(now);
        let away = BTreeSet::from_iter(self.away.iter().copied().map(wireguard_address));
        peers.retain(|peer| !away.contains(&peer.config.address));
        let configs = peers.into_iter().map(|peer| peer.config);
        self.own.get_or_insert((now, configs.collect()));
    }

    /// Handles the published key of a node; `None` after its removal.
    pub(super) fn handle_key(
        &mut self,
        now: Instant,
        node: NodeId,
        key: Option<WireguardPublicKey>,
    ) {
        let before = self.keys.remove(&node);
        if let Some(key) = key {
            let changed = before.and_then(|(old, at)| if old == key { at } else { Some(now) });
            self.keys.insert(node, (key, changed));
        }
    }

    /// Returns the changes that restore the preshared keys of those nodes that have missed the rotation.
    pub(super) fn set_away(&mut self, now: Instant, nodes: &BTreeSet<NodeId>) -> Vec<PeerChange> {
        self.expire(now);
        self.away.clone_from(nodes);
        let Some((rotated, peers)) = &mut self.own else {
            return Vec::new();
        };
        let has_missed = |node: &&NodeId| {
            let changed = self.keys.get(node).map(|(_, changed)| *changed);
            changed.is_some_and(|changed| changed.is_none_or(|at| at + RECENT < *rotated))
        };
        let missed = nodes.iter().filter(has_missed);
        let missed = BTreeSet::from_iter(missed.copied().map(wireguard_address));
        let restored = peers.extract_if(.., |peer| missed.contains(&peer.address));
        let restore = |peer| {
            PeerChange::Set(PeerConfig {
                endpoint: None,
                ..peer
            })
        };
        restored.map(restore).collect()
    }

    /// Erases the former keys when they are no longer needed.
    pub(super) fn expire(&mut self, now: Instant) {
        self.own.take_if(|(rotated, _)| now - *rotated > RECENT);
    }
}

#[cfg(test)]
mod tests {
    use weft_core::overlay::WireguardSecret;

    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    #[test]
    fn only_a_peer_that_has_not_rotated_gets_its_former_key_once() {
        let now = Instant::now();
        let [before, after, stopped] = NODES;
        let mut rotations = RecentRotations::default();
        for node in NODES {
            rotations.handle_key(now, node, Some([0; 32]));
        }

        rotations.handle_key(now, before, Some([1; 32]));
        rotations.handle_own_rotation(now, NODES.map(status).into());
        rotations.handle_own_rotation(now, Vec::new());
        rotations.handle_key(now, after, Some([1; 32]));

        let restored = [PeerChange::Set(status(stopped).config)];
        assert_eq!(rotations.set_away(now, &NODES.into()), restored);
        assert_eq!(rotations.set_away(now, &NODES.into()), []);
    }

    #[test]
    fn peer_that_was_away_before_or_stops_much_later_keeps_its_key() {
        let now = Instant::now();
        let [returned, late, _] = NODES;
        let mut rotations = RecentRotations::default();
        for node in NODES {
            rotations.handle_key(now, node, Some([0; 32]));
        }

        rotations.set_away(now, &[returned].into());
        rotations.handle_own_rotation(now, NODES.map(status).into());

        assert_eq!(rotations.set_away(now, &[returned].into()), []);
        assert_eq!(rotations.set_away(now + RECENT * 2, &[late].into()), []);
    }

    fn status(node: NodeId) -> PeerStatus {
        PeerStatus {
            config: PeerConfig {
                key: [7; 32],
                preshared: WireguardSecret([8; 32]),
                address: wireguard_address(node),
                endpoint: None,
            },
            handshake_age: None,
            sent: 0,
            received: 0,
        }
    }
}
