//! Outputs of [`Membership`](super::Membership): events, records to send, counters and errors.

use std::net::SocketAddr;

use bytes::Bytes;

use super::Identity;
use crate::{model::NodeId, wire::record::RecordKind};

/// A change of the cluster's members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MembershipEvent {
    /// A member is alive that was unknown, down or had left.
    Up(NodeId),
    /// A member was suspected and did not refute in time.
    Down(NodeId),
    /// A member has left the cluster. If it was down before, this follows [`MembershipEvent::Down`].
    Left(NodeId),
    /// A member has a new address or a new boot. If it was not alive before, [`MembershipEvent::Up`] follows.
    Moved(NodeId, SocketAddr),
    /// This node was declared down although it runs, and has rejoined with this identity.
    Rejoined(Identity),
    /// Two running nodes have the same id. The operator must stop one of them and give it an id of its own.
    DuplicateId {
        /// The duplicate id. It can be the id of this node.
        node: NodeId,
        /// Address of the node that is in the member table.
        holder: SocketAddr,
        /// Address of the other node.
        other: SocketAddr,
    },
}

/// A record to send.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OutgoingRecord {
    /// Receiver.
    pub to: NodeId,
    /// Its address.
    pub addr: SocketAddr,
    /// Type of the record.
    pub kind: RecordKind,
    /// Encoded record.
    pub body: Bytes,
}

/// Reason why a received record was dropped. No state was changed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// It cannot be decoded.
    #[error("malformed: {0}")]
    Malformed(#[from] PacketError),
    /// The member table is full.
    #[error("member table full: {0} members")]
    TooMany(usize),
}

/// Reason why bytes are not a SWIM packet or a member list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PacketError {
    /// The input ends too early.
    #[error("unexpected end of input")]
    CutOff,
    /// Unknown packet type, member state or address family.
    #[error("unknown {0}")]
    Unknown(&'static str),
    /// There are bytes after the end.
    #[error("{0} unexpected bytes at the end")]
    Trailing(usize),
    /// The packet has this node as its sender, or as the third node of an indirect probe.
    #[error("self-referential packet")]
    Circular,
    /// The output buffer is too small.
    #[error("output buffer too small")]
    NoRoom,
}

/// Counters of [`Membership`](super::Membership).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MembershipStats {
    /// SWIM packets handled.
    pub packets: u64,
    /// Duplicate records dropped.
    pub copies_dropped: u64,
    /// Packets dropped because they belong to an earlier boot or rejoin of the sender or of this node.
    pub stale: u64,
    /// Suspicion timers that expired after the suspicion was refuted.
    pub refuted: u64,
    /// Members that were asked on a stream because they did not answer a probe.
    pub stream_pings: u64,
    /// Answers to stream pings that arrived before the end of the probe.
    pub stream_pongs: u64,
    /// Ring neighbours that were probed because they were silent.
    pub neighbours_asked: u64,
    /// Members that this node started to suspect itself.
    pub suspected: u64,
    /// Down claims that were treated as suspicions first, so that the member could refute.
    pub unconfirmed_claims: u64,
    /// Times that this node was paused or overloaded and extended its deadlines.
    pub stalls: u64,
    /// Records dropped because the send queue was full.
    pub overflows: u64,
    /// Member lists that were requested because the hashes of the members differed.
    pub repairs: u64,
    /// Pushed updates, without copies.
    pub pushes: u64,
}
