//! The kernel of a machine as its [`PathPlan`] configures it: WireGuard, the redirects of pairs, and the relay.
//!
//! WireGuard has no handshake here. A packet is valid if both machines have the current keys of each other.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use bytes::Bytes;
use weft_core::{
    model::NodeId,
    overlay::{WireguardPublicKey, WireguardRecord},
    paths::{PROBE_PREFIX, PathPlan, TunnelPlan},
};

pub(super) const GOSSIP_PORT: u16 = 9338;
const WIREGUARD_PORT: u16 = 9339;

/// The payload of a UDP packet.
#[derive(Clone, Debug)]
pub(super) enum PacketBody {
    Plain(Bytes),
    Wireguard {
        from: NodeId,
        sender: WireguardPublicKey,
        receiver: WireguardPublicKey,
        /// Empty in a keep-alive.
        datagram: Bytes,
    },
}

impl PacketBody {
    pub(super) fn datagram(&self) -> &Bytes {
        match self {
            Self::Plain(datagram) | Self::Wireguard { datagram, .. } => datagram,
        }
    }
}

/// A UDP packet that leaves a machine.
#[derive(Clone, Debug)]
pub(super) struct OutgoingPacket {
    pub(super) port: u16,
    pub(super) to: SocketAddr,
    pub(super) hops: Option<u8>,
    pub(super) body: PacketBody,
}

/// What a kernel does with a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum KernelVerdict {
    /// It relays the packet to this address.
    Forward(SocketAddr),
    /// It passes the packet to the socket of gossip, or to the port of a pair.
    Socket(Option<u16>),
    /// WireGuard has accepted the packet of this node.
    Decrypted(NodeId),
    Drop,
}

#[derive(Clone, Debug)]
pub(super) struct HostKernel {
    pub(super) is_on: bool,
    pub(super) keys: WireguardRecord,
    plan: PathPlan,
    /// The endpoint of each peer. It follows the source of valid packets.
    endpoints: BTreeMap<NodeId, SocketAddr>,
}

impl HostKernel {
    pub(super) fn new(address: IpAddr, key: WireguardPublicKey) -> Self {
        Self {
            is_on: true,
            keys: WireguardRecord {
                endpoint: SocketAddr::new(address, WIREGUARD_PORT),
                interface: key,
                rotating: key,
            },
            plan: PathPlan::default(),
            endpoints: BTreeMap::new(),
        }
    }

    pub(super) fn plan(&self) -> &PathPlan {
        &self.plan
    }

    /// Replaces the plan. Returns the peers that were set, to which WireGuard sends at once.
    pub(super) fn apply(&mut self, plan: PathPlan) -> Vec<NodeId> {
        let state = |tunnel: &TunnelPlan| (tunnel.card.wireguard, tunnel.endpoint(), tunnel.round);
        let mut changed = Vec::new();
        for (node, tunnel) in &plan.tunnels {
            let before = self.plan.tunnels.get(node);
            if before.map(state) == Some(state(tunnel)) {
                continue;
            }
            if before.is_some_and(|before| before.card.wireguard != tunnel.card.wireguard) {
                self.endpoints.remove(node);
            }
            self.endpoints
                .extend(tunnel.endpoint().map(|endpoint| (*node, endpoint)));
            changed.push(*node);
        }
        self.endpoints
            .retain(|node, _| plan.tunnels.contains_key(node));
        self.plan = plan;
        changed
    }

    /// Returns the WireGuard packet with a datagram from the node `from` of this machine. `None` without a peer or an endpoint.
    pub(super) fn encrypt(
        &self,
        from: NodeId,
        to: NodeId,
        datagram: Bytes,
    ) -> Option<OutgoingPacket> {
        let tunnel = self.plan.tunnels.get(&to)?;
        let endpoint = *self.endpoints.get(&to)?;
        let redirect = (tunnel.redirect).filter(|redirect| redirect.port == endpoint.port());
        Some(OutgoingPacket {
            port: redirect.map_or(WIREGUARD_PORT, |redirect| redirect.port),
            to: redirect.map_or(endpoint, |redirect| redirect.path),
            hops: None,
            body: PacketBody::Wireguard {
                from,
                sender: self.keys.interface,
                receiver: tunnel.card.wireguard.interface,
                datagram,
            },
        })
    }

    pub(super) fn receive(
        &mut self,
        port: u16,
        source: SocketAddr,
        body: &PacketBody,
    ) -> KernelVerdict {
        let is_relayable = match body {
            PacketBody::Plain(datagram) => datagram.first() == Some(&PROBE_PREFIX),
            PacketBody::Wireguard { .. } => true,
        };
        if port == GOSSIP_PORT
            && is_relayable
            && let Some(to) = self.other_end(source)
        {
            return KernelVerdict::Forward(to);
        }
        match *body {
            PacketBody::Plain(_) if port == GOSSIP_PORT => KernelVerdict::Socket(None),
            PacketBody::Plain(_) if self.plan.ports.contains(&port) => {
                KernelVerdict::Socket(Some(port))
            }
            PacketBody::Wireguard {
                from,
                sender,
                receiver,
                ..
            } if receiver == self.keys.interface => {
                let tunnel = self.plan.tunnels.get(&from);
                let is_known = tunnel.is_some_and(|peer| peer.card.wireguard.interface == sender);
                let Some(source) = self.wireguard_source(port, source).filter(|_| is_known) else {
                    return KernelVerdict::Drop;
                };
                self.endpoints.insert(from, source);
                KernelVerdict::Decrypted(from)
            }
            PacketBody::Plain(_) | PacketBody::Wireguard { .. } => KernelVerdict::Drop,
        }
    }

    /// Returns the source that WireGuard sees; `None` if the packet does not arrive there.
    fn wireguard_source(&self, port: u16, source: SocketAddr) -> Option<SocketAddr> {
        if port == WIREGUARD_PORT {
            return Some(source);
        }
        let mut redirects = self.plan.tunnels.values().filter_map(|peer| peer.redirect);
        let redirect = redirects.find(|redirect| redirect.port == port)?;
        Some(SocketAddr::new(redirect.anchor, port))
    }

    fn other_end(&self, source: SocketAddr) -> Option<SocketAddr> {
        self.plan.relayed.iter().find_map(|pair| {
            let side = pair.addresses.iter().position(|end| *end == source)?;
            Some(pair.addresses[1 - side])
        })
    }
}
