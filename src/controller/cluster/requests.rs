//! Requests between members on [`Service::Keys`](weft_transport::streams::Service::Keys), and the answers of voters.

use std::net::SocketAddr;

use bincode::{Decode, Encode};
use weft_core::{
    allocator::ReceivedLog,
    model::{NetworkId, NodeId},
};

use crate::{
    addresses::transfers::AddressQuery,
    bench::BenchRequest,
    networks::update::OptionsQuery,
    relay::RelayedRequest,
    services::{EffectQuery, PortQuery},
};

/// Request of a member to another one.
#[derive(Encode, Decode)]
pub(crate) enum MemberRequest {
    /// Requests the keyring.
    Ring,
    /// Asks the member to fetch the keyring if its own is older than this version. The answer is its version afterwards.
    Fetch(u64),
    /// Requests a certificate for this signing request. The answer is a [`CertifyReply`](crate::trust::certificate::CertifyReply).
    Certify(Vec<u8>),
    /// Requests the list of trusted certificate authorities.
    Authorities,
    /// Asks the member to trust this version of the authorities and to renew its certificate. The answer is its
    /// [state](weft_core::wire::ca_rotation::MemberTrust) afterwards.
    Trust(u64),
    /// Asks the leader to replace the authority. The answer is a [`CaRotationReply`](crate::trust::authority::CaRotationReply).
    RotateCa {
        /// Whether to continue without members that do not answer.
        skips_unreachable: bool,
    },
    /// Requests an address from the leases of the member. The answer is a [`TransferReply`](weft_core::allocator::TransferReply).
    TransferAddress(AddressQuery),
    /// Asks whether options of a network are in effect on the member. The answer is a `Result<(), String>`.
    NetworkOptions(OptionsQuery),
    /// A step of a benchmark. The answer is a [`BenchReply`](crate::bench::BenchReply).
    Bench(BenchRequest),
    /// Asks the leader to compare its state with what this node has received. The answer is a [`VoterReply`] with a
    /// [`StateComparison`](weft_core::allocator::StateComparison).
    Compare(NodeId, ReceivedLog),
    /// Asks the member to forward a request. The answer is that of its recipient.
    Relay(RelayedRequest),
    /// Asks whether a change of services or hosts is in effect on the member. The answer is a `Result<(), String>`.
    Effect(EffectQuery),
    /// A question of a diagnosis. It and its answer are JSON.
    Diagnose(Vec<u8>),
    /// Asks whether the member can publish ports. The answer is a `PortAnswer`. Release 0.3.0 rejects it.
    Ports(PortQuery),
    /// Asks whether the member has an endpoint or a container in a network. The answer is a `bool`. Release 0.3.0 rejects it.
    NetworkUse(NetworkId),
}

/// Answer to [`MemberRequest::Ring`] and [`MemberRequest::Authorities`]. Only voters have this data, and they
/// [sign](weft_transport::trust::CaSigned) it.
#[derive(Encode, Decode)]
pub(crate) enum VoterReply<T> {
    /// The answer of a voter.
    Has(T),
    /// The node is no voter. This is the leader that it knows.
    Ask(NodeId, SocketAddr),
    /// The node is no voter, and knows no leader.
    Unknown,
}
