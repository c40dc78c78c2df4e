//! Sends openraft's requests over the transport and decodes the answers.

use std::{sync::Arc, time::Duration};

use openraft::{
    EmptyNode, RaftNetwork, RaftNetworkFactory,
    error::{
        Fatal, InstallSnapshotError, RPCError, RaftError, RemoteError, SnapshotMismatch,
        Unreachable,
    },
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, VoteRequest, VoteResponse,
    },
};

use super::{
    peer_logs::PeerLogs,
    transport::{RaftService, RaftTransport, TransportError},
    types::RaftTypes,
    wire::{self, RaftMessage, RaftReply, WireError},
};
use crate::core::model::NodeId;

/// Creates a [`RaftClient`] for each node that openraft sends requests to.
pub(super) struct RaftClientFactory {
    transport: Arc<dyn RaftTransport>,
    peer_logs: PeerLogs,
}

impl RaftClientFactory {
    pub(super) fn new(transport: Arc<dyn RaftTransport>, peer_logs: &PeerLogs) -> Self {
        Self {
            transport,
            peer_logs: peer_logs.clone(),
        }
    }
}

impl RaftNetworkFactory<RaftTypes> for RaftClientFactory {
    type Network = RaftClient;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> RaftClient {
        RaftClient {
            target: NodeId(target),
            transport: Arc::clone(&self.transport),
            peer_logs: self.peer_logs.clone(),
        }
    }
}

/// Client for the Raft requests to one node.
pub(super) struct RaftClient {
    target: NodeId,
    transport: Arc<dyn RaftTransport>,
    peer_logs: PeerLogs,
}

type RpcFailure<E> = RPCError<u64, EmptyNode, RaftError<u64, E>>;

/// Reason for a missing or invalid answer.
#[derive(Debug, thiserror::Error)]
enum RaftClientError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("invalid answer")]
    Wire(#[from] WireError),
    #[error("node {0} sent an answer that does not match the request")]
    Unexpected(NodeId),
    #[error("node {0} rejected the request: {1}")]
    Refused(NodeId, String),
}

impl RaftClient {
    async fn ask<E: std::error::Error>(
        &self,
        message: &RaftMessage,
        deadline: Duration,
    ) -> Result<RaftReply, RpcFailure<E>> {
        let request = wire::encode(message);
        let answer = self
            .transport
            .call(self.target, RaftService::Raft, request, deadline);
        let bytes = answer.await.map_err(|error| unreachable(error.into()))?;
        let reply = wire::decode(&bytes).map_err(|error| unreachable(error.into()))?;
        if let RaftReply::Stopped = reply {
            let stopped = RaftError::Fatal(Fatal::Stopped);
            return Err(RPCError::RemoteError(RemoteError::new(
                self.target.0,
                stopped,
            )));
        }
        if let RaftReply::Refused(reason) = reply {
            return Err(unreachable(RaftClientError::Refused(self.target, reason)));
        }
        Ok(reply)
    }

    fn unexpected<E: std::error::Error>(&self) -> RpcFailure<E> {
        unreachable(RaftClientError::Unexpected(self.target))
    }
}

/// Reports every error as `Unreachable`: openraft then waits before it retries.
fn unreachable<E: std::error::Error>(error: RaftClientError) -> RpcFailure<E> {
    RPCError::Unreachable(Unreachable::new(&error))
}

impl RaftNetwork<RaftTypes> for RaftClient {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcFailure<openraft::error::Infallible>> {
        let last = request.entries.last().map(|entry| entry.log_id);
        let committed = last.or(request.prev_log_id).min(request.leader_commit);
        let reply = self
            .ask(&RaftMessage::append(request), option.hard_ttl())
            .await?;
        match reply {
            RaftReply::Appended => {
                self.peer_logs.record(self.target.0, committed);
                Ok(AppendEntriesResponse::Success)
            }
            RaftReply::AppendedUpTo(matching) => Ok(AppendEntriesResponse::PartialSuccess(
                matching.map(Into::into),
            )),
            RaftReply::Conflict => Ok(AppendEntriesResponse::Conflict),
            RaftReply::HigherVote(vote) => Ok(AppendEntriesResponse::HigherVote(vote.into())),
            RaftReply::Vote { .. }
            | RaftReply::Snapshot(_)
            | RaftReply::SnapshotMismatch(..)
            | RaftReply::Noted
            | RaftReply::Voters(_)
            | RaftReply::PreVote { .. }
            | RaftReply::Confirmed(_)
            | RaftReply::Acknowledged(_)
            | RaftReply::VoteReleased(_)
            | RaftReply::Stopped
            | RaftReply::Refused(_) => Err(self.unexpected()),
        }
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<RaftTypes>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RpcFailure<InstallSnapshotError>> {
        let reply = self
            .ask(&RaftMessage::snapshot(request), option.hard_ttl())
            .await?;
        match reply {
            RaftReply::Snapshot(vote) => Ok(InstallSnapshotResponse { vote: vote.into() }),
            RaftReply::SnapshotMismatch(expect, got) => {
                let mismatch = SnapshotMismatch {
                    expect: wire::segment(expect),
                    got: wire::segment(got),
                };
                let error = RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch));
                Err(RPCError::RemoteError(RemoteError::new(
                    self.target.0,
                    error,
                )))
            }
            RaftReply::Appended
            | RaftReply::AppendedUpTo(_)
            | RaftReply::Conflict
            | RaftReply::HigherVote(_)
            | RaftReply::Vote { .. }
            | RaftReply::Noted
            | RaftReply::Voters(_)
            | RaftReply::PreVote { .. }
            | RaftReply::Confirmed(_)
            | RaftReply::Acknowledged(_)
            | RaftReply::VoteReleased(_)
            | RaftReply::Stopped
            | RaftReply::Refused(_) => Err(self.unexpected()),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcFailure<openraft::error::Infallible>> {
        let reply = self
            .ask(&RaftMessage::vote(&request), option.hard_ttl())
            .await?;
        match reply {
            RaftReply::Vote {
                vote,
                granted,
                last,
            } => Ok(VoteResponse {
                vote: vote.into(),
                vote_granted: granted,
                last_log_id: last.map(Into::into),
            }),
            RaftReply::Appended
            | RaftReply::AppendedUpTo(_)
            | RaftReply::Conflict
            | RaftReply::HigherVote(_)
            | RaftReply::Snapshot(_)
            | RaftReply::SnapshotMismatch(..)
            | RaftReply::Noted
            | RaftReply::Voters(_)
            | RaftReply::PreVote { .. }
            | RaftReply::Confirmed(_)
            | RaftReply::Acknowledged(_)
            | RaftReply::VoteReleased(_)
            | RaftReply::Stopped
            | RaftReply::Refused(_) => Err(self.unexpected()),
        }
    }
}
