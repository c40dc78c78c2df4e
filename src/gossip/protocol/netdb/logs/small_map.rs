//! A map for few entries: a sorted list that uses no more memory than its entries need.
//!
//! A node has one or more of these maps for every other node, so empty trees would use most of its memory.

use std::{borrow::Borrow, collections::BTreeMap, ops::RangeBounds};

/// Limit of entries in the list. With more, the map becomes a tree until it is empty again.
const LIST_MAX: usize = 8;

/// A map sorted by key.
#[derive(Clone, Debug)]
pub(crate) enum SmallMap<K, V> {
    /// At most [`LIST_MAX`] entries, sorted by key.
    Few(Vec<(K, V)>),
    #[expect(
        clippy::box_collection,
        reason = "an unboxed tree would make the enum a third larger"
    )]
    Many(Box<BTreeMap<K, V>>),
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self::Few(Vec::new())
    }
}

impl<K: Ord, V> SmallMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Few(few) => few.len(),
            Self::Many(many) => many.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        match self {
            Self::Few(few) => few
                .iter()
                .find(|(stored, _)| stored == key)
                .map(|(_, value)| value),
            Self::Many(many) => many.get(key),
        }
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Inserts a value. Returns the former one.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self {
            Self::Few(few) => match few.binary_search_by(|(stored, _)| stored.cmp(&key)) {
                Ok(at) => Some(std::mem::replace(&mut few[at].1, value)),
                Err(at) if few.len() < LIST_MAX => {
                    few.reserve_exact(1);
                    few.insert(at, (key, value));
                    None
                }
                Err(_) => {
                    let mut many: BTreeMap<K, V> = std::mem::take(few).into_iter().collect();
                    many.insert(key, value);
                    *self = Self::Many(Box::new(many));
                    None
                }
            },
            Self::Many(many) => many.insert(key, value),
        }
    }

    /// Removes a value.
    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        match self {
            Self::Few(few) => {
                let at = few.iter().position(|(stored, _)| stored == key)?;
                Some(few.remove(at).1)
            }
            Self::Many(many) => {
                let removed = many.remove(key);
                if many.is_empty() {
                    *self = Self::default();
                }
                removed
            }
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Keeps only the entries for which `keep` returns true.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        match self {
            Self::Few(few) => few.retain_mut(|(key, value)| keep(key, value)),
            Self::Many(many) => many.retain(keep),
        }
    }

    /// Returns all entries, sorted by key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.range(..)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        let (few, many) = match self {
            Self::Few(few) => (Some(few), None),
            Self::Many(many) => (None, Some(many)),
        };
        let few = few.into_iter().flatten();
        few.map(|(key, value)| (&*key, value))
            .chain(many.into_iter().flat_map(|many| many.iter_mut()))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Returns the entries whose keys are within a range, sorted by key.
    pub(crate) fn range(
        &self,
        range: impl RangeBounds<K> + Clone,
    ) -> impl Iterator<Item = (&K, &V)> {
        let (few, many) = match self {
            Self::Few(few) => (Some(few), None),
            Self::Many(many) => (None, Some(many)),
        };
        let within = range.clone();
        let few = few.into_iter().flatten();
        few.filter(move |(key, _)| within.contains(key.borrow()))
            .map(|(key, value)| (key, value))
            .chain(
                many.into_iter()
                    .flat_map(move |many| many.range(range.clone())),
            )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn behaves_like_a_btree_map() {
        let (mut small, mut tree) = (SmallMap::default(), BTreeMap::new());
        let mut state = 7u64;
        for step in 0..4_000u64 {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            // The map grows into a tree and shrinks again.
            let keys = if step % 400 < 200 { 24 } else { 4 };
            let key = (state >> 33) % keys;
            match (state >> 60) % 4 {
                0 | 1 => assert_eq!(small.insert(key, step), tree.insert(key, step)),
                2 => assert_eq!(small.remove(&key), tree.remove(&key)),
                _ => {
                    small.retain(|stored, _| stored % 5 != key % 5);
                    tree.retain(|stored, _| stored % 5 != key % 5);
                }
            }

            assert_eq!(small.len(), tree.len());
            assert_eq!(small.get(&key), tree.get(&key));
            assert!(small.iter().eq(tree.iter()));
            assert!(small.iter_mut().eq(tree.iter_mut()));
            assert!(small.range(3..=key.max(3)).eq(tree.range(3..=key.max(3))));
        }
    }

    #[test]
    fn single_entry_allocates_no_spare_capacity() {
        let mut small = SmallMap::default();

        small.insert(1u64, 2u32);

        assert!(matches!(&small, SmallMap::Few(few) if few.capacity() == 1));
        assert_eq!(size_of_val(&small), size_of::<Vec<u8>>());
    }
}
