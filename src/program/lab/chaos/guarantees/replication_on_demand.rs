//! The check "replication on demand": a request with `min_nodes` succeeds only if that many other nodes have the write.
//!
//! A node certainly lacks a write if a fault has kept it from the node, or if the node shows an older value afterwards. An absent
//! entry is no evidence, because a node hides the entries of an owner that it regards as down.
//!
//! The refusal of a request that could have succeeded is not judged.

use anyhow::ensure;

use super::JudgedCases;
use crate::{
    chaos::report::{FaultReport, NodeReport, seconds},
    faults::FaultKind,
};

/// A confirmed put, and the response to the demand that other nodes have it.
#[derive(Clone, Debug)]
pub(super) struct RecordedDemand {
    pub(super) node: usize,
    pub(super) min_nodes: usize,
    /// Before the put, after the response to the demand, and after the reads of the other nodes.
    pub(super) called_ms: u64,
    pub(super) answered_ms: u64,
    pub(super) read_ms: u64,
    pub(super) is_granted: bool,
    /// The nodes that showed an older value after the response.
    pub(super) outdated: Vec<usize>,
}

/// Checks the demands of a round.
pub(super) fn check(
    demands: &[RecordedDemand],
    faults: &[FaultReport],
    nodes: &[NodeReport],
    judged: &mut JudgedCases,
) -> anyhow::Result<()> {
    for demand in demands {
        let mut holders = Vec::from_iter(0..nodes.len());
        holders.retain(|other| *other != demand.node && !demand.is_kept_from(*other, faults));
        let is_impossible = holders.len() < demand.min_nodes;
        holders.retain(|other| !demand.is_outdated_on(*other, faults));
        judged.demands += u64::from(demand.is_granted || is_impossible);
        judged.impossible_demands += u64::from(is_impossible);
        ensure!(
            !demand.is_granted || holders.len() >= demand.min_nodes,
            "at {}, {} confirmed a write with min_nodes={}, but at most {} of the other nodes had it",
            seconds(demand.answered_ms),
            nodes[demand.node].name,
            demand.min_nodes,
            holders.len()
        );
    }
    Ok(())
}

impl RecordedDemand {
    /// Returns whether a node was stopped or behind a partition from before the put until after the response.
    fn is_kept_from(&self, other: usize, faults: &[FaultReport]) -> bool {
        faults.iter().any(|fault| {
            let lasts = fault
                .in_effect_ms
                .is_some_and(|at_ms| at_ms < self.called_ms)
                && self.answered_ms < fault.end_ms;
            let [sender, receiver] = [self.node, other].map(|node| fault.nodes.contains(&node));
            let separates = matches!(fault.kind, FaultKind::Partition { .. })
                && fault.kind.affects(sender, receiver);
            // When a container starts, the rules of a partition are replaced, and packets pass meanwhile.
            let has_gap = faults.iter().any(|restart| {
                restart.kind.ends_processes()
                    && (fault.start_ms..=self.answered_ms).contains(&restart.end_ms)
            });
            lasts && (fault.restarts(other) || (separates && !has_gap))
        })
    }

    /// Replicas are in memory, so a node that has restarted before the read may have had the write.
    fn is_outdated_on(&self, other: usize, faults: &[FaultReport]) -> bool {
        let has_restarted = |fault: &FaultReport| {
            fault.restarts(other) && (self.called_ms..=self.read_ms).contains(&fault.end_ms)
        };
        self.outdated.contains(&other) && !faults.iter().any(has_restarted)
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::fixtures::{fault, nodes},
        *,
    };
    use crate::faults::PartitionDirection;

    #[test]
    fn isolated_node_must_refuse() {
        let refused = RecordedDemand {
            is_granted: false,
            ..granted(2_000, 1)
        };
        let faults = [partition(PartitionDirection::Both)];

        assert_eq!(judge(granted(2_000, 1), &faults), None);
        assert_eq!(judge(refused, &faults), Some((1, 1)));
    }

    #[test]
    fn write_may_pass_before_after_and_around_a_fault() {
        for called_ms in [1_050, 4_950] {
            assert_eq!(
                judge(
                    granted(called_ms, 2),
                    &[partition(PartitionDirection::Both)]
                ),
                Some((1, 0))
            );
        }
        for fault in [
            partition(PartitionDirection::In),
            fault(FaultKind::Link, &[0, 1]),
        ] {
            assert_eq!(judge(granted(2_000, 2), &[fault]), Some((1, 0)));
        }
    }

    #[test]
    fn stopped_node_does_not_count() {
        let faults = [fault(FaultKind::Kill, &[2])];

        assert_eq!(judge(granted(2_000, 1), &faults), Some((1, 0)));
        assert_eq!(judge(granted(2_000, 2), &faults), None);
    }

    #[test]
    fn node_with_an_older_value_counts_only_if_it_has_restarted() {
        let demand = RecordedDemand {
            outdated: vec![2],
            read_ms: 6_000,
            ..granted(500, 2)
        };

        assert_eq!(judge(demand.clone(), &[]), None);
        assert_eq!(judge(demand, &[fault(FaultKind::Kill, &[2])]), Some((1, 0)));
    }

    fn granted(called_ms: u64, min_nodes: usize) -> RecordedDemand {
        RecordedDemand {
            node: 0,
            min_nodes,
            called_ms,
            answered_ms: called_ms + 100,
            read_ms: called_ms + 200,
            is_granted: true,
            outdated: Vec::new(),
        }
    }

    fn partition(direction: PartitionDirection) -> FaultReport {
        fault(FaultKind::Partition { direction }, &[0])
    }

    /// Returns the numbers of judged and of impossible demands; `None` for a violation.
    fn judge(demand: RecordedDemand, faults: &[FaultReport]) -> Option<(u64, u64)> {
        let mut judged = JudgedCases::default();
        check(&[demand], faults, &nodes(), &mut judged).ok()?;
        Some((judged.demands, judged.impossible_demands))
    }
}
