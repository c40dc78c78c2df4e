//! Inputs and outputs of a [`Node`](super::Node).

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use bytes::Bytes;

use super::{BlockedUdp, ClockComparison};
use crate::{
    membership::{MembershipConfig, MembershipEvent, MembershipStats},
    model::{Boot, ClusterId, Generation, NetworkId, NodeId},
    netdb::{self, BarrierId, BarrierResult, SyncState},
    wire::{
        codec::CodecError,
        envelope::{Rejected, Rejections},
        keyring::Keyring,
        signature::Signer,
    },
};

/// Configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Id of the cluster. It is authenticated with every datagram.
    pub cluster: ClusterId,
    /// Id of this node.
    pub node: NodeId,
    /// Address at which other nodes reach this one.
    pub addr: SocketAddr,
    /// Number of the program start.
    pub boot: Boot,
    /// Generation of this node's logs.
    pub generation: Generation,
    /// Keys for datagrams.
    pub keyring: Keyring,
    /// Signs this node's logs and verifies those of other nodes.
    pub signer: Arc<dyn Signer>,
    /// Newest supported version of the wire protocol, at most [`NEWEST`](crate::wire::versions::NEWEST).
    pub newest: u8,
    /// Settings of failure detection.
    pub membership: MembershipConfig,
    /// Settings of dissemination and anti-entropy.
    pub netdb: netdb::NetDbConfig,
    /// Random seed.
    pub seed: u64,
}

/// An encrypted datagram to send.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transmit {
    /// Receiver.
    pub to: SocketAddr,
    /// Complete datagram.
    pub datagram: Bytes,
}

/// Output of a node for the program around it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeEvent {
    /// A change of the members.
    Member(MembershipEvent),
    /// Visible entries changed. The changes are in the watch history.
    Changed,
    /// A network reached a new sync state.
    Synced(NetworkId, SyncState),
    /// A barrier was reached or timed out.
    Barrier(BarrierId, BarrierResult),
}

/// Reason why a datagram was rejected. Errors are counted; the sender gets no reply.
#[derive(Debug, thiserror::Error)]
pub enum DatagramError {
    /// It is not authentic, or not for this node.
    #[error(transparent)]
    Rejected(#[from] Rejected),
    /// It is authentic, but a record is incomplete: a fault of the sender.
    #[error("node {from} sent a datagram with an incomplete record")]
    Truncated {
        /// The sender.
        from: NodeId,
    },
    /// It is authentic, but its sender was removed from the cluster.
    #[error("node {from} was removed from the cluster")]
    Removed {
        /// The sender.
        from: NodeId,
    },
}

/// Reason why a stream request or its reply was rejected. Errors are counted as faults of the peer.
#[derive(Debug, thiserror::Error)]
pub enum NodeStreamError {
    /// This version does not know the type of the request.
    #[error("unknown stream request type")]
    Unknown,
    /// It cannot be decoded, or it exceeds a limit.
    #[error("malformed sync request or reply: {0:?}")]
    Sync(netdb::RejectReason),
    /// A request that replaces UDP datagrams, or its reply, cannot be decoded.
    #[error("malformed datagrams on a stream: {0}")]
    Datagrams(CodecError),
    /// A member or a member list cannot be decoded.
    #[error("malformed member list: {0}")]
    Members(#[from] CodecError),
}

/// Counters since the start of the node.
#[derive(Clone, Default, Debug)]
pub struct NodeStats {
    /// Datagrams sent.
    pub datagrams_sent: u64,
    /// Total size of sent datagrams in bytes.
    pub datagram_bytes_sent: u64,
    /// Datagrams received and decrypted.
    pub datagrams_opened: u64,
    /// Number of peers for each negotiated version of the wire protocol.
    pub negotiated: BTreeMap<u8, usize>,
    /// Datagrams that failed authentication.
    pub rejections: Rejections,
    /// Datagrams from nodes that were removed from the cluster. Their content was ignored.
    pub from_removed: u64,
    /// Records of an unknown type, skipped.
    pub unknown_records: u64,
    /// Records for an earlier start of this node, skipped.
    pub for_former_start: u64,
    /// Invalid membership records, dropped.
    pub membership_errors: u64,
    /// Records for nodes without a known address, dropped.
    pub unaddressed: u64,
    /// Members to or from which UDP datagrams are blocked.
    pub blocked_udp: BlockedUdp,
    /// Differences between the clocks of the nodes.
    pub clocks: ClockComparison,
    /// Counters of the network DB.
    pub netdb: netdb::NetDbStats,
    /// Counters of membership.
    pub membership: MembershipStats,
}

#[cfg(test)]
mod tests {
    use crate::{membership::MembershipConfig, netdb};

    #[test]
    fn digest_interval_is_shorter_than_neighbour_silence() {
        let profiles = [
            (MembershipConfig::lan(), netdb::NetDbConfig::lan()),
            (MembershipConfig::wan(), netdb::NetDbConfig::wan()),
            (MembershipConfig::local(), netdb::NetDbConfig::lan()),
        ];
        for (membership, netdb) in profiles {
            assert!(membership.neighbour_silence > netdb.digest_every.mul_f64(1.1));
        }
    }
}
