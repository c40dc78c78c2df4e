//! Failure detection as each node reports it: the time until a fault is detected, and false detections.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError},
    time::Duration,
};

use tokio::{task::JoinSet, time::sleep};
use tracing_mutex::stdsync::Mutex;
use weft_api::http::{
    members::MemberState,
    transitions::{MemberEvent, MemberEventKind},
};
use weft_core::model::NodeId;

use super::{
    history::Recorder,
    report::{FalseDetection, FaultReport},
};
use crate::{cluster::NodeSlot, nat::NatLayout};

const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// A change in the member list of one node.
#[derive(Clone, Copy, Debug)]
struct ViewChange {
    at_ms: u64,
    observer: usize,
    /// The member; `None` if the observer has stopped, and has no opinion about any member.
    subject: Option<NodeId>,
    is_down: bool,
    /// If the observer has just declared the member down: its boot and rejoin numbers, which identify the incident.
    declared: Option<(u32, u16)>,
}

/// Follows the member list of every node. Its memory is limited by the length of the run.
pub(super) struct MemberViews {
    changes: Arc<Mutex<Vec<ViewChange>>>,
    /// The index of each node, including replaced ones.
    indices: BTreeMap<NodeId, usize>,
    count: usize,
    nat: NatLayout,
    _watches: JoinSet<()>,
}

impl MemberViews {
    pub(super) fn watch(slots: &[NodeSlot], nat: NatLayout, recorder: &Recorder) -> Self {
        let changes = Arc::<Mutex<_>>::default();
        let mut watches = JoinSet::new();
        for slot in slots {
            watches.spawn(follow(slot.clone(), recorder.clone(), changes.clone()));
        }
        Self {
            changes,
            indices: BTreeMap::new(),
            count: slots.len(),
            nat,
            _watches: watches,
        }
    }

    /// Adds the current ids of the nodes.
    pub(super) fn learn(&mut self, ids: &[NodeId]) {
        self.indices.extend(ids.iter().copied().zip(0..));
    }

    /// Sets the detection times of the faults of a round that has ended, and returns its false detections.
    pub(super) fn evaluate(&self, faults: &mut [FaultReport]) -> Vec<FalseDetection> {
        let since = faults
            .iter()
            .map(|fault| fault.start_ms)
            .min()
            .unwrap_or(u64::MAX);
        let changes = self.sorted(since);
        for at in 0..faults.len() {
            faults[at].detected_ms = self.detection(&faults[at], faults, &changes);
        }
        let mut incidents: BTreeMap<_, FalseDetection> = BTreeMap::new();
        for change in &changes {
            let (Some(node), Some(incident)) = (self.subject(change), change.declared) else {
                continue;
            };
            let begun = faults.iter().filter(|fault| fault.start_ms <= change.at_ms);
            if !self.is_justified(&Vec::from_iter(begun), change.observer, node) {
                let first = FalseDetection {
                    at_ms: change.at_ms,
                    node,
                    observers: 0,
                };
                incidents.entry((node, incident)).or_insert(first).observers += 1;
            }
        }
        for found in incidents.values() {
            // The latest fault that had begun.
            if let Some(fault) = faults
                .iter_mut()
                .rfind(|fault| fault.start_ms <= found.at_ms)
            {
                fault.false_detections += 1;
            }
        }
        incidents.into_values().collect()
    }

    /// Returns whether these faults are a reason for an observer to declare a node down.
    ///
    /// With NAT, a fault of other nodes may cut the only path. A relay that is only stopped is no reason: its kernel still forwards.
    fn is_justified(&self, faults: &[&FaultReport], observer: usize, node: usize) -> bool {
        let is_cut = |one, other| {
            let mut faults = faults.iter();
            faults.any(|fault| fault.kind.cuts(&fault.nodes, one, other))
        };
        faults.iter().any(|fault| separates(fault, observer, node))
            || (!self.nat.is_empty() && !self.nat.has_path(self.count, [observer, node], is_cut))
    }

    /// Returns the time until all nodes without a fault of their own regarded all victims as down.
    fn detection(
        &self,
        fault: &FaultReport,
        round: &[FaultReport],
        changes: &[ViewChange],
    ) -> Option<u64> {
        let is_victim = |node: &usize| {
            round
                .iter()
                .any(|other| other.kind.is_detectable() && other.nodes.contains(node))
        };
        let observers: Vec<usize> = (0..self.count).filter(|node| !is_victim(node)).collect();
        let pairs = observers.len() * fault.nodes.len();
        if !fault.kind.is_detectable() || pairs == 0 {
            return None;
        }
        let mut down = BTreeSet::new();
        for change in changes {
            if down.len() == pairs && change.at_ms > fault.start_ms {
                // An earlier fault of the same nodes was detected already.
                return Some(0);
            }
            let subject = self
                .subject(change)
                .filter(|node| fault.nodes.contains(node));
            let Some(subject) = subject.filter(|_| observers.contains(&change.observer)) else {
                continue;
            };
            match change.is_down {
                true => down.insert((change.observer, subject)),
                false => down.remove(&(change.observer, subject)),
            };
            if down.len() == pairs && change.at_ms >= fault.start_ms {
                return Some(change.at_ms - fault.start_ms);
            }
        }
        None
    }

    /// Returns the nodes that any other one has begun to regard as down since a time.
    pub(super) fn regarded_down_since(&self, since_ms: u64) -> BTreeSet<usize> {
        let changes = self.sorted(since_ms);
        let down = changes.iter().filter(|change| change.is_down);
        down.filter_map(|change| self.subject(change)).collect()
    }

    /// Returns for each node how many others regarded it as down: the time and the new number of each change.
    pub(super) fn down_counts(&self) -> Vec<Vec<(u64, usize)>> {
        let mut observers = vec![BTreeSet::new(); self.count];
        let mut counts = vec![Vec::new(); self.count];
        for change in self.sorted(0) {
            let subjects = match (change.subject, self.subject(&change)) {
                (None, _) => 0..self.count,
                (Some(_), Some(node)) => node..node + 1,
                (Some(_), None) => continue,
            };
            for node in subjects {
                let has_changed = match change.is_down {
                    true => observers[node].insert(change.observer),
                    false => observers[node].remove(&change.observer),
                };
                counts[node].extend(has_changed.then_some((change.at_ms, observers[node].len())));
            }
        }
        counts
    }

    /// Returns for each node how many others it regarded as down: the time and the new number of each change.
    pub(super) fn own_counts(&self) -> Vec<Vec<(u64, usize)>> {
        let mut subjects = vec![BTreeSet::new(); self.count];
        let mut counts = vec![Vec::new(); self.count];
        for change in self.sorted(0) {
            let down = &mut subjects[change.observer];
            let before = down.len();
            match self.subject(&change) {
                Some(node) if change.is_down => drop(down.insert(node)),
                Some(node) => drop(down.remove(&node)),
                None if change.subject.is_none() => down.clear(),
                None => {}
            }
            counts[change.observer]
                .extend((down.len() != before).then_some((change.at_ms, down.len())));
        }
        counts
    }

    fn subject(&self, change: &ViewChange) -> Option<usize> {
        self.indices
            .get(&change.subject?)
            .copied()
            .filter(|node| *node != change.observer)
    }

    fn sorted(&self, since_ms: u64) -> Vec<ViewChange> {
        let all = self.changes.lock().unwrap_or_else(PoisonError::into_inner);
        let mut changes: Vec<_> = all
            .iter()
            .filter(|change| change.at_ms >= since_ms)
            .copied()
            .collect();
        changes.sort_by_key(|change| change.at_ms);
        changes
    }
}

/// Returns whether a fault is a reason for an observer to declare a node down.
fn separates(fault: &FaultReport, observer: usize, node: usize) -> bool {
    let [observer, node] = [observer, node].map(|one| fault.nodes.contains(&one));
    match fault.kind.stops_nodes() {
        true => node,
        false => fault.kind.is_detectable() && observer != node,
    }
}

async fn follow(slot: NodeSlot, recorder: Recorder, changes: Arc<Mutex<Vec<ViewChange>>>) {
    let is_down = |state| matches!(state, MemberState::Down | MemberState::Left);
    let keep = |subject, is_down, declared| {
        let change = ViewChange {
            // Not the time in the event: the clock of the node may be stepped.
            at_ms: recorder.now() / 1_000,
            observer: slot.node,
            subject,
            is_down,
            declared,
        };
        changes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(change);
    };
    loop {
        if let Ok(mut watch) = slot.client.watch_members(None).await {
            while let Some(Ok(event)) = watch.next().await {
                match event {
                    // A node that has left may have been replaced by one with the same index.
                    MemberEvent::Member(member) if member.state == MemberState::Down => {
                        keep(Some(member.node), true, None);
                    }
                    MemberEvent::Transition(change) => {
                        let declared = (change.what == MemberEventKind::Down)
                            .then_some((change.boot, change.rejoin));
                        keep(
                            Some(change.node),
                            change.state.is_some_and(is_down),
                            declared,
                        );
                    }
                    MemberEvent::Lagged => keep(None, false, None),
                    MemberEvent::Member(_) | MemberEvent::Synced { .. } => {}
                }
            }
            keep(None, false, None);
        }
        sleep(RECONNECT_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::{FaultKind, PartitionDirection};

    #[test]
    fn fault_is_detected_when_the_last_observer_declares_the_node_down() {
        let mut faults = [FaultReport::begin(FaultKind::Kill, vec![2], false, 1_000)];

        let partly = views(&[(2_200, 0, 2)]).evaluate(&mut faults);
        assert_eq!((faults[0].detected_ms, partly.len()), (None, 0));

        let views = views(&[(2_700, 1, 2), (2_200, 0, 2)]);
        views.evaluate(&mut faults);
        assert_eq!(faults[0].detected_ms, Some(1_700));
        assert_eq!(views.down_counts()[2], [(2_200, 1), (2_700, 2)]);
    }

    #[test]
    fn detection_is_false_if_no_fault_separates_the_two_nodes() {
        let partition = FaultKind::Partition {
            direction: PartitionDirection::Both,
        };
        let found = |kind| {
            let mut faults = [FaultReport::begin(kind, vec![2], false, 1_000)];
            let found = views(&[(2_000, 2, 0), (2_100, 1, 0), (2_200, 0, 2)]).evaluate(&mut faults);
            assert_eq!(faults[0].false_detections, found.len());
            Vec::from_iter(found.iter().map(|found| (found.node, found.observers)))
        };

        assert_eq!(found(partition), [(0, 1)]);
        assert_eq!(found(FaultKind::Pause), [(0, 2)]);
        assert_eq!(found(FaultKind::Loss { permille: 300 }), [(0, 2), (2, 1)]);
    }

    #[test]
    fn detection_behind_nat_is_justified_only_if_the_relay_is_cut_off() {
        let partition = FaultKind::Partition {
            direction: PartitionDirection::In,
        };
        let found = |kind, nat: &[i64]| {
            let mut views = views(&[(2_000, 1, 2)]);
            views.nat = NatLayout::new(nat.iter().copied(), false, 3, None).unwrap();
            let mut faults = [FaultReport::begin(kind, vec![0], false, 1_000)];
            views.evaluate(&mut faults).len()
        };

        assert_eq!(found(partition, &[2, 3]), 0);
        assert_eq!(found(partition, &[3]), 1);
        assert_eq!(found(FaultKind::Kill, &[2, 3]), 1);
    }

    /// Returns the views of three nodes in which, at each time, an observer declares a node down.
    fn views(declarations: &[(u64, usize, u64)]) -> MemberViews {
        let changes = declarations
            .iter()
            .map(|(at_ms, observer, node)| ViewChange {
                at_ms: *at_ms,
                observer: *observer,
                subject: Some(NodeId(*node)),
                is_down: true,
                declared: Some((1, 0)),
            });
        MemberViews {
            changes: Arc::new(Mutex::new(changes.collect())),
            indices: (0..3).map(NodeId).zip(0..).collect(),
            count: 3,
            nat: NatLayout::default(),
            _watches: JoinSet::new(),
        }
    }
}
