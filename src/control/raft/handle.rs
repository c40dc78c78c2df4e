//! Handlers of requests from other nodes.

use openraft::{
    error::{InstallSnapshotError, RaftError as OpenError},
    raft::{AppendEntriesRequest, InstallSnapshotRequest, VoteRequest},
};

use super::{
    Inner, recover,
    types::RaftTypes,
    wire::{RaftMessage, RaftReply, WireVote},
};
use crate::core::model::NodeId;

/// Maximum size of a received snapshot in bytes; longer ones are rejected. The chunks are collected in memory. The limit is a
/// hundred times the size of 10,000 networks and 200,000 leases.
pub(super) const SNAPSHOT_MAX: u64 = 1024 * 1024 * 1024;

impl Inner {
    /// Answers a request of another node, which the transport has authenticated.
    pub(super) async fn answer(&self, from: NodeId, message: RaftMessage) -> RaftReply {
        if matches!(message, RaftMessage::PreVote { .. }) {
            self.voters.record_candidate(from);
        }
        if let Some(why) = self.refusal(from, &message) {
            return RaftReply::Refused(why);
        }
        match message {
            RaftMessage::Append {
                vote,
                prev,
                commit,
                entries,
            } => {
                let request = AppendEntriesRequest {
                    vote: vote.into(),
                    prev_log_id: prev.map(Into::into),
                    leader_commit: commit.map(Into::into),
                    entries: entries.into_iter().map(Into::into).collect(),
                };
                self.append(from, request).await
            }
            RaftMessage::Vote { vote, last } => {
                let request = VoteRequest::new(vote.into(), last.map(Into::into));
                self.vote(request).await
            }
            RaftMessage::Snapshot {
                vote,
                meta,
                offset,
                data,
                done,
            } => {
                let request = InstallSnapshotRequest {
                    vote: vote.into(),
                    meta: meta.into(),
                    offset,
                    data,
                    done,
                };
                self.install(request).await
            }
            RaftMessage::PreVote { last, .. } => RaftReply::PreVote {
                granted: self.elections.grants_pre_vote(last.map(Into::into)).await,
            },
            RaftMessage::LeaderStopping => {
                self.elections.report_leader_down(from);
                RaftReply::Noted
            }
            RaftMessage::RequestTransfer => {
                self.transfer.requested.notify_one();
                RaftReply::Noted
            }
            RaftMessage::Transfer { term, to } => {
                self.transfer.handle_message(from, term, to).await
            }
            RaftMessage::ReleaseVote(node) => {
                RaftReply::VoteReleased(self.voters.handle_release(node))
            }
            RaftMessage::Acknowledged => {
                let last = self.peer_logs.get(from);
                RaftReply::Acknowledged(last.as_ref().map(Into::into))
            }
            RaftMessage::Confirm => match self.context.confirm().await {
                Some(last) => RaftReply::Confirmed(last),
                None => RaftReply::Refused("this node is not the leader".to_owned()),
            },
            RaftMessage::Voters => match self.voters.report_of_leader() {
                Some(report) => RaftReply::Voters(report),
                None => RaftReply::Refused("this node is not the leader".to_owned()),
            },
        }
    }

    async fn vote(&self, request: VoteRequest<u64>) -> RaftReply {
        match self.context.raft.vote(request).await {
            Ok(response) => RaftReply::voted(&response),
            Err(_stopped) => RaftReply::Stopped,
        }
    }

    /// Appends entries of the leader to the log.
    async fn append(&self, from: NodeId, request: AppendEntriesRequest<RaftTypes>) -> RaftReply {
        let committed = request.leader_commit;
        let Ok(response) = self.context.raft.append_entries(request).await else {
            return RaftReply::Stopped;
        };
        if response.is_success() {
            self.peer_logs.record(from.0, committed);
        } else if response.is_conflict() {
            self.log.handle_conflict(from).await;
        }
        RaftReply::appended(&response)
    }

    /// Handles a chunk of a snapshot.
    async fn install(&self, request: InstallSnapshotRequest<RaftTypes>) -> RaftReply {
        match self.context.raft.install_snapshot(request).await {
            Ok(response) => RaftReply::Snapshot(WireVote::from(&response.vote)),
            Err(OpenError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch))) => {
                let (expect, got) = (mismatch.expect, mismatch.got);
                RaftReply::SnapshotMismatch((expect.id, expect.offset), (got.id, got.offset))
            }
            Err(OpenError::Fatal(_)) => RaftReply::Stopped,
        }
    }

    /// Returns the reason to reject a message before it reaches openraft, if there is one.
    fn refusal(&self, from: NodeId, message: &RaftMessage) -> Option<String> {
        let (vote, snapshot_to) = match message {
            RaftMessage::Append { vote, .. }
            | RaftMessage::Vote { vote, .. }
            | RaftMessage::PreVote { vote, .. } => (vote, 0),
            RaftMessage::Snapshot {
                vote, offset, data, ..
            } => (vote, offset.saturating_add(data.len() as u64)),
            RaftMessage::LeaderStopping
            | RaftMessage::Voters
            | RaftMessage::Confirm
            | RaftMessage::RequestTransfer
            | RaftMessage::Acknowledged
            | RaftMessage::ReleaseVote(_)
            | RaftMessage::Transfer { .. } => {
                return None;
            }
        };
        if vote.node != from.0 {
            return Some("the sender is not the node that the message names".to_owned());
        }
        if self.context.disk.is_full() {
            // openraft is blocked and would only queue the message.
            return Some("the disk of this node is full or not writable".to_owned());
        }
        if recover::epoch(vote.term) < recover::epoch(self.context.status().term) {
            // The sender has a log from before the recovery: its terms must not mix with those of the recovered cluster.
            return Some("the cluster was recovered without the log of this sender".to_owned());
        }
        if let RaftMessage::Vote { last, .. } | RaftMessage::PreVote { last, .. } = message
            && !self.log.may_lead_with(last.map(Into::into))
        {
            return Some(
                "the candidate may lack entries that this node has acknowledged".to_owned(),
            );
        }
        (snapshot_to > SNAPSHOT_MAX)
            .then(|| format!("the snapshot is too long: more than {SNAPSHOT_MAX} bytes"))
    }
}
