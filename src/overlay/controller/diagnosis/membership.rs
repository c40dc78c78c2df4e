//! The faults of members that concern containers.

use std::net::SocketAddr;

use weft_agent::faults::members::BorrowedNodeNames;
use weft_cluster::NamedMember;
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    membership::MemberStatus,
    model::NodeId,
    paths::PathPlan,
};

/// Returns the problem if members have addresses of the other family, and no tunnel leads to them. A member that is down counts only
/// on a node that is alone, because it may be down for this reason.
pub(super) fn other_family(
    own: SocketAddr,
    members: &[NamedMember],
    plan: &PathPlan,
) -> Option<NodeFault> {
    let others = || {
        members
            .iter()
            .map(|view| &view.member)
            .filter(|member| !member.ours)
    };
    let is_alone = !others().any(|member| member.state.is_alive());
    let counts =
        |state: MemberStatus| state.is_alive() || (is_alone && state == MemberStatus::Down);
    let has_path = |node| plan.tunnels.get(&node).is_some_and(|tunnel| tunnel.is_used);
    let foreign = others().filter(|member| {
        member.addr.is_ipv4() != own.is_ipv4() && counts(member.state) && !has_path(member.node)
    });
    let nodes: Vec<NodeId> = foreign.map(|member| member.node).collect();
    let (ours, theirs) = if own.is_ipv4() { (4, 6) } else { (6, 4) };
    if nodes.is_empty() {
        return None;
    }
    let message = format!(
        "this node uses IPv{ours}, and {} IPv{theirs}, so their containers cannot reach each other",
        BorrowedNodeNames::of(members).list(&nodes)
    );
    let remedy = "give all hosts an address of one family, and select it with --advertise";
    let fault = FaultCode::AddressFamily.problem(FaultSubject::Nodes(nodes), message);
    Some(fault.with_remedy(": ", remedy))
}

/// Returns the warning for the members with stale entries, if there are any.
pub(super) fn away(members: &[NamedMember]) -> Option<NodeFault> {
    let away: Vec<_> = members
        .iter()
        .filter_map(|view| view.away)
        .filter(|away| away.endpoints > 0)
        .collect();
    let minutes = away
        .iter()
        .map(|it| it.remaining)
        .min()?
        .as_secs()
        .div_ceil(60);
    let nodes: Vec<NodeId> = away.iter().map(|it| it.node).collect();
    let message = format!(
        "the daemon of {} is away: its containers keep their routes and names for {minutes} min, and cannot reach new ones",
        BorrowedNodeNames::of(members).list(&nodes)
    );
    let fault = FaultCode::DaemonAway.warning(FaultSubject::Nodes(nodes), message);
    Some(fault.with_remedy("; ", "start it"))
}
