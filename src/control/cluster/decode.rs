//! Decodes stream messages without processing them. Entry point for fuzz tests.

use std::vec;

use bincode::{Decode, Encode};
use weft_agent::reachability::{Reachability, ReachabilityRequest};
use weft_raft as raft;
use weft_state::{
    allocator::{StateComparison, TransferReply},
    wire::{ca_rotation::MemberTrust, codec, keyring::CommittedKeyring},
};
use weft_transport::{
    join::{JoinReply, JoinRequest},
    streams::Service,
};

use crate::{
    calls::{
        queries::MemberQuery,
        requests::{EffectAnswer, MemberRequest, PortAnswer, VoterReply},
    },
    trust::{
        authority::{AuthoritiesReply, CaRotationReply},
        certificate::CertifyReply,
        joins::{TokenAnswer, WholeTokenAnswer},
    },
};

/// Direction of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MessageDirection {
    /// From the caller.
    Request,
    /// From the called node.
    Answer,
}

/// Decodes bytes as every type that a service may receive or return, and encodes each result again.
///
/// Messages of the network database are tested with [`Node::handle_stream`](weft_state::node::Node::handle_stream).
pub fn decode_any(service: Service, direction: MessageDirection, bytes: &[u8]) -> Vec<Vec<u8>> {
    let of_raft = |service| {
        let read = raft::decode_any(service, direction == MessageDirection::Request, bytes);
        read.map(Vec::from)
    };
    let read = match (service, direction) {
        (Service::Sync | Service::Datagrams, _) => vec![],
        (Service::Raft, _) => vec![of_raft(raft::RaftService::Raft)],
        (Service::Propose, _) => vec![of_raft(raft::RaftService::Propose)],
        (Service::Join, MessageDirection::Request) => {
            let request = JoinRequest::decode(bytes).ok();
            vec![request.map(|request| codec::encode(&request))]
        }
        (Service::Join, MessageDirection::Answer) => vec![
            round_trip::<JoinReply>(bytes),
            round_trip::<TokenAnswer>(bytes),
            round_trip::<WholeTokenAnswer>(bytes),
        ],
        (Service::Reachability, MessageDirection::Request) => {
            vec![round_trip::<ReachabilityRequest>(bytes)]
        }
        (Service::Reachability, MessageDirection::Answer) => {
            vec![round_trip::<Reachability>(bytes)]
        }
        (Service::Keys, MessageDirection::Request) => {
            if let Ok(MemberRequest::Diagnose(query)) = codec::decode(bytes) {
                let _query = serde_json::from_slice::<MemberQuery>(&query);
            }
            vec![round_trip::<MemberRequest>(bytes)]
        }
        (Service::Keys, MessageDirection::Answer) => {
            vec![
                round_trip::<VoterReply<CommittedKeyring>>(bytes),
                round_trip::<VoterReply<AuthoritiesReply>>(bytes),
                round_trip::<u64>(bytes),
                round_trip::<CertifyReply>(bytes),
                round_trip::<MemberTrust>(bytes),
                round_trip::<CaRotationReply>(bytes),
                round_trip::<TransferReply>(bytes),
                round_trip::<VoterReply<StateComparison>>(bytes),
                round_trip::<PortAnswer>(bytes),
                round_trip::<EffectAnswer>(bytes),
            ]
        }
    };
    read.into_iter().flatten().collect()
}

fn round_trip<T: Encode + Decode<()>>(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(codec::encode(&codec::decode::<T>(bytes).ok()?))
}
