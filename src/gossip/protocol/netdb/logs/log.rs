//! One log as stored on this node.
//!
//! **Invariants**: the log equals a signed state of its owner. For every `s ≤ through` one of these is true: log
//! entry `s` exists, a later log entry of the same key exists, or `s` was a delete and `s ≤ floor`. No log entry is
//! above `through`, and neither is the floor.

use std::collections::BTreeSet;

use super::{
    LogId,
    hash_tree::{TreePosition, name_hash},
    merkle::PageHashes,
    signing::{SignedHead, StoredHead},
    small_map::SmallMap,
    sorted_keys::KeySlot,
};
use crate::model::mix;

/// One log as stored on this node.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    pub(crate) id: LogId,
    pub(crate) place: TreePosition,
    /// The number of the newest log entry.
    pub(crate) through: u64,
    pub(crate) floor: u64,
    pub(crate) shown: bool,
    /// The newest log entry of each key, including tombstones, with the slot of its key.
    pub(crate) entries: SmallMap<u64, KeySlot>,
    /// The tombstones among them.
    pub(crate) tombstones: BTreeSet<u64>,
    pub(crate) pages: PageHashes,
    /// The last signed head that this node has verified or signed.
    pub(crate) signed_head: Option<StoredHead>,
    /// The hash that is included in the sums of the hash tree, and whether it must be recomputed.
    pub(crate) summed: u64,
    pub(crate) is_touched: bool,
}

impl Log {
    pub(crate) fn new(id: LogId, shown: bool) -> Self {
        Self {
            id,
            place: TreePosition::of(&id),
            through: 0,
            floor: 0,
            shown,
            entries: SmallMap::default(),
            tombstones: BTreeSet::new(),
            pages: PageHashes::default(),
            signed_head: None,
            summed: 0,
            is_touched: false,
        }
    }

    /// Returns the contribution of the log to the sums of the hash tree: equal for equal states, 0 while the log is
    /// hidden or empty.
    pub(crate) fn hash(&self) -> u64 {
        if !self.shown || self.through == 0 {
            return 0;
        }
        // Includes the floor: a replica that missed its increase would otherwise keep the tombstones until the next
        // write.
        mix(mix(name_hash(&self.id) ^ self.through) ^ self.floor.rotate_left(32))
    }

    /// Returns the signed head if it matches the current state.
    pub(crate) fn current_signed_head(&self) -> Option<SignedHead> {
        let signed_head = self.signed_head.as_ref()?.get();
        let is_current =
            (signed_head.head.through, signed_head.head.floor) == (self.through, self.floor);
        is_current.then_some(signed_head)
    }

    /// Returns the lowest tombstone.
    pub(crate) fn first_tombstone(&self) -> Option<u64> {
        self.tombstones.first().copied()
    }

    /// Returns the log entries up to `seq` that exist, as ranges of consecutive numbers.
    pub(crate) fn existing_up_to(&self, seq: u64) -> Vec<(u64, u64)> {
        let mut kept: Vec<(u64, u64)> = Vec::new();
        for (&stored, _) in self.entries.range(..=seq) {
            match kept.last_mut() {
                Some(last) if last.1 + 1 == stored => last.1 = stored,
                Some(_) | None => kept.push((stored, stored)),
            }
        }
        kept
    }
}
