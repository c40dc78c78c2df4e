//! The keys of one network in their order, for lists.
//!
//! The order is a list of slots, divided into runs. An insert moves a part of one run, and clones share the unchanged runs.

use std::sync::Arc;

use super::{
    key_versions::KeyVersions,
    slots::{SlotIndex, Slots},
    tables::TableId,
};
use crate::model::Key;

/// A run of this length is split.
const RUN_MAX: usize = 512;

/// The slot index of a key.
pub(crate) type KeySlot = SlotIndex;

/// A key of a table, and its versions by owner.
#[derive(Clone, Debug)]
pub(crate) struct KeyRecord {
    pub(crate) table: TableId,
    pub(crate) key: Key,
    pub(crate) versions: KeyVersions,
}

/// **Invariant:** `runs` has each used slot once, ordered by table and key. No run is empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct SortedKeys {
    records: Slots<KeyRecord>,
    runs: Vec<Arc<Vec<KeySlot>>>,
}

impl SortedKeys {
    pub(crate) fn at(&self, slot: KeySlot) -> &KeyRecord {
        &self.records[slot]
    }

    pub(crate) fn versions_mut(&mut self, slot: KeySlot) -> &mut KeyVersions {
        &mut self.records[slot].versions
    }

    /// Inserts a key that is new.
    pub(crate) fn insert(&mut self, record: KeyRecord) -> KeySlot {
        let (number, offset) = self.position(record.table, record.key.as_bytes());
        let slot = self.records.put(record);
        if self.runs.is_empty() {
            self.runs.push(Arc::default());
        }
        let run = Arc::make_mut(&mut self.runs[number]);
        run.insert(offset, slot);
        if run.len() == RUN_MAX {
            let second = run.split_off(RUN_MAX / 2);
            self.runs.insert(number + 1, Arc::new(second));
        }
        slot
    }

    pub(crate) fn remove(&mut self, slot: KeySlot) -> Option<KeyRecord> {
        let record = self.records.get(slot)?;
        let (number, offset) = self.position(record.table, record.key.as_bytes());
        let run = Arc::make_mut(&mut self.runs[number]);
        run.remove(offset);
        if run.is_empty() {
            self.runs.remove(number);
        } else if run.len() * 4 < run.capacity() {
            run.shrink_to_fit();
        }
        self.records.take(slot)
    }

    /// Returns the keys of a table in their order, without those before `first`.
    pub(crate) fn starting_at<'a>(
        &'a self,
        table: TableId,
        first: &[u8],
    ) -> impl Iterator<Item = &'a KeyRecord> + use<'a> {
        let (number, offset) = self.position(table, first);
        let slots = self.runs[number..].iter().flat_map(|run| run.iter());
        let records = slots.skip(offset).map(|slot| self.at(*slot));
        records.take_while(move |record| record.table == table)
    }

    /// Returns the run and the offset at which a key is, or would be inserted.
    fn position(&self, table: TableId, key: &[u8]) -> (usize, usize) {
        let is_before = |slot: &KeySlot| {
            let record = self.at(*slot);
            (record.table, record.key.as_bytes()) < (table, key)
        };
        let Some((_, but_last)) = self.runs.split_last() else {
            return (0, 0);
        };
        let number = but_last.partition_point(|run| run.last().is_some_and(is_before));
        (number, self.runs[number].partition_point(is_before))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn order_is_that_of_a_tree_and_clones_keep_their_content() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut keys = SortedKeys::default();
        let mut model = BTreeMap::new();
        let mut copies = Vec::new();

        // The set grows, and then shrinks until it is nearly empty.
        for step in 0..40_000 {
            let table: TableId = rng.random_range(0..2);
            let key = Key::new(rng.random_range(0..1_500).to_string()).unwrap();
            if step % 500 == 0 {
                copies.push((keys.clone(), model.clone(), table, key.clone()));
            }
            if let Some(slot) = model.remove(&(table, key.clone())) {
                assert_eq!(keys.remove(slot).unwrap().key, key);
            } else if step < 15_000 {
                let versions = KeyVersions::Many(Vec::new());
                model.insert(
                    (table, key.clone()),
                    keys.insert(KeyRecord {
                        table,
                        key,
                        versions,
                    }),
                );
            }
        }

        for (keys, model, table, first) in copies {
            let listed = keys
                .starting_at(table, first.as_bytes())
                .map(|record| &record.key);
            let expected = model
                .keys()
                .filter(|(of, key)| *of == table && *key >= first);
            assert!(listed.eq(expected.map(|(_, key)| key)));
        }
    }
}
