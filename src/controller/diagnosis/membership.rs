//! The faults that gossip shows: blocked datagrams, wrong clocks, and members that cannot be reached.

use std::{collections::BTreeMap, net::SocketAddr};

use weft_core::{
    diagnosis::{
        fault::{FaultCode, FaultSubject, NodeFault},
        list,
    },
    membership::MemberStatus,
    model::{Name, NodeId},
    node::{ClockComparison, NodeStats},
    paths::PathPlan,
};

use crate::NamedMember;

/// Number of nodes that a message names.
const NAMED_MAX: usize = 3;
pub(super) const SET_CLOCK: &str = "timedatectl set-ntp true";

/// Returns all known faults. `address` is the address of this node.
pub(super) fn of(
    stats: &NodeStats,
    address: SocketAddr,
    members: &[NamedMember],
) -> Vec<NodeFault> {
    let names = BorrowedNodeNames::of(members);
    let port = address.port();
    let mut problems = Vec::new();
    let blocked = &stats.blocked_udp;
    for (nodes, direction, place) in [
        (&blocked.to, "to", "the UDP port there".to_owned()),
        (
            &blocked.from,
            "from",
            format!("UDP port {port} on this host"),
        ),
    ] {
        if !nodes.is_empty() {
            let message = format!(
                "UDP datagrams {direction} {} do not arrive",
                names.list(nodes)
            );
            let remedy = format!("open {place} and on the way to it; until then, TCP is used");
            let fault = FaultCode::UdpBlocked.problem(FaultSubject::Nodes(nodes.clone()), message);
            problems.push(fault.with_remedy(": ", remedy));
        }
    }
    problems.extend(clocks(&stats.clocks, &names));
    problems
}

/// Returns the fault for connections that failed because a certificate has expired for one side. `called` are the nodes that this
/// one has called. A removed node causes no problem, and an unknown caller only while a member is down.
pub(super) fn time_dispute(called: &[NodeId], members: &[NamedMember]) -> NodeFault {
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

fn clocks(clocks: &ClockComparison, names: &BorrowedNodeNames<'_>) -> Vec<NodeFault> {
    let mut problems = Vec::new();
    if let Some(error) = clocks.own_error() {
        let message = format!(
            "the clock of this host is {} the other members",
            difference(error)
        );
        let fault = FaultCode::Clock.problem(FaultSubject::ThisNode, message);
        let fault = fault.with_remedy(": ", "correct it, for example with NTP");
        problems.push(fault.fixed_by(SET_CLOCK));
    }
    let known = if clocks.offset.is_some() {
        "the clocks of most members"
    } else {
        "the clock of this host"
    };
    for (node, error) in clocks.wrong.iter().take(NAMED_MAX) {
        let message = format!(
            "the clock of {} is {} {known}",
            names.name_of(*node),
            difference(*error)
        );
        let fault = FaultCode::Clock.problem(FaultSubject::Nodes(vec![*node]), message);
        problems.push(fault.with_remedy(": ", "correct the wrong one, for example with NTP"));
    }
    problems
}

/// Describes how far a clock is ahead or behind, for example `2 h ahead of`.
fn difference(ms: i64) -> String {
    let seconds = ms.unsigned_abs().div_ceil(1_000);
    let rounded = |unit: u64| (seconds + unit / 2) / unit;
    let amount = match seconds {
        0..100 => format!("{seconds} s"),
        100..5_400 => format!("{} min", rounded(60)),
        5_400..129_600 => format!("{} h", rounded(3_600)),
        _ => format!("{} days", rounded(86_400)),
    };
    let direction = if ms > 0 { "ahead of" } else { "behind" };
    format!("{amount} {direction}")
}

/// Names of nodes, if known.
struct BorrowedNodeNames<'a>(BTreeMap<NodeId, &'a Name>);

impl<'a> BorrowedNodeNames<'a> {
    fn of(members: &'a [NamedMember]) -> Self {
        let named = |view: &'a NamedMember| Some((view.member.node, view.name.as_ref()?));
        Self(members.iter().filter_map(named).collect())
    }

    fn name_of(&self, node: NodeId) -> String {
        self.0
            .get(&node)
            .map_or_else(|| node.to_string(), ToString::to_string)
    }

    fn list(&self, nodes: &[NodeId]) -> String {
        list(nodes.iter().map(|node| self.name_of(*node)))
    }
}

#[cfg(test)]
mod tests {
    use weft_core::{diagnosis::Severity, node::BlockedUdp};

    use super::*;

    #[test]
    fn healthy_node_has_no_problems() {
        let address = ([10, 1, 0, 1], 9338).into();

        assert_eq!(of(&NodeStats::default(), address, &[]), []);
    }

    #[test]
    fn expired_caller_that_is_no_member_is_only_a_warning() {
        assert_eq!(time_dispute(&[], &[]).severity, Severity::Warning);
        assert_eq!(time_dispute(&[NodeId(2)], &[]).severity, Severity::Problem);
    }

    #[test]
    fn problem_names_its_nodes_and_the_remedy() {
        let nodes: Vec<NodeId> = (1..=5).map(NodeId).collect();
        let stats = NodeStats {
            blocked_udp: BlockedUdp {
                to: vec![],
                from: nodes.clone(),
            },
            clocks: ClockComparison {
                offset: Some(-7_200_000),
                wrong: [(nodes[0], -40_000)].into(),
                members: 3,
            },
            ..NodeStats::default()
        };

        let problems = of(&stats, ([10, 1, 0, 1], 9338).into(), &[]);

        assert!(
            problems[0]
                .text()
                .contains("and 2 more do not arrive: open UDP port 9338 on this")
        );
        assert!(
            problems[1]
                .text()
                .contains("this host is 2 h ahead of the other members")
        );
        assert!(
            problems[2]
                .text()
                .contains("is 40 s behind the clocks of most members")
        );
    }
}
