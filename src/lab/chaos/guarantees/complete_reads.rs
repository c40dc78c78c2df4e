//! The check "complete reads": a node denies neither its own entry, nor that of an owner that has stayed alive and reachable.
//!
//! Each node owns one entry, which all nodes have listed before the round, and which no client deletes.
//!
//! The entry of another node is not judged if its owner was stopped, disconnected or regarded as down in the round. Until a restarted
//! node first shows the entry, its reads are also not judged with NAT, with packet faults, or after `ACCEPT_UNSYNCED_AFTER`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use weft_core::netdb::ACCEPT_UNSYNCED_AFTER;

use super::JudgedCases;
use crate::{
    chaos::report::{FaultReport, NodeReport, seconds},
    faults::FaultKind,
};

/// A get or a list that has returned entries or "not found".
#[derive(Clone, Debug)]
pub(super) struct RecordedRead {
    pub(super) node: usize,
    pub(super) called_ms: u64,
    pub(super) answered_ms: u64,
    /// The owner of each requested entry, and whether the response had it.
    pub(super) found: Vec<(usize, bool)>,
    /// The kind of the response, for messages.
    pub(super) response: &'static str,
}

/// The events of a round that can hide an entry.
pub(super) struct Disturbances<'a> {
    pub(super) faults: &'a [FaultReport],
    /// The nodes that any other one has regarded as down, also by mistake.
    pub(super) regarded_down: BTreeSet<usize>,
    /// Whether a node may need a third one to reach another.
    pub(super) has_nat: bool,
}

/// Checks the reads of a round, which are in the order of their responses.
pub(super) fn check(
    reads: &[RecordedRead],
    disturbances: &Disturbances<'_>,
    nodes: &[NodeReport],
    judged: &mut JudgedCases,
) -> anyhow::Result<()> {
    // For a node, its start and an owner: when the node first showed the entry.
    let mut shown = BTreeMap::new();
    let mut judged_starts = BTreeSet::new();
    for read in reads {
        let start = disturbances.last_start(read);
        // Otherwise the former process may have responded.
        let is_after_start = start.is_some_and(|start_ms| start_ms < read.called_ms);
        let mut is_judged = false;
        for &(owner, is_found) in &read.found {
            let place = (read.node, start, owner);
            let was_shown = shown
                .get(&place)
                .is_some_and(|at_ms| *at_ms < read.called_ms);
            if disturbances.requires(read, owner, start.filter(|_| !was_shown)) {
                is_judged = true;
                ensure!(
                    is_found,
                    "at {}, {} denied the entry of {} with {}",
                    seconds(read.answered_ms),
                    nodes[read.node].name,
                    nodes[owner].name,
                    read.response
                );
            }
            if is_found && is_after_start {
                shown.entry(place).or_insert(read.answered_ms);
            }
        }
        if is_judged {
            judged.reads += 1;
            judged.reads_after_start +=
                u64::from(is_after_start && judged_starts.insert((read.node, start)));
        }
    }
    Ok(())
}

impl Disturbances<'_> {
    /// Returns whether a read must have the entry of an owner. `start` is that of the reading node, unless it has shown the
    /// entry since.
    fn requires(&self, read: &RecordedRead, owner: usize, start: Option<u64>) -> bool {
        let begun = || {
            self.faults
                .iter()
                .filter(|fault| fault.start_ms <= read.answered_ms)
        };
        let mut of_owner = begun().filter(|fault| fault.nodes.contains(&owner));
        if owner == read.node {
            return !of_owner.any(|fault| fault.kind == FaultKind::LoseDisk);
        }
        if self.regarded_down.contains(&owner) || of_owner.any(|fault| fault.kind.stops_nodes()) {
            return false;
        }
        let is_cut = |fault: &FaultReport| fault.kind.cuts(&fault.nodes, read.node, owner);
        let Some(start_ms) = start else {
            return !begun().any(is_cut);
        };
        // Later, a node on a slow machine may have concluded that it has no reachable peer.
        let is_early = u128::from(read.answered_ms - start_ms) < ACCEPT_UNSYNCED_AFTER.as_millis();
        is_early && !self.has_nat && !begun().any(|fault| fault.kind.is_of_links())
    }

    /// Returns the earliest time at which the last process of the reading node can have started, if that was in this round.
    fn last_start(&self, read: &RecordedRead) -> Option<u64> {
        let restarts = self.faults.iter().filter(|fault| fault.restarts(read.node));
        restarts
            .map(|fault| fault.end_ms)
            .filter(|end_ms| *end_ms <= read.answered_ms)
            .max()
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::fixtures::{fault, nodes},
        *,
    };

    #[test]
    fn own_entry_is_required_unless_the_disk_was_lost() {
        let denial = [read(20_000, 0, false)];
        let isolated = [
            fault(FaultKind::Kill, &[0]),
            fault(FaultKind::Link, &[0, 1]),
        ];

        assert_eq!(judge(&denial, &isolated, &[0]), None);
        assert_eq!(
            judge(&denial, &[fault(FaultKind::LoseDisk, &[0])], &[]),
            Some((0, 0))
        );
    }

    #[test]
    fn entry_of_a_live_and_reachable_owner_is_required_after_a_start() {
        let denial = [read(5_500, 1, false)];
        let restart = || fault(FaultKind::Restart, &[0]);

        assert_eq!(judge(&denial, &[restart()], &[0]), None);
        assert_eq!(judge(&denial, &[restart()], &[1]), Some((0, 0)));
        for kind in [FaultKind::Pause, FaultKind::Loss { permille: 400 }] {
            assert_eq!(
                judge(&denial, &[restart(), fault(kind, &[1])], &[]),
                Some((0, 0))
            );
        }
    }

    #[test]
    fn slow_start_explains_a_denial_until_the_entry_was_shown() {
        let restart = [fault(FaultKind::Kill, &[0])];
        let shown_at = |at_ms| [read(at_ms, 1, true), read(10_000, 1, false)];

        assert_eq!(judge(&shown_at(500), &restart, &[]), Some((1, 0)));
        assert_eq!(judge(&shown_at(9_000), &restart, &[]), None);
    }

    #[test]
    fn later_fault_explains_no_denial() {
        assert_eq!(
            judge(&[read(500, 1, false)], &[fault(FaultKind::Kill, &[1])], &[]),
            None
        );
    }

    #[test]
    fn first_read_after_a_start_is_counted() {
        let reads = [500, 5_500, 5_600].map(|at_ms| read(at_ms, 1, true));

        assert_eq!(
            judge(&reads, &[fault(FaultKind::Kill, &[0])], &[]),
            Some((3, 1))
        );
    }

    fn read(called_ms: u64, owner: usize, is_found: bool) -> RecordedRead {
        RecordedRead {
            node: 0,
            called_ms,
            answered_ms: called_ms + 10,
            found: vec![(owner, is_found)],
            response: "a list",
        }
    }

    /// Returns the numbers of judged reads and starts; `None` for a violation.
    fn judge(reads: &[RecordedRead], faults: &[FaultReport], down: &[usize]) -> Option<(u64, u64)> {
        let disturbances = Disturbances {
            faults,
            regarded_down: down.iter().copied().collect(),
            has_nat: false,
        };
        let mut judged = JudgedCases::default();
        check(reads, &disturbances, &nodes(), &mut judged).ok()?;
        Some((judged.reads, judged.reads_after_start))
    }
}
