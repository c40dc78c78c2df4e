//! Server side of the node-to-node streams: dispatches each request to its service. Also the Raft client transport.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use weft_agent::{calls, members::removed::REMOVED_ANSWER};
use weft_raft as raft;
use weft_raft::{RaftTransport, TransportError};
use weft_state::{
    allocator::{TransferReply, WantedAddress},
    model::NodeId,
    wire::codec,
};
use weft_transport::{
    Handle,
    streams::{CallRejection, Caller, Dialer, Handler, Service, StreamError},
};

use super::{
    Cluster, ControllerError, TrustServices,
    calls::{
        error::is_removal_error,
        forward::Forwarder,
        requests::{AddressQuery, MemberRequest},
    },
};

impl Handler for Cluster {
    fn call(
        &self,
        caller: Caller,
        service: Service,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, CallRejection>> {
        Box::pin(async move {
            if caller
                .node
                .is_some_and(|node| self.is_rejected(node, service))
            {
                return Err(CallRejection(REMOVED_ANSWER.to_owned()));
            }
            if service == Service::Join {
                return Ok(self.trust.joins.answer_join(caller, &request).await);
            }
            let Some(node) = caller.node else {
                return Err(CallRejection(format!("{service} is for members")));
            };
            self.reachability.record_caller(caller);
            self.answer_member(node, caller.addr, service, request)
                .await
        })
    }

    fn is_entitled(&self, request: &[u8]) -> bool {
        self.trust.joins.contains_secret(request)
    }
}

impl Cluster {
    /// Answers a [`MemberRequest`].
    async fn answer_keys(&self, from: NodeId, request: &[u8]) -> Result<Bytes, CallRejection> {
        let malformed = |error: codec::CodecError| CallRejection(error.to_string());
        let failed = |error: ControllerError| CallRejection(error.to_string());
        let TrustServices {
            certificates,
            authorities,
            keys,
            ..
        } = &*self.trust;
        let extension = self
            .features
            .extension()
            .map_err(|stopped| failed(stopped.into()))?;
        let answer = match codec::decode(request).map_err(malformed)? {
            MemberRequest::Ring => {
                let ring = keys.ca_signed(keys.committed_ring());
                codec::encode(&keys.voter_answer(ring).await)
            }
            MemberRequest::Fetch(version) => {
                codec::encode(&keys.update_ring(version, from).await.map_err(failed)?)
            }
            MemberRequest::Certify(csr_der) => {
                codec::encode(&certificates.certify_member(from, &csr_der).await)
            }
            MemberRequest::Authorities => {
                let known = keys.ca_signed(authorities.own_authorities());
                codec::encode(&keys.voter_answer(known).await)
            }
            MemberRequest::Trust(version) => {
                let trust = authorities.update_trust(version, from).await;
                codec::encode(&trust.map_err(failed)?)
            }
            MemberRequest::RotateCa { skips_unreachable } => {
                codec::encode(&authorities.begin_ca_rotation(skips_unreachable).await)
            }
            MemberRequest::NetworkOptions(query) => {
                codec::encode(&self.networks.until_in_effect(&query).await)
            }
            MemberRequest::Effect(query) => codec::encode(&extension.answer_effect(query).await),
            MemberRequest::Ports(query) => codec::encode(&extension.answer_ports(query).await),
            MemberRequest::NetworkUse(network) => {
                codec::encode(&Box::pin(self.networks.is_used_here(network)).await)
            }
            MemberRequest::StartAllocator => codec::encode(&self.allocator_start.permit(from)),
            MemberRequest::Diagnose(query) => extension.answer_diagnosis(&query).await?,
            MemberRequest::Bench(request) => extension.answer_bench(request).await?,
            MemberRequest::Compare(node, received) => {
                let known = self.restores.answer(node, received).await;
                codec::encode(&keys.voter_answer(known).await)
            }
            MemberRequest::Forward(request) => {
                let forwarder = Forwarder::new(&self.parts.handle, &self.parts.dialer);
                return Box::pin(forwarder.forward(request)).await;
            }
            MemberRequest::TransferAddress(query) => {
                let reply = self.answer_addresses(from, query).await;
                codec::encode(&reply.map_err(failed)?)
            }
        };
        Ok(answer.into())
    }

    /// Answers the request of another node for an address.
    async fn answer_addresses(
        &self,
        from: NodeId,
        query: AddressQuery,
    ) -> Result<TransferReply, ControllerError> {
        let this = self.clone();
        let answer = async move {
            let network = this.context.network_by_id(query.network).await?;
            if let WantedAddress::Specific(address) = query.wanted {
                this.features
                    .extension()?
                    .free_if_abandoned(&network, address)
                    .await?;
            }
            this.addresses.transfer(&network, from, query.wanted).await
        };
        self.context.run_to_completion(answer).await
    }

    /// Returns whether a removed node must be rejected. While it is a voter, it may still send Raft messages to transfer its vote.
    fn is_rejected(&self, node: NodeId, service: Service) -> bool {
        let raft = &self.parts.raft;
        let is_voter = || raft.status().voters.contains(&node);
        let is_removed =
            raft.read(|state| state.is_removed(node)) || self.trust.removal.is_removed(node);
        is_removed && !(service == Service::Raft && is_voter())
    }

    /// Answers the request of a member.
    async fn answer_member(
        &self,
        from: NodeId,
        source: SocketAddr,
        service: Service,
        request: Bytes,
    ) -> Result<Bytes, CallRejection> {
        match service {
            Service::Sync | Service::Datagrams => {
                calls::answer_sync(&self.parts.handle, from, request).await
            }
            Service::Raft if !self.ephemeral.accepts_raft_of(from).await => Err(CallRejection(
                "this node has no data directory, and takes no vote".to_owned(),
            )),
            Service::Raft => Ok(self.parts.raft.handle_raft(from, request).await),
            Service::Propose => Ok(self.parts.raft.handle_propose(from, request).await),
            Service::Keys => self.answer_keys(from, &request).await,
            Service::Reachability => {
                calls::answer_reachability(
                    &self.parts.handle,
                    &self.reachability,
                    (from, source),
                    request,
                )
                .await
            }
            Service::Join => Err(CallRejection(
                "internal error: join request in the wrong handler".to_owned(),
            )),
        }
    }
}

/// Raft transport: sends requests over the node's streams, to the addresses that membership knows.
#[derive(Clone, Debug)]
pub struct RaftStreams {
    handle: Handle,
    forwarder: Forwarder,
    removed: CancellationToken,
}

impl RaftStreams {
    /// Creates a transport. Both arguments must belong to the same node.
    pub fn new(handle: Handle, dialer: Dialer) -> Self {
        Self {
            forwarder: Forwarder::new(&handle, &dialer),
            handle,
            removed: CancellationToken::new(),
        }
    }

    /// Returns a token that is cancelled when another voter reports that this node was removed.
    pub fn removed(&self) -> CancellationToken {
        self.removed.clone()
    }
}

impl RaftTransport for RaftStreams {
    fn call(
        &self,
        to: NodeId,
        service: raft::RaftService,
        request: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Bytes, TransportError>> {
        let service = match service {
            raft::RaftService::Raft => Service::Raft,
            raft::RaftService::Propose => Service::Propose,
        };
        Box::pin(async move {
            let addr = self.handle.address(to).await.ok().flatten();
            let addr = addr.ok_or(TransportError::NoAddress(to))?;
            let call = self.forwarder.call((to, addr), service, request, deadline);
            call.await.map_err(|error| {
                if is_removal_error(&error) {
                    self.removed.cancel();
                }
                let failure = failure(to, &error);
                if matches!(failure, TransportError::Unreachable { .. }) {
                    self.handle.report_unreachable(to);
                }
                failure
            })
        })
    }
}

/// Converts a stream error. The result distinguishes requests that were certainly not executed.
fn failure(node: NodeId, error: &StreamError) -> TransportError {
    let reason = error.to_string();
    match error {
        StreamError::Late { .. } | StreamError::Overdue { .. } => TransportError::TimedOut(node),
        StreamError::Lost { .. } | StreamError::BadAnswer { .. } => {
            TransportError::Broken { node, reason }
        }
        StreamError::Unreachable { .. } | StreamError::NotSent { .. } => {
            TransportError::Unreachable { node, reason }
        }
        StreamError::Busy { .. }
        | StreamError::WrongNode { .. }
        | StreamError::ForeignCluster { .. }
        | StreamError::NotValidNow { .. }
        | StreamError::CertificateRefused { .. }
        | StreamError::NotWeft { .. }
        | StreamError::Version { .. }
        | StreamError::NotOffered { .. }
        | StreamError::Refused(_)
        | StreamError::TooLarge { .. } => TransportError::Refused { node, reason },
    }
}
