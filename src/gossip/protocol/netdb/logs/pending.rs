//! Log entries that are buffered until the gap before them closes or the owner's signature arrives. They are neither
//! visible nor forwarded.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use bytes::Bytes;

use super::{
    LogEntry, LogId, LogStore, LogUpdateSource, RejectReason, SignedUpdate, UpdateResult,
    seq_set::{RANGES_MAX, SeqSet},
    signing::{ENTRY_LEN, HashedEntry, SignedHead},
};
use crate::{
    model::{Instant, NetworkId, NodeId},
    wire::{codec, signature::Hash},
};

/// Limits of logs with buffered entries, and of their total size in bytes. At a limit the log that has waited longest
/// is dropped; its entries arrive again by anti-entropy.
const PENDING_LOGS_MAX: usize = 4096;
const BYTES_MAX: usize = 64 * 1024 * 1024;
/// Estimated memory of a buffered log entry in addition to its encoded bytes.
const ENTRY_OVERHEAD: usize = 96;
/// How long to wait for the end of a burst before its signature is requested.
pub(crate) const BURST_TIMEOUT: Duration = Duration::from_millis(2);

/// The buffered entries of one log.
#[derive(Debug)]
pub(crate) struct PendingLog {
    since: Instant,
    /// When the last of them arrived.
    last_arrival: Instant,
    /// The numbers that have been received, buffered or applied.
    have: SeqSet,
    entries: BTreeMap<u64, (Hash, Bytes)>,
    /// The latest signed head, and whether its signature has been verified.
    signed_head: Option<(SignedHead, bool)>,
    /// Log entries that arrived together share one allocation, which is freed with the last of them. An entry that
    /// arrived in two versions counts twice.
    bytes: usize,
}

impl PendingLog {
    fn new(now: Instant, through: u64) -> Self {
        Self {
            since: now,
            last_arrival: now,
            have: SeqSet::up_to(through),
            entries: BTreeMap::new(),
            signed_head: None,
            bytes: 0,
        }
    }

    /// Adds log entries. Returns how many were rejected, because there are already too many gaps.
    fn add(&mut self, entries: &[HashedEntry<'_>]) -> usize {
        let (mut encoded, mut refused) = (EncodedEntries::with_room_for(entries.len()), 0);
        for HashedEntry { entry, hash } in entries {
            let is_known = self.have.contains(entry.seq);
            if is_known
                && self
                    .entries
                    .get(&entry.seq)
                    .is_some_and(|stored| stored.0 == *hash)
            {
                continue;
            }
            if !is_known && !self.have.has_room_for(entry.seq, RANGES_MAX) {
                refused += 1;
                continue;
            }
            self.have.insert(entry.seq);
            codec::encode_into(entry, &mut encoded.bytes);
            encoded.end_entry(entry.seq, *hash);
        }
        self.keep(encoded);
        refused
    }

    fn keep(&mut self, EncodedEntries { bytes, ends }: EncodedEntries) {
        if ends.is_empty() {
            return;
        }
        self.bytes += bytes.capacity() + ends.len() * ENTRY_OVERHEAD;
        let bytes = Bytes::from(bytes);
        let mut begin = 0;
        for (seq, hash, end) in ends {
            // Replaces an entry of the same number, because the first one may be forged.
            self.entries.insert(seq, (hash, bytes.slice(begin..end)));
            begin = end;
        }
    }

    fn entries(&self) -> Vec<HashedEntry<'_>> {
        let mut entries = Vec::with_capacity(self.entries.len());
        entries.extend(self.entries.values().filter_map(|(hash, bytes)| {
            let (entry, _) = codec::decode_borrowed::<LogEntry<'_>>(bytes).ok()?;
            Some(HashedEntry { entry, hash: *hash })
        }));
        entries
    }
}

/// Encoded log entries in one allocation.
struct EncodedEntries {
    bytes: Vec<u8>,
    /// The number, the hash and the end offset of each.
    ends: Vec<(u64, Hash, usize)>,
}

impl EncodedEntries {
    fn with_room_for(entries: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(entries * ENTRY_LEN),
            ends: Vec::with_capacity(entries),
        }
    }

    /// Records that a log entry ends here.
    fn end_entry(&mut self, seq: u64, hash: Hash) {
        self.ends.push((seq, hash, self.bytes.len()));
    }
}

/// The buffered entries of all logs.
#[derive(Default, Debug)]
pub(crate) struct PendingLogs {
    logs: BTreeMap<LogId, PendingLog>,
    bytes: usize,
}

impl PendingLogs {
    fn take(&mut self, log: &LogId) -> Option<PendingLog> {
        let pending = self.logs.remove(log)?;
        self.bytes -= pending.bytes;
        Some(pending)
    }

    fn put_back(&mut self, log: LogId, pending: PendingLog) {
        self.bytes += pending.bytes;
        self.logs.insert(log, pending);
    }

    fn make_room(&mut self) {
        while self.logs.len() > PENDING_LOGS_MAX || self.bytes > BYTES_MAX {
            let longest = self.logs.iter().min_by_key(|(_, pending)| pending.since);
            let Some(log) = longest.map(|(log, _)| *log) else {
                return;
            };
            self.take(&log);
        }
    }

    /// Drops the entries of expired logs.
    pub(crate) fn retain(&mut self, keep: impl Fn(&LogId) -> bool) {
        let over = self.logs.keys().filter(|log| !keep(log));
        for log in over.copied().collect::<Vec<_>>() {
            self.take(&log);
        }
    }

    /// Returns the number of logs with buffered entries.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.logs.len()
    }

    /// Returns when the last buffered entry of a log arrived.
    pub(crate) fn last_arrival(&self, log: &LogId) -> Option<Instant> {
        self.logs.get(log).map(|pending| pending.last_arrival)
    }

    /// Advances a log to a signed head if the log entries lead to it. A log of the cluster scope may contain the public
    /// key that other logs of its owner wait for.
    pub(crate) fn advance(
        &mut self,
        store: &mut LogStore,
        now: Instant,
        source: LogUpdateSource,
        update: SignedUpdate<'_>,
    ) -> Result<UpdateResult, RejectReason> {
        let result = store.advance(now, source, update)?;
        if result == UpdateResult::Advanced && update.log.network == NetworkId::CLUSTER {
            self.retry_logs_of(store, now, update.log.owner);
        }
        Ok(result)
    }

    /// Buffers log entries, and the signed head that they belong to. The flag states whether its signature has been
    /// verified.
    pub(crate) fn buffer(
        &mut self,
        store: &mut LogStore,
        now: Instant,
        log: LogId,
        entries: &[HashedEntry<'_>],
        signed_head: Option<(SignedHead, bool)>,
    ) {
        let (through, _) = store.position(&log);
        let pending = match self.logs.entry(log) {
            Entry::Occupied(occupied) => occupied.into_mut(),
            Entry::Vacant(vacant) => vacant.insert(PendingLog::new(now, through)),
        };
        pending.last_arrival = now;
        let later = &entries[entries.partition_point(|hashed| hashed.entry.seq <= through)..];
        let known = later
            .iter()
            .filter(|hashed| pending.have.contains(hashed.entry.seq));
        store.stats.duplicates += known.count() as u64;
        let before = pending.bytes;
        let rejected = pending.add(later);
        self.bytes += pending.bytes - before;
        if let Some((signed_head, is_checked)) = signed_head {
            let is_later = pending.signed_head.is_none_or(|(known, was_checked)| {
                let is_after = signed_head
                    .head
                    .is_after(known.head.through, known.head.floor);
                (is_checked, is_after) > (was_checked, false)
            });
            if is_later {
                pending.signed_head = Some((signed_head, is_checked));
            }
        }
        for _ in 0..rejected {
            store.rejections.count(RejectReason::NoRoom);
        }
        self.make_room();
    }

    /// Advances a log with its buffered entries, if they lead to the signed head. Returns whether they did.
    pub(crate) fn apply(
        &mut self,
        store: &mut LogStore,
        now: Instant,
        source: LogUpdateSource,
        log: LogId,
    ) -> bool {
        let Some(mut pending) = self.take(&log) else {
            return false;
        };
        let Some((signed_head, is_checked)) = pending.signed_head else {
            self.put_back(log, pending);
            return false;
        };
        let entries = pending.entries();
        let checked = if is_checked {
            Ok(true)
        } else {
            store.verify_head(&log, &entries, &signed_head)
        };
        let advanced = match checked {
            Ok(true) => {
                let update = SignedUpdate {
                    log,
                    signed_head: &signed_head,
                    entries: &entries,
                    kept: None,
                };
                self.advance(store, now, source, update)
            }
            Ok(false) => Ok(UpdateResult::HeadMismatch),
            Err(refusal) => Err(refusal),
        };
        drop(entries);
        match (checked, advanced) {
            (Ok(is_checked), Ok(UpdateResult::HeadMismatch)) => {
                pending.signed_head = Some((signed_head, is_checked));
                self.put_back(log, pending);
                false
            }
            (Err(refusal), _) | (_, Err(refusal)) => {
                pending.signed_head = None;
                self.put_back(log, pending);
                store.rejections.count(refusal);
                false
            }
            (Ok(_), Ok(UpdateResult::Advanced | UpdateResult::AlreadyKnown)) => {
                self.keep_later_entries(store, now, log, pending);
                true
            }
        }
    }

    /// Drops the buffered entries that the log contains now.
    pub(crate) fn trim(&mut self, store: &LogStore, now: Instant, log: LogId) {
        if let Some(pending) = self.take(&log) {
            self.keep_later_entries(store, now, log, pending);
        }
    }

    fn keep_later_entries(
        &mut self,
        store: &LogStore,
        now: Instant,
        log: LogId,
        mut pending: PendingLog,
    ) {
        let (through, floor) = store.position(&log);
        let later = pending.entries.split_off(&(through + 1));
        let signed_head = pending
            .signed_head
            .filter(|(signed_head, _)| signed_head.head.is_after(through, floor));
        if later.is_empty() && signed_head.is_none() {
            return;
        }
        let mut rest = PendingLog::new(now, through);
        let mut encoded = EncodedEntries::with_room_for(later.len());
        for (seq, (hash, bytes)) in later {
            rest.have.insert(seq);
            encoded.bytes.extend_from_slice(&bytes);
            encoded.end_entry(seq, hash);
        }
        rest.keep(encoded);
        rest.signed_head = signed_head;
        self.put_back(log, rest);
    }

    /// Returns the missing log entries up to `up_to`, as at most `limit` ranges.
    pub(crate) fn missing(
        &self,
        store: &LogStore,
        log: &LogId,
        up_to: u64,
        limit: usize,
    ) -> Vec<(u64, u64)> {
        match self.logs.get(log) {
            Some(pending) => pending.have.missing(up_to, limit),
            None => SeqSet::up_to(store.position(log).0).missing(up_to, limit),
        }
    }

    /// Retries the logs whose signature could not be verified before the public key of their owner was known.
    fn retry_logs_of(&mut self, store: &mut LogStore, now: Instant, owner: NodeId) {
        let waiting = self.logs.iter();
        let unchecked = waiting.filter(|(log, pending)| {
            log.owner == owner
                && pending
                    .signed_head
                    .is_some_and(|(_, is_checked)| !is_checked)
        });
        let source = LogUpdateSource {
            from: owner,
            is_forwarded: true,
        };
        for log in unchecked.map(|(log, _)| *log).collect::<Vec<_>>() {
            self.apply(store, now, source, log);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Hlc;

    #[test]
    fn duplicate_entries_use_no_additional_memory() {
        let entry = |seq| LogEntry {
            seq,
            written: Hlc(1),
            table: "t",
            key: b"k",
            value: None,
        };
        let entries = HashedEntry::all(&[entry(2), entry(3)]);
        let mut pending = PendingLog::new(Instant::default(), 0);

        let taken = [&entries[..], &entries, &entries[1..]]
            .map(|entries| (pending.add(entries), pending.bytes));

        assert_eq!(taken, [(0, taken[0].1); 3]);
        assert_eq!(pending.entries().len(), 2);
    }
}
