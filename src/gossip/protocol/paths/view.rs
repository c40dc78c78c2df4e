//! The paths of a node as users and other nodes see them.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use bincode::{Decode, Encode};

use super::{PairRoute, PathPlan};
use crate::model::NodeId;

/// The path to a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathKind {
    /// The advertised addresses.
    Direct,
    /// A tunnel that one node opens to the other.
    Tunnel,
    /// A tunnel through the NATs of both.
    Punched,
    /// A tunnel through the kernel of this member.
    Relayed(NodeId),
    /// No path has worked yet.
    Missing,
}

/// Why a member has had no working path for some seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PathFault {
    /// It answers calls, but not through the tunnel to this WireGuard endpoint.
    TunnelToMember(SocketAddr),
    /// Its calls or probes arrive, but the tunnel does not work.
    TunnelFromMember,
    /// Neither node can call the other, and no relay connects them.
    NoRelay,
}

/// The state of one pair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerPath {
    /// The path.
    pub kind: PathKind,
    /// Whether a NAT or a stateful firewall may separate the nodes.
    pub has_nat: bool,
    /// Whether only this node can call the other.
    pub is_dialed: bool,
    /// Whether the member has refused a call: it runs an older release, or cannot use WireGuard.
    pub is_unsupported: bool,
    /// Whether the first check of a pair with NAT is running.
    pub is_pending: bool,
    /// Why the path does not work.
    pub fault: Option<PathFault>,
}

/// How a NAT chooses public ports (RFC 4787 §4.1).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NatKind {
    /// It keeps the local port.
    KeepsPorts,
    /// It chooses one port for all destinations.
    OnePort,
    /// It chooses a port for each destination, which prevents hole punching.
    RandomPorts,
    /// It changes the port. The kind needs a second member outside.
    ChangesPorts,
}

/// The address of this node outside its NAT.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicAddress {
    /// The address.
    pub address: IpAddr,
    /// The kind of NAT.
    pub nat: NatKind,
}

/// The paths of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PathsView {
    /// The pairs that were checked. All others are direct.
    pub peers: BTreeMap<NodeId, PeerPath>,
    /// Whether a NAT or a stateful firewall keeps a member from calling the advertised address of this node.
    pub is_behind_nat: bool,
    /// The address that such members see.
    pub public: Option<PublicAddress>,
    /// Whether none of them answers over UDP.
    pub is_udp_blocked: bool,
    /// The number of pairs for which this node relays.
    pub relayed_pairs: usize,
}

impl PathsView {
    /// Returns the path to a member.
    pub fn kind(&self, node: NodeId) -> PathKind {
        let peer = self.peers.get(&node);
        peer.map_or(PathKind::Direct, |peer| peer.kind)
    }
}

/// What a node has sent to find and maintain its paths.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PathTraffic {
    /// The number of datagrams.
    pub datagrams: u64,
    /// Their bytes, without UDP and IP headers.
    pub bytes: u64,
    /// The number of calls.
    pub calls: u64,
}

/// The entry of a node that a NAT or a stateful firewall separates from a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct PathsRecord {
    /// Whether every member can call it.
    pub is_reached_by_all: bool,
}

impl PathsRecord {
    /// Returns the entry of a node, if it needs one.
    pub fn of(plan: &PathPlan) -> Option<Self> {
        let needed = plan.tunnels.values().filter(|tunnel| tunnel.has_nat);
        let is_called: Vec<bool> = needed
            .map(|tunnel| tunnel.route == PairRoute::Listen)
            .collect();
        (!is_called.is_empty()).then_some(Self {
            is_reached_by_all: !is_called.contains(&false),
        })
    }
}
