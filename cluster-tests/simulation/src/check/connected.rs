//! A node never marks a healthy, reachable node as down, whatever partitioned nodes report, and never lacks such a node
//! in its member list for longer than one repair round.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use weft_core::{
    membership::{MemberStatus, MembershipEvent},
    model::{Instant, NodeId},
};
use weft_sim::world::machine_of;

use super::Violation;
use crate::{Simulation, nat};

const PROPERTY: &str = "no node marks a reachable, healthy node as down";
const NO_MEMBER_MISSING: &str = "no node lacks a reachable member for longer than one repair round";

/// How long two nodes must have been healthy and connected, so that effects of earlier faults have ended.
const HEALTHY_FOR: Duration = Duration::from_secs(2);
/// Duration of a repair round: two consecutive acks with a member list different from ours, then the members of the
/// sender of the second.
const REPAIRED_WITHIN: Duration = Duration::from_secs(2);
/// With more machines, gossip can miss a node that reaches only some members. Its probes of the others bring no acks, so the round
/// begins when it reaches all again.
const GOSSIP_REACHES: usize = 32;
/// Up to this delay, probes do not time out.
const DELAY_MAX: Duration = Duration::from_millis(20);

/// Since when pairs of nodes are connected, and which nodes were marked as down nevertheless.
#[derive(Default, Debug)]
pub struct Connections {
    /// Pairs of machines with a fault between them at the last call of `note`; the lower index first.
    apart: BTreeSet<(usize, usize)>,
    /// End of the last fault between the other pairs.
    faulted: BTreeMap<(usize, usize), Instant>,
    /// Machines that did not reach all running nodes at the last call of `note`.
    cut: BTreeSet<usize>,
    /// When each machine was last among them.
    last_cut: BTreeMap<usize, Instant>,
    /// The additional time for which a pair must have been connected.
    allowance: Duration,
    /// Running nodes.
    running: BTreeSet<NodeId>,
    /// Nodes marked as down because of a fault.
    pub explained: u64,
    violation: Option<String>,
    missing: Option<String>,
}

impl Connections {
    /// Adds the longer suspicions of pairs with a tunnel to the limits.
    pub fn allow_for_tunnels(&mut self) {
        self.allowance = nat::tunnel_suspicion();
    }

    /// Records the nodes that are unhealthy or disconnected now. Call it before and after each change of that state.
    pub fn note(world: &mut Simulation) {
        let now = world.now();
        let is_slow = world.links.loss > 0.0 || world.links.delay.end > DELAY_MAX;
        let well: Vec<Option<NodeId>> = (0..world.machines.len())
            .map(|at| active_node(world, at))
            .collect();
        let (mut apart, mut cut) = (BTreeSet::new(), BTreeSet::new());
        for one in 0..well.len() {
            for other in one + 1..well.len() {
                let is_open = nat::has_known_path(world, one, other);
                let both_run = well[one].is_some() && well[other].is_some();
                if is_slow || !is_open || !both_run {
                    apart.insert((one, other));
                }
                if both_run && !is_open && well.len() > GOSSIP_REACHES {
                    cut.extend([one, other]);
                }
            }
        }
        let connections = &mut world.observer.connections;
        connections.running = well.iter().copied().flatten().collect();
        let before = std::mem::replace(&mut connections.apart, apart);
        for pair in before {
            connections.last_fault(pair, now);
        }
        for at in std::mem::replace(&mut connections.cut, cut) {
            connections.last_cut.insert(at, now);
        }
        Self::note_missing(world, &well);
    }

    /// Records a node that does not know a connected node, or knows it only as `Left`.
    fn note_missing(world: &mut Simulation, well: &[Option<NodeId>]) {
        let now = world.now();
        let connections = &world.observer.connections;
        let is_settled = |one: usize, other: usize| {
            let pair = (one.min(other), one.max(other));
            let faulted = connections.faulted.get(&pair).copied().unwrap_or_default();
            let cut = connections.last_cut.get(&one).copied().unwrap_or_default();
            let well_for = now.saturating_duration_since(faulted.max(cut));
            // A new node cannot announce itself to one behind NAT.
            let is_direct = world.can_call(one, other) && world.can_call(other, one);
            one != other
                && is_direct
                && !connections.apart.contains(&pair)
                && well_for > REPAIRED_WITHIN + connections.allowance
        };
        let lacks = |one: usize, other: NodeId| {
            let node = world.machines[one].node.as_ref();
            let known = node.and_then(|node| node.membership().member(other));
            known.is_none_or(|member| member.state == MemberStatus::Left)
        };
        let all = well.iter().enumerate();
        let all = all.filter_map(|(at, node)| Some((at, (*node)?)));
        let missing = all.clone().find_map(|(one, _)| {
            let mut others = all.clone();
            let (_, node) = others.find(|(at, node)| is_settled(one, *at) && lacks(one, *node))?;
            Some(format!("at {now:?}, machine {one} lacks node {node}"))
        });
        let connections = &mut world.observer.connections;
        connections.missing = connections.missing.take().or(missing);
    }

    /// Records that a machine is impaired until `until`, in its communication with all others.
    pub fn record_fault(&mut self, at: usize, machines: usize, until: Instant) {
        for other in (0..machines).filter(|other| *other != at) {
            self.last_fault((at.min(other), at.max(other)), until);
        }
    }

    fn last_fault(&mut self, pair: (usize, usize), until: Instant) {
        let known = self.faulted.entry(pair).or_insert(until);
        *known = until.max(*known);
    }

    /// Records a membership event of a machine.
    pub fn note_event(&mut self, at: usize, now: Instant, event: &MembershipEvent) {
        let MembershipEvent::Down(node) = event else {
            return;
        };
        let other = machine_of(*node);
        let pair = (at.min(other), at.max(other));
        let faulted = self.faulted.get(&pair).copied().unwrap_or_default();
        let well_for = now.saturating_duration_since(faulted);
        let is_gone = self.apart.contains(&pair) || !self.running.contains(node);
        if is_gone || well_for < HEALTHY_FOR + self.allowance {
            self.explained += 1;
            return;
        }
        self.violation.get_or_insert_with(|| {
            format!(
                "at {now:?}, machine {at} marked node {node} as down, although connected for {well_for:?}"
            )
        });
    }

    /// Checks both properties.
    pub fn check(&self) -> Result<(), Violation> {
        Violation::fail_if_some(PROPERTY, self.violation.as_ref())?;
        Violation::fail_if_some(NO_MEMBER_MISSING, self.missing.as_ref())
    }
}

/// Returns the node of a machine if it runs and has not left the cluster.
fn active_node(world: &Simulation, at: usize) -> Option<NodeId> {
    let machine = &world.machines[at];
    let node = machine.node.as_ref()?;
    node.membership().is_alive(machine.id).then_some(machine.id)
}

#[cfg(test)]
mod tests {
    use weft_sim::SimulationSettings;

    use super::*;
    use crate::check::Checkers;

    #[test]
    fn check_detects_node_missing_from_member_list() {
        // The two nodes cannot read each other's datagrams, so the first never learns of the second.
        let settings = SimulationSettings {
            two_clusters: true,
            ..SimulationSettings::lan()
        };
        let mut world = Simulation::set_up(1, 2, Checkers::default(), settings);
        let check = |world: &mut Simulation| {
            Connections::note(world);
            world.observer.connections.check()
        };

        world.run_for(REPAIRED_WITHIN);
        let in_time = check(&mut world);
        world.run_for(Duration::from_millis(1));
        let late = check(&mut world);

        assert_eq!(in_time, Ok(()));
        assert!(late.is_err_and(|violation| violation.property == NO_MEMBER_MISSING));
    }
}
