//! The set of received log entry numbers: a prefix and a few ranges above it.

/// Limit of ranges above the prefix for one log. A log entry that would need one more is rejected and arrives later
/// by anti-entropy.
pub(crate) const RANGES_MAX: usize = 256;
/// A set of sequence numbers: `1..=prefix`, and ranges above it.
///
/// **Invariant:** ranges are inclusive and ascending, and touch neither each other nor the prefix.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct SeqSet {
    prefix: u64,
    ranges: Vec<(u64, u64)>,
}

/// Sorts ranges and merges those that touch or overlap.
pub(crate) fn join(ranges: &mut Vec<(u64, u64)>) {
    ranges.sort_unstable();
    ranges.dedup_by(|next, last| {
        let joins = next.0 <= last.1.saturating_add(1);
        if joins {
            last.1 = last.1.max(next.1);
        }
        joins
    });
}

impl SeqSet {
    /// Returns the set `1..=prefix`.
    pub(crate) fn up_to(prefix: u64) -> Self {
        Self {
            prefix,
            ranges: Vec::new(),
        }
    }

    /// Returns whether `seq` is in the set.
    pub(crate) fn contains(&self, seq: u64) -> bool {
        if seq <= self.prefix {
            return seq > 0;
        }
        let after = self.ranges.partition_point(|range| range.0 <= seq);
        after > 0 && seq <= self.ranges[after - 1].1
    }

    /// Returns whether `seq` can be added within `ranges_max` ranges.
    pub(crate) fn has_room_for(&self, seq: u64, ranges_max: usize) -> bool {
        self.ranges.len() < ranges_max || seq == self.prefix + 1
    }

    /// Adds `first..=last`.
    pub(crate) fn insert_range(&mut self, first: u64, last: u64) {
        if first > last {
            return;
        }
        if first <= self.prefix.saturating_add(1) {
            self.prefix = self.prefix.max(last);
        } else {
            let from = self
                .ranges
                .partition_point(|range| range.1.saturating_add(1) < first);
            let to = self
                .ranges
                .partition_point(|range| range.0 <= last.saturating_add(1));
            let (mut low, mut high) = (first, last);
            if from < to {
                low = low.min(self.ranges[from].0);
                high = high.max(self.ranges[to - 1].1);
            }
            self.ranges.splice(from..to, [(low, high)]);
        }
        let mut absorbed = 0;
        for &(first, last) in &self.ranges {
            if first > self.prefix.saturating_add(1) {
                break;
            }
            self.prefix = self.prefix.max(last);
            absorbed += 1;
        }
        self.ranges.drain(..absorbed);
    }

    /// Adds `seq`.
    pub(crate) fn insert(&mut self, seq: u64) {
        self.insert_range(seq, seq);
    }

    /// Returns at most `limit` ranges that are missing in `1..=up_to`, lowest first.
    pub(crate) fn missing(&self, up_to: u64, limit: usize) -> Vec<(u64, u64)> {
        let mut missing = Vec::new();
        let mut next = self.prefix + 1;
        for &(first, last) in &self.ranges {
            if missing.len() == limit || next > up_to {
                return missing;
            }
            missing.push((next, (first - 1).min(up_to)));
            next = last + 1;
        }
        if next <= up_to && missing.len() < limit {
            missing.push((next, up_to));
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_set_of_numbers(inserts in prop::collection::vec((1u64..60, 0u64..6), 0..40)) {
            let mut have = SeqSet::default();
            let mut model = BTreeSet::new();

            for (first, len) in inserts {
                have.insert_range(first, first + len);
                model.extend(first..=first + len);
            }

            let mut end = have.prefix;
            for &(first, last) in &have.ranges {
                prop_assert!(end + 1 < first && first <= last, "{have:?}");
                end = last;
            }
            for seq in 0..70 {
                prop_assert_eq!(have.contains(seq), model.contains(&seq));
            }
            let missing: BTreeSet<u64> =
                have.missing(65, usize::MAX).into_iter().flat_map(|(a, b)| a..=b).collect();
            prop_assert_eq!(missing, (1..=65).filter(|seq| !model.contains(seq)).collect::<BTreeSet<_>>());
        }
    }
}
