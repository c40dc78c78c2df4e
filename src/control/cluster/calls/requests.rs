//! Requests between members on [`Service::Keys`](weft_transport::streams::Service::Keys), and the answers of voters.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use bincode::{Decode, Encode};
use weft_contract::Options;
use weft_state::{
    allocator::{ReceivedLog, WantedAddress},
    model::{Name, NetworkId, NodeId, Port, ServiceRecord, ServiceSpec},
};

use super::{bench::BenchRequest, error::AskError};
use crate::ControllerError;

/// Request of a member to another one.
#[derive(Encode, Decode)]
pub enum MemberRequest {
    /// Requests the keyring.
    Ring,
    /// Asks the member to fetch the keyring if its own is older than this version. The answer is its version afterwards.
    Fetch(u64),
    /// Requests a certificate for this signing request. The answer is a [`CertifyReply`](crate::trust::certificate::CertifyReply).
    Certify(Vec<u8>),
    /// Requests the list of trusted certificate authorities.
    Authorities,
    /// Asks the member to trust this version of the authorities and to renew its certificate. The answer is its
    /// [state](weft_state::wire::ca_rotation::MemberTrust) afterwards.
    Trust(u64),
    /// Asks the leader to replace the authority. The answer is a `CaRotationReply`.
    RotateCa {
        /// Whether to continue without members that do not answer.
        skips_unreachable: bool,
    },
    /// Requests an address from the leases of the member. The answer is a [`TransferReply`](weft_state::allocator::TransferReply).
    TransferAddress(AddressQuery),
    /// Asks whether options of a network are in effect on the member. The answer is an [`EffectAnswer`].
    NetworkOptions(OptionsQuery),
    /// A step of a benchmark. The answer is a `BenchReply` of the controller.
    Bench(BenchRequest),
    /// Asks the leader to compare its state with what this node has received. The answer is a [`VoterReply`] with a
    /// [`StateComparison`](weft_state::allocator::StateComparison).
    Compare(NodeId, ReceivedLog),
    /// Asks the member to forward a request. The answer is that of its recipient.
    Forward(ForwardedRequest),
    /// Asks whether a change of services or hosts is in effect on the member. The answer is an [`EffectAnswer`].
    Effect(EffectQuery),
    /// A question of a diagnosis. It and its answer are JSON.
    Diagnose(Vec<u8>),
    /// Asks whether the member can publish ports. The answer is a `PortAnswer`. Release 0.3.0 rejects it.
    Ports(PortQuery),
    /// Asks whether the member has an endpoint or a container in a network. The answer is a `bool`. Release 0.3.0 rejects it.
    NetworkUse(NetworkId),
    /// Asks whether the sender may start an allocator, in a cluster with a shared secret. The answer is a `bool`.
    StartAllocator,
}

/// Answer to [`MemberRequest::Ring`] and [`MemberRequest::Authorities`]. Only voters have this data, and they
/// [sign](weft_transport::trust::CaSigned) it.
#[derive(Encode, Decode)]
pub enum VoterReply<T> {
    /// The answer of a voter.
    Has(T),
    /// The node is no voter. This is the leader that it knows.
    Ask(NodeId, SocketAddr),
    /// The node is no voter, and knows no leader.
    Unknown,
}

/// A request that a member forwards.
#[derive(Encode, Decode)]
pub struct ForwardedRequest {
    pub to: NodeId,
    pub service: u8,
    pub request: Vec<u8>,
}

/// A request to a node for an address of its leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct AddressQuery {
    pub network: NetworkId,
    pub wanted: WantedAddress,
}

/// Asks a node whether these options of a network are in effect.
#[derive(Clone, Encode, Decode)]
pub struct OptionsQuery {
    pub network: NetworkId,
    pub driver: Name,
    pub options: Options,
}

/// A change that a node must apply before it answers.
#[derive(Clone, Encode, Decode)]
pub enum EffectQuery {
    /// A service has this record; `None` after its removal.
    Service((NetworkId, Name), Option<ServiceRecord>),
    /// The option for the hosts of a network has this value.
    Hosts(NetworkId, Option<String>),
}

/// Why a member cannot apply a change. Nodes of all releases send only the text.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, thiserror::Error)]
#[error("{0}")]
pub struct NotInEffect(pub String);

impl From<ControllerError> for NotInEffect {
    fn from(error: ControllerError) -> Self {
        Self(error.to_string())
    }
}

impl From<NotInEffect> for AskError {
    fn from(NotInEffect(reason): NotInEffect) -> Self {
        Self::Failed(reason)
    }
}

/// The answer to [`MemberRequest::Effect`] and [`MemberRequest::NetworkOptions`].
pub type EffectAnswer = Result<(), NotInEffect>;

/// The ports of a [`PortQuery`] that the settings of the node allow, or why it cannot open one.
pub type PortAnswer = Result<BTreeSet<Port>, NotInEffect>;

/// Asks a node whether it can publish ports.
#[derive(Clone, Encode, Decode)]
pub struct PortQuery {
    pub ports: BTreeSet<Port>,
    /// The addresses of hosts; empty: all.
    pub on: BTreeSet<IpAddr>,
    /// Whether a user's command is the cause. Only then does the node try a port again that was in use.
    pub is_command: bool,
}

impl PortQuery {
    pub fn new(spec: &ServiceSpec, is_command: bool) -> Self {
        Self {
            ports: spec.publish.iter().map(|mapping| mapping.port).collect(),
            on: spec.on.clone(),
            is_command,
        }
    }
}
