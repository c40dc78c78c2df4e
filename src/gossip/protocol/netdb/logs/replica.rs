//! The replica of one network: its logs, and for each key the versions by owner.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    LogEntry, LogId,
    hash_tree::{BucketSet, Sums, WIDTH},
    key_table::{HashSeed, InsertResult, KeyTable},
    key_versions::{KeyVersion, KeyVersions},
    listing::NetworkListing,
    log::Log,
    merkle::LogUpdate,
    signing::HashedEntry,
    slots::Slots,
    sorted_keys::{KeyRecord, KeySlot},
    tables::{TableId, Tables},
};
use crate::{
    model::{Generation, Hlc, Key, Mutated, NetworkId, NodeId, TableName, Value},
    wire::signature::Hash,
};

/// Limit of logs in one network. Further ones are rejected until some have expired.
const LOGS_MAX: usize = 65_536;

/// Limit of keys in one log. Entries for further keys are rejected until some are deleted.
pub(crate) const ENTRIES_MAX: usize = 1 << 20;

/// The visible entry of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct VisibleEntry {
    pub(crate) owner: NodeId,
    pub(crate) written: Hlc,
    pub(crate) value: Value,
}

/// A change of the visible entry of a key.
#[derive(Debug)]
pub(crate) struct VisibleChange {
    pub(crate) table: TableName,
    pub(crate) key: Key,
    pub(crate) before: Option<VisibleEntry>,
    pub(crate) after: Option<VisibleEntry>,
}

/// The result of applying a log entry.
#[derive(Debug)]
pub(crate) enum ApplyResult {
    /// The log contains it already.
    AlreadyKnown,
    /// It was applied.
    New(Option<VisibleChange>),
    /// A limit is reached. The log entry arrives again by anti-entropy.
    LimitReached,
}

/// The replica of one network. Copies share the data until one of them changes it.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    network: NetworkId,
    index: Arc<BTreeMap<LogId, u32>>,
    logs: Slots<Log>,
    keys: KeyTable,
    tables: Tables,
    /// The sums of the hash tree's buckets, without the pending changes of `touched` logs.
    sums: [u64; WIDTH],
    touched: Vec<u32>,
    mutated: Mutated,
}

impl Replica {
    pub(crate) fn new(network: NetworkId, mutated: Mutated, seed: u64) -> Self {
        Self {
            network,
            index: Arc::default(),
            logs: Slots::default(),
            keys: KeyTable::new(seed),
            tables: Tables::default(),
            sums: [0; WIDTH],
            touched: Vec::new(),
            mutated,
        }
    }

    /// Completes the sums and releases unused memory, so that copies share as much as possible.
    pub(crate) fn pack(&mut self) {
        self.buckets();
        self.keys.pack();
        if let Some(index) = Arc::get_mut(&mut self.index) {
            *index = std::mem::take(index).into_iter().collect();
        }
    }

    pub(crate) fn network(&self) -> NetworkId {
        self.network
    }

    pub(crate) fn log(&self, id: &LogId) -> Option<&Log> {
        self.index.get(id).and_then(|&at| self.logs.get(at))
    }

    pub(crate) fn logs(&self) -> impl Iterator<Item = &Log> {
        self.index.values().filter_map(|&at| self.logs.get(at))
    }

    pub(crate) fn log_count(&self) -> usize {
        self.index.len()
    }

    /// Returns the logs of one owner.
    pub(crate) fn logs_of(&self, owner: NodeId) -> impl Iterator<Item = LogId> {
        let bound = |generation, epoch| LogId {
            network: self.network,
            owner,
            generation,
            epoch,
        };
        let first = bound(Generation(0), 0);
        let last = bound(Generation(u32::MAX), u64::MAX);
        self.index.range(first..=last).map(|(log, _)| *log)
    }

    /// Returns the seed of the hash function for keys.
    pub(crate) fn seed(&self) -> HashSeed {
        self.keys.seed
    }

    /// Returns whether a table exists, or the limit permits another one.
    pub(crate) fn has_room_for(&self, table: &TableName) -> bool {
        self.has_table(table) || self.tables.has_room_for(1)
    }

    pub(crate) fn has_table(&self, table: &TableName) -> bool {
        self.tables.find(table.as_str()).is_some()
    }

    /// Returns whether the limits permit all of these keys in a log.
    pub(crate) fn has_room_for_all(&self, log: &LogId, keys: &[(TableName, Key)]) -> bool {
        let mut tables: BTreeSet<_> = keys.iter().map(|(table, _)| table).collect();
        tables.retain(|table| !self.has_table(table));
        let new = keys.iter().filter(|(table, key)| {
            self.entry_number(log, table.as_str(), key.as_bytes())
                .is_none()
        });
        let stored = self.log(log).map_or(0, |log| log.entries.len());
        self.tables.has_room_for(tables.len()) && stored + new.count() <= ENTRIES_MAX
    }

    /// Returns the number of stored keys.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns the root hash: the sum of all buckets.
    pub(crate) fn root(&mut self) -> u64 {
        let add = |sum: u64, bucket: &u64| sum.wrapping_add(*bucket);
        self.buckets().iter().fold(0, add)
    }

    /// Returns the sums of the hash tree's buckets after adding pending changes.
    pub(crate) fn buckets(&mut self) -> &[u64; WIDTH] {
        for at in std::mem::take(&mut self.touched) {
            let Some(log) = self.logs.get_mut(at) else {
                continue;
            };
            let hash = log.hash();
            let sum = &mut self.sums[usize::from(log.place.bucket)];
            *sum = sum.wrapping_sub(log.summed).wrapping_add(hash);
            log.summed = hash;
            log.is_touched = false;
        }
        &self.sums
    }

    /// Returns the sums of the parts of one bucket.
    pub(crate) fn parts(&mut self, bucket: u8) -> Sums {
        self.buckets();
        let mut parts = vec![0u64; WIDTH];
        for log in self.logs().filter(|log| log.place.bucket == bucket) {
            let part = &mut parts[usize::from(log.place.part)];
            *part = part.wrapping_add(log.summed);
        }
        parts
    }

    /// Returns the logs in a part of the hash tree, starting with `from`, sorted by id.
    pub(crate) fn logs_in(
        &self,
        scope: &BucketSet,
        from: Option<LogId>,
    ) -> impl Iterator<Item = &Log> {
        let from = from.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Included);
        let logs = self.index.range((from, std::ops::Bound::Unbounded));
        logs.filter(|(id, _)| scope.contains(id))
            .filter_map(|(_, &at)| self.logs.get(at))
    }

    /// Marks the hash of a log as outdated.
    fn touch(&mut self, at: u32) -> &mut Log {
        let log = &mut self.logs[at];
        if !log.is_touched {
            log.is_touched = true;
            self.touched.push(at);
        }
        log
    }

    /// Returns the slot of a log, which is created if the limit allows it.
    pub(crate) fn open_log(&mut self, id: LogId, shown: bool) -> Option<u32> {
        if let Some(&at) = self.index.get(&id) {
            return Some(at);
        }
        if self.index.len() >= LOGS_MAX {
            return None;
        }
        let at = self.logs.put(Log::new(id, shown));
        Arc::make_mut(&mut self.index).insert(id, at);
        Some(at)
    }

    /// Applies the next log entry to the log in slot `at`.
    pub(crate) fn apply(&mut self, at: u32, hashed: &HashedEntry<'_>) -> ApplyResult {
        let HashedEntry { entry, hash } = hashed;
        let log = &self.logs[at];
        if entry.seq <= log.through {
            return ApplyResult::AlreadyKnown;
        }
        if self.logs[at].entries.len() >= ENTRIES_MAX {
            let stored = self.find(entry.table, entry.key);
            if stored.is_none_or(|stored| stored.versions.of(at).is_none()) {
                return ApplyResult::LimitReached;
            }
        }
        let Some(table) = self.tables.intern(entry.table) else {
            return ApplyResult::LimitReached;
        };
        let key = (table, entry.key);
        self.touch(at).through = entry.seq;
        let version = KeyVersion {
            log: at,
            seq: entry.seq,
            written: entry.written,
            value: entry
                .value
                .map(|value| Value::new(value).expect("length was checked on receipt")),
            hash: *hash,
        };
        ApplyResult::New(self.put(key, version))
    }

    /// Stores the new version of a key for one log.
    fn put(&mut self, key: (TableId, &[u8]), version: KeyVersion) -> Option<VisibleChange> {
        let (at, seq, is_delete) = (version.log, version.seq, version.value.is_none());
        let (place, former, before) = match self.keys.place(key, version) {
            InsertResult::New(place) => {
                self.tables.add_key(key.0);
                (place, None, None)
            }
            InsertResult::Existing(place, version) => {
                let before = self.visible_entry(place);
                let former = self.keys.versions_mut(place).put(version);
                (place, former, before)
            }
        };
        let log = &mut self.logs[at];
        if let Some(former) = former {
            log.entries.remove(&former.seq);
            log.tombstones.remove(&former.seq);
            log.pages.touch(former.seq);
        }
        if is_delete {
            log.tombstones.insert(seq);
        }
        log.entries.insert(seq, place);
        log.pages.touch(seq);
        self.visible_change(place, before, self.visible_entry(place))
    }

    /// Finishes an update after its log entries have been applied: sets the head and removes deleted entries. Returns
    /// the changes.
    pub(crate) fn finish_update(&mut self, at: u32, next: &LogUpdate<'_>) -> Vec<VisibleChange> {
        let log = self.touch(at);
        log.through = log.through.max(next.through);
        let mut gone = Vec::new();
        if let Some(kept) = next.kept {
            let lost: Vec<u64> = log.entries_to_delete(next.floor, kept).collect();
            gone.extend(
                lost.into_iter()
                    .filter_map(|seq| self.remove_entry(at, seq)),
            );
        }
        gone.extend(self.raise_floor(at, next.floor));
        gone
    }

    /// Raises the floor of a log, at most up to its newest entry, and removes the tombstones that it passes.
    pub(crate) fn raise_floor(&mut self, at: u32, floor: u64) -> Vec<VisibleChange> {
        let log = &self.logs[at];
        let floor = log.floor.max(floor.min(log.through));
        if floor > log.floor {
            self.touch(at).floor = floor;
        }
        let log = &self.logs[at];
        let passed: Vec<u64> = log.tombstones.range(..=log.floor).copied().collect();
        passed
            .into_iter()
            .filter_map(|seq| self.remove_entry(at, seq))
            .collect()
    }

    fn remove_entry(&mut self, at: u32, seq: u64) -> Option<VisibleChange> {
        let log = &mut self.logs[at];
        let place = log.entries.remove(&seq)?;
        log.tombstones.remove(&seq);
        log.pages.touch(seq);
        let before = self.visible_entry(place);
        let (_, empty) = self.keys.versions_mut(place).take(at);
        let difference = self.visible_change(place, before, self.visible_entry(place));
        if empty {
            self.tables.remove_key(self.keys.at(place).table);
            self.keys.remove(place);
        }
        difference
    }

    /// Drops a log with all its entries. Returns the changes of visible entries.
    pub(crate) fn drop_log(&mut self, id: &LogId) -> Vec<VisibleChange> {
        let Some(at) = self.index.get(id).copied() else {
            return Vec::new();
        };
        let seqs: Vec<u64> = self.logs[at].entries.keys().copied().collect();
        let gone = seqs
            .into_iter()
            .filter_map(|seq| self.remove_entry(at, seq))
            .collect();
        self.buckets();
        if let Some(log) = self.logs.take(at) {
            let sum = &mut self.sums[usize::from(log.place.bucket)];
            *sum = sum.wrapping_sub(log.summed);
        }
        Arc::make_mut(&mut self.index).remove(id);
        gone
    }

    /// Shows or hides a log. Returns the changes of visible entries.
    pub(crate) fn show(&mut self, id: &LogId, shown: bool) -> Vec<VisibleChange> {
        let Some(at) = self.index.get(id).copied() else {
            return Vec::new();
        };
        if self.logs[at].shown == shown {
            return Vec::new();
        }
        let places: Vec<KeySlot> = self.logs[at].entries.values().copied().collect();
        let before: Vec<_> = places
            .iter()
            .map(|place| self.visible_entry(*place))
            .collect();
        self.touch(at).shown = shown;
        let differences = places.into_iter().zip(before);
        differences
            .filter_map(|(place, before)| {
                self.visible_change(place, before, self.visible_entry(place))
            })
            .collect()
    }

    fn visible_entry(&self, place: KeySlot) -> Option<VisibleEntry> {
        let versions = &self.keys.at(place).versions;
        visible_entry(&self.logs, self.mutated, versions)
    }

    fn visible_change(
        &self,
        place: KeySlot,
        before: Option<VisibleEntry>,
        after: Option<VisibleEntry>,
    ) -> Option<VisibleChange> {
        let same = match (&before, &after) {
            (Some(before), Some(after)) => {
                before.owner == after.owner && before.value == after.value
            }
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        };
        if same {
            return None;
        }
        let (table, key) = self.name(self.keys.at(place));
        Some(VisibleChange {
            table,
            key,
            before,
            after,
        })
    }

    /// Returns the visible entry of a key.
    pub(crate) fn get(&self, table: &str, key: &[u8]) -> Option<(TableName, Key, VisibleEntry)> {
        self.view(self.find(table, key)?)
    }

    /// Returns the owner of the visible entry of a key.
    pub(crate) fn owner(&self, table: &str, key: &[u8]) -> Option<NodeId> {
        self.owner_including(table, key, |_| false)
    }

    /// As [`Self::owner`], as if the logs that `is_included` selects were shown, too.
    pub(crate) fn owner_including(
        &self,
        table: &str,
        key: &[u8],
        is_included: impl Fn(&LogId) -> bool,
    ) -> Option<NodeId> {
        let versions = &self.find(table, key)?.versions;
        let is_shown = |log: &&Log| log.shown || is_included(&log.id);
        let (_, owner) = versions.winner(self.mutated, |at| {
            Some(self.logs.get(at).filter(is_shown)?.id)
        })?;
        Some(owner)
    }

    /// Returns the greatest timestamp that other owners than `me` have for a key. It includes the logs that are hidden.
    pub(crate) fn newest_of_others(&self, me: NodeId, table: &str, key: &[u8]) -> Option<Hlc> {
        let versions = self.find(table, key)?.versions.as_slice().iter();
        versions
            .filter(|version| version.value.is_some() && self.logs[version.log].id.owner != me)
            .map(|version| version.written)
            .max()
    }

    fn find(&self, table: &str, key: &[u8]) -> Option<&KeyRecord> {
        let table = self.tables.find(table)?;
        self.keys.get((table, key))
    }

    /// Returns the visible entry of a stored key, with its table and key.
    fn view(&self, stored: &KeyRecord) -> Option<(TableName, Key, VisibleEntry)> {
        let seen = visible_entry(&self.logs, self.mutated, &stored.versions)?;
        let (table, key) = self.name(stored);
        Some((table, key, seen))
    }

    /// Returns the table and the key of a stored key.
    fn name(&self, stored: &KeyRecord) -> (TableName, Key) {
        (self.tables.name(stored.table).clone(), stored.key.clone())
    }

    /// Modifies fields of a log that do not affect its hash.
    pub(crate) fn with_log(&mut self, id: &LogId, f: impl FnOnce(&mut Log)) {
        if let Some(&at) = self.index.get(id) {
            f(&mut self.logs[at]);
        }
    }

    /// Returns the number of the log entry that a log has for a key.
    pub(crate) fn entry_number(&self, id: &LogId, table: &str, key: &[u8]) -> Option<u64> {
        let (at, stored) = self.index.get(id).zip(self.find(table, key))?;
        stored.versions.of(*at).map(|version| version.seq)
    }

    /// Returns the hash of the log entry that a log has for the key in a slot.
    pub(crate) fn hash_at(&self, id: &LogId, place: KeySlot) -> Option<Hash> {
        let version = self.keys.at(place).versions.of(*self.index.get(id)?);
        version.map(|version| version.hash)
    }

    /// Returns whether a log has an entry for a key that is not a tombstone.
    pub(crate) fn has_entry(&self, id: &LogId, table: &str, key: &[u8]) -> bool {
        let stored = self.index.get(id).zip(self.find(table, key));
        stored
            .and_then(|(at, stored)| stored.versions.of(*at))
            .is_some_and(|version| version.value.is_some())
    }

    /// Returns a copy for lists. It omits the logs and the hash table, which the next write would have to copy whole.
    pub(crate) fn listing(&self, me: NodeId) -> NetworkListing {
        let shown = self
            .logs
            .iter()
            .map(|log| log.filter(|log| log.shown).map(|log| log.id));
        NetworkListing {
            network: self.network,
            me,
            keys: self.keys.sorted().clone(),
            tables: self.tables.clone(),
            shown_logs: shown.collect(),
            mutated: self.mutated,
        }
    }

    /// Calls `f` for each log entry within the range, lowest first, until `f` returns false.
    pub(crate) fn for_each_entry(
        &self,
        log: &Log,
        range: (u64, u64),
        mut f: impl FnMut(&LogEntry<'_>) -> bool,
    ) {
        let Some(&at) = self.index.get(&log.id) else {
            return;
        };
        for (&seq, &place) in log.entries.range(range.0..=range.1) {
            let stored = self.keys.at(place);
            let Some(version) = stored.versions.of(at) else {
                continue;
            };
            let entry = LogEntry {
                seq,
                written: version.written,
                table: self.tables.name(stored.table).as_str(),
                key: stored.key.as_bytes(),
                value: version.value.as_ref().map(Value::as_bytes),
            };
            if !f(&entry) {
                return;
            }
        }
    }
}

/// Returns the visible entry of a key.
fn visible_entry(
    logs: &Slots<Log>,
    mutated: Mutated,
    versions: &KeyVersions,
) -> Option<VisibleEntry> {
    let (version, owner) =
        versions.winner(mutated, |at| Some(logs.get(at).filter(|log| log.shown)?.id))?;
    Some(VisibleEntry {
        owner,
        written: version.written,
        value: version.value.clone()?,
    })
}
