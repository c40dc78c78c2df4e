//! What each node shows, according to its watches or its log.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError},
    time::Duration,
};

use anyhow::ensure;
use tokio::time::{Instant, sleep};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

use crate::hosts::Host;

/// Time limit for a state that a workload waits for.
const WAIT_MAX: Duration = Duration::from_secs(180);

/// Something that a node shows or not.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Item {
    /// A member that is alive or suspected.
    Member(Host),
    /// An entry, or an event of Serf, by its key.
    Entry(String),
    /// The forwarding information of an endpoint, by its key.
    Peer(String),
}

/// The nodes that show an item, and the time of the last change.
#[derive(Default)]
struct Shown {
    nodes: BTreeSet<Host>,
    changed: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct ObservedState {
    items: BTreeMap<Item, Shown>,
    /// Hosts that the workload has separated from the others: they are stopped, or behind a partition.
    pub(crate) separated: BTreeSet<Host>,
    /// Reports that a running and connected member is down.
    pub(crate) false_failures: u32,
}

impl ObservedState {
    /// Returns whether the workload has separated two hosts.
    pub(crate) fn are_separated(&self, one: Host, other: Host) -> bool {
        self.separated.contains(&one) != self.separated.contains(&other)
    }

    pub(crate) fn peers(&self) -> Vec<Item> {
        let items = self.items.keys().cloned();
        items.filter(|item| matches!(item, Item::Peer(_))).collect()
    }
}

/// The observations of all nodes. All clones share them.
#[derive(Clone, Default)]
pub(crate) struct Observations(Arc<Mutex<ObservedState>>);

impl Observations {
    pub(crate) fn state(&self) -> MutexGuard<'_, ObservedState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set(&self, node: Host, item: Item, is_shown: bool) {
        let mut state = self.state();
        let shown = state.items.entry(item).or_default();
        let has_changed = match is_shown {
            true => shown.nodes.insert(node),
            false => shown.nodes.remove(&node),
        };
        if has_changed {
            shown.changed = Some(Instant::now());
        }
    }

    /// Records that a node has reported a member as down.
    pub(crate) fn record_failure(&self, node: Host, member: Host) {
        let mut state = self.state();
        state.false_failures += u32::from(!state.are_separated(node, member));
    }

    /// Forgets what a node that has stopped has shown.
    pub(crate) fn forget(&self, node: Host) {
        for shown in self.state().items.values_mut() {
            shown.nodes.remove(&node);
        }
    }

    /// Waits until each item is shown by the expected number of nodes. Returns the time from `start` until the last change.
    pub(crate) async fn until_shown(
        &self,
        items: &[Item],
        nodes: usize,
        start: Instant,
    ) -> anyhow::Result<Duration> {
        loop {
            let (wrong, changed) = {
                let state = self.state();
                let count = |item| state.items.get(item).map_or(0, |it| it.nodes.len());
                let wrong = items.iter().find(|item| count(item) != nodes);
                let changes = items.iter().filter_map(|it| state.items.get(it)?.changed);
                (wrong.map(|item| (item, count(item))), changes.max())
            };
            let Some((item, count)) = wrong else {
                return Ok(changed.unwrap_or(start).saturating_duration_since(start));
            };
            ensure!(
                start.elapsed() < WAIT_MAX,
                "{count} nodes show {item:?} instead of {nodes}"
            );
            sleep(Duration::from_millis(50)).await;
        }
    }
}
