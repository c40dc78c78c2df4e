//! The hash tree over the logs of a network: 64 buckets with 64 parts each, selected by the hash of the log id.
//!
//! To find the logs that differ, two replicas compare the sums of the buckets, then those of the parts of differing
//! buckets. Each step takes 512 bytes, independent of the content (Merkle, 1987; the fan-out of 64 follows DeCandia
//! et al., 2007, adapted to the packet size).
//!
//! **Invariant:** a sum adds the hashes of all logs that are shown and not empty. So it does not depend on their
//! order, and a log that is still hidden on some nodes only changes the sums there.

use bincode::{Decode, Encode};

use super::LogId;
use crate::model::mix;

/// The number of buckets, and of parts in each bucket.
pub(crate) const WIDTH: usize = 64;

/// Returns the hash of a log id. It is equal on all nodes.
pub(crate) fn name_hash(id: &LogId) -> u64 {
    let hash = mix(u64::from(id.network.0) ^ mix(id.owner.0));
    mix(hash ^ (u64::from(id.generation.0) << 32) ^ mix(id.epoch))
}

/// The position of a log in the hash tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TreePosition {
    pub(crate) bucket: u8,
    pub(crate) part: u8,
}

impl TreePosition {
    pub(crate) fn of(id: &LogId) -> Self {
        let bits = name_hash(id) >> 52;
        let low = |bits: u64| u8::try_from(bits & 63).expect("six bits");
        Self {
            bucket: low(bits >> 6),
            part: low(bits),
        }
    }
}

/// A set of parts of the hash tree: a bit mask of parts for each bucket.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) struct BucketSet(Vec<(u8, u64)>);

impl BucketSet {
    pub(crate) fn empty() -> Self {
        Self(Vec::new())
    }

    /// Returns the whole tree.
    pub(crate) fn whole() -> Self {
        Self::share(0, 1)
    }

    /// Returns the share of node number `of` when `nodes` nodes divide the tree.
    pub(crate) fn share(of: usize, nodes: usize) -> Self {
        let buckets = (0u8..).take(WIDTH).skip(of).step_by(nodes.max(1));
        Self(buckets.map(|bucket| (bucket, u64::MAX)).collect())
    }

    /// Returns the part that contains a log.
    pub(crate) fn around(id: &LogId) -> Self {
        let place = TreePosition::of(id);
        Self(vec![(place.bucket, 1 << place.part)])
    }

    /// Returns whether a received set is valid: existing buckets, in order, without duplicates.
    pub(crate) fn is_well_formed(&self) -> bool {
        self.0.len() <= WIDTH
            && self
                .0
                .iter()
                .all(|(bucket, _)| usize::from(*bucket) < WIDTH)
            && self.0.windows(2).all(|pair| pair[0].0 < pair[1].0)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|(_, parts)| *parts == 0)
    }

    pub(crate) fn contains(&self, id: &LogId) -> bool {
        let place = TreePosition::of(id);
        let found = self.0.binary_search_by_key(&place.bucket, |entry| entry.0);
        found.is_ok_and(|at| self.0[at].1 >> place.part & 1 == 1)
    }

    /// Returns whether `other` contains all parts of this set.
    pub(crate) fn is_within(&self, other: &Self) -> bool {
        let mut beyond = self.clone();
        beyond.subtract(other);
        beyond.is_empty()
    }

    pub(crate) fn buckets(&self) -> impl Iterator<Item = u8> {
        self.0.iter().map(|(bucket, _)| *bucket)
    }

    /// Adds parts of a bucket. Buckets must be added in order.
    pub(crate) fn push(&mut self, bucket: u8, parts: u64) {
        if parts != 0 {
            self.0.push((bucket, parts));
        }
    }

    /// Removes every other bucket, unless there is only one.
    pub(crate) fn halve(&mut self) {
        let mut at = 0;
        self.0.retain(|_| {
            at += 1;
            at % 2 == 1
        });
    }

    /// Removes the parts that are in `other`.
    pub(crate) fn subtract(&mut self, other: &Self) {
        for (bucket, parts) in &mut self.0 {
            let theirs = other.0.iter().find(|(other, _)| other == bucket);
            *parts &= !theirs.map_or(0, |(_, parts)| *parts);
        }
        self.0.retain(|(_, parts)| *parts != 0);
    }
}

/// The sums of all buckets, or of the parts of one bucket.
pub(crate) type Sums = Vec<u64>;

/// Returns the differing sums of two lists as a bit mask.
pub(crate) fn differing(ours: &[u64], theirs: &[u64]) -> u64 {
    let pairs = ours.iter().zip(theirs).enumerate();
    pairs.fold(0, |mask, (at, (ours, theirs))| {
        mask | (u64::from(ours != theirs) << at)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Generation, NetworkId, NodeId};

    fn log(owner: u64) -> LogId {
        LogId {
            network: NetworkId(1),
            owner: NodeId(owner),
            generation: Generation(1),
            epoch: 1,
        }
    }

    #[test]
    fn shares_cover_the_tree_without_overlap() {
        for nodes in 1..=3 {
            for owner in 0..500 {
                let holders =
                    (0..nodes).filter(|of| BucketSet::share(*of, nodes).contains(&log(owner)));
                assert_eq!(holders.count(), 1);
            }
        }
    }

    #[test]
    fn logs_are_distributed_evenly() {
        let mut buckets = vec![0; WIDTH];
        for owner in 0..6_400 {
            buckets[usize::from(TreePosition::of(&log(owner)).bucket)] += 1;
        }
        assert!(
            buckets.iter().all(|count| (50..150).contains(count)),
            "{buckets:?}"
        );
    }

    #[test]
    fn part_of_a_log_contains_few_other_logs() {
        let scope = BucketSet::around(&log(7));

        assert!(scope.contains(&log(7)) && scope.is_well_formed());
        assert!(
            (0..4_096)
                .filter(|owner| scope.contains(&log(*owner)))
                .count()
                < 10
        );
    }

    #[test]
    fn halving_keeps_a_single_bucket() {
        let (mut whole, mut one) = (BucketSet::whole(), BucketSet::around(&log(7)));

        whole.halve();
        one.halve();

        assert_eq!(whole, BucketSet::share(0, 2));
        assert_eq!(one, BucketSet::around(&log(7)));
    }

    #[test]
    fn subtracted_parts_are_removed() {
        let mut scope = BucketSet::whole();

        scope.subtract(&BucketSet::around(&log(7)));
        scope.subtract(&BucketSet::share(1, 2));

        assert!(!scope.contains(&log(7)));
        scope.subtract(&BucketSet::share(0, 2));
        assert!(scope.is_empty());
    }

    #[test]
    fn invalid_buckets_are_detected() {
        for scope in [vec![(64, 1)], vec![(3, 1), (3, 2)], vec![(4, 1), (3, 1)]] {
            assert!(!BucketSet(scope).is_well_formed());
        }
    }
}
