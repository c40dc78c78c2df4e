//! Requests between members for keys and certificates, and their answers.

use std::net::SocketAddr;

use bincode::{Decode, Encode};

use crate::{
    controller::{addresses::transfers::AddressQuery, networks::update::OptionsQuery},
    core::model::NodeId,
};

/// Request of a member to another one.
#[derive(Encode, Decode)]
pub(crate) enum TrustRequest {
    /// Requests the keyring.
    Ring,
    /// Asks the member to fetch the keyring if its own is older than this version. The answer is its version afterwards.
    Fetch(u64),
    /// Requests a certificate for this signing request. The answer is a [`CertifyReply`](super::certificate::CertifyReply).
    Certify(Vec<u8>),
    /// Requests the list of trusted certificate authorities.
    Authorities,
    /// Asks the member to trust this version of the authorities and to renew its certificate. The answer is its
    /// [state](crate::core::wire::ca_rotation::MemberTrust) afterwards.
    Trust(u64),
    /// Asks the leader to replace the authority. The answer is a [`CaRotationReply`](super::authority::CaRotationReply).
    RotateCa {
        /// Whether to continue without members that do not answer.
        skips_unreachable: bool,
    },
    /// Requests an address from the leases of the member. The answer is a [`TransferReply`](crate::core::allocator::TransferReply).
    TransferAddress(AddressQuery),
    /// Asks whether options of a network are in effect on the member. The answer is a `Result<(), String>`.
    NetworkOptions(OptionsQuery),
}

/// Answer to [`TrustRequest::Ring`] and [`TrustRequest::Authorities`]. Only voters have this data, and they
/// [sign](crate::runtime::trust::CaSigned) it.
#[derive(Encode, Decode)]
pub(crate) enum VoterReply<T> {
    /// The answer of a voter.
    Has(T),
    /// The node is no voter. This is the leader that it knows.
    Ask(NodeId, SocketAddr),
    /// The node is no voter, and knows no leader.
    Unknown,
}
