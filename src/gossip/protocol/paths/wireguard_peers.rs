//! The desired peers of the WireGuard interface: all live nodes that have published keys, and the members that need a tunnel.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::TunnelPlan;
use crate::{
    model::NodeId,
    paths::{
        WireguardKeys, WireguardPublicKey, WireguardRecord, WireguardSecret, wireguard_address,
    },
};

/// The lifetime of a session (`Reject-After-Time` in the WireGuard paper).
const SESSION: Duration = Duration::from_secs(180);
/// The age of a handshake after which packets would have arrived.
const JUST_NOW: Duration = Duration::from_secs(1);

/// The configuration of a peer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerConfig {
    /// The key of its interface.
    pub key: WireguardPublicKey,
    /// The preshared key.
    pub preshared: WireguardSecret,
    /// Its only allowed address.
    pub address: Ipv6Addr,
    /// Its address on the underlay. `None` keeps the source of its last packet, which NAT may have changed.
    pub endpoint: Option<SocketAddr>,
}

impl PeerConfig {
    /// Interval of keep-alive packets, which keep the state of NAT and firewalls. A new peer also gets a handshake immediately.
    pub const KEEPALIVE_SECONDS: u16 = 25;
}

/// A peer as the interface reports it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerStatus {
    /// Its configuration.
    pub config: PeerConfig,
    /// Time since the last handshake; `None` if there was none.
    pub handshake_age: Option<Duration>,
    /// Number of bytes sent to it.
    pub sent: u64,
    /// Number of bytes received from it.
    pub received: u64,
}

/// A change of the interface.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PeerChange {
    /// Adds or updates a peer. Its sessions continue.
    Set(PeerConfig),
    /// Removes a peer and ends its sessions.
    Remove(WireguardPublicKey),
}

/// The published keys of the other nodes.
#[derive(Debug, Default)]
pub struct WireguardPeers {
    records: BTreeMap<NodeId, WireguardRecord>,
    /// Index of `records` by the key of the interface.
    nodes: BTreeMap<WireguardPublicKey, NodeId>,
    /// The members that need a tunnel. Their keys replace the published ones, which need the tunnel to arrive.
    tunnels: BTreeMap<NodeId, TunnelPlan>,
    /// The bytes that had arrived from each of them at the last change of its tunnel.
    received: BTreeMap<NodeId, u64>,
    away: BTreeSet<NodeId>,
    is_synced: bool,
}

impl WireguardPeers {
    /// Replaces the record of a node. A record with the key of another node counts as missing, because it would disconnect that
    /// node.
    pub fn handle_record(
        &mut self,
        keys: &WireguardKeys,
        node: NodeId,
        record: Option<WireguardRecord>,
    ) -> Vec<PeerChange> {
        let mut changes = Vec::new();
        if self.tunnels.contains_key(&node) {
            self.store_record(node, record);
            return changes;
        }
        let record = record.filter(|record| !self.has_tunnel(&record.interface));
        let before = self.records.remove(&node);
        if let Some(before) = before {
            self.nodes.remove(&before.interface);
        }
        let record = record.filter(|record| !self.nodes.contains_key(&record.interface));
        let mut now = record.and_then(|record| Some((record, config(keys, node, &record)?)));
        match (before, &mut now) {
            (Some(before), Some((record, config))) if before.interface == record.interface => {
                config.endpoint.take_if(|now| *now == before.endpoint);
            }
            (Some(before), _) => changes.push(PeerChange::Remove(before.interface)),
            (None, _) => {}
        }
        if let Some((record, config)) = now {
            self.records.insert(node, record);
            self.nodes.insert(record.interface, node);
            changes.push(PeerChange::Set(config));
        }
        changes
    }

    /// Like [`Self::handle_record`], while there is no interface to change. Saves the derivation of the preshared key.
    pub fn store_record(&mut self, node: NodeId, record: Option<WireguardRecord>) {
        if let Some(before) = self.records.remove(&node) {
            self.nodes.remove(&before.interface);
        }
        let is_free = |record: &WireguardRecord| {
            let own = self
                .tunnels
                .get(&node)
                .map(|own| own.card.wireguard.interface);
            let is_claimed = own != Some(record.interface) && self.has_tunnel(&record.interface);
            !is_claimed && !self.nodes.contains_key(&record.interface)
        };
        if let Some(record) = record.filter(is_free) {
            self.records.insert(node, record);
            self.nodes.insert(record.interface, node);
        }
    }

    /// Sets the nodes with a [stale](crate::stale) record. They keep their preshared keys, because they cannot follow a rotation.
    /// Returns whether the peers must be compared, because such a node has returned.
    pub fn set_away(&mut self, nodes: BTreeSet<NodeId>) -> bool {
        let before = std::mem::replace(&mut self.away, nodes);
        let is_peer = |node| self.records.contains_key(node) || self.tunnels.contains_key(node);
        before.difference(&self.away).any(is_peer)
    }

    /// Called when the records of all nodes have arrived. Until then, a restarted daemon keeps the peers of its earlier run.
    pub fn mark_synced(&mut self) {
        self.is_synced = true;
    }

    /// Returns whether the records of all nodes have arrived.
    pub fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// Replaces the members that need a tunnel. Returns the changes of those that are new, have ended, or have other keys, another
    /// endpoint or a new round.
    ///
    /// WireGuard repeats a handshake only after 5 s, but starts one at once with a new peer. So a silent peer is removed first.
    #[doc(hidden)]
    pub fn set_tunnels(
        &mut self,
        keys: &WireguardKeys,
        tunnels: BTreeMap<NodeId, TunnelPlan>,
        actual: &[PeerStatus],
    ) -> Vec<PeerChange> {
        let before = std::mem::replace(&mut self.tunnels, tunnels);
        let actual: BTreeMap<_, _> = actual
            .iter()
            .map(|peer| (peer.config.address, peer))
            .collect();
        let state = |tunnel: &TunnelPlan| (tunnel.card.wireguard, tunnel.endpoint(), tunnel.round);
        let nodes: BTreeSet<NodeId> = before.keys().chain(self.tunnels.keys()).copied().collect();
        let mut changes = Vec::new();
        for node in nodes {
            let old = before.get(&node);
            let new = self.tunnels.get(&node);
            if old.map(state) == new.map(state) {
                continue;
            }
            let mut desired = self.desired(keys, node);
            let received = self.received.remove(&node);
            if let Some(actual) = actual.get(&wireguard_address(node)) {
                let is_repeated = old
                    .zip(new)
                    .is_some_and(|(old, new)| old.round != new.round);
                let is_silent = match actual.handshake_age {
                    Some(age) if age < JUST_NOW => false,
                    Some(age) if age < SESSION => is_repeated && received == Some(actual.received),
                    Some(_) | None => true,
                };
                if is_silent
                    || desired
                        .as_ref()
                        .is_none_or(|peer| peer.key != actual.config.key)
                {
                    changes.push(PeerChange::Remove(actual.config.key));
                } else if let Some(desired) = &mut desired {
                    self.received.extend(new.map(|_| (node, actual.received)));
                    if self.away.contains(&node) {
                        desired.preshared = actual.config.preshared.clone();
                    }
                }
            }
            changes.extend(desired.map(PeerChange::Set));
        }
        changes
    }

    /// Returns the peers for which the routing table selects the source address: those with a tunnel, whose calls have used that
    /// source. The firewall of a direct peer may accept only the advertised address.
    #[doc(hidden)]
    pub fn routed(&self) -> BTreeSet<Ipv6Addr> {
        self.tunnels
            .keys()
            .copied()
            .map(wireguard_address)
            .collect()
    }

    /// Returns the changes that turn the actual peers into the desired ones.
    pub fn compare(&self, keys: &WireguardKeys, actual: &[PeerStatus]) -> Vec<PeerChange> {
        let nodes = self.records.keys().chain(self.tunnels.keys());
        let desired = BTreeSet::from_iter(nodes.copied()).into_iter();
        let desired: Vec<_> = desired
            .filter_map(|node| Some((node, self.desired(keys, node)?)))
            .collect();
        let actual: BTreeMap<_, _> = actual.iter().map(|peer| (peer.config.key, peer)).collect();
        let known: BTreeSet<_> = desired.iter().map(|(_, peer)| peer.key).collect();
        let stale = actual.keys().copied();
        let stale = stale.filter(|key| self.is_synced && !known.contains(key));
        let differing = desired.into_iter().filter_map(|(node, mut desired)| {
            let Some(actual) = actual.get(&desired.key) else {
                return Some(desired);
            };
            if self.away.contains(&node) {
                desired.preshared = actual.config.preshared.clone();
            }
            let has_session = actual.handshake_age.is_some_and(|age| age < SESSION);
            // Setting an endpoint, even the same one, resets the source address that the peer knows.
            if has_session || desired.endpoint == actual.config.endpoint {
                desired.endpoint = None;
            }
            let unchanged = PeerConfig {
                endpoint: None,
                ..actual.config.clone()
            };
            (desired != unchanged).then_some(desired)
        });
        let stale = stale.map(PeerChange::Remove);
        stale.chain(differing.map(PeerChange::Set)).collect()
    }

    /// Returns the peer of a node. A key that another node has counts as missing, because it would disconnect that node.
    fn desired(&self, keys: &WireguardKeys, node: NodeId) -> Option<PeerConfig> {
        let Some(tunnel) = self.tunnels.get(&node) else {
            return config(keys, node, self.records.get(&node)?);
        };
        let record = &tunnel.card.wireguard;
        let owner = self.nodes.get(&record.interface);
        let peer =
            config(keys, node, record).filter(|_| owner.is_none_or(|owner| *owner == node))?;
        Some(PeerConfig {
            endpoint: tunnel.endpoint(),
            ..peer
        })
    }

    fn has_tunnel(&self, key: &WireguardPublicKey) -> bool {
        let mut tunnels = self.tunnels.values();
        tunnels.any(|tunnel| tunnel.card.wireguard.interface == *key)
    }
}

fn config(keys: &WireguardKeys, node: NodeId, record: &WireguardRecord) -> Option<PeerConfig> {
    Some(PeerConfig {
        key: record.interface,
        preshared: keys.preshared(record)?,
        address: wireguard_address(node),
        endpoint: Some(record.endpoint),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::Boot,
        paths::{NodeCard, PairRoute},
    };

    #[test]
    fn both_nodes_derive_the_same_preshared_key() {
        let shared = keys(1).preshared(&record(2)).unwrap();

        assert_eq!(keys(2).preshared(&record(1)).unwrap(), shared);
        assert_ne!(keys(3).preshared(&record(1)).unwrap(), shared);
    }

    #[test]
    fn rotation_changes_only_the_preshared_key() {
        let (mut peers, before) = with_peer();
        let rotated = WireguardRecord {
            rotating: record(3).rotating,
            ..record(2)
        };

        let changes = peers.handle_record(&keys(1), NodeId(2), Some(rotated));

        let [PeerChange::Set(now)] = &changes[..] else {
            panic!("{changes:?}")
        };
        assert_ne!(now.preshared, before.config.preshared);
        assert_eq!((now.key, now.endpoint), (before.config.key, None));
    }

    #[test]
    fn own_rotation_does_not_set_the_endpoint() {
        let (peers, actual) = with_peer();
        let rotated = WireguardKeys {
            rotating: keys(3).rotating,
            ..keys(1)
        };

        let changes = peers.compare(&rotated, &[actual]);

        let [PeerChange::Set(now)] = &changes[..] else {
            panic!("{changes:?}")
        };
        assert_eq!(now.endpoint, None);
    }

    #[test]
    fn node_that_is_away_keeps_its_preshared_key_until_it_returns() {
        let (mut peers, actual) = with_peer();
        let rotated = WireguardKeys {
            rotating: keys(3).rotating,
            ..keys(1)
        };

        assert!(!peers.set_away([NodeId(2)].into()));
        assert_eq!(peers.compare(&rotated, std::slice::from_ref(&actual)), []);
        assert!(peers.set_away([].into()));
        assert_eq!(peers.compare(&rotated, &[actual]).len(), 1);
    }

    #[test]
    fn former_key_is_removed_with_its_record() {
        let invalid = WireguardRecord {
            rotating: [0; 32],
            ..record(2)
        };
        for next in [None, Some(record(3)), Some(invalid)] {
            let (mut peers, before) = with_peer();

            let changes = peers.handle_record(&keys(1), NodeId(2), next);

            assert_eq!(changes[0], PeerChange::Remove(before.config.key));
        }
    }

    #[test]
    fn node_cannot_claim_the_key_of_another_node() {
        let (mut peers, actual) = with_peer();

        assert_eq!(
            peers.handle_record(&keys(1), NodeId(3), Some(record(2))),
            []
        );
        assert_eq!(peers.handle_record(&keys(1), NodeId(3), None), []);
        assert_eq!(peers.compare(&keys(1), &[actual]), []);
    }

    #[test]
    fn peers_of_an_earlier_run_stay_until_the_records_are_synced() {
        let (mut peers, actual) = (WireguardPeers::default(), [with_peer().1]);
        assert_eq!(peers.compare(&keys(1), &actual), []);

        peers.mark_synced();

        let removed = PeerChange::Remove(record(2).interface);
        assert_eq!(peers.compare(&keys(1), &actual), [removed]);
    }

    #[test]
    fn endpoint_behind_nat_is_kept_while_it_works() {
        let (peers, mut actual) = with_peer();
        let published = PeerChange::Set(actual.config.clone());
        actual.config.endpoint = Some("192.0.2.2:40000".parse().unwrap());
        assert_eq!(peers.compare(&keys(1), &[actual.clone()]), []);

        actual.handshake_age = Some(SESSION);

        assert_eq!(peers.compare(&keys(1), &[actual]), [published]);
    }

    #[test]
    fn keys_of_a_tunnel_replace_the_published_ones_and_stay_without_them() {
        let (mut peers, mut actual) = with_peer();
        actual.config.endpoint = Some("198.51.100.1:40000".parse().unwrap());
        actual.handshake_age = Some(SESSION);
        let actual = [actual];
        peers.set_tunnels(&keys(1), tunnel(PairRoute::Listen, 0), &[]);

        let outdated = peers.handle_record(&keys(1), NodeId(2), Some(record(3)));
        let hidden = peers.handle_record(&keys(1), NodeId(2), None);

        assert_eq!((outdated, hidden), (vec![], vec![]));
        assert_eq!(peers.compare(&keys(1), &actual), []);
    }

    #[test]
    fn new_round_restarts_only_a_session_that_has_received_no_packet() {
        let (mut peers, mut actual) = with_peer();
        actual.handshake_age = Some(SESSION / 2);
        let dial = PairRoute::Dial(record(2).endpoint);
        let mut is_restarted = |round, received| {
            actual.received = received;
            let changes = peers.set_tunnels(&keys(1), tunnel(dial, round), &[actual.clone()]);
            changes.contains(&PeerChange::Remove(actual.config.key))
        };

        let restarts = [is_restarted(0, 5), is_restarted(1, 9), is_restarted(2, 9)];

        assert_eq!(restarts, [false, false, true]);
    }

    fn tunnel(route: PairRoute, round: u32) -> BTreeMap<NodeId, TunnelPlan> {
        let card = NodeCard {
            node: NodeId(2),
            boot: Boot(1),
            sequence: 0,
            advertised: record(2).endpoint,
            port: 9338,
            wireguard: record(2),
            relays: true,
        };
        let tunnel = TunnelPlan {
            card,
            route,
            redirect: None,
            round,
            is_used: true,
            has_nat: true,
            streams: None,
        };
        [(card.node, tunnel)].into()
    }

    /// Returns the peers of node 1, which is connected to node 2.
    fn with_peer() -> (WireguardPeers, PeerStatus) {
        let mut peers = WireguardPeers::default();
        peers.handle_record(&keys(1), NodeId(2), Some(record(2)));
        peers.mark_synced();
        let status = PeerStatus {
            config: config(&keys(1), NodeId(2), &record(2)).unwrap(),
            handshake_age: Some(Duration::ZERO),
            sent: 0,
            received: 0,
        };
        (peers, status)
    }

    fn keys(node: u8) -> WireguardKeys {
        WireguardKeys {
            interface: WireguardSecret([node; 32]),
            rotating: WireguardSecret([100 + node; 32]),
        }
    }

    fn record(node: u8) -> WireguardRecord {
        keys(node).record(([192, 0, 2, node], 9339).into())
    }
}
