//! The check "complete reads": a node denies neither its own entry, nor that of an owner that has stayed alive and reachable.
//!
//! Each node owns one entry, which all nodes have listed before the round, and which no client deletes.
//!
//! The entry of another node is not judged if its owner was stopped, disconnected or regarded as down in the round. Until a restarted
//! node first shows the entry, its reads are also not judged with NAT, after any partition, or after [`ISOLATED_AFTER_MS`].
//!
//! A node that reaches no peer regards all owners as down. So a second rule applies to the first list after a start, under all faults
//! of links: within that time, it must have the entry of some other node, unless another node was stopped in the round and
//! may have run since that start.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;

use super::JudgedCases;
use crate::{
    chaos::report::{FaultReport, NodeReport, seconds},
    faults::FaultKind,
};

/// After this time, a node that reaches no peer may serve only its own entries. The figure is that of the manual, not a constant of
/// the node, so that the check detects a node that waits less.
const ISOLATED_AFTER_MS: u64 = 5_000;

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
    // The nodes and their starts that have shown the entry of another node.
    let mut connected_starts = BTreeSet::new();
    for read in reads {
        let start = disturbances.last_start(read);
        // Otherwise the former process may have responded.
        let is_after_start = start.is_some_and(|start_ms| start_ms < read.called_ms);
        let mut is_judged = false;
        let is_list = read.found.len() == nodes.len();
        if is_list
            && !connected_starts.contains(&(read.node, start))
            && let Some(start_ms) = start
            && is_after_start
            && disturbances.requires_a_peer(read, start_ms)
        {
            is_judged = true;
            ensure!(
                read.has_entry_of_peer(),
                "at {}, {} denied the entries of all other nodes with {}, only {} after its start",
                seconds(read.answered_ms),
                nodes[read.node].name,
                read.response,
                seconds(read.answered_ms - start_ms)
            );
        }
        if is_after_start && read.has_entry_of_peer() {
            connected_starts.insert((read.node, start));
        }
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

impl RecordedRead {
    fn has_entry_of_peer(&self) -> bool {
        let mut found = self.found.iter();
        found.any(|&(owner, is_found)| is_found && owner != self.node)
    }

    fn is_early(&self, start_ms: u64) -> bool {
        self.answered_ms - start_ms < ISOLATED_AFTER_MS
    }
}

impl Disturbances<'_> {
    /// Returns whether a read must have the entry of an owner. `start` is that of the reading node, unless it has shown the
    /// entry since.
    fn requires(&self, read: &RecordedRead, owner: usize, start: Option<u64>) -> bool {
        let mut of_owner = self
            .begun(read)
            .filter(|fault| fault.nodes.contains(&owner));
        if owner == read.node {
            return !of_owner.any(|fault| fault.lost.contains(&owner));
        }
        if self.regarded_down.contains(&owner) || of_owner.any(|fault| fault.kind.stops_nodes()) {
            return false;
        }
        let is_cut = |fault: &FaultReport| fault.kind.cuts(&fault.nodes, read.node, owner);
        let Some(start_ms) = start else {
            return !self.begun(read).any(is_cut);
        };
        // Later, a node on a slow machine may have concluded that it has no reachable peer.
        read.is_early(start_ms) && !self.has_nat && !self.begun(read).any(cuts_any_link)
    }

    /// Returns whether the first list of a node that has started must have the entry of some other node.
    fn requires_a_peer(&self, read: &RecordedRead, start_ms: u64) -> bool {
        // Such a peer may have answered without its entry, or may have failed after its answer.
        let may_explain = |fault: &FaultReport| {
            let lasts = fault.in_effect_ms.is_some_and(|at_ms| at_ms < start_ms)
                && read.answered_ms < fault.end_ms;
            fault.kind.stops_nodes() && fault.nodes != [read.node] && !lasts
        };
        read.is_early(start_ms) && !self.begun(read).any(may_explain)
    }

    /// Returns the faults that have begun before the response to a read.
    fn begun(&self, read: &RecordedRead) -> impl Iterator<Item = &FaultReport> {
        let faults = self.faults.iter();
        faults.filter(|fault| fault.start_ms <= read.answered_ms)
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

/// A node that starts may sync with a peer that such a fault has cut off from the owner.
fn cuts_any_link(fault: &FaultReport) -> bool {
    matches!(fault.kind, FaultKind::Partition { .. } | FaultKind::Link)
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
        for other in [
            fault(FaultKind::Pause, &[1]),
            fault(FaultKind::Link, &[1, 2]),
        ] {
            assert_eq!(judge(&denial, &[restart(), other], &[]), Some((0, 0)));
        }
    }

    #[test]
    fn packet_loss_explains_no_denial_in_the_first_five_seconds() {
        let loss = fault(FaultKind::Loss { permille: 400 }, &[0]);
        let faults = [fault(FaultKind::Restart, &[0]), loss];

        assert_eq!(judge(&[read(9_900, 1, false)], &faults, &[]), None);
        assert_eq!(judge(&[read(10_000, 1, false)], &faults, &[]), Some((0, 0)));
    }

    #[test]
    fn first_list_needs_a_peer_although_the_node_regards_all_as_down() {
        let loss = fault(FaultKind::Loss { permille: 1_000 }, &[0]);
        let mut faults = vec![fault(FaultKind::Kill, &[0]), loss];
        let all = Vec::from_iter(0..nodes().len());
        let list = |called_ms, owners| RecordedRead {
            found: Vec::from_iter(all.iter().map(|&owner| (owner, owner < owners))),
            ..read(called_ms, 0, true)
        };

        assert_eq!(judge(&[list(9_900, 1)], &faults, &all), None);
        assert!(judge(&[list(10_000, 1)], &faults, &all).is_some());
        assert!(judge(&[list(5_500, 2), list(9_900, 1)], &faults, &all).is_some());
        faults.push(fault(FaultKind::Kill, &[1]));
        assert!(judge(&[list(9_900, 1)], &faults, &all).is_some());
        faults[2].end_ms = 20_000;
        assert_eq!(judge(&[list(9_900, 1)], &faults, &all), None);
    }

    #[test]
    fn limit_is_that_of_the_manual() {
        let manual = include_str!("../../../../../docs/reference/guarantees.md");
        let seconds = ISOLATED_AFTER_MS as f64 / 1e3;

        assert!(manual.contains(&format!("reaches no peer within {seconds} s of its start")));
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
