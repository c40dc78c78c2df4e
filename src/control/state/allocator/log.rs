//! The cluster log: the part of the allocator's state that every node needs, as numbered log entries.

use std::collections::BTreeMap;

use super::ReceivedLog;
use crate::{
    model::{Hlc, Key, OwnedLogEntry, TableEntry, TableName, Value},
    tables::{Table, TableKey},
};

/// Maximum number of tombstones. A replica that missed more is below the floor and gets the complete log.
pub const TOMBSTONES_MAX: usize = 1_024;

/// The newest log entry of every key, and the last tombstones.
///
/// **Invariant:** numbers are consecutive and only increase. A removed tombstone has a number at or below the floor.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ClusterLog {
    live: BTreeMap<(TableName, Key), (u64, Hlc, Value)>,
    /// Number → deleted key; only for keys that were not written again.
    tombstones: BTreeMap<u64, (TableName, Key, Hlc)>,
    last: u64,
    floor: u64,
    /// Entries that are not published yet; not part of the state, and not in snapshots.
    fresh: Vec<OwnedLogEntry>,
}

/// Writes entries with the time of one command.
pub(super) struct LogWriter<'a> {
    log: &'a mut ClusterLog,
    /// The time of the command.
    pub(super) at: Hlc,
}

impl LogWriter<'_> {
    /// Writes a row; returns the number of the log entry.
    pub(super) fn put(&mut self, TableEntry { table, key, value }: TableEntry) -> u64 {
        self.log.write(self.at, table, key, Some(value));
        self.log.last
    }

    pub(super) fn delete<K: TableKey, V>(&mut self, table: Table<K, V>, key: &K) {
        self.log.write(self.at, table.name(), table.key(key), None);
    }

    /// Returns the number of the newest log entry of a key.
    pub(super) fn number(&self, table: TableName, key: Key) -> Option<u64> {
        self.log.number(table, key)
    }
}

impl ClusterLog {
    /// Returns a writer for the entries of a command.
    pub(super) fn at(&mut self, at: Hlc) -> LogWriter<'_> {
        LogWriter { log: self, at }
    }

    fn write(&mut self, written: Hlc, table: TableName, key: Key, value: Option<Value>) {
        self.last += 1;
        let log_entry = OwnedLogEntry {
            seq: self.last,
            written,
            table,
            key,
            value,
        };
        self.fresh.push(log_entry.clone());
        self.keep(log_entry);
        while self.tombstones.len() > TOMBSTONES_MAX {
            if let Some((seq, _)) = self.tombstones.pop_first() {
                self.floor = seq;
            }
        }
    }

    /// Stores a log entry and removes the one that it supersedes.
    fn keep(&mut self, log_entry: OwnedLogEntry) {
        self.tombstones
            .retain(|_, (table, key, _)| *table != log_entry.table || *key != log_entry.key);
        let address = (log_entry.table, log_entry.key);
        match log_entry.value {
            Some(value) => {
                self.live
                    .insert(address, (log_entry.seq, log_entry.written, value));
            }
            None => {
                self.live.remove(&address);
                let (table, key) = address;
                self.tombstones
                    .insert(log_entry.seq, (table, key, log_entry.written));
            }
        }
    }

    /// Returns the number of a key's log entry.
    pub(super) fn number(&self, table: TableName, key: Key) -> Option<u64> {
        self.live.get(&(table, key)).map(|(seq, ..)| *seq)
    }

    /// Gives every entry a new number, higher than any that a node has seen. The floor rises above all older numbers.
    pub(super) fn renumber(&mut self, skipped: u64) {
        let live = std::mem::take(&mut self.live);
        self.tombstones.clear();
        self.last = self.last.saturating_add(skipped);
        self.floor = self.last;
        for ((table, key), (_, written, value)) in live {
            self.write(written, table, key, Some(value));
        }
    }

    /// Returns whether this log begins with the entries that a node has received. After a rollback it is shorter, or has used the
    /// same numbers for later entries.
    pub(super) fn continues(&self, received: ReceivedLog) -> bool {
        let is_later = |(seq, written, _): &(u64, Hlc, Value)| {
            *seq <= received.position && *written > received.until
        };
        received.position <= self.last && !self.live.values().any(is_later)
    }

    /// Returns the log entries since the last call.
    pub(super) fn take_new(&mut self) -> Vec<OwnedLogEntry> {
        std::mem::take(&mut self.fresh)
    }

    pub(super) fn last(&self) -> u64 {
        self.last
    }

    pub(super) fn floor(&self) -> u64 {
        self.floor
    }

    /// Returns all stored log entries, sorted by number.
    pub(super) fn log_entries(&self) -> Vec<OwnedLogEntry> {
        let live = self
            .live
            .iter()
            .map(|((table, key), (seq, written, value))| OwnedLogEntry {
                seq: *seq,
                written: *written,
                table: table.clone(),
                key: key.clone(),
                value: Some(value.clone()),
            });
        let deletes = self
            .tombstones
            .iter()
            .map(|(seq, (table, key, written))| OwnedLogEntry {
                seq: *seq,
                written: *written,
                table: table.clone(),
                key: key.clone(),
                value: None,
            });
        let mut log_entries: Vec<OwnedLogEntry> = live.chain(deletes).collect();
        log_entries.sort_by_key(|log_entry| log_entry.seq);
        log_entries
    }

    /// Restores the log from the results of [`Self::log_entries`], [`Self::last`] and [`Self::floor`].
    pub(super) fn restore(
        last: u64,
        floor: u64,
        log_entries: impl IntoIterator<Item = OwnedLogEntry>,
    ) -> Self {
        let mut log = Self {
            last,
            floor,
            ..Self::default()
        };
        for log_entry in log_entries {
            log.keep(log_entry);
        }
        log
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{model::NodeId, tables::REMOVED};

    fn entry(n: u64) -> TableEntry {
        REMOVED.entry(&NodeId(n), &())
    }

    #[test]
    fn entries_have_consecutive_numbers_and_only_the_newest_of_a_key_is_kept() {
        let mut log = ClusterLog::default();

        log.at(Hlc(1)).put(entry(1));
        log.at(Hlc(2)).put(entry(2));
        log.at(Hlc(3)).put(entry(1));
        log.at(Hlc(4)).delete(REMOVED, &NodeId(2));

        let fresh: Vec<u64> = log
            .take_new()
            .iter()
            .map(|log_entry| log_entry.seq)
            .collect();
        let kept: Vec<(u64, bool)> = log
            .log_entries()
            .iter()
            .map(|log_entry| (log_entry.seq, log_entry.value.is_some()))
            .collect();
        assert_eq!(fresh, [1, 2, 3, 4]);
        assert_eq!(kept, [(3, true), (4, false)]);
        assert!(log.take_new().is_empty());
    }

    #[test]
    fn rewritten_key_has_no_tombstone() {
        let mut log = ClusterLog::default();
        log.at(Hlc(1)).put(entry(1));
        log.at(Hlc(2)).delete(REMOVED, &NodeId(1));

        log.at(Hlc(3)).put(entry(1));

        assert_eq!(log.log_entries().len(), 1);
    }

    #[test]
    fn renumbered_log_has_the_same_entries_above_its_floor() {
        let mut log = ClusterLog::default();
        log.at(Hlc(1)).put(entry(1));
        log.at(Hlc(2)).put(entry(2));
        log.at(Hlc(3)).delete(REMOVED, &NodeId(1));

        log.renumber(100);

        let log_entries = log.log_entries();
        let kept: Vec<(u64, Hlc, &Key)> = log_entries
            .iter()
            .map(|log_entry| (log_entry.seq, log_entry.written, &log_entry.key))
            .collect();
        assert_eq!((log.floor(), log.last()), (103, 104));
        assert_eq!(kept, [(104, Hlc(2), &entry(2).key)]);
    }

    #[test]
    fn floor_rises_with_removed_tombstones() {
        let mut log = ClusterLog::default();
        for n in 0..=TOMBSTONES_MAX as u64 {
            log.at(Hlc(1)).put(entry(n));
            log.at(Hlc(1)).delete(REMOVED, &NodeId(n));
        }

        assert_eq!(log.floor(), 2);
        assert_eq!(log.log_entries().len(), TOMBSTONES_MAX);
    }
}
