//! History of table changes, from which watchers resume.
//!
//! Each change gets the next revision and is stored in one history with a limited size ([`HISTORY_MAX`],
//! [`HISTORY_BYTES`]). The state of a watcher is a revision, so a slow watcher needs no memory. If its revision is
//! older than the history, it gets an error and must list the entries again.

use crate::{
    model::{Boot, Key, NetworkId, NodeId, RevisedEvents, TableName, Value, first_revision},
    netdb::EntryChange,
};

/// Maximum number of changes in the history. At the limit, the oldest is dropped.
pub const HISTORY_MAX: usize = 16_384;
/// Maximum size of the keys and values in the history. At the limit, the oldest changes are dropped.
pub const HISTORY_BYTES: usize = 16 * 1024 * 1024;

/// Selects the changes for a watcher. An empty field matches all.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WatchFilter {
    /// Only changes in this network.
    pub network: Option<NetworkId>,
    /// Only changes in this table.
    pub table: Option<TableName>,
    /// Only keys with this prefix.
    pub prefix: Vec<u8>,
}

impl WatchFilter {
    /// Returns whether an entry matches.
    pub fn matches(&self, network: NetworkId, table: &TableName, key: &Key) -> bool {
        self.network.is_none_or(|wanted| wanted == network)
            && self.table.as_ref().is_none_or(|wanted| wanted == table)
            && key.as_bytes().starts_with(&self.prefix)
    }
}

/// The entries that a reader sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum EntryScope {
    /// The visible entries of the network database.
    #[default]
    Visible,
    /// Also the [stale](crate::stale) ones.
    WithStale,
}

/// A change with its revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RevisedChange {
    /// Revision: grows by one with each change. Revisions of different nodes or starts are not comparable.
    pub revision: u64,
    /// The change.
    pub change: EntryChange,
}

/// The requested revision is too old. The watcher must list the entries again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("changes up to revision {oldest} are no longer stored; list the entries again")]
pub struct Lagged {
    /// The oldest revision from which a watcher can resume.
    pub oldest: u64,
}

/// Changes for a watcher.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeBatch {
    /// Changes that match its filter.
    pub changes: Vec<RevisedChange>,
    /// Revision from which to continue.
    pub next: u64,
}

/// The history of table changes.
#[derive(Debug)]
pub struct ChangeHistory {
    /// Each with its scope, if it is a change in only one.
    changes: RevisedEvents<(Option<EntryScope>, EntryChange)>,
    bytes: usize,
}

impl ChangeHistory {
    /// Creates the history of one start of a node. It rejects the revisions of other histories.
    pub(crate) fn new(node: NodeId, boot: Boot, seed: u64) -> Self {
        Self::beginning_at(first_revision(node, boot, seed))
    }

    /// Creates a history with predictable revisions, which are higher than those of former starts. Another node may use the same ones.
    pub fn of_boot(boot: Boot) -> Self {
        const REVISIONS_PER_BOOT: u64 = 1 << 20;
        Self::beginning_at(u64::from(boot.0) * REVISIONS_PER_BOOT)
    }

    fn beginning_at(revision: u64) -> Self {
        Self {
            changes: RevisedEvents::new(revision),
            bytes: 0,
        }
    }

    /// Appends a change, and drops the oldest ones above the limits.
    pub fn record(&mut self, change: EntryChange) {
        self.record_for(None, change);
    }

    /// As [`Self::record`], for the readers of one scope, or of both.
    pub(crate) fn record_for(&mut self, only: Option<EntryScope>, change: EntryChange) {
        self.bytes += weight(&change);
        self.changes.push((only, change));
        while self.changes.len() > HISTORY_MAX || self.bytes > HISTORY_BYTES {
            let Some((_, oldest)) = self.changes.pop_oldest() else {
                break;
            };
            self.bytes -= weight(&oldest);
        }
    }

    /// Drops all changes. Watchers of older revisions must list again.
    pub(crate) fn forget(&mut self) {
        self.changes.clear();
        self.bytes = 0;
    }

    /// Returns the newest revision. A watcher that has just listed the entries starts there.
    pub fn revision(&self) -> u64 {
        self.changes.newest()
    }

    /// Returns the network of each change after a revision.
    pub fn networks_since(&self, after: u64) -> Result<impl Iterator<Item = NetworkId>, Lagged> {
        let newer = self.changes.after(after);
        let newer = newer.map_err(|oldest| Lagged { oldest })?;
        Ok(newer.map(|(_, (_, change))| change.network))
    }

    /// Returns the changes after a revision. At most `limit` changes are examined.
    pub fn since(
        &self,
        after: u64,
        filter: &WatchFilter,
        limit: usize,
    ) -> Result<ChangeBatch, Lagged> {
        self.since_in(EntryScope::Visible, after, filter, limit)
    }

    /// As [`Self::since`], for the entries of a scope.
    pub fn since_in(
        &self,
        scope: EntryScope,
        after: u64,
        filter: &WatchFilter,
        limit: usize,
    ) -> Result<ChangeBatch, Lagged> {
        let newer = self.changes.after(after);
        let newer = newer.map_err(|oldest| Lagged { oldest })?;
        let mut batch = ChangeBatch {
            changes: Vec::new(),
            next: after,
        };
        for (revision, (only, change)) in newer.take(limit) {
            batch.next = revision;
            if only.is_none_or(|only| only == scope)
                && filter.matches(change.network, &change.table, &change.key)
            {
                batch.changes.push(RevisedChange {
                    revision,
                    change: change.clone(),
                });
            }
        }
        Ok(batch)
    }
}

fn weight(change: &EntryChange) -> usize {
    let value = |value: &Option<Value>| value.as_ref().map_or(0, |value| value.as_bytes().len());
    size_of::<EntryChange>()
        + change.key.as_bytes().len()
        + value(&change.value)
        + value(&change.previous)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{model::Hlc, netdb::EntryChangeKind};

    #[test]
    fn watcher_receives_each_matching_change_once_in_order() {
        let mut history = ChangeHistory::of_boot(Boot(0));
        for n in 0..10 {
            history.record(change(n % 2, n));
        }
        let filter = WatchFilter {
            network: Some(NetworkId(1)),
            ..WatchFilter::default()
        };

        let first = history.since(0, &filter, 6).unwrap();
        let second = history.since(first.next, &filter, 100).unwrap();

        let revisions =
            |batch: &ChangeBatch| batch.changes.iter().map(|c| c.revision).collect::<Vec<_>>();
        assert_eq!(revisions(&first), [2, 4, 6]);
        assert_eq!(revisions(&second), [8, 10]);
        assert_eq!(second.next, 10);
    }

    #[test]
    fn watcher_receives_only_matching_changes() {
        let mut history = ChangeHistory::of_boot(Boot(0));
        for (network, table) in [(1, "a"), (1, "b"), (2, "a"), (2, "b")] {
            let table = TableName::new(table).unwrap();
            for n in [0x0100, 0x0200] {
                history.record(EntryChange {
                    table: table.clone(),
                    ..change(network, n)
                });
            }
        }
        let batch = |network: Option<u32>, table: Option<&str>, prefix: &[u8]| {
            let filter = WatchFilter {
                network: network.map(NetworkId),
                table: table.map(|table| TableName::new(table).unwrap()),
                prefix: prefix.to_vec(),
            };
            history.since(0, &filter, 100).unwrap().changes.len()
        };

        assert_eq!(batch(None, None, b""), 8);
        assert_eq!(batch(Some(1), None, b""), 4);
        assert_eq!(batch(None, Some("b"), b""), 4);
        assert_eq!(batch(Some(1), Some("b"), b""), 2);
        assert_eq!(batch(Some(1), Some("b"), &[0, 0, 2]), 1);
        assert_eq!(batch(Some(3), None, b""), 0);
    }

    #[test]
    fn watcher_behind_history_must_list_again() {
        let mut history = ChangeHistory::of_boot(Boot(0));
        for n in 0..HISTORY_MAX as u32 + 5 {
            history.record(change(1, n));
        }

        let lagged = history.since(4, &WatchFilter::default(), 10);

        assert_eq!(lagged, Err(Lagged { oldest: 5 }));
        assert!(history.since(5, &WatchFilter::default(), 10).is_ok());
    }

    #[test]
    fn unknown_future_revision_is_rejected() {
        assert!(
            ChangeHistory::of_boot(Boot(0))
                .since(7, &WatchFilter::default(), 10)
                .is_err()
        );
    }

    #[test]
    fn revision_of_former_start_is_rejected() {
        let mut before = ChangeHistory::of_boot(Boot(1_000));
        let mut after = ChangeHistory::of_boot(Boot(1_001));
        for n in 0..10 {
            before.record(change(1, n));
            after.record(change(1, n));
        }

        let resumed = after.since(before.revision(), &WatchFilter::default(), 100);

        assert!(resumed.is_err());
        assert!(
            after
                .since(after.revision() - 5, &WatchFilter::default(), 100)
                .is_ok()
        );
    }

    #[test]
    fn revision_of_another_node_start_or_copy_is_rejected() {
        let mut history = ChangeHistory::new(NodeId(1), Boot(1), 1);
        for n in 0..1_000 {
            history.record(change(1, n));
        }

        for (node, boot, seed) in [(2, 1, 1), (1, u32::MAX, 1), (1, 1, 2)] {
            let other = ChangeHistory::new(NodeId(node), Boot(boot), seed).revision();

            assert!(history.since(other, &WatchFilter::default(), 1).is_err());
            assert!(other < 1 << 53);
        }
    }

    #[test]
    fn history_size_is_limited_in_bytes() {
        let mut history = ChangeHistory::of_boot(Boot(0));
        for n in 0..1_000 {
            let value = Value::new(vec![0; Value::LEN_MAX]).unwrap();
            history.record(EntryChange {
                value: Some(value),
                ..change(1, n)
            });
        }

        assert!(history.bytes <= HISTORY_BYTES);
        assert!(history.changes.len() < 1_000);
    }

    fn change(network: u32, n: u32) -> EntryChange {
        EntryChange {
            kind: EntryChangeKind::Created,
            network: NetworkId(network),
            table: TableName::new("t").unwrap(),
            key: Key::new(n.to_be_bytes()).unwrap(),
            value: None,
            previous: None,
            owner: NodeId(1),
            written: Hlc::default(),
            ours: false,
        }
    }
}
