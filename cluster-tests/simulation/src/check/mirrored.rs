//! The changes of a watch, applied in order, give the same entries as a list.

use std::collections::BTreeMap;

use weft_core::{
    model::{Key, NetworkId, NodeId, TableName, Value},
    netdb::EntryChangeKind,
    node::Node,
    watch::{ChangeBatch, WatchFilter},
};

use super::Violation;
use crate::Simulation;

const PROPERTY: &str = "the replayed watch equals the list";

/// The entries that a watcher without a filter has received.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Mirror {
    revision: u64,
    entries: BTreeMap<(NetworkId, TableName, Key), (NodeId, Value)>,
    /// Changes that contradict earlier ones.
    contradictions: Vec<String>,
}

impl Mirror {
    /// Returns the last revision received from the node.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Applies the changes since the last call. Lists all entries again if the watcher has fallen behind.
    pub fn follow(&mut self, node: &Node) {
        let Some(changes_after) = changes_after(node, self.revision) else {
            let (entries, revision) = node.list(&WatchFilter::default());
            self.revision = revision;
            let entry =
                |e: weft_core::netdb::EntryView| ((e.network, e.table, e.key), (e.owner, e.value));
            self.entries = entries.into_iter().map(entry).collect();
            return;
        };
        self.revision = changes_after.next;
        for revised in changes_after.changes {
            let change = revised.change;
            let address = (change.network, change.table, change.key);
            let before = match (change.kind, change.value) {
                (EntryChangeKind::Created | EntryChangeKind::Updated, Some(value)) => {
                    self.entries.insert(address.clone(), (change.owner, value))
                }
                (EntryChangeKind::Deleted(_), None) => self.entries.remove(&address),
                (kind, value) => {
                    self.contradictions
                        .push(format!("{kind:?} with value {value:?}"));
                    continue;
                }
            };
            let is_create = change.kind == EntryChangeKind::Created;
            if is_create != before.is_none() || before.map(|(_, value)| value) != change.previous {
                self.contradictions
                    .push(format!("{:?} of {address:?}", change.kind));
            }
        }
    }
}

/// Checks all running machines.
pub fn mirrored(world: &Simulation) -> Result<(), Violation> {
    for at in world.running() {
        let violation = |seen| Violation {
            property: PROPERTY,
            seen: format!("machine {at}: {seen}"),
        };
        let machine = &world.machines[at];
        let mirror = world.observer.mirror(at);
        if let Some(first) = mirror.contradictions.first() {
            return Err(violation(first.clone()));
        }
        let node = machine.node.as_ref().expect("it runs");
        let (entries, _) = node.list(&WatchFilter::default());
        let listed: BTreeMap<_, _> = entries
            .into_iter()
            .map(|e| ((e.network, e.table, e.key), (e.owner, e.value)))
            .collect();
        if listed != mirror.entries {
            let differs = listed
                .iter()
                .find(|(key, value)| mirror.entries.get(key) != Some(value));
            return Err(violation(format!(
                "list and replayed watch differ, first in {differs:?}"
            )));
        }
    }
    Ok(())
}

/// Returns the changes since a revision, or `None` if the watcher must list again.
fn changes_after(node: &Node, after: u64) -> Option<ChangeBatch> {
    node.history()
        .since(after, &WatchFilter::default(), usize::MAX)
        .ok()
}
