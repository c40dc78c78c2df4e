//! The faults that gossip shows: blocked datagrams, wrong clocks, and nodes of another group.

use std::{collections::BTreeMap, net::SocketAddr};

use weft_protocol::{
    fault::{FaultCode, FaultSubject, NodeFault, list},
    model::{Name, NodeId, inserted},
    node::{ClockComparison, NodeStats},
};
use weft_transport::streams::Tls;

use crate::members::NamedMember;

/// Number of nodes that a message names.
const NAMED_MAX: usize = 3;
pub const SET_CLOCK: &str = "timedatectl set-ntp true";

/// Returns all known faults. `address` is the address of this node.
pub(super) fn of(
    stats: &NodeStats,
    address: SocketAddr,
    members: &[NamedMember],
) -> Vec<NodeFault> {
    let names = BorrowedNodeNames::of(members);
    let port = address.port();
    let mut problems = Vec::new();
    let mut blocked = stats.blocked_udp.clone();
    // A socket on a loopback address cannot send to another host. That is no fault of this one.
    let on_loopback =
        |named: &&NamedMember| named.member.addr.ip().is_loopback() && !address.ip().is_loopback();
    for named in members.iter().filter(on_loopback) {
        blocked.from.retain(|node| *node != named.member.node);
    }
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

/// Returns a problem for each other founding id that a node with the same secret has shown.
pub(super) fn other_allocators(tls: &Tls, members: &[NamedMember]) -> Vec<NodeFault> {
    let Some((guard, Some(own))) = tls
        .allocator_guard()
        .map(|guard| (guard, guard.founding().id()))
    else {
        return Vec::new();
    };
    let alive = members
        .iter()
        .filter(|named| named.member.state.is_alive())
        .count();
    let faults = guard.others().into_iter().map(|(other, address)| {
        let place = if address.port() == 0 { address.ip().to_string() } else { address.to_string() };
        let message = format!("two allocators: this node belongs to {own} (live members: {alive}), and the node at {place} to {other}, so their groups share no members, tables or networks");
        let remedy = "give up one group: stop all nodes that `weft members` lists as alive in it with `weft leave --force`, then empty their data directories, and start them again; a program with the library must only be stopped meanwhile";
        FaultCode::TwoAllocators.problem(FaultSubject::ThisNode, message).with_remedy(": ", remedy)
    });
    faults.collect()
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
pub struct BorrowedNodeNames<'a>(BTreeMap<NodeId, &'a Name>);

impl<'a> BorrowedNodeNames<'a> {
    pub fn of(members: &'a [NamedMember]) -> Self {
        let named = |view: &'a NamedMember| Some((view.member.node, view.name.as_ref()?));
        Self(inserted(members.iter().filter_map(named)))
    }

    fn name_of(&self, node: NodeId) -> String {
        self.0
            .get(&node)
            .map_or_else(|| node.to_string(), ToString::to_string)
    }

    pub fn list(&self, nodes: &[NodeId]) -> String {
        list(nodes.iter().map(|node| self.name_of(*node)))
    }
}

#[cfg(test)]
mod tests {
    use weft_protocol::node::BlockedUdp;

    use super::*;

    #[test]
    fn healthy_node_has_no_problems() {
        let address = ([10, 1, 0, 1], 9338).into();

        assert_eq!(of(&NodeStats::default(), address, &[]), []);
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
