//! A map whose clones share their values in pages until one of them changes a page: see [`super::slots`].

use std::{collections::BTreeMap, sync::Arc};

use super::slots::{SlotIndex, Slots};

/// A map sorted by key.
#[derive(Debug)]
pub(crate) struct CowMap<K, V> {
    index: Arc<BTreeMap<K, SlotIndex>>,
    values: Slots<V>,
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> Self {
        Self {
            index: Arc::default(),
            values: Slots::default(),
        }
    }
}

impl<K, V> Clone for CowMap<K, V> {
    fn clone(&self) -> Self {
        Self {
            index: Arc::clone(&self.index),
            values: self.values.clone(),
        }
    }
}

impl<K: Ord, V> CowMap<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.values.get(*self.index.get(key)?)
    }

    pub(crate) fn contains_key(&self, key: &K) -> bool {
        self.index.contains_key(key)
    }

    /// Releases unused memory, if no clone shares the index: a tree that was filled in order is half empty.
    pub(crate) fn pack(&mut self) {
        if let Some(index) = Arc::get_mut(&mut self.index) {
            *index = std::mem::take(index).into_iter().collect();
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.index.len()
    }

    /// Returns all keys and values, sorted by key.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let places = self.index.iter();
        places.filter_map(|(key, &place)| Some((key, self.values.get(place)?)))
    }
}

impl<K: Ord + Clone, V: Clone> CowMap<K, V> {
    /// Returns a mutable value. This copies a shared page, so use [`Self::get`] for reading.
    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.values.get_mut(*self.index.get(key)?)
    }

    /// Returns the mutable value of a key, after inserting the default if the key is new.
    pub(crate) fn or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        let place = match self.index.get(&key) {
            Some(&place) => place,
            None => {
                let place = self.values.put(V::default());
                Arc::make_mut(&mut self.index).insert(key, place);
                place
            }
        };
        &mut self.values[place]
    }

    pub(crate) fn remove(&mut self, key: &K) {
        if let Some(&place) = self.index.get(key) {
            Arc::make_mut(&mut self.index).remove(key);
            self.values.take(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn behaves_like_a_btree_map_and_clones_are_independent() {
        let (mut paged, mut tree) = (CowMap::default(), BTreeMap::new());
        for step in 0..1_000u64 {
            let key = step * 7 % 101;
            if step % 5 == 0 {
                paged.remove(&key);
                tree.remove(&key);
            } else {
                *paged.or_default(key) = step;
                tree.insert(key, step);
            }
        }

        let mut copy = paged.clone();
        copy.remove(&3);
        *copy.or_default(4) = 0;
        *copy.or_default(1_000) = 0;

        assert!(paged.iter().eq(tree.iter()));
        assert_eq!(paged.len(), tree.len());
        assert_eq!((copy.get(&3), copy.get(&4)), (None, Some(&0)));
        assert!(copy.contains_key(&1_000) && !paged.contains_key(&1_000));
    }

    #[test]
    fn slot_of_a_removed_value_is_reused() {
        let mut paged = CowMap::<u64, u64>::default();

        for key in 0..100 {
            paged.or_default(key);
            paged.remove(&key);
        }
        paged.or_default(100);

        assert_eq!(paged.index[&100], 0);
    }
}
