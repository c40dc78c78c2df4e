//! Reports the networks in which this node's copy stays behind that of a live member.

use std::time::Duration;

use weft_protocol::{
    fault::{FaultCode, FaultSubject, NodeFault},
    model::NetworkId,
    netdb::{ReplicaLag, SyncFailure},
    wire::renewal::CertificateStatus,
};
use weft_transport::Stopped;

use super::FaultInputs;
use crate::Agent;

/// `docs/reference/guarantees.md` promises a report within 30 s of a write. The evidence may arrive some seconds after it.
const REPORTED_AFTER: Duration = Duration::from_secs(20);

pub(super) async fn faults(
    agent: &Agent,
    inputs: FaultInputs<'_>,
) -> Result<Vec<NodeFault>, Stopped> {
    let lags = agent.handle.replica_lags(REPORTED_AFTER).await?;
    let tls = agent.dialer.tls();
    let has_expired = tls.validity().status(tls.time().now()) == CertificateStatus::Expired;
    let reported = lags.iter().filter(|_| !agent.defects.is_active("hide-lag"));
    Ok(reported
        .map(|lag| describe(lag, has_expired, inputs))
        .collect())
}

/// `has_expired` is about the certificate of this node.
fn describe(lag: &ReplicaLag, has_expired: bool, inputs: FaultInputs<'_>) -> NodeFault {
    let mut members = inputs.members.iter();
    let member = members.find(|named| named.member.node == lag.member);
    let member = member.and_then(|named| named.name.as_ref());
    let member = member.map_or_else(|| lag.member.to_string(), ToString::to_string);
    let listed = inputs.networks.iter().find(|known| known.id == lag.network);
    let subject = match (lag.network, listed) {
        (NetworkId::CLUSTER, _) => "the list of members and networks".to_owned(),
        (NetworkId::BUILT_IN, _) => format!("the tables of {}", NetworkId::BUILT_IN_NAME),
        (_, Some(network)) => format!("the tables of network {}", network.name),
        (id, None) => format!("the tables of network {id}"),
    };
    let (cause, remedy) = match lag.failure {
        _ if has_expired => (
            "the certificate of this node has expired".to_owned(),
            "compare the clocks; if they are right, start this node with its `join` and a current token",
        ),
        Some(SyncFailure::Unanswered) => (
            "its TCP connections to that member fail or stall".to_owned(),
            "check that the TCP port of Weft is open between them, and that the path carries packets of 576 bytes",
        ),
        Some(SyncFailure::Expired) => (
            "the certificate of that member has expired".to_owned(),
            "compare the clocks; if they are right, start that member with its `join` and a current token",
        ),
        Some(SyncFailure::Rejected(reason)) => (
            format!(
                "it rejects the data ({})",
                reason.map_or("not verified", |reason| reason.as_str())
            ),
            "compare the clocks, and read the logs of both nodes",
        ),
        Some(_) | None => (
            "the changes arrive too slowly".to_owned(),
            "check the load of both hosts and of the link between them",
        ),
    };
    let message = format!(
        "this node's copy of {subject} has been behind {member} for more than {REPORTED_AFTER:?}, because {cause}"
    );
    // A supervisor must not restart all other nodes for the fault of one.
    let code = if lag.is_members_fault && !has_expired {
        FaultCode::MemberAhead
    } else {
        FaultCode::Behind
    };
    let fault = code.problem(FaultSubject::Network(lag.network), message);
    fault.with_remedy(": ", remedy)
}
