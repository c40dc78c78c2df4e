//! Queues and memory are limited: queues are empty without activity, and data without a live owner is removed.

use std::collections::BTreeSet;

use weft_core::model::NodeId;

use super::Violation;
use crate::Simulation;

const PROPERTY: &str = "queues and memory stay within their limits";

/// Maximum queued messages per other node during faults. The total work of a run is smaller than the limit of one queue,
/// so a queue near the limit grows without a cause.
const WAITING_PER_NODE: u64 = 1024;

/// Checks the queue lengths of one machine, if it runs.
pub fn queues_are_short(world: &Simulation, at: usize) -> Result<(), Violation> {
    let Some(node) = &world.machines[at].node else {
        return Ok(());
    };
    let waiting = node.stats().netdb.queued;
    if waiting > WAITING_PER_NODE * world.machines.len() as u64 {
        return Err(violation(
            at,
            format!("{waiting} entries and messages are queued"),
        ));
    }
    Ok(())
}

/// After a retention period without changes, checks that every machine holds exactly the current entries: no tombstones,
/// no expired logs, no data of failed nodes.
pub fn no_stale_state_is_stored(world: &Simulation) -> Result<(), Violation> {
    let living: BTreeSet<NodeId> = world.machines.iter().map(|machine| machine.id).collect();
    let scope: usize = world
        .running()
        .into_iter()
        .map(|at| keys_in_scope(world, at))
        .sum();
    for at in world.running() {
        let machine = &world.machines[at];
        let node = machine.node.as_ref().expect("it runs");
        if let Some((log, ..)) = node
            .netdb()
            .logs()
            .find(|(log, ..)| !living.contains(&log.owner))
        {
            return Err(violation(
                at,
                format!("{log:?} is still stored, but its owner has failed"),
            ));
        }
        let entries = world.machines.iter().flat_map(|other| &other.disk.entries);
        let carried = entries.filter(|((network, ..), _)| machine.disk.attached.contains(network));
        let keys: BTreeSet<_> = carried.map(|(address, _)| address).collect();
        let expected = keys.len() + scope;
        if node.netdb().len() != expected {
            let stored: Vec<_> = node
                .netdb()
                .view_logs()
                .into_iter()
                .filter(|view| !view.entries.is_empty())
                .collect();
            return Err(violation(
                at,
                format!(
                    "{} keys are stored, expected {expected}: {stored:?}",
                    node.netdb().len()
                ),
            ));
        }
        let waiting = node.stats().netdb.queued;
        if waiting > 0 {
            return Err(violation(
                at,
                format!("{waiting} entries and messages are queued without activity"),
            ));
        }
    }
    Ok(())
}

/// A node has one key that marks it as ready, one for each explicit attachment, and one for all implicit ones.
fn keys_in_scope(world: &Simulation, at: usize) -> usize {
    let machine = &world.machines[at];
    let attached = machine.disk.attached.iter();
    if !world.carries_listed(at) {
        return 1 + attached.count();
    }
    let netdb = machine.node.as_ref().expect("it runs").netdb();
    let explicit =
        attached.filter(|network| netdb.writers(**network).any(|node| node == machine.id));
    2 + explicit.count()
}

fn violation(at: usize, seen: String) -> Violation {
    Violation {
        property: PROPERTY,
        seen: format!("machine {at}: {seen}"),
    }
}
