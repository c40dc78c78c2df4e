//! The peers with their sessions: selects the peer of each packet, and checks its source address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, PoisonError, Weak},
};

use gotatun::{
    noise::{
        Tunn, TunnResult, handshake::parse_handshake_anon, index_table::IndexTable,
        rate_limiter::RateLimiter,
    },
    packet::{Packet, WgKind},
    tun::MtuWatcher,
    x25519::{PublicKey, StaticSecret},
};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_core::overlay::{PeerChange, PeerConfig, PeerStatus, WireguardPublicKey, WireguardSecret};

use crate::{
    control::DeviceStatus,
    udp::{Datagram, UdpPath},
};

/// Handshakes per second from one address. Above this rate, the sender must prove its address with a cookie.
const HANDSHAKES_MAX: u64 = 100;
/// Padding needs no limit, because the MTU of the interface is a multiple of its length.
const NO_MTU: u16 = u16::MAX;
/// The IPv6 header: its length, and the offsets of its fields.
const HEADER: usize = 40;
const PAYLOAD_LENGTH: usize = 4;
const SOURCE: usize = 8;
const DESTINATION: usize = 24;

/// The peers of the interface.
///
/// **Invariant:** a thread holds only one lock at a time: that of `index` or that of a peer.
pub(crate) struct PeerTable {
    private: StaticSecret,
    public: PublicKey,
    advertised: Option<IpAddr>,
    limiter: Arc<RateLimiter>,
    session_ids: IndexTable,
    index: Mutex<PeerIndex>,
}

/// Only `by_key` owns the peers. The timer removes stale entries of the other maps.
#[derive(Default)]
struct PeerIndex {
    by_key: BTreeMap<WireguardPublicKey, Arc<Mutex<PeerSessions>>>,
    by_address: BTreeMap<Ipv6Addr, Weak<Mutex<PeerSessions>>>,
    by_session: BTreeMap<u32, Weak<Mutex<PeerSessions>>>,
    /// See [`DeviceStatus::routed`]. These peers need not exist yet.
    routed: BTreeSet<Ipv6Addr>,
}

struct PeerSessions {
    config: PeerConfig,
    protocol: Tunn,
    /// The destination of the peer's last authentic datagram. Firewalls and NAT on the path may drop datagrams from other
    /// addresses of this host. As in the kernel, it is forgotten when the endpoint is set or a handshake is repeated.
    local: Option<IpAddr>,
    /// The source while `local` is `None`: the advertised address, unless the routing table selects it.
    default_source: Option<IpAddr>,
    /// Whether no authentic datagram has arrived since the last handshake initiation.
    is_unanswered: bool,
}

impl PeerSessions {
    /// Returns the path of a message that is about to be sent.
    fn select_path(&mut self, message: &WgKind) -> Option<UdpPath> {
        if matches!(message, WgKind::HandshakeInit(_)) {
            if self.is_unanswered {
                self.local = None;
            }
            self.is_unanswered = true;
        }
        Some(UdpPath {
            local: self.local.or(self.default_source),
            remote: self.config.endpoint?,
        })
    }

    /// Starts a handshake if the last one is older than `Rekey-After-Time`. `gotatun` does that only for sessions with data, so a
    /// session with only keep-alive packets would expire.
    fn renew(&mut self) -> Option<WgKind> {
        let age = self.protocol.time_since_last_handshake()?;
        if age < *self.protocol.timer_params().rekey_after_time.end() {
            return None;
        }
        self.initiate()
    }

    /// Starts a handshake, unless one is in progress.
    fn initiate(&mut self) -> Option<WgKind> {
        let initiation = self.protocol.format_handshake_initiation(false);
        initiation.map(Into::into)
    }
}

impl PeerTable {
    pub(crate) fn new(key: &WireguardSecret, advertised: Option<IpAddr>) -> Self {
        let private = StaticSecret::from(key.0);
        let public = PublicKey::from(&private);
        Self {
            private,
            public,
            advertised,
            limiter: Arc::new(RateLimiter::new(&public, HANDSHAKES_MAX)),
            session_ids: IndexTable::from_os_rng(),
            index: Mutex::default(),
        }
    }

    pub(crate) fn apply(&self, changes: Vec<PeerChange>) {
        for change in changes {
            match change {
                PeerChange::Set(config) => self.set(config),
                PeerChange::Remove(key) => drop(lock(&self.index).by_key.remove(&key)),
            }
        }
    }

    /// Replaces the peers for which the routing table selects the source.
    pub(crate) fn set_routed(&self, routed: &BTreeSet<Ipv6Addr>) {
        lock(&self.index).routed.clone_from(routed);
        for shared in self.all() {
            let mut peer = lock(&shared);
            peer.default_source = self.default_source(routed, &peer.config);
        }
    }

    fn default_source(&self, routed: &BTreeSet<Ipv6Addr>, peer: &PeerConfig) -> Option<IpAddr> {
        self.advertised.filter(|_| !routed.contains(&peer.address))
    }

    fn set(&self, mut config: PeerConfig) {
        let mut index = lock(&self.index);
        let default_source = self.default_source(&index.routed, &config);
        let peer = index.by_key.entry(config.key).or_insert_with(|| {
            let protocol = Tunn::new(
                self.private.clone(),
                config.key.into(),
                Some(config.preshared.0),
                Some(PeerConfig::KEEPALIVE_SECONDS),
                self.session_ids.clone(),
                self.limiter.clone(),
            );
            Arc::new(Mutex::new(PeerSessions {
                config: config.clone(),
                protocol,
                local: None,
                default_source,
                is_unanswered: false,
            }))
        });
        let peer = peer.clone();
        index
            .by_address
            .insert(config.address, Arc::downgrade(&peer));
        drop(index);
        let mut peer = lock(&peer);
        peer.protocol.set_preshared_key(Some(config.preshared.0));
        if config.endpoint.is_some() {
            peer.local = None;
        }
        config.endpoint = config.endpoint.or(peer.config.endpoint);
        peer.default_source = default_source;
        peer.config = config;
    }

    pub(crate) fn status(&self, port: u16) -> DeviceStatus {
        let routed = lock(&self.index).routed.clone();
        let peers = self.all().into_iter().map(|peer| {
            let peer = lock(&peer);
            let (handshake_age, sent, received, ..) = peer.protocol.stats();
            PeerStatus {
                config: peer.config.clone(),
                handshake_age,
                sent: sent as u64,
                received: received as u64,
            }
        });
        DeviceStatus {
            key: self.public.to_bytes(),
            port,
            advertised: self.advertised,
            routed: Some(routed),
            peers: peers.collect(),
        }
    }

    /// Encrypts an IPv6 packet. Without a session, the packet is queued, and the result may be a handshake.
    pub(crate) fn encrypt(&self, packet: &[u8]) -> Option<Datagram> {
        let destination = address(packet, DESTINATION)?;
        let shared = lock(&self.index).by_address.get(&destination)?.upgrade()?;
        let (packet, mut mtu) = (Packet::copy_from(packet), MtuWatcher::new(NO_MTU));
        let mut peer = lock(&shared);
        let message = peer
            .protocol
            .handle_outgoing_packet(packet, Some(&mut mtu))?;
        let path = peer.select_path(&message)?;
        drop(peer);
        Some((path, self.encode(&shared, message)))
    }

    /// Handles a datagram. Returns its IPv6 packet, if the datagram is authentic and the packet has the address of the peer.
    pub(crate) fn decrypt(
        &self,
        path: UdpPath,
        datagram: &[u8],
        responses: &mut Vec<Datagram>,
    ) -> Option<Packet> {
        let message = match self
            .limiter
            .verify_packet(path.remote, Packet::copy_from(datagram))
        {
            Ok(message) => message,
            Err(TunnResult::WriteToNetwork(cookie)) => {
                responses.push((path, cookie.into()));
                return None;
            }
            Err(_invalid) => return None,
        };
        // The responder of a handshake may only use the session after it has received data.
        let may_send = !matches!(message, WgKind::HandshakeInit(_));
        let shared = self.sender_of(&message)?;
        let mut peer = lock(&shared);
        let mut messages = Vec::new();
        let packet = match peer.protocol.handle_incoming_packet(message) {
            TunnResult::Done | TunnResult::Err(_) => return None,
            TunnResult::WriteToTunnel(packet) => Some(packet),
            TunnResult::WriteToNetwork(response) => {
                messages.push(response);
                None
            }
        };
        peer.config.endpoint = Some(path.remote);
        peer.local = path.local;
        peer.is_unanswered = false;
        if may_send {
            let mut mtu = MtuWatcher::new(NO_MTU);
            messages.extend(peer.protocol.get_queued_packets(&mut mtu));
        }
        let source = peer.config.address;
        drop(peer);
        for message in messages {
            responses.push((path, self.encode(&shared, message)));
        }
        let mut packet = packet.filter(|packet| address(packet, SOURCE) == Some(source))?;
        let payload = u16::from_be_bytes(*packet.get(PAYLOAD_LENGTH..)?.first_chunk()?);
        packet.truncate(HEADER + usize::from(payload));
        Some(packet)
    }

    /// Adds the handshakes and keep-alive packets that are due.
    pub(crate) fn handle_timeout(&self, datagrams: &mut Vec<Datagram>) {
        self.limiter.try_reset_count();
        for shared in self.all() {
            let mut peer = lock(&shared);
            let due = match peer.protocol.update_timers() {
                Ok(due) => due.or_else(|| peer.renew()),
                // The protocol gives up after 90 s, but a node behind NAT is only reachable if it continues.
                Err(_expired) => peer.initiate(),
            };
            let path = due.as_ref().and_then(|message| peer.select_path(message));
            drop(peer);
            datagrams.extend(path.zip(due.map(|message| self.encode(&shared, message))));
        }
        let mut index = lock(&self.index);
        index.by_address.retain(|_, peer| peer.strong_count() > 0);
        index
            .by_session
            .retain(|id, _| self.session_ids.in_use(*id));
    }

    fn all(&self) -> Vec<Arc<Mutex<PeerSessions>>> {
        lock(&self.index).by_key.values().cloned().collect()
    }

    fn sender_of(&self, message: &WgKind) -> Option<Arc<Mutex<PeerSessions>>> {
        let session = match message {
            WgKind::HandshakeInit(initiation) => {
                let sender = parse_handshake_anon(&self.private, &self.public, initiation).ok()?;
                return lock(&self.index)
                    .by_key
                    .get(&sender.peer_static_public)
                    .cloned();
            }
            WgKind::HandshakeResp(response) => response.receiver_idx,
            WgKind::CookieReply(cookie) => cookie.receiver_idx,
            WgKind::Data(data) => data.header.receiver_idx,
        };
        lock(&self.index).by_session.get(&session.get())?.upgrade()
    }

    /// Returns the bytes of a message to a peer, and registers the session that a handshake starts.
    fn encode(&self, peer: &Arc<Mutex<PeerSessions>>, message: WgKind) -> Packet {
        let session = match &message {
            WgKind::HandshakeInit(initiation) => initiation.sender_idx,
            WgKind::HandshakeResp(response) => response.sender_idx,
            WgKind::CookieReply(_) | WgKind::Data(_) => return message.into(),
        };
        lock(&self.index)
            .by_session
            .insert(session.get(), Arc::downgrade(peer));
        message.into()
    }
}

/// Reads an address of an IPv6 packet. `None` for other packets.
fn address(packet: &[u8], offset: usize) -> Option<Ipv6Addr> {
    let bytes: [u8; 16] = *packet.get(offset..)?.first_chunk()?;
    (packet[0] >> 4 == 6).then(|| bytes.into())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic ends the process.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::{net::SocketAddr, time::Duration};

    use gotatun::noise::TimerParams;

    use super::*;

    #[test]
    fn first_packet_arrives_after_the_handshake() {
        assert_eq!(transfer(&pair(), &packet(1)), [packet(1)]);
    }

    #[test]
    fn packet_with_the_address_of_another_node_is_dropped() {
        assert!(transfer(&pair(), &packet(3)).is_empty());
    }

    #[test]
    fn new_preshared_key_keeps_the_session_and_is_required_for_the_next() {
        let (connected, unconnected) = (pair(), pair());
        transfer(&connected, &packet(1));

        connected[1].set(config(1, 8));
        unconnected[1].set(config(1, 8));

        assert_eq!(transfer(&connected, &packet(1)), [packet(1)]);
        assert!(transfer(&unconnected, &packet(1)).is_empty());
    }

    #[test]
    fn session_ends_with_its_peer() {
        let nodes = pair();
        transfer(&nodes, &packet(1));

        nodes[1].apply(vec![PeerChange::Remove(config(1, 7).key)]);

        assert!(transfer(&nodes, &packet(1)).is_empty());
    }

    #[test]
    fn truncated_and_replayed_datagrams_have_no_effect() {
        let (nodes, mut responses) = (pair(), Vec::new());
        transfer(&nodes, &packet(1));
        let (_, datagram) = nodes[0].encrypt(&packet(1)).unwrap();
        nodes[1]
            .decrypt(path(2, 1), &datagram, &mut responses)
            .unwrap();

        for length in 0..=datagram.len() {
            assert!(
                nodes[1]
                    .decrypt(path(9, 9), &datagram[..length], &mut responses)
                    .is_none()
            );
        }

        assert!(responses.is_empty());
        assert_eq!(nodes[1].status(0).peers[0].config, config(1, 7));
        assert_eq!(nodes[1].encrypt(&reply()).unwrap().0, path(2, 1));
    }

    #[test]
    fn source_is_the_advertised_address_until_the_peer_uses_another() {
        let nodes = pair();
        transfer(&nodes, &packet(1));
        let (first, datagram) = nodes[0].encrypt(&packet(1)).unwrap();

        nodes[1].decrypt(path(22, 1), &datagram, &mut Vec::new());

        assert_eq!(first, path(1, 2));
        assert_eq!(nodes[1].encrypt(&reply()).unwrap().0, path(22, 1));
    }

    #[test]
    fn routing_table_selects_the_source_for_a_routed_peer_until_it_answers() {
        let nodes = pair();
        let source = || nodes[0].encrypt(&packet(1)).unwrap().0.local;
        nodes[0].set_routed(&[config(2, 7).address].into());

        let initiation = nodes[0].encrypt(&packet(1)).unwrap();
        assert_eq!(initiation.0.local, None);

        deliver(&nodes, vec![initiation]);
        nodes[0].set(PeerConfig {
            endpoint: None,
            ..config(2, 8)
        });
        assert_eq!(source(), Some(endpoint(1).ip()));

        nodes[0].set(config(2, 7));
        assert_eq!(source(), None);

        nodes[0].set_routed(&BTreeSet::new());
        assert_eq!(source(), Some(endpoint(1).ip()));
    }

    #[test]
    fn only_a_repeated_handshake_forgets_the_source() {
        let nodes = pair();
        nodes[0].set_routed(&[config(2, 7).address].into());
        transfer(&nodes, &packet(1));
        let shared = nodes[0].all().remove(0);
        let mut peer = lock(&shared);
        let initiation = peer.initiate().unwrap();

        let first = peer.select_path(&initiation).unwrap();
        let repeated = peer.select_path(&initiation).unwrap();

        assert_eq!(first, path(1, 2));
        assert_eq!(repeated.local, None);
    }

    #[test]
    fn idle_session_is_renewed_by_either_node_or_both() {
        for renewing in [&[0][..], &[1], &[0, 1]] {
            let (nodes, mut due) = (pair(), Vec::new());
            nodes[0].handle_timeout(&mut due);
            deliver(&nodes, std::mem::take(&mut due));
            nodes.iter().for_each(|node| node.handle_timeout(&mut due));
            assert!(due.is_empty());

            for at in renewing {
                set_rekey_after(&nodes[*at], Duration::ZERO);
                // The second call must not repeat the initiation.
                nodes[*at].handle_timeout(&mut due);
                nodes[*at].handle_timeout(&mut due);
            }

            let types: Vec<u8> = due.iter().map(|(_, datagram)| datagram[0]).collect();
            assert_eq!(types, vec![INITIATION; renewing.len()]);
            deliver(&nodes, due);
            assert_eq!(transfer(&nodes, &packet(1)), [packet(1)]);
            assert_eq!(
                deliver(&nodes, Vec::from_iter(nodes[1].encrypt(&reply()))),
                [reply()]
            );
        }
    }

    /// The message type of a handshake initiation.
    const INITIATION: u8 = 1;

    fn set_rekey_after(node: &PeerTable, age: Duration) {
        lock(&node.all()[0])
            .protocol
            .dangerously_set_timer_params(TimerParams {
                rekey_after_time: age..=age,
                ..TimerParams::default()
            });
    }

    /// Sends a packet from node 1 to node 2, and returns the decrypted packets.
    fn transfer(nodes: &[PeerTable; 2], packet: &[u8]) -> Vec<Vec<u8>> {
        deliver(nodes, Vec::from_iter(nodes[0].encrypt(packet)))
    }

    /// Delivers datagrams and their responses, and returns the decrypted packets.
    fn deliver(nodes: &[PeerTable; 2], mut pending: Vec<Datagram>) -> Vec<Vec<u8>> {
        let mut arrived = Vec::new();
        while !pending.is_empty() {
            let (to, datagram) = pending.remove(0);
            let (node, from) = if to.remote == endpoint(2) {
                (1, path(2, 1))
            } else {
                (0, path(1, 2))
            };
            let packet = nodes[node].decrypt(from, &datagram, &mut pending);
            arrived.extend(packet.map(|packet| packet.to_vec()));
        }
        arrived
    }

    fn pair() -> [PeerTable; 2] {
        [1, 2].map(|node| {
            let table = PeerTable::new(&WireguardSecret([node; 32]), Some(endpoint(node).ip()));
            table.set(config(3 - node, 7));
            table
        })
    }

    fn config(node: u8, preshared: u8) -> PeerConfig {
        PeerConfig {
            key: WireguardSecret([node; 32]).public(),
            preshared: WireguardSecret([preshared; 32]),
            address: [node; 16].into(),
            endpoint: Some(endpoint(node)),
        }
    }

    fn endpoint(node: u8) -> SocketAddr {
        ([192, 0, 2, node], 9339).into()
    }

    fn path(local: u8, remote: u8) -> UdpPath {
        UdpPath {
            local: Some(endpoint(local).ip()),
            remote: endpoint(remote),
        }
    }

    /// Returns a packet from node 2 to node 1.
    fn reply() -> Vec<u8> {
        let mut packet = packet(2);
        packet[DESTINATION..HEADER].fill(1);
        packet
    }

    fn packet(source: u8) -> Vec<u8> {
        [
            &[0x60, 0, 0, 0, 0, 3, 59, 64][..],
            &[source; 16],
            &[2; 16],
            b"abc",
        ]
        .concat()
    }
}
