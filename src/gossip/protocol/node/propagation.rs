//! Histogram of the time from the write of an entry on another node until it is visible on this one.
//!
//! The time is the difference between this node's wall clock and the timestamp of the entry, so it costs no bytes on the wire.
//! It has a resolution of a millisecond, and includes the difference between the two clocks.

use crate::{
    model::{NodeId, UnixMillis},
    netdb::EntryChange,
};

/// Upper bounds of the buckets, in milliseconds.
const BOUNDS_MS: [u64; 13] = [
    1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000,
];

/// The propagation delays since the start of the node.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct PropagationDelays {
    /// The last bucket has no upper bound.
    counts: [u64; BOUNDS_MS.len() + 1],
    sum_ms: u64,
    /// Entries that were written earlier are not counted.
    counted_from: UnixMillis,
    /// The time of the majority minus this node's wall clock, if that is wrong. Timestamps have the same correction.
    correction_ms: i64,
}

impl PropagationDelays {
    /// Returns each upper bound in milliseconds, with the number of delays up to it.
    pub fn buckets(&self) -> impl Iterator<Item = (u64, u64)> {
        let counts = self.counts.iter().scan(0, |sum, count| {
            *sum += count;
            Some(*sum)
        });
        BOUNDS_MS.into_iter().zip(counts)
    }

    /// Returns the number of delays.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Returns their sum in milliseconds.
    pub fn sum_ms(&self) -> u64 {
        self.sum_ms
    }

    /// Ignores the entries that exist now. They become visible with their old timestamps when this node attaches to a network or
    /// a member comes up, and their age is no delay.
    pub(super) fn ignore_existing(&mut self, wall: UnixMillis) {
        self.counted_from = UnixMillis(wall.0.saturating_add_signed(self.correction_ms));
    }

    pub(super) fn set_correction(&mut self, correction_ms: i64) {
        let step = correction_ms.saturating_sub(self.correction_ms);
        self.counted_from.0 = self.counted_from.0.saturating_add_signed(step);
        self.correction_ms = correction_ms;
    }

    /// Counts a new value of another node. A removal has no timestamp of its own, and Raft delivers the cluster log.
    pub(super) fn record(&mut self, wall: UnixMillis, change: &EntryChange) {
        let written = change.written.wall().0;
        let is_counted = !change.ours && change.owner.0 != NodeId::CLUSTER.0;
        if !is_counted || written < self.counted_from.0 || change.value.is_none() {
            return;
        }
        let now = wall.0.saturating_add_signed(self.correction_ms);
        let delay = now.saturating_sub(written);
        let mut bucket = 0;
        while bucket < BOUNDS_MS.len() && delay > BOUNDS_MS[bucket] {
            bucket += 1;
        }
        self.counts[bucket] += 1;
        self.sum_ms = self.sum_ms.saturating_add(delay);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{Hlc, Key, NetworkId, TableName, Value},
        netdb::EntryChangeKind,
    };

    #[test]
    fn delays_are_counted_in_cumulative_buckets() {
        let mut delays = PropagationDelays::default();

        for written in [100_005, 99_998, 99_997, 0] {
            delays.record(UnixMillis(100_000), &change(written));
        }

        let buckets: Vec<_> = delays.buckets().collect();
        assert_eq!(buckets[..3], [(1, 1), (2, 2), (5, 3)]);
        assert_eq!(buckets.last(), Some(&(10_000, 3)));
        assert_eq!((delays.count(), delays.sum_ms()), (4, 100_005));
    }

    #[test]
    fn existing_own_and_removed_entries_are_not_counted() {
        let mut delays = PropagationDelays::default();
        delays.ignore_existing(UnixMillis(1_000));
        let (mut own, mut removed) = (change(1_001), change(1_001));
        (own.ours, removed.value) = (true, None);

        for change in [change(999), own, removed] {
            delays.record(UnixMillis(1_002), &change);
        }

        assert_eq!(delays.count(), 0);
    }

    #[test]
    fn wrong_clock_of_this_node_is_corrected() {
        let mut delays = PropagationDelays::default();
        delays.ignore_existing(UnixMillis(3_601_000));
        delays.set_correction(-3_600_000);

        delays.record(UnixMillis(3_602_003), &change(2_000));

        assert_eq!((delays.count(), delays.sum_ms()), (1, 3));
    }

    fn change(written: u64) -> EntryChange {
        EntryChange {
            kind: EntryChangeKind::Created,
            network: NetworkId(1),
            table: TableName::new("t").unwrap(),
            key: Key::new(*b"k").unwrap(),
            value: Some(Value::new([]).unwrap()),
            previous: None,
            owner: NodeId(1),
            written: Hlc::default().tick(UnixMillis(written)),
            ours: false,
        }
    }
}
