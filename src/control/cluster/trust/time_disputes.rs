//! Reports connections that fail because two nodes disagree about the time.

use weft_state::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    membership::MemberStatus,
    model::NodeId,
};
use weft_transport::streams::Tls;

use crate::{
    NamedMember,
    context::faults::{FaultInputs, FaultSource, FoundFaults, known_faults},
};

pub(super) struct TimeDisputes(pub(super) Tls);

impl FaultSource for TimeDisputes {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let is_disputed = self.0.stats().is_time_disputed;
        let fault = is_disputed.then(|| time_dispute(&self.0.expired_calls(), inputs.members));
        known_faults(Vec::from_iter(fault))
    }
}

/// Returns the fault for connections that failed because a certificate has expired for one side. `called` are the nodes that this
/// one has called. A removed node causes no problem, and an unknown caller only while a member is down.
fn time_dispute(called: &[NodeId], members: &[NamedMember]) -> NodeFault {
    let with_state = |state| {
        let members = members.iter().map(|view| &view.member);
        members.filter(move |member| member.state == state)
    };
    let has_left = |node| with_state(MemberStatus::Left).any(|member| member.node == node);
    let remedy = "compare the clocks of the hosts, and correct the wrong one";
    if !called.iter().copied().all(has_left) || with_state(MemberStatus::Down).next().is_some() {
        let message = "this node and another one reject each other's connections, because a certificate has expired for one of them";
        let fault = FaultCode::TimeDisputed.problem(FaultSubject::ThisNode, message);
        return fault.with_remedy(": ", remedy);
    }
    let message = "connections with a node outside the cluster fail, because a certificate has expired for one side";
    let fault = FaultCode::TimeDisputed.warning(FaultSubject::ThisNode, message);
    fault.with_remedy(
        ": ",
        format!("stop that node if it was removed; otherwise {remedy}"),
    )
}

#[cfg(test)]
mod tests {
    use weft_state::diagnosis::Severity;

    use super::*;

    #[test]
    fn expired_caller_that_is_no_member_is_only_a_warning() {
        assert_eq!(time_dispute(&[], &[]).severity, Severity::Warning);
        assert_eq!(time_dispute(&[NodeId(2)], &[]).severity, Severity::Problem);
    }
}
