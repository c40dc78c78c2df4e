//! A node that reports `Synced` has all entries that every synced member showed when it attached. The members include
//! partitioned ones, because the node may contact any of them first. The check covers reports within
//! [`ACCEPT_UNSYNCED_AFTER`], the time in which the node does not accept other unsynced nodes as a source.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::{
    model::{Boot, Instant, NetworkId, NodeId},
    netdb::{ACCEPT_UNSYNCED_AFTER, LogId, SyncState},
    node::Node,
};

use super::Violation;
use crate::Simulation;

const PROPERTY: &str = "a node that reports a network as synced has all its entries";

/// An attached node, and the entries that it must have when it reports `Synced`.
#[derive(Debug)]
struct AttachedNode {
    at: usize,
    boot: Boot,
    network: NetworkId,
    since: Instant,
    /// The log positions that every synced member had reached.
    needed: BTreeMap<LogId, u64>,
    is_claimed: bool,
}

/// Reports that a network is synced.
#[derive(Default, Debug)]
pub struct SyncClaims {
    attached: Vec<AttachedNode>,
    /// Number of reports that were compared with required entries.
    pub checked: u64,
}

impl SyncClaims {
    /// Records a machine that has just attached to a network.
    pub fn note_attached(world: &mut Simulation, at: usize, network: NetworkId) {
        let machine = &world.machines[at];
        let mut members = world
            .machines
            .iter()
            .filter(|other| other.id != machine.id)
            .filter_map(|other| other.node.as_ref())
            .filter(|node| {
                let mut networks = node.netdb().networks();
                networks.any(|carried| carried == (network, SyncState::Synced))
            })
            .map(|node| {
                let shown: BTreeSet<NodeId> = node.netdb().writers(network).collect();
                let logs = node
                    .netdb()
                    .logs()
                    .filter(|(log, ..)| log.network == network);
                let logs = logs.filter(|(log, ..)| shown.contains(&log.owner));
                logs.map(|(log, prefix, _)| (log, prefix)).collect()
            });
        let Some(mut needed) = members.next() else {
            return;
        };
        for member in members {
            let member: BTreeMap<LogId, u64> = member;
            needed.retain(|log, prefix| {
                *prefix = member
                    .get(log)
                    .map_or(0, |theirs| *prefix.min(&mut { *theirs }));
                *prefix > 0
            });
        }
        let attached = AttachedNode {
            at,
            boot: machine.disk.boot,
            network,
            since: world.now(),
            needed,
            is_claimed: false,
        };
        world.observer.claims.attached.push(attached);
    }

    /// Records the sync state that a machine reports.
    pub fn note_state(
        &mut self,
        at: usize,
        node: &Node,
        now: Instant,
        network: NetworkId,
        state: SyncState,
    ) {
        if state != SyncState::Synced {
            return;
        }
        // A node that was synced after this one attached may have been its source, and may have fewer entries.
        self.attached
            .retain(|claim| claim.network != network || claim.at == at || claim.is_claimed);
        for claim in &mut self.attached {
            if !claim.is_claimed && (claim.at, claim.network) == (at, network) {
                claim.is_claimed = true;
                // Hidden entries are not compared: they arrive with their owner.
                let attached: BTreeSet<NodeId> = node.netdb().writers(network).collect();
                claim.needed.retain(|log, _| attached.contains(&log.owner));
            }
        }
        self.attached
            .retain(|claim| !claim.is_claimed || now <= claim.since + ACCEPT_UNSYNCED_AFTER);
    }

    /// Removes the records of a machine whose program stopped or that left the network.
    pub fn forget(&mut self, at: usize, network: Option<NetworkId>) {
        self.attached.retain(|claim| {
            claim.at != at || network.is_some_and(|network| network != claim.network)
        });
    }

    /// Checks the reports since the last call.
    pub fn check(world: &mut Simulation) -> Result<(), Violation> {
        let attached = std::mem::take(&mut world.observer.claims.attached);
        let (claimed, others): (Vec<_>, Vec<_>) =
            attached.into_iter().partition(|claim| claim.is_claimed);
        world.observer.claims.attached = others;
        for claim in claimed {
            world.observer.claims.checked += u64::from(!claim.needed.is_empty());
            check_claim(world, &claim)?;
        }
        Ok(())
    }
}

fn check_claim(world: &Simulation, claim: &AttachedNode) -> Result<(), Violation> {
    let machine = &world.machines[claim.at];
    let node = machine.node.as_ref();
    let Some(node) = node.filter(|_| machine.disk.boot == claim.boot) else {
        return Ok(());
    };
    let stored: BTreeMap<LogId, u64> = node
        .netdb()
        .logs()
        .map(|(log, prefix, _)| (log, prefix))
        .collect();
    for (log, needed) in &claim.needed {
        let is_over = is_followed(world, log)
            || !node
                .netdb()
                .writers(log.network)
                .any(|owner| owner == log.owner);
        let prefix = stored.get(log).copied().unwrap_or(0);
        if prefix < *needed && !(is_over && prefix == 0) {
            return Err(Violation {
                property: PROPERTY,
                seen: format!(
                    "machine {} reports network {} as synced but has {log:?} only up to {prefix}; every synced member had it up to {needed}",
                    claim.at, claim.network
                ),
            });
        }
    }
    Ok(())
}

/// Returns whether the owner of a log has started a newer one, has detached, has left, or has stopped.
fn is_followed(world: &Simulation, log: &LogId) -> bool {
    let mut machines = world.machines.iter();
    let owner = machines.find(|machine| machine.id == log.owner);
    let node = owner.and_then(|machine| machine.node.as_ref());
    let living = node.filter(|node| node.membership().is_alive(log.owner));
    let current = living.and_then(|node| node.netdb().written(log.network).ok());
    current.is_none_or(|version| version.log != *log)
}
