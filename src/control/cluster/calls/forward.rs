//! Requests through another member, for a node that does not reach their recipient, such as the leader.
//!
//! The recipient sees the other member as the sender. So only requests that mean the same from every member are forwarded. They are also
//! safe to repeat, because the direct request may arrive too.

use std::{net::SocketAddr, pin::pin, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use weft_agent::members::capabilities::remove_light_nodes;
use weft_raft as raft;
use weft_state::{model::NodeId, wire::codec};
use weft_transport::{
    Handle, clock,
    streams::{CallRejection, Dialer, Service, StreamError},
};

use super::requests::{ForwardedRequest, MemberRequest};

/// How long the direct request has before another member is asked. So the direct path is used again as soon as it works.
const HEAD_START: Duration = Duration::from_millis(300);
/// Time limit for the request of the forwarding member.
const FORWARD_WITHIN: Duration = Duration::from_secs(10);

/// Sends requests directly, and after a failure also through another member.
#[derive(Clone, Debug)]
pub struct Forwarder {
    handle: Handle,
    dialer: Dialer,
    /// The node that did not answer the last direct request that could have been forwarded.
    unreachable: watch::Sender<Option<NodeId>>,
}

impl Forwarder {
    pub fn new(handle: &Handle, dialer: &Dialer) -> Self {
        Self {
            handle: handle.clone(),
            dialer: dialer.clone(),
            unreachable: watch::Sender::default(),
        }
    }

    /// Like [`Dialer::call`].
    pub(crate) async fn call(
        &self,
        (to, addr): (NodeId, SocketAddr),
        service: Service,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, StreamError> {
        let direct = self
            .dialer
            .call(to, addr, service, request.clone(), deadline);
        if !may_forward(service, &request) {
            return direct.await;
        }
        let was_unreachable = *self.unreachable.borrow() == Some(to);
        let direct = async {
            let answer = direct.await;
            let has_failed = answer.as_ref().is_err_and(is_link_failure);
            if has_failed || was_unreachable {
                self.unreachable.send_replace(has_failed.then_some(to));
            }
            answer
        };
        if !was_unreachable {
            return direct.await;
        }
        let mut forwarded = pin!(timeout(deadline, async {
            sleep(HEAD_START).await;
            Box::pin(self.through_member(to, service, &request, deadline)).await
        }));
        let mut direct = pin!(direct);
        let (answer, forwarded) = tokio::select! {
            answer = &mut direct => match answer {
                Err(error) if is_link_failure(&error) => (Err(error), forwarded.await),
                answer => return answer,
            },
            forwarded = &mut forwarded => match forwarded {
                Ok(Ok(answer)) => return Ok(answer),
                failed => (direct.await, failed),
            },
        };
        match (answer, forwarded) {
            (Ok(answer), _) | (_, Ok(Ok(answer))) => Ok(answer),
            (Err(error), Ok(Err(ForwardFailure::NotSent))) => Err(error),
            (Err(_), Ok(Err(ForwardFailure::Unanswered)) | Err(_)) => {
                Err(StreamError::Late { addr, deadline })
            }
        }
    }

    /// Sends a request only through another member. Returns `None` without an answer.
    pub async fn call_indirectly(
        &self,
        to: NodeId,
        request: &MemberRequest,
        deadline: Duration,
    ) -> Option<Bytes> {
        let request = codec::encode(request);
        self.through_member(to, Service::Keys, &request, deadline)
            .await
            .ok()
    }

    async fn through_member(
        &self,
        to: NodeId,
        service: Service,
        request: &[u8],
        deadline: Duration,
    ) -> Result<Bytes, ForwardFailure> {
        // The other members show whether the node itself has failed.
        let mut members = self.handle.live_members().await.unwrap_or_default();
        let own = self.handle.own_state().await.map(|own| own.identity.node);
        let is_alive = members.iter().any(|(node, _)| *node == to);
        members.retain(|(node, _)| is_alive && *node != to && Ok(*node) != own);
        let forwarding = remove_light_nodes(&self.handle, &mut members, |(node, _)| *node).await;
        forwarding.map_err(|_stopped| ForwardFailure::NotSent)?;
        let chosen = usize::try_from(clock::seed())
            .unwrap_or(0)
            .checked_rem(members.len());
        let (via, addr) = members[chosen.ok_or(ForwardFailure::NotSent)?];
        let request = MemberRequest::Forward(ForwardedRequest {
            to,
            service: service as u8,
            request: request.to_vec(),
        });
        let request = codec::encode(&request).into();
        let answer = self
            .dialer
            .call(via, addr, Service::Keys, request, deadline);
        answer.await.map_err(|error| {
            let is_refused =
                matches!(&error, StreamError::Refused(CallRejection(why)) if why != UNANSWERED);
            match is_refused || is_unsent(&error) {
                true => ForwardFailure::NotSent,
                false => ForwardFailure::Unanswered,
            }
        })
    }

    /// Sends the request of another member, and returns the answer.
    pub(crate) async fn forward(
        &self,
        forwarded: ForwardedRequest,
    ) -> Result<Bytes, CallRejection> {
        let ForwardedRequest { to, request, .. } = forwarded;
        let mut services = Service::ALL.into_iter();
        let service = services.find(|service| *service as u8 == forwarded.service);
        let service = service.filter(|service| may_forward(*service, &request));
        let addr = self.handle.address(to).await.ok().flatten();
        let Some((service, addr)) = service.zip(addr) else {
            return Err(CallRejection("cannot forward this request".to_owned()));
        };
        let answer = self
            .dialer
            .call(to, addr, service, request.into(), FORWARD_WITHIN);
        // The text of a rejection is not passed on: it concerns this node.
        answer.await.map_err(|error| match is_unsent(&error) {
            true => CallRejection(format!("cannot forward the request: {error}")),
            false => CallRejection(UNANSWERED.to_owned()),
        })
    }
}

/// Answer of a member that has forwarded a request without a result. Nodes compare this text, so it must not change.
const UNANSWERED: &str = "the forwarded request was not answered";

enum ForwardFailure {
    NotSent,
    /// The request may have been executed.
    Unanswered,
}

fn may_forward(service: Service, request: &[u8]) -> bool {
    use MemberRequest::{Authorities, Compare, Diagnose, Ring, RotateCa};
    match service {
        Service::Propose => true,
        Service::Raft => raft::is_query(request),
        Service::Keys => matches!(
            codec::decode(request),
            Ok(Ring | Authorities | RotateCa { .. } | Compare(..) | Diagnose(_))
        ),
        Service::Sync | Service::Join | Service::Datagrams | Service::Reachability => false,
    }
}

fn is_unsent(error: &StreamError) -> bool {
    matches!(
        error,
        StreamError::Unreachable { .. } | StreamError::NotSent { .. }
    )
}

fn is_link_failure(error: &StreamError) -> bool {
    is_unsent(error) || matches!(error, StreamError::Late { .. })
}
