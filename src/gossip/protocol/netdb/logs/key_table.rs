//! The keys of one network with their values, found by key or by slot index.
//!
//! A log refers to its keys by slot index, so it can be read in order without a lookup for each key.

use std::{
    hash::{BuildHasher, DefaultHasher, Hasher},
    sync::Arc,
};

use hashbrown::HashTable;

use super::{
    key_versions::{KeyVersion, KeyVersions},
    sorted_keys::{KeyRecord, KeySlot, SortedKeys},
    tables::TableId,
};
use crate::model::Key;

/// The result of an insert.
#[derive(Debug)]
pub(crate) enum InsertResult {
    /// The key is new.
    New(KeySlot),
    /// The key exists; the version is returned to the caller.
    Existing(KeySlot, KeyVersion),
}

/// Secret seed of the hash function, so that a peer cannot choose keys that collide.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HashSeed(u64);

impl BuildHasher for HashSeed {
    type Hasher = DefaultHasher;

    fn build_hasher(&self) -> DefaultHasher {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.0);
        hasher
    }
}

/// The keys of one network.
///
/// **Invariant:** `index` contains each used slot once, with the hash of its key.
#[derive(Clone, Debug)]
pub(crate) struct KeyTable {
    pub(crate) seed: HashSeed,
    /// A hash table instead of a tree: most of the time to apply a log entry was spent loading keys for comparisons.
    /// The order is unspecified. Copies share the table until one of them changes it.
    index: Arc<HashTable<(u32, KeySlot)>>,
    /// Shared with the lists that are being read. A clone for each list would cost time for each page of keys.
    places: Arc<SortedKeys>,
}

impl KeyTable {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed: HashSeed(seed),
            index: Arc::default(),
            places: Arc::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.index.len()
    }

    /// Releases unused memory, if no copy shares the index.
    pub(crate) fn pack(&mut self) {
        if let Some(index) = Arc::get_mut(&mut self.index) {
            index.shrink_to_fit(|(hash, _)| widen_hash(*hash));
        }
    }

    /// Inserts a version if its key is new.
    pub(crate) fn place(&mut self, key: (TableId, &[u8]), version: KeyVersion) -> InsertResult {
        let hash = self.hash(key);
        if let Some(place) = self.find(hash, key) {
            return InsertResult::Existing(place, version);
        }
        let place = Arc::make_mut(&mut self.places).insert(KeyRecord {
            table: key.0,
            key: Key::new(key.1).expect("length was checked on receipt"),
            versions: KeyVersions::One(version),
        });
        let index = Arc::make_mut(&mut self.index);
        index.insert_unique(widen_hash(hash), (hash, place), |(hash, _)| {
            widen_hash(*hash)
        });
        InsertResult::New(place)
    }

    fn hash(&self, key: (TableId, &[u8])) -> u32 {
        self.seed.hash_one(key) as u32
    }

    fn find(&self, hash: u32, key: (TableId, &[u8])) -> Option<KeySlot> {
        let is_it = |stored: &KeyRecord| (stored.table, stored.key.as_bytes()) == key;
        let found = self.index.find(widen_hash(hash), |(other, place)| {
            *other == hash && is_it(self.at(*place))
        });
        found.map(|(_, place)| *place)
    }

    /// Returns the key in a slot that is in use.
    pub(crate) fn at(&self, place: KeySlot) -> &KeyRecord {
        self.places.at(place)
    }

    pub(crate) fn versions_mut(&mut self, place: KeySlot) -> &mut KeyVersions {
        Arc::make_mut(&mut self.places).versions_mut(place)
    }

    pub(crate) fn get(&self, key: (TableId, &[u8])) -> Option<&KeyRecord> {
        self.find(self.hash(key), key).map(|place| self.at(place))
    }

    pub(crate) fn sorted(&self) -> &Arc<SortedKeys> {
        &self.places
    }

    /// Removes a key. Its slot may be reused.
    pub(crate) fn remove(&mut self, place: KeySlot) {
        if let Some(stored) = Arc::make_mut(&mut self.places).remove(place) {
            let hash = self.hash((stored.table, stored.key.as_bytes()));
            let index = Arc::make_mut(&mut self.index);
            if let Ok(found) = index.find_entry(widen_hash(hash), |(_, other)| *other == place) {
                found.remove();
            }
        }
        if self.index.is_empty() {
            *self = Self::new(self.seed.0);
        }
    }
}

/// Copies the hash to the upper half, because the hash table uses the bits at both ends.
fn widen_hash(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Hlc;

    fn version(seq: u64) -> KeyVersion {
        KeyVersion {
            log: 0,
            seq,
            written: Hlc::default(),
            value: None,
            hash: [0; 16],
        }
    }

    fn first(table: &mut KeyTable, key: &[u8]) -> KeySlot {
        match table.place((0, key), version(1)) {
            InsertResult::New(place) => place,
            InsertResult::Existing(..) => panic!("{key:?} exists already"),
        }
    }

    #[test]
    fn slot_is_reused_after_its_key_is_removed() {
        let mut table = KeyTable::new(1);
        let (b, a) = (first(&mut table, b"b"), first(&mut table, b"a"));

        let again = table.place((0, b"b"), version(2));
        table.remove(b);
        let c = first(&mut table, b"c");

        assert!(
            matches!(again, InsertResult::Existing(place, returned) if place == b && returned.seq == 2)
        );
        assert_eq!(c, b);
        assert!(table.get((0, b"b")).is_none());
        assert!(table.get((1, b"a")).is_none());
        assert_eq!(table.at(a).key.as_bytes(), b"a");
        let keys: Vec<_> = table
            .sorted()
            .starting_at(0, b"")
            .map(|stored| stored.key.as_bytes().to_vec())
            .collect();
        assert_eq!(keys, [b"a", b"c"]);
    }

    #[test]
    fn lists_share_the_keys_until_the_next_change() {
        let mut table = KeyTable::new(1);
        first(&mut table, b"a");
        let lists = [table.sorted().clone(), table.sorted().clone()];

        first(&mut table, b"b");

        assert!(Arc::ptr_eq(&lists[0], &lists[1]));
        let counts = [&lists[0], table.sorted()].map(|keys| keys.starting_at(0, b"").count());
        assert_eq!(counts, [1, 2]);
    }

    #[test]
    fn empty_table_releases_its_slots() {
        let mut table = KeyTable::new(1);
        let place = first(&mut table, b"a");

        table.remove(place);

        assert_eq!(table.len(), 0);
        assert_eq!(first(&mut table, b"b"), 0);
    }
}
