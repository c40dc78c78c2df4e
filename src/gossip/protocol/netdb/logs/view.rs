//! A copy of all stored logs, for consistency checks.

use super::{Log, LogId, Replica};
use crate::model::{Key, OwnedLogEntry, TableName, Value};

/// A copy of one stored log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogView {
    /// The id of the log.
    pub log: LogId,
    /// Whether its entries can be visible.
    pub shown: bool,
    /// The number of the newest log entry.
    pub through: u64,
    /// Tombstones up to this number have been removed.
    pub floor: u64,
    /// The newest log entry of each key, lowest number first.
    pub entries: Vec<OwnedLogEntry>,
}

/// Returns copies of all logs of a network with their entries.
pub(crate) fn view(replica: &Replica) -> impl Iterator<Item = LogView> {
    replica.logs().map(|log| LogView {
        log: log.id,
        shown: log.shown,
        through: log.through,
        floor: log.floor,
        entries: copy_entries(replica, log),
    })
}

/// Returns copies of all entries of a log, lowest number first.
pub(crate) fn copy_entries(replica: &Replica, log: &Log) -> Vec<OwnedLogEntry> {
    let mut entries = Vec::new();
    replica.for_each_entry(log, (1, u64::MAX), |entry| {
        let value = |bytes: &[u8]| Value::new(bytes).ok();
        let table = TableName::new(entry.table).ok();
        let key = Key::new(entry.key).ok();
        entries.extend(table.zip(key).map(|(table, key)| OwnedLogEntry {
            seq: entry.seq,
            written: entry.written,
            table,
            key,
            value: entry.value.and_then(value),
        }));
        true
    });
    entries
}
