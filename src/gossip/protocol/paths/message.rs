//! The messages that find and maintain paths. Those in datagrams are encrypted like gossip.

use std::net::SocketAddr;

use bincode::{Decode, Encode};

use crate::{
    model::{Boot, NodeId},
    paths::WireguardRecord,
    wire::{
        codec,
        signature::{Signature, Signer},
    },
};

/// The first byte of a datagram from the port of a pair to the daemon of a relay. Those of gossip and WireGuard begin with 1 to 4.
pub const BIND_PREFIX: u8 = 0x10;
/// The first byte of a datagram to the port of a pair. The kernel of a relay forwards it.
pub const PROBE_PREFIX: u8 = 0x11;

/// Separates these signatures from those of logs.
const SIGNED_AS: &[u8] = b"weft node card 1";

/// What another node needs for a tunnel to this one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct NodeCard {
    /// The node.
    pub node: NodeId,
    /// The start of its program.
    pub boot: Boot,
    /// The number of changes since then.
    pub sequence: u32,
    /// Its advertised address.
    pub advertised: SocketAddr,
    /// The port of gossip and streams inside the tunnel.
    pub port: u16,
    /// Its public keys.
    pub wireguard: WireguardRecord,
    /// Whether it relays.
    pub relays: bool,
}

/// A card with the signature of its node, so that a member which forwards it cannot replace the keys.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) struct SignedCard {
    pub(super) card: NodeCard,
    certificate: Option<Vec<u8>>,
    signature: Signature,
}

impl SignedCard {
    pub(super) fn new(card: NodeCard, signer: &dyn Signer) -> Option<Self> {
        Some(Self {
            card,
            certificate: signer.identity().map(|certificate| certificate.to_vec()),
            signature: signer.sign(card.node, &signed_bytes(&card))?,
        })
    }

    pub(super) fn is_authentic(&self, signer: &dyn Signer) -> bool {
        let node = self.card.node;
        let key = signer.key_of(node, self.certificate.as_deref());
        key.filter(|_| node != NodeId::CLUSTER).is_some_and(|key| {
            signer.has_signed((node, &key), &signed_bytes(&self.card), &self.signature)
        })
    }
}

fn signed_bytes(card: &NodeCard) -> Vec<u8> {
    [SIGNED_AS, &codec::encode(card)].concat()
}

/// The state of a node, for the other one of a pair.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) struct Greeting {
    pub(super) card: SignedCard,
    pub(super) is_behind_nat: bool,
    /// Where a member has called it, if that is not its advertised address.
    pub(super) called_at: Option<SocketAddr>,
    /// Whether it has found that the advertised addresses do not connect the pair.
    pub(super) needs_tunnel: bool,
    /// The relays that it reaches, the preferred ones first.
    pub(super) relays: Vec<NodeId>,
}

/// A greeting in a datagram.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) struct Offer {
    pub(super) greeting: Greeting,
    pub(super) is_reply: bool,
}

/// A call on a stream, and its reply.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct CallMessage {
    pub(super) greeting: Greeting,
    /// The address of the receiver: the one that is called, or in a reply the source of the call.
    pub(super) address: SocketAddr,
    /// The members that the sender reaches at another address than their advertised one. Only release 0.4.0 reads them.
    pub(super) known_addresses: Vec<(NodeId, SocketAddr)>,
}

impl CallMessage {
    /// Decodes the message of a node that TLS has authenticated.
    pub(super) fn read(from: NodeId, bytes: &[u8]) -> Option<Self> {
        let message: Self = codec::decode(bytes).ok()?;
        (message.greeting.card.card.node == from).then_some(message)
    }
}

/// The body of a [`RecordKind::PATH`](crate::wire::record::RecordKind::PATH).
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) enum PathMessage {
    /// From the node of the card, or from a member that forwards it.
    Offer(Box<Offer>),
    /// Asks a member to send an offer to this node.
    Forward(NodeId, Box<Offer>),
    /// Through the tunnel. The receiver answers only if it has this card of the sender.
    Ping {
        boot: Boot,
        sequence: u32,
    },
    Pong {
        sequence: u32,
    },
    /// Asks a relay to connect the source address with that of this node. With the sender's own id, it only asks for the address.
    Bind(NodeId),
    /// The source address of a bind.
    Bound(SocketAddr),
    /// Checks one path. It is urgent if the selected path of the sender has lost a probe.
    Probe {
        is_relayed: bool,
        is_urgent: bool,
    },
    Answer,
    /// Asks the other node to open its NAT for this address.
    Punch(SocketAddr),
    /// Opens the sender's NAT, and expires on its way.
    Open,
}

impl PathMessage {
    /// Returns the byte before the datagram, if it is sent from or to the port of a pair.
    pub(crate) fn prefix(&self) -> Option<u8> {
        match self {
            Self::Offer(_) | Self::Forward(..) | Self::Ping { .. } | Self::Pong { .. } => None,
            Self::Bind(_) => Some(BIND_PREFIX),
            Self::Bound(_) | Self::Probe { .. } | Self::Answer | Self::Punch(_) | Self::Open => {
                Some(PROBE_PREFIX)
            }
        }
    }
}
