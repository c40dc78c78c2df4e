//! The output of the paths: what the kernel, the sockets and the streams of a node must do.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use bincode::{Decode, Encode};

use super::NodeCard;
use crate::model::NodeId;

/// The desired state. It is empty in a cluster of direct pairs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct PathPlan {
    /// The members that are not direct.
    pub tunnels: BTreeMap<NodeId, TunnelPlan>,
    /// The pairs for which this node relays.
    pub relayed: Vec<RelayedPair>,
    /// The local ports that need a socket.
    pub ports: BTreeSet<u16>,
    /// The members that are reached at another address than their advertised one. A node stores them on disk.
    pub known_addresses: BTreeMap<NodeId, SocketAddr>,
}

/// The tunnel to one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct TunnelPlan {
    /// The member and its keys.
    pub card: NodeCard,
    /// How the tunnel is opened.
    pub route: PairRoute,
    /// The selected path of the pair's port.
    pub redirect: Option<Redirect>,
    /// Increases while the member answers outside the tunnel, but not through it. WireGuard must then repeat its handshake.
    pub round: u32,
    /// Whether datagrams use the tunnel.
    pub is_used: bool,
    /// Whether a NAT or a stateful firewall separates the nodes, so that the need for the tunnel lasts.
    pub has_nat: bool,
    /// The address for streams, unless it is the advertised one.
    pub streams: Option<SocketAddr>,
}

/// How a node opens a tunnel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum PairRoute {
    /// It sends to the host at which it has called this address.
    Dial(SocketAddr),
    /// It waits for the other node.
    Listen,
    /// It sends to the [`Redirect`].
    Port,
}

/// A rule in the kernel. WireGuard sends to `anchor` and `port`, and the packets leave from `port` to `path`. In the other direction,
/// packets from any path get the source `anchor` and `port`.
///
/// So a switch of the path is invisible to WireGuard and to the firewall of the host, and each node can switch alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Redirect {
    /// The local port of the pair.
    pub port: u16,
    /// The address of the first path.
    pub anchor: IpAddr,
    /// A relay, or the public address of the other node. It has the family of `anchor`.
    pub path: SocketAddr,
    /// The node at `path`, if it is a relay.
    pub relay: Option<NodeId>,
}

/// Two members between which the kernel forwards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct RelayedPair {
    /// The members.
    pub nodes: [NodeId; 2],
    /// The source addresses of their binds. They have one family.
    pub addresses: [SocketAddr; 2],
}

impl PathPlan {
    /// Returns whether the kernel has state for it.
    pub fn needs_kernel(&self) -> bool {
        !self.tunnels.is_empty() || !self.relayed.is_empty()
    }
}

impl TunnelPlan {
    /// Returns the endpoint of the WireGuard peer. `None` keeps the source of its last packet.
    pub fn endpoint(&self) -> Option<SocketAddr> {
        match self.route {
            PairRoute::Dial(called) => Some(SocketAddr::new(
                called.ip(),
                self.card.wireguard.endpoint.port(),
            )),
            PairRoute::Listen => None,
            PairRoute::Port => {
                let redirect = self.redirect?;
                Some(SocketAddr::new(redirect.anchor, redirect.port))
            }
        }
    }

    /// Returns whether the pair is known to need the tunnel, so that plain VXLAN does not connect it.
    pub fn is_needed(&self) -> bool {
        self.is_used || self.has_nat
    }
}
