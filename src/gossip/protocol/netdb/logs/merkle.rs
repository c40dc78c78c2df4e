//! The root hash of a log: a Merkle tree over the log entry numbers (Merkle, 1987). A page has 64 branches. A change
//! rehashes only its page and the pages above.

use std::collections::BTreeSet;

use hashbrown::HashSet;

use super::{
    super::message::ranges_contain,
    LogId,
    log::Log,
    replica::Replica,
    signing::{HashedEntry, LogHead, SignedHead, StoredHead},
    small_map::SmallMap,
};
use crate::wire::signature::{Hash, hash};

/// The number of branches of a page, as a power of two.
const PAGE_BITS: u32 = 6;
/// The first byte of the input for the hash of a page. No encoded log entry starts with it.
const PAGE: u8 = u8::MAX;

/// The hashes of all pages of a log that are not empty.
#[derive(Clone, Default, Debug)]
pub(crate) struct PageHashes {
    /// The hashes by level and position (see [`page_at`]). The last one is the root.
    hashes: SmallMap<u64, Hash>,
    /// Positions of the pages in the lowest level that have changed since the last computation.
    stale: BTreeSet<u64>,
}

impl PageHashes {
    /// Marks the page of a log entry as changed.
    pub(crate) fn touch(&mut self, seq: u64) {
        self.stale.insert(seq >> PAGE_BITS);
    }

    /// Stores recomputed hashes.
    fn store(&mut self, pages: HashChanges) {
        self.stale.clear();
        for (page, hash) in pages {
            match hash {
                Some(hash) => self.hashes.insert(page, hash),
                None => self.hashes.remove(&page),
            };
        }
    }
}

/// Returns the key of a page. Pages in level 0 contain log entries; pages in higher levels contain the pages of the
/// level below.
fn page_at(level: u8, place: u64) -> u64 {
    u64::from(level) << 56 | place
}

/// An update of a log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogUpdate<'a> {
    /// Sorted by number, and newer than the existing ones.
    pub(crate) entries: &'a [HashedEntry<'a>],
    pub(crate) through: u64,
    pub(crate) floor: u64,
    /// The existing log entries up to the floor that remain; `None` for all.
    pub(crate) kept: Option<&'a [(u64, u64)]>,
}

/// The head that a log would have after an update.
#[derive(Debug)]
pub(crate) struct NextHead {
    pub(crate) head: LogHead,
    /// The changed pages.
    pages: HashChanges,
}

/// New hashes of log entries or pages, `None` for deleted ones; sorted by number.
type HashChanges = Vec<(u64, Option<Hash>)>;

impl Replica {
    /// Returns the current head of a log.
    pub(crate) fn current_head(&mut self, id: &LogId) -> Option<LogHead> {
        let log = self.log(id)?;
        let next = LogUpdate {
            entries: &[],
            through: log.through,
            floor: log.floor,
            kept: None,
        };
        let NextHead { head, pages } = self.compute_head(id, &next);
        self.with_log(id, |log| log.pages.store(pages));
        Some(head)
    }

    /// Computes the head that a log will have after an update.
    pub(crate) fn compute_head(&self, id: &LogId, next: &LogUpdate<'_>) -> NextHead {
        let changes = self.changes(id, next);
        let gone = changes.iter().filter(|(_, hash)| hash.is_none()).count();
        let before = self.log(id).map_or(0, |log| log.entries.len());
        let (root, pages) = self.hash_pages(id, &changes);
        NextHead {
            head: LogHead {
                through: next.through,
                floor: next.floor,
                entries: (before + changes.len() - 2 * gone) as u64,
                root: root.unwrap_or_default(),
            },
            pages,
        }
    }

    /// Stores the computed page hashes and the signed head after the update was applied.
    pub(crate) fn store_head(&mut self, id: &LogId, next_head: NextHead, signed_head: SignedHead) {
        self.with_log(id, |log| log.pages.store(next_head.pages));
        self.set_signed_head(id, signed_head);
    }

    pub(crate) fn set_signed_head(&mut self, id: &LogId, signed_head: SignedHead) {
        self.with_log(id, |log| {
            log.signed_head = Some(StoredHead::new(signed_head));
        });
    }

    /// Returns the log entries that an update adds and removes.
    fn changes(&self, id: &LogId, next: &LogUpdate<'_>) -> HashChanges {
        let stored = self.log(id);
        let is_empty = stored.is_none_or(|log| log.entries.is_empty());
        let mut keys = HashSet::with_capacity_and_hasher(next.entries.len(), self.seed());
        let mut changes = HashChanges::with_capacity(next.entries.len());
        for HashedEntry { entry, hash } in next.entries.iter().rev() {
            if !keys.insert((entry.table, entry.key)) {
                // Superseded by a newer log entry of the same key in this update.
                continue;
            }
            if !is_empty && let Some(former) = self.entry_number(id, entry.table, entry.key) {
                changes.push((former, None));
            }
            if entry.value.is_some() || entry.seq > next.floor {
                changes.push((entry.seq, Some(*hash)));
            }
        }
        if let Some(log) = stored {
            let forgotten = log.tombstones.range(..=next.floor);
            changes.extend(forgotten.map(|seq| (*seq, None)));
            let lost = next.kept.into_iter();
            let lost = lost.flat_map(|kept| log.entries_to_delete(next.floor, kept));
            changes.extend(lost.map(|seq| (seq, None)));
        }
        changes.sort_unstable_by_key(|(seq, _)| *seq);
        changes.dedup_by_key(|(seq, _)| *seq);
        changes
    }

    /// Computes the hashes of the changed pages, level by level up to the root. Returns the root hash and the changed
    /// pages.
    fn hash_pages(&self, id: &LogId, changes: &HashChanges) -> (Option<Hash>, HashChanges) {
        let none = PageHashes::default();
        let log = self.log(id);
        let stored = log.map_or(&none, |log| &log.pages);
        let mut touched: BTreeSet<u64> = stored.stale.clone();
        touched.extend(changes.iter().map(|(seq, _)| seq >> PAGE_BITS));
        let mut level: HashChanges = Vec::with_capacity(touched.len());
        for place in touched {
            let first = place << PAGE_BITS;
            let from = changes.partition_point(|(seq, _)| *seq < first);
            let len = changes[from..].partition_point(|(seq, _)| seq >> PAGE_BITS == place);
            let entries = log.into_iter();
            let entries =
                entries.flat_map(|log| log.entries.range(first..first + (1 << PAGE_BITS)));
            let entries = entries.filter_map(|(seq, at)| Some((*seq, self.hash_at(id, *at)?)));
            level.push((place, hash_of(entries, &changes[from..from + len])));
        }
        let mut pages = HashChanges::new();
        for depth in 0u8.. {
            let places = |range| {
                let stored = stored.hashes.range(range);
                stored.map(|(page, hash)| (page & (page_at(1, 0) - 1), *hash))
            };
            let is_highest = stored
                .hashes
                .range(page_at(depth + 1, 0)..)
                .next()
                .is_none();
            if is_highest {
                // The former root may now have siblings.
                let before = places(page_at(depth, 0)..page_at(depth + 1, 0)).next();
                let before = before.filter(|(place, _)| !contains_number(&level, *place));
                level.extend(before.map(|(place, hash)| (place, Some(hash))));
                level.sort_unstable_by_key(|(place, _)| *place);
            }
            pages.extend(
                level
                    .iter()
                    .map(|(place, hash)| (page_at(depth, *place), *hash)),
            );
            let mut left = level.iter().filter_map(|(_, hash)| *hash);
            let whole = left.next();
            if is_highest && left.next().is_none() {
                return (whole, pages);
            }
            let above = level.chunk_by(|a, b| a.0 >> PAGE_BITS == b.0 >> PAGE_BITS);
            let above = above.map(|changed| {
                let place = changed[0].0 >> PAGE_BITS;
                let first = place << PAGE_BITS;
                let range = page_at(depth, first)..page_at(depth, first + (1 << PAGE_BITS));
                (place, hash_of(places(range), changed))
            });
            level = above.collect();
        }
        unreachable!("the levels cover more bits than a log entry number has")
    }
}

/// Returns whether the changes contain that number.
fn contains_number(changes: &[(u64, Option<Hash>)], number: u64) -> bool {
    let found = changes.binary_search_by_key(&number, |(changed, _)| *changed);
    found.is_ok()
}

/// Returns the hash of a page: the hash of its children, the child itself if there is only one, `None` if there is
/// none. Both inputs are sorted.
fn hash_of(
    stored: impl Iterator<Item = (u64, Hash)>,
    changed: &[(u64, Option<Hash>)],
) -> Option<Hash> {
    let mut bytes = Vec::with_capacity(1 + (size_of::<Hash>() << PAGE_BITS));
    bytes.push(PAGE);
    let mut add = |hash: Option<Hash>| {
        if let Some(hash) = hash {
            bytes.extend_from_slice(&hash);
        }
    };
    let mut changed = changed.iter().copied().peekable();
    // A `for` loop over this chain is slower: a put with its pushes took 15.3 µs instead of 12.6 µs.
    stored.for_each(|(at, hash)| {
        while let Some((_, new)) = changed.next_if(|(other, _)| *other < at) {
            add(new);
        }
        let now = changed.next_if(|(other, _)| *other == at);
        add(now.map_or(Some(hash), |(_, new)| new));
    });
    changed.for_each(|(_, new)| add(new));
    match bytes[1..].as_chunks() {
        ([], _) => None,
        ([one], _) => Some(*one),
        _ => Some(hash(&bytes)),
    }
}

impl Log {
    /// Returns the log entries up to a floor that are not listed in `kept`.
    pub(crate) fn entries_to_delete<'a>(
        &'a self,
        floor: u64,
        kept: &'a [(u64, u64)],
    ) -> impl Iterator<Item = u64> + 'a {
        let stored = self.entries.range(..=floor).map(|(seq, _)| *seq);
        stored.filter(move |seq| !ranges_contain(kept, *seq))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        model::{Generation, Hlc, Mutated, NetworkId, NodeId},
        netdb::message::LogEntry,
    };

    const LOG: LogId = LogId {
        network: NetworkId(1),
        owner: NodeId(1),
        generation: Generation(1),
        epoch: 1,
    };

    fn proceed(replica: &mut Replica, next: &LogUpdate<'_>) {
        let at = replica.open_log(LOG, true).unwrap();
        for hashed in next.entries {
            replica.apply(at, hashed);
        }
        replica.finish_update(at, next);
    }

    proptest! {
        #[test]
        fn computed_head_equals_head_after_update(
            writes in prop::collection::vec((0u8..90, prop::bool::weighted(0.7)), 1..200),
            // With a large distance, the log entries are on pages of many levels.
            apart in prop::sample::select(vec![1u64, 50, 5_000, 1 << 36]),
            steps in prop::collection::vec((0.0..1.0, 0.0..1.0, prop::bool::ANY), 1..6),
        ) {
            let keys: Vec<[u8; 1]> = writes.iter().map(|(key, _)| [*key]).collect();
            let entries = writes.iter().zip(&keys).zip(1u64..).map(|(((_, is_put), key), count)| {
                let (seq, value) = (count * apart, is_put.then_some(&b"v"[..]));
                HashedEntry::new(LogEntry { seq, written: Hlc(seq), table: "t", key, value }, &mut Vec::new())
            });
            let entries: Vec<HashedEntry<'_>> = entries.collect();
            let new = || Replica::new(LOG.network, Mutated::default(), 1);
            let stored = |replica: &Replica| replica.log(&LOG).unwrap().entries.keys().copied().collect::<Vec<_>>();
            let part = |part: f64, of: usize| (part * of as f64) as usize;
            let (mut log, mut applied, mut floor) = (new(), 0, 0);

            for (more, forgets, is_noted) in steps {
                let to = applied + part(more, entries.len() - applied);
                let through = to as u64 * apart;
                floor = floor.max(part(forgets, to) as u64 * apart);
                let next = |entries| LogUpdate { entries, through, floor, kept: None };
                let next_head = log.compute_head(&LOG, &next(&entries[applied..to]));
                proceed(&mut log, &next(&entries[applied..to]));
                if is_noted {
                    log.with_log(&LOG, |log| log.pages.store(next_head.pages));
                }
                applied = to;
                // An empty replica receives only the log entries that still exist.
                let existing = stored(&log);
                let existing = entries.iter().filter(|hashed| existing.contains(&hashed.entry.seq));
                let existing: Vec<HashedEntry<'_>> = existing.copied().collect();
                let mut at_once = new();
                proceed(&mut at_once, &next(&existing));

                prop_assert_eq!(Some(next_head.head), log.current_head(&LOG));
                prop_assert_eq!(Some(next_head.head), at_once.current_head(&LOG));
                prop_assert_eq!(stored(&at_once), stored(&log));
            }
        }
    }
}
