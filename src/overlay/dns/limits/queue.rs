//! A queue for each owner, served in turn.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    ops::Bound::{Excluded, Unbounded},
};

/// The key of a queue. The owners of one group are adjacent in their order.
pub(crate) trait QueueOwner: Ord + Copy {
    /// Returns whether two owners count as one against those of other groups.
    fn has_group_of(self, other: Self) -> bool {
        self == other
    }
}

impl QueueOwner for IpAddr {}

/// A group, and an owner in it.
impl<G: Ord + Copy, K: Ord + Copy> QueueOwner for (G, K) {
    fn has_group_of(self, other: Self) -> bool {
        self.0 == other.0
    }
}

/// Items by owner, oldest first. The caller limits [`Self::len`] by evicting from the [largest](Self::largest) owner.
#[derive(Debug)]
pub(crate) struct FairQueue<K, V> {
    /// No queue is empty.
    queues: BTreeMap<K, VecDeque<V>>,
    len: usize,
    last_served: Option<K>,
}

impl<K: QueueOwner, V> FairQueue<K, V> {
    pub(crate) fn new() -> Self {
        Self {
            queues: BTreeMap::new(),
            len: 0,
            last_served: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn push(&mut self, owner: K, item: V) {
        self.queues.entry(owner).or_default().push_back(item);
        self.len += 1;
    }

    /// Returns the owner with the most items in the group with the most items. In a tie, `preferred` and its group are chosen.
    pub(crate) fn largest(&self, preferred: K) -> K {
        let queues = self.queues.iter();
        let lengths: Vec<_> = queues.map(|(owner, queue)| (*owner, queue.len())).collect();
        let groups = lengths.chunk_by(|(one, _), (next, _)| one.has_group_of(*next));
        let group = groups.max_by_key(|group| {
            let total: usize = group.iter().map(|(_, len)| len).sum();
            (
                total,
                group.iter().any(|(owner, _)| owner.has_group_of(preferred)),
            )
        });
        let owners = group.unwrap_or_default().iter();
        let largest = owners.max_by_key(|(owner, len)| (*len, *owner == preferred));
        largest.map_or(preferred, |(owner, _)| *owner)
    }

    pub(super) fn oldest(&self, owner: K) -> Option<&V> {
        self.queues.get(&owner)?.front()
    }

    pub(crate) fn pop_oldest(&mut self, owner: K) -> Option<V> {
        self.remove(owner, |_| true)
    }

    /// Removes the oldest item of the next owner in round-robin order.
    pub(crate) fn pop_next(&mut self) -> Option<V> {
        let after = self.last_served.map_or(Unbounded, Excluded);
        let mut owners = self.queues.range((after, Unbounded)).chain(&self.queues);
        let owner = *owners.next()?.0;
        self.last_served = Some(owner);
        self.pop_oldest(owner)
    }

    /// Removes the oldest matching item of an owner.
    pub(super) fn remove(&mut self, owner: K, matches: impl Fn(&V) -> bool) -> Option<V> {
        let queue = self.queues.get_mut(&owner)?;
        let item = queue.remove(queue.iter().position(matches)?)?;
        if queue.is_empty() {
            self.queues.remove(&owner);
        }
        self.len -= 1;
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl QueueOwner for char {}

    #[test]
    fn many_small_owners_of_one_group_are_larger_than_another_owner() {
        let mut queue = FairQueue::new();
        for owner in [
            ('a', 1),
            ('a', 2),
            ('a', 2),
            ('a', 3),
            ('b', 1),
            ('b', 1),
            ('b', 1),
        ] {
            queue.push(owner, ());
        }

        assert_eq!(queue.largest(('b', 1)), ('a', 2));
    }

    #[test]
    fn owners_are_served_in_turn() {
        let mut queue = FairQueue::new();
        for (owner, item) in [('a', 1), ('a', 2), ('a', 3), ('b', 4), ('c', 5), ('c', 6)] {
            queue.push(owner, item);
        }

        let largest = queue.largest('b');
        let served: Vec<_> = std::iter::from_fn(|| queue.pop_next()).collect();

        assert_eq!(largest, 'a');
        assert_eq!(served, [1, 4, 5, 2, 6, 3]);
        assert_eq!(queue.len(), 0);
    }
}
