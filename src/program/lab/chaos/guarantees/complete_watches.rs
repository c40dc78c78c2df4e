//! The check "complete watches": the copy of a resumed watch equals the table of its node.
//!
//! The reference is a new watch of the same node. Two copies with the same revision must be equal, so the check is exact while the
//! table changes.
//!
//! A connection that ends before both watches have the same revision is not judged.

use std::collections::BTreeMap;

use anyhow::ensure;
use weft_api::http::types::{Blob, WatchEvent};

use super::text;

/// Revisions below this are exact in languages that store numbers as doubles.
const REVISION_END: u64 = 1 << 53;

/// The table as the events of a watch describe it.
#[derive(Clone, Debug, Default)]
pub(super) struct WatchCopy {
    entries: BTreeMap<Blob, Blob>,
    /// `None` before the first list.
    revision: Option<u64>,
    /// A list that is not complete yet.
    pending: Option<BTreeMap<Blob, Blob>>,
    /// Whether the revision is from a list or a change of the current connection. A node may repeat the requested revision
    /// before it rejects it.
    is_current: bool,
}

impl WatchCopy {
    /// Begins a new connection, and returns the revision to request.
    pub(super) fn resume(&mut self) -> Option<u64> {
        self.pending = self.revision.is_none().then(BTreeMap::new);
        self.is_current = false;
        self.revision
    }

    /// Returns the revision in the history of the connected node, once that is known.
    pub(super) fn position(&self) -> Option<u64> {
        self.revision.filter(|_| self.is_current)
    }

    pub(super) fn entries(&self) -> &BTreeMap<Blob, Blob> {
        &self.entries
    }

    /// Applies an event. Returns an error if it contradicts the earlier ones.
    pub(super) fn apply(&mut self, event: WatchEvent) -> anyhow::Result<()> {
        match event {
            WatchEvent::Lagged => self.pending = Some(BTreeMap::new()),
            WatchEvent::Entry(entry) => {
                self.pending
                    .get_or_insert_default()
                    .insert(entry.key, entry.value);
            }
            WatchEvent::Synced { revision } => {
                if let Some(listed) = self.pending.take() {
                    self.entries = listed;
                    self.advance(revision)?;
                }
            }
            WatchEvent::Change(change) => {
                ensure!(
                    self.pending.is_none(),
                    "a change arrived before the end of the list"
                );
                ensure!(
                    self.revision < Some(change.revision),
                    "revision {} is not after the previous one",
                    change.revision
                );
                let known = self.entries.get(&change.key);
                ensure!(
                    known == change.previous.as_ref(),
                    "{} was {} before revision {}, but {} by the earlier events",
                    text(&change.key),
                    show(change.previous.as_ref()),
                    change.revision,
                    show(known)
                );
                match change.value {
                    Some(value) => self.entries.insert(change.key, value),
                    None => self.entries.remove(&change.key),
                };
                self.advance(change.revision)?;
            }
            WatchEvent::State { .. } => {}
        }
        Ok(())
    }

    /// Compares this copy with that of a new watch of the same node. Returns `false` if they are at different positions.
    pub(super) fn compare(&self, reference: &Self) -> anyhow::Result<bool> {
        if self.position().is_none() || self.position() != reference.position() {
            return Ok(false);
        }
        for key in self.entries.keys().chain(reference.entries.keys()) {
            let [copied, listed] = [self, reference].map(|copy| copy.entries.get(key));
            ensure!(
                copied == listed,
                "{} is {} by the events, but {} in the table",
                text(key),
                show(copied),
                show(listed)
            );
        }
        Ok(true)
    }

    fn advance(&mut self, revision: u64) -> anyhow::Result<()> {
        ensure!(
            revision < REVISION_END,
            "revision {revision} is not below 2^53"
        );
        self.revision = Some(revision);
        self.is_current = true;
        Ok(())
    }
}

fn show(value: Option<&Blob>) -> String {
    value.map_or_else(|| "absent".to_owned(), |value| format!("{:?}", text(value)))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn watch_with_all_later_changes_equals_the_table() {
        let copy = resumed([synced(10), created(12, "b")]).unwrap();

        assert!(copy.compare(&listed(&["a", "b"], 12)).unwrap());
        assert!(!copy.compare(&listed(&["c"], 15)).unwrap());
    }

    #[test]
    fn missed_change_is_detected() {
        let copy = resumed([synced(10), created(12, "c")]).unwrap();

        assert!(copy.compare(&listed(&["a", "b", "c"], 12)).is_err());
    }

    #[test]
    fn repeated_change_and_invalid_revisions_are_detected() {
        for event in [created(11, "a"), created(10, "b"), created(1 << 53, "b")] {
            assert!(resumed([synced(10), event]).is_err());
        }
    }

    #[test]
    fn new_list_replaces_the_copy_and_may_have_a_lower_revision() {
        let copy = resumed([synced(10), WatchEvent::Lagged, synced(3), created(4, "b")]).unwrap();

        assert!(copy.compare(&listed(&["b"], 4)).unwrap());
    }

    #[test]
    fn interrupted_list_is_neither_compared_nor_kept() {
        let mut copy = resumed([synced(10), WatchEvent::Lagged, entry("b")]).unwrap();
        assert!(!copy.compare(&listed(&["b"], 10)).unwrap());

        assert_eq!(copy.resume(), Some(10));
        copy.apply(created(11, "c")).unwrap();

        assert!(copy.compare(&listed(&["a", "c"], 11)).unwrap());
    }

    /// Resumes a watch that had the key `a` at revision 10.
    fn resumed(events: impl IntoIterator<Item = WatchEvent>) -> anyhow::Result<WatchCopy> {
        let mut copy = listed(&["a"], 10);
        copy.resume();
        events.into_iter().try_for_each(|event| copy.apply(event))?;
        Ok(copy)
    }

    fn listed(keys: &[&str], revision: u64) -> WatchCopy {
        let mut copy = WatchCopy::default();
        copy.resume();
        for event in keys.iter().copied().map(entry).chain([synced(revision)]) {
            copy.apply(event).unwrap();
        }
        copy
    }

    fn synced(revision: u64) -> WatchEvent {
        WatchEvent::Synced { revision }
    }

    fn entry(key: &str) -> WatchEvent {
        WatchEvent::Entry(serde_json::from_value(fields(0, key)).unwrap())
    }

    fn created(revision: u64, key: &str) -> WatchEvent {
        WatchEvent::Change(serde_json::from_value(fields(revision, key)).unwrap())
    }

    fn fields(revision: u64, key: &str) -> Value {
        json!({
            "revision": revision, "kind": "created", "network": 1, "table": "t", "key": key, "value": "1",
            "owner": "0000000000000001", "written_ms": 0, "ours": false,
        })
    }
}
