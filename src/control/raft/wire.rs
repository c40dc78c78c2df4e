//! Encoding of Raft messages and log entries. It uses Weft's codec: small messages, and a size limit when decoding.
//!
//! A message begins with a version byte. New message kinds and enum variants are only added at the end.

use std::collections::BTreeSet;

use bincode::{Decode, Encode};
use bytes::Bytes;
use openraft::{
    EntryPayload, Membership, SnapshotSegmentId,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest,
        VoteResponse,
    },
};

use super::autopilot::VotersReport;
use super::transport::RaftService;
use super::types::{Entry, LogId, RaftTypes, SnapshotMeta, StoredMembership, Vote};
use crate::core::{
    allocator::{ActionResult, AllocatorError, Proposal},
    model::NodeId,
    wire::codec::{self, CodecError},
};

/// Version of the encoding.
const VERSION: u8 = 1;

/// Error of decoding a message.
#[derive(Debug, thiserror::Error)]
pub(super) enum WireError {
    #[error("unknown message version {0}")]
    Version(u8),
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// Encodes the version and the value.
pub(super) fn encode<T: Encode>(value: &T) -> Bytes {
    codec::encode(&(VERSION, value)).into()
}

/// Decodes the output of [`encode`].
pub(super) fn decode<T: Decode<()>>(bytes: &[u8]) -> Result<T, WireError> {
    match bytes.split_first() {
        Some((&VERSION, rest)) => Ok(codec::decode(rest)?),
        Some((version, _)) => Err(WireError::Version(*version)),
        None => Err(WireError::Version(0)),
    }
}

/// Returns whether a Raft message is a request to the leader that means the same from every member, so that another one may forward it.
pub fn is_query(message: &[u8]) -> bool {
    use RaftMessage::{Confirm, ReleaseVote, Voters};
    const LEN_MAX: usize = 16;
    message.len() <= LEN_MAX && matches!(decode(message), Ok(Confirm | Voters | ReleaseVote(_)))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct WireVote {
    pub(super) term: u64,
    pub(super) node: u64,
    pub(super) committed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct WireLogId {
    term: u64,
    node: u64,
    index: u64,
}

#[derive(Clone, Debug, Encode, Decode)]
pub(super) struct WireMembership {
    configs: Vec<BTreeSet<u64>>,
    nodes: BTreeSet<u64>,
}

#[derive(Encode, Decode)]
pub(super) struct WireEntry {
    pub(super) id: WireLogId,
    payload: WirePayload,
}

#[derive(Encode, Decode)]
enum WirePayload {
    Blank,
    Command(Proposal),
    Membership(WireMembership),
}

#[derive(Clone, Debug, Encode, Decode)]
pub(super) struct WireMeta {
    pub(super) last: Option<WireLogId>,
    membership_at: Option<WireLogId>,
    membership: WireMembership,
    id: String,
}

/// A request between voters and learners.
#[derive(Encode, Decode)]
pub(super) enum RaftMessage {
    Append {
        vote: WireVote,
        prev: Option<WireLogId>,
        commit: Option<WireLogId>,
        entries: Vec<WireEntry>,
    },
    Vote {
        vote: WireVote,
        last: Option<WireLogId>,
    },
    Snapshot {
        vote: WireVote,
        meta: WireMeta,
        offset: u64,
        data: Vec<u8>,
        done: bool,
    },
    /// The leader is about to stop: another voter should start an election as soon as possible.
    LeaderStopping,
    /// A member requests the report about the voters from the leader.
    Voters,
    /// The leader of this term transfers its leadership: `to` gets the votes in the next term.
    Transfer { term: u64, to: NodeId },
    /// Pre-vote: would the receiver vote for the sender, whose log ends with `last`? Sent before an election starts.
    PreVote {
        vote: WireVote,
        last: Option<WireLogId>,
    },
    /// A member requests the end of the cluster log from the leader.
    Confirm,
    /// A member requests a leadership transfer from the leader, which is about to be removed.
    RequestTransfer,
    /// Which committed entry is the newest that the sender has acknowledged, as far as the receiver knows?
    Acknowledged,
    /// The leader replaces the vote of this node, which is about to leave the cluster.
    ReleaseVote(NodeId),
}

/// The answer to a [`RaftMessage`].
#[derive(Debug, Encode, Decode)]
pub(super) enum RaftReply {
    Appended,
    AppendedUpTo(Option<WireLogId>),
    Conflict,
    HigherVote(WireVote),
    Vote {
        vote: WireVote,
        granted: bool,
        last: Option<WireLogId>,
    },
    Snapshot(WireVote),
    /// A snapshot chunk does not follow the previous one: expected position, received position.
    SnapshotMismatch((String, u64), (String, u64)),
    Noted,
    /// Raft has stopped on the node.
    Stopped,
    /// The node rejected the message, with the reason.
    Refused(String),
    Voters(VotersReport),
    PreVote {
        granted: bool,
    },
    Confirmed(u64),
    Acknowledged(Option<WireLogId>),
    /// Whether the node has no vote any more.
    VoteReleased(bool),
}

/// The answer to a forwarded proposal.
#[derive(Debug, Encode, Decode)]
pub(super) enum ProposeReply {
    Done(ActionResult),
    Refused(AllocatorError),
    NotLeader(Option<NodeId>),
    TimedOut,
    Stopped,
    Malformed(String),
    /// That voter cannot decode the command.
    Older(NodeId),
}

impl From<&Vote> for WireVote {
    fn from(vote: &Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            node: vote.leader_id.node_id,
            committed: vote.committed,
        }
    }
}

impl From<WireVote> for Vote {
    fn from(vote: WireVote) -> Self {
        let mut ours = Self::new(vote.term, vote.node);
        ours.committed = vote.committed;
        ours
    }
}

impl From<&LogId> for WireLogId {
    fn from(id: &LogId) -> Self {
        Self {
            term: id.leader_id.term,
            node: id.leader_id.node_id,
            index: id.index,
        }
    }
}

impl From<WireLogId> for LogId {
    fn from(id: WireLogId) -> Self {
        Self::new(openraft::LeaderId::new(id.term, id.node), id.index)
    }
}

type OpenMembership = Membership<u64, openraft::EmptyNode>;

impl From<&OpenMembership> for WireMembership {
    fn from(membership: &OpenMembership) -> Self {
        Self {
            configs: membership.get_joint_config().clone(),
            nodes: membership.nodes().map(|(id, _)| *id).collect(),
        }
    }
}

impl From<WireMembership> for OpenMembership {
    fn from(membership: WireMembership) -> Self {
        Self::new(membership.configs, membership.nodes)
    }
}

impl From<Entry> for WireEntry {
    fn from(entry: Entry) -> Self {
        Self {
            id: (&entry.log_id).into(),
            payload: match entry.payload {
                EntryPayload::Blank => WirePayload::Blank,
                EntryPayload::Normal(command) => WirePayload::Command(command),
                EntryPayload::Membership(membership) => {
                    WirePayload::Membership((&membership).into())
                }
            },
        }
    }
}

impl From<WireEntry> for Entry {
    fn from(entry: WireEntry) -> Self {
        Self {
            log_id: entry.id.into(),
            payload: match entry.payload {
                WirePayload::Blank => EntryPayload::Blank,
                WirePayload::Command(command) => EntryPayload::Normal(command),
                WirePayload::Membership(membership) => EntryPayload::Membership(membership.into()),
            },
        }
    }
}

impl From<&SnapshotMeta> for WireMeta {
    fn from(meta: &SnapshotMeta) -> Self {
        Self {
            last: meta.last_log_id.as_ref().map(Into::into),
            membership_at: meta.last_membership.log_id().as_ref().map(Into::into),
            membership: meta.last_membership.membership().into(),
            id: meta.snapshot_id.clone(),
        }
    }
}

impl From<WireMeta> for SnapshotMeta {
    fn from(meta: WireMeta) -> Self {
        let at = meta.membership_at.map(Into::into);
        Self {
            last_log_id: meta.last.map(Into::into),
            last_membership: StoredMembership::new(at, meta.membership.into()),
            snapshot_id: meta.id,
        }
    }
}

impl RaftMessage {
    pub(super) fn append(request: AppendEntriesRequest<RaftTypes>) -> Self {
        Self::Append {
            vote: (&request.vote).into(),
            prev: request.prev_log_id.as_ref().map(Into::into),
            commit: request.leader_commit.as_ref().map(Into::into),
            entries: request.entries.into_iter().map(Into::into).collect(),
        }
    }

    pub(super) fn vote(request: &VoteRequest<u64>) -> Self {
        Self::Vote {
            vote: (&request.vote).into(),
            last: request.last_log_id.as_ref().map(Into::into),
        }
    }

    pub(super) fn snapshot(request: InstallSnapshotRequest<RaftTypes>) -> Self {
        Self::Snapshot {
            vote: (&request.vote).into(),
            meta: (&request.meta).into(),
            offset: request.offset,
            data: request.data,
            done: request.done,
        }
    }
}

impl RaftMessage {
    /// Converts entries and snapshots to openraft's types and back.
    fn via_openraft(mut self) -> Self {
        if let Self::Append { entries, .. } = &mut self {
            let taken = std::mem::take(entries).into_iter().map(Entry::from);
            *entries = taken.map(Into::into).collect();
        }
        if let Self::Snapshot { meta, .. } = &mut self {
            *meta = (&SnapshotMeta::from(meta.clone())).into();
        }
        self
    }
}

impl RaftReply {
    pub(super) fn appended(response: &AppendEntriesResponse<u64>) -> Self {
        match response {
            AppendEntriesResponse::Success => Self::Appended,
            AppendEntriesResponse::PartialSuccess(matching) => {
                Self::AppendedUpTo(matching.as_ref().map(Into::into))
            }
            AppendEntriesResponse::Conflict => Self::Conflict,
            AppendEntriesResponse::HigherVote(vote) => Self::HigherVote(vote.into()),
        }
    }

    pub(super) fn voted(response: &VoteResponse<u64>) -> Self {
        Self::Vote {
            vote: (&response.vote).into(),
            granted: response.vote_granted,
            last: response.last_log_id.as_ref().map(Into::into),
        }
    }

    pub(super) fn confirmed(self) -> Option<u64> {
        if let Self::Confirmed(last) = self {
            return Some(last);
        }
        None
    }

    /// Returns the acknowledged entry; `None` from a version that does not record it.
    pub(super) fn acknowledged(self) -> Option<LogId> {
        if let Self::Acknowledged(last) = self {
            return last.map(Into::into);
        }
        None
    }

    pub(super) fn voters(self) -> Option<VotersReport> {
        if let Self::Voters(report) = self {
            return Some(report);
        }
        None
    }
}

/// Decodes a request or an answer and encodes it again, for fuzzing. `None` if the bytes are invalid. The request is not executed.
pub fn decode_any(service: RaftService, is_request: bool, bytes: &[u8]) -> Option<Bytes> {
    fn round_trip<T: Encode + Decode<()>>(bytes: &[u8]) -> Option<Bytes> {
        Some(encode(&decode::<T>(bytes).ok()?))
    }
    match (service, is_request) {
        (RaftService::Raft, true) => {
            Some(encode(&decode::<RaftMessage>(bytes).ok()?.via_openraft()))
        }
        (RaftService::Raft, false) => round_trip::<RaftReply>(bytes),
        (RaftService::Propose, true) => round_trip::<Proposal>(bytes),
        (RaftService::Propose, false) => round_trip::<ProposeReply>(bytes),
    }
}

/// Converts the position of a snapshot chunk to openraft's type.
pub(super) fn segment((id, offset): (String, u64)) -> SnapshotSegmentId {
    SnapshotSegmentId { id, offset }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_heartbeat_and_answer_are_small() {
        let leader = u64::MAX;
        let id = WireLogId {
            term: 200,
            node: leader,
            index: 60_000,
        };
        let heartbeat = RaftMessage::Append {
            vote: WireVote {
                term: 200,
                node: leader,
                committed: true,
            },
            prev: Some(id),
            commit: Some(id),
            entries: Vec::new(),
        };

        assert!(
            encode(&heartbeat).len() <= 48,
            "{}",
            encode(&heartbeat).len()
        );
        assert_eq!(encode(&RaftReply::Appended).len(), 2);
    }

    #[test]
    fn entry_survives_encoding() {
        let membership = Membership::new(vec![BTreeSet::from([1, 2])], BTreeSet::from([1, 2, 3]));
        let entry = Entry {
            log_id: LogId::new(openraft::LeaderId::new(3, 9), 7),
            payload: EntryPayload::Membership(membership),
        };

        let bytes = codec::encode(&WireEntry::from(entry.clone()));
        let back: Entry = codec::decode::<WireEntry>(&bytes).unwrap().into();

        assert_eq!(back, entry);
    }

    #[test]
    fn invalid_bytes_are_rejected() {
        assert!(matches!(
            decode::<RaftMessage>(&[]),
            Err(WireError::Version(0))
        ));
        assert!(matches!(
            decode::<RaftMessage>(&[9, 0]),
            Err(WireError::Version(9))
        ));
        assert!(matches!(
            decode::<RaftMessage>(&[VERSION, 200]),
            Err(WireError::Codec(_))
        ));
        let hostile = [
            VERSION, 0, 0, 0, 0, 0, 0, 253, 255, 255, 255, 255, 255, 255, 255, 0,
        ];
        assert!(matches!(
            decode::<RaftMessage>(&hostile),
            Err(WireError::Codec(_))
        ));
    }
}
