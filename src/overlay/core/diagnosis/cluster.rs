//! Groups the findings of all nodes by their cause.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use weft_state::diagnosis::NodeReport;

use super::{Check, Finding, list};
use crate::{
    model::{Name, NodeId},
    overlay::TunnelResult,
};

/// A member without an answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SilentMember {
    /// The node.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// Why it has not answered.
    pub reason: String,
}

/// One cause, and the nodes that have it or report it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ClusterFinding {
    /// The cause.
    #[serde(flatten)]
    pub finding: Finding,
    /// The nodes. A command is meant for each of them.
    pub nodes: Vec<Name>,
}

/// `GET /v1/cluster/status`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ClusterStatus {
    /// The faults, problems first.
    pub findings: Vec<ClusterFinding>,
    /// The members that have not answered.
    pub silent: Vec<SilentMember>,
    /// The answers of the others.
    pub nodes: Vec<NodeReport>,
}

/// What is wrong with the tunnel of a pair of nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PairFault {
    /// The packets from the first node to the second are dropped.
    OneWay,
    Blocked,
    Loss,
    Mtu,
}

/// The two nodes, and the ports of VXLAN and WireGuard.
type PairKey = (NodeId, NodeId, (u16, Option<u16>));

impl ClusterStatus {
    /// Groups the answers.
    pub fn new(nodes: Vec<NodeReport>, silent: Vec<SilentMember>) -> Self {
        let mut grouped = BTreeMap::<&Finding, Vec<Name>>::new();
        for report in &nodes {
            for finding in &report.diagnosis.findings {
                let nodes = grouped.entry(finding).or_default();
                nodes.push(report.name.clone());
            }
        }
        let grouped = grouped.into_iter().map(|(finding, nodes)| ClusterFinding {
            finding: finding.clone(),
            nodes,
        });
        // The tunnels of a node with a known cause, or without a daemon, say nothing new.
        let is_unexplained = |report: &&NodeReport| {
            let mut findings = report.diagnosis.findings.iter();
            !findings.any(|it| it.explains.contains(&Check::Tunnels))
        };
        let unexplained = || nodes.iter().filter(is_unexplained);
        let names = unexplained().map(|it| (it.node, it.name.clone())).collect();
        let results = unexplained().flat_map(|it| it.tunnels.iter().map(|one| (it.node, one)));
        let mut findings: Vec<_> = grouped.chain(tunnel_findings(results, &names)).collect();
        findings.sort();
        Self {
            findings,
            silent,
            nodes,
        }
    }
}

/// Describes faulty tunnels, each given with the node that has measured it. Nodes without a name are left out.
///
/// The node with the most faulty pairs is taken for their cause, until none is left.
pub fn tunnel_findings<'a>(
    results: impl Iterator<Item = (NodeId, &'a TunnelResult)>,
    names: &BTreeMap<NodeId, Name>,
) -> Vec<ClusterFinding> {
    let mut pairs = BTreeMap::<PairKey, (PairFault, &TunnelResult)>::new();
    for (from, result) in results.filter(|(_, it)| !it.is_healthy() && names.contains_key(&it.node))
    {
        let fault = match result.loss_percent {
            100 if result.is_one_way => PairFault::OneWay,
            100 => PairFault::Blocked,
            0 => PairFault::Mtu,
            _ => PairFault::Loss,
        };
        let ports = (result.port, result.wireguard_port);
        let reverse = (result.node, from, ports);
        if pairs.get(&reverse).is_none_or(|(other, _)| *other > fault) {
            pairs.remove(&reverse);
            pairs.insert((from, result.node, ports), (fault, result));
        }
    }
    let mut findings = Vec::new();
    loop {
        let mut counts = BTreeMap::<_, usize>::new();
        for (&(from, to, ports), &(fault, _)) in &pairs {
            *counts.entry((fault, ports, true, to)).or_default() += 1;
            let is_receiver = fault != PairFault::OneWay;
            *counts.entry((fault, ports, is_receiver, from)).or_default() += 1;
        }
        // Only requests are large, and their sender learns of its own narrow uplink, so the receiver is the likelier cause.
        let narrow = pairs
            .iter()
            .filter(|(_, (fault, _))| *fault == PairFault::Mtu);
        let narrow: BTreeSet<_> = narrow
            .map(|((_, to, _), (fault, _))| (*fault, *to))
            .collect();
        let most = counts
            .into_iter()
            .max_by_key(|&((fault, _, is_receiver, node), count)| {
                (count, is_receiver, narrow.contains(&(fault, node)))
            });
        let Some(((fault, ports, is_receiver, centre), _)) = most else {
            return findings;
        };
        let of_centre = pairs.extract_if(.., |&(from, to, of), &mut (kind, _)| {
            let is_end = match fault {
                PairFault::OneWay => centre == if is_receiver { to } else { from },
                PairFault::Blocked | PairFault::Loss | PairFault::Mtu => {
                    centre == from || centre == to
                }
            };
            (kind, of) == (fault, ports) && is_end
        });
        let (mut others, mut results) = (BTreeSet::new(), Vec::new());
        for ((from, to, _), (_, result)) in of_centre {
            others.extend(names.get(if from == centre { &to } else { &from }));
            results.push(result);
        }
        if let Some(name) = names.get(&centre) {
            findings.push(ClusterFinding {
                finding: describe((fault, is_receiver), name, &list(others), &results),
                nodes: vec![name.clone()],
            });
        }
    }
}

/// `results` is not empty, and has one pair of ports.
fn describe(
    (fault, is_receiver): (PairFault, bool),
    node: &Name,
    others: &str,
    results: &[&TunnelResult],
) -> Finding {
    let port = results[0].wireguard_port.unwrap_or(results[0].port);
    let between = format!("between {node} and {others}");
    Check::Tunnels.problem(match fault {
        PairFault::OneWay if is_receiver => {
            format!("tunnel packets from {others} do not arrive at {node}, on UDP port {port}")
        }
        PairFault::OneWay => {
            format!("tunnel packets from {node} do not arrive at {others}, on UDP port {port}")
        }
        PairFault::Blocked => format!("tunnel packets {between} do not arrive, on UDP port {port}"),
        PairFault::Loss => {
            let lost = results.iter().map(|it| usize::from(it.loss_percent));
            let lost = lost.sum::<usize>() / results.len();
            format!(
                "{lost} % of the tunnel probes {between} are lost: check the links and the load of these hosts"
            )
        }
        PairFault::Mtu => {
            let narrowest = results.iter().min_by_key(|result| result.path_mtu);
            let narrowest = narrowest.unwrap_or(&results[0]);
            let mtu = narrowest.path_mtu.unwrap_or_default();
            // A smaller MTU of the networks alone would leave the large packets of the hosts lost.
            let remedy = match narrowest.interface_mtu() {
                // One pair does not prove which end is narrow. Either works, because a network uses the smallest MTU of its hosts.
                Some(interface) if results.len() == 1 => format!(
                    ", or lower that of the interface of {node} to {interface}, or that of {others} if its uplink has the smaller MTU"
                ),
                Some(interface) => format!(", or lower that of the interface of {node} to {interface}"),
                None => String::new(),
            };
            format!(
                "large packets {between} do not arrive: the path allows networks an MTU of {mtu}, not {}; raise its MTU{remedy}",
                narrowest.mtu
            )
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::Diagnosis;

    #[test]
    fn one_blocked_node_among_many_is_one_finding() {
        let status = ClusterStatus::new(reports(30, 7), Vec::new());

        assert_eq!(status.findings.len(), 1);
        let text = &status.findings[0].finding.text;
        assert!(text.contains("and 26 more do not arrive at n7"), "{text}");
    }

    #[test]
    fn known_cause_replaces_its_tunnels_and_equal_findings_are_grouped() {
        let mut reports = reports(4, 2);
        let firewall = Check::Firewall.problem("ufw").explaining(&[Check::Tunnels]);
        for report in &mut reports[1..3] {
            report.diagnosis.findings.push(firewall.clone());
        }

        let findings = ClusterStatus::new(reports, Vec::new()).findings;

        assert_eq!(findings.len(), 1);
        assert_eq!(list(&findings[0].nodes), "n2, n3");
    }

    #[test]
    fn remedy_for_a_narrow_path_is_an_absolute_and_harmless_mtu() {
        for (wireguard_port, path_mtu, interface) in [
            (None, 1_350, Some(1_400)),
            (Some(9339), 1_220, Some(1_350)),
            // Over IPv6.
            (None, 1_210, Some(1_280)),
            (Some(9339), 1_250, Some(1_400)),
            // No interface can be that small.
            (None, 950, None),
            (Some(9339), 1_150, None),
        ] {
            let mut reports = reports(2, 0);
            reports[1].tunnels[0].wireguard_port = wireguard_port;
            reports[1].tunnels[0].path_mtu = Some(path_mtu);

            let status = ClusterStatus::new(reports, Vec::new());

            let text = &status.findings[0].finding.text;
            let is_expected = match interface {
                Some(mtu) => text.contains(&format!("interface of n1 to {mtu},")),
                None => text.ends_with("raise its MTU"),
            };
            assert!(is_expected, "{text}");
        }
    }

    /// Returns the reports of nodes of which one receives no tunnel packets.
    fn reports(count: u64, deaf: u64) -> Vec<NodeReport> {
        let result = |from, to| TunnelResult {
            node: NodeId(to),
            port: 4789,
            wireguard_port: None,
            rtt_us: None,
            loss_percent: if from == deaf || to == deaf { 100 } else { 0 },
            mtu: 1_450,
            path_mtu: None,
            is_one_way: to == deaf,
            age_s: 0,
        };
        let report = |from| NodeReport {
            node: NodeId(from),
            name: Name::new(&format!("n{from}")).unwrap(),
            diagnosis: Diagnosis::default(),
            tunnels: (1..=count)
                .filter(|to| *to != from)
                .map(|to| result(from, to))
                .collect(),
        };
        (1..=count).map(report).collect()
    }
}
