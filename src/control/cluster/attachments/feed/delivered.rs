//! The other nodes' table entries that a driver knows, and the next events for it.

use std::collections::{BTreeMap, BTreeSet};

use weft_contract::{TableEvent, defects};
use weft_state::{
    model::{Key, NetworkId, NodeId, TableName, Value},
    netdb::{EntryChange, EntryChangeKind, EntryView, RemovalReason},
};

type Place = (TableName, Key);

/// The other nodes' entries as the driver knows them.
///
/// **Invariant:** the driver receives exactly one event when its knowledge of an entry differs from the visible state. Events are
/// computed from this difference, not from the kind of the change. So the result is the same for single changes and for a new
/// snapshot.
#[derive(Debug)]
pub(super) struct DeliveredEntries {
    network: NetworkId,
    tables: BTreeSet<TableName>,
    entries: BTreeMap<Place, (NodeId, Value)>,
}

impl DeliveredEntries {
    /// Starts with a driver that knows no entries and is interested in `tables`.
    pub(super) fn new(network: NetworkId, tables: BTreeSet<TableName>) -> Self {
        Self {
            network,
            tables,
            entries: BTreeMap::new(),
        }
    }

    /// Compares with a snapshot of all visible entries. Returns events for removed entries first, then for new and changed ones.
    pub(super) fn handle_snapshot(&mut self, visible: Vec<EntryView>) -> Vec<TableEvent> {
        let visible: BTreeMap<Place, (NodeId, Value)> = visible
            .into_iter()
            .filter(|entry| !entry.ours && self.tables.contains(&entry.table))
            .map(|entry| ((entry.table, entry.key), (entry.owner, entry.value)))
            .collect();
        let gone: Vec<Place> = self.entries.keys().cloned().collect();
        let gone = gone
            .into_iter()
            .filter(|place| !visible.contains_key(place));
        let mut events: Vec<TableEvent> = gone
            .filter_map(|place| self.event_for(place, None))
            .collect();
        let there = visible.into_iter();
        events.extend(there.filter_map(|(place, now)| self.event_for(place, Some(now))));
        events
    }

    /// Handles a change of the visible entries.
    pub(super) fn handle_change(&mut self, change: EntryChange) -> Option<TableEvent> {
        if !self.tables.contains(&change.table) || is_lost_by_defect(&change) {
            return None;
        }
        // If an own entry hides another node's entry, the driver gets an event for its removal.
        let now = change.value.filter(|_| !change.ours);
        let now = now.map(|value| (change.owner, value));
        self.event_for((change.table, change.key), now)
    }

    fn event_for(&mut self, place: Place, now: Option<(NodeId, Value)>) -> Option<TableEvent> {
        let before = match &now {
            Some(entry) => self.entries.insert(place.clone(), entry.clone()),
            None => self.entries.remove(&place),
        };
        let value = now.as_ref().map(|(_, value)| value.clone());
        let previous = before.as_ref().map(|(_, value)| value.clone());
        let (owner, _) = now.or(before)?;
        if value == previous {
            return None;
        }
        let (table, key) = place;
        Some(TableEvent {
            network: self.network,
            table,
            key,
            previous,
            value,
            owner,
        })
    }
}

fn is_lost_by_defect(change: &EntryChange) -> bool {
    if change.kind == EntryChangeKind::Deleted(RemovalReason::OwnerDown) {
        defects::is_active("skip-failures")
    } else {
        change.value.is_none() && defects::is_active("skip-deletions")
    }
}

#[cfg(test)]
mod tests {
    use weft_state::{
        model::Hlc,
        netdb::{EntryChangeKind, RemovalReason},
    };

    use super::*;

    #[test]
    fn entry_and_removal_are_each_sent_once() {
        let mut delivered = delivered();

        let created = delivered.handle_change(change("k", Some("v"), 2)).unwrap();
        let again = delivered.handle_change(change("k", Some("v"), 2));
        let gone = delivered.handle_change(change("k", None, 2)).unwrap();
        let gone_again = delivered.handle_change(change("k", None, 2));

        assert_eq!((created.previous, created.value), (None, Some(value("v"))));
        assert_eq!((gone.previous, gone.value), (Some(value("v")), None));
        assert_eq!((again, gone_again), (None, None));
    }

    #[test]
    fn existing_entries_are_sent_as_created() {
        let mut delivered = delivered();

        let events = delivered.handle_snapshot(vec![entry("a", "1", 2), entry("b", "2", 3)]);

        assert_eq!(events.len(), 2);
        assert!(events.iter().all(|event| event.previous.is_none()));
    }

    #[test]
    fn own_entries_and_other_tables_are_not_sent() {
        let mut delivered = delivered();
        let foreign = EntryView {
            table: TableName::new("other").unwrap(),
            ..entry("a", "1", 2)
        };

        assert_eq!(delivered.handle_snapshot(vec![entry("a", "1", OWN)]), []);
        assert_eq!(delivered.handle_snapshot(vec![foreign]), []);
        assert_eq!(delivered.handle_change(change("a", Some("1"), OWN)), None);
        assert_eq!(delivered.handle_change(change("a", None, OWN)), None);
    }

    #[test]
    fn own_entry_hides_the_entry_of_another_node() {
        let mut delivered = delivered();
        delivered.handle_snapshot(vec![entry("k", "theirs", 2)]);

        let covered = delivered
            .handle_change(change("k", Some("ours"), OWN))
            .unwrap();
        let shown = delivered
            .handle_change(change("k", Some("theirs"), 2))
            .unwrap();

        assert_eq!((covered.value, covered.owner), (None, NodeId(2)));
        assert_eq!((shown.previous, shown.value), (None, Some(value("theirs"))));
    }

    #[test]
    fn second_snapshot_sends_only_the_difference() {
        let mut delivered = delivered();
        delivered.handle_snapshot(vec![
            entry("gone", "1", 2),
            entry("same", "2", 2),
            entry("moved", "3", 2),
        ]);

        let events = delivered.handle_snapshot(vec![
            entry("same", "2", 2),
            entry("moved", "4", 3),
            entry("new", "5", 3),
        ]);

        let initial_sync = events.iter().map(|event| {
            (
                event.key.as_bytes(),
                event.previous.is_some(),
                event.value.is_some(),
            )
        });
        let initial_sync: Vec<_> = initial_sync.collect();
        let expected: [(&[u8], bool, bool); 3] = [
            (b"gone", true, false),
            (b"moved", true, true),
            (b"new", false, true),
        ];
        assert_eq!(initial_sync, expected);
    }

    const OWN: u64 = 1;

    fn delivered() -> DeliveredEntries {
        DeliveredEntries::new(NetworkId(1), BTreeSet::from([table()]))
    }

    fn table() -> TableName {
        TableName::new("t").unwrap()
    }

    fn key(text: &str) -> Key {
        Key::new(text.as_bytes()).unwrap()
    }

    fn value(text: &str) -> Value {
        Value::new(text.as_bytes()).unwrap()
    }

    fn entry(of: &str, text: &str, owner: u64) -> EntryView {
        EntryView {
            network: NetworkId(1),
            table: table(),
            key: key(of),
            value: value(text),
            owner: NodeId(owner),
            written: Hlc(1),
            ours: owner == OWN,
        }
    }

    fn change(of: &str, now: Option<&str>, owner: u64) -> EntryChange {
        EntryChange {
            kind: match now {
                Some(_) => EntryChangeKind::Updated,
                None => EntryChangeKind::Deleted(RemovalReason::Removed),
            },
            network: NetworkId(1),
            table: table(),
            key: key(of),
            value: now.map(value),
            previous: None,
            owner: NodeId(owner),
            written: Hlc(1),
            ours: owner == OWN,
        }
    }
}
