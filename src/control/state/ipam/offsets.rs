//! A set of offsets, stored as a sparse bitmap: a full /16 needs ten kilobytes, a few addresses of a /64 a few chunks.

use std::collections::BTreeMap;

/// Number of 64-bit words per chunk.
const WORDS: usize = 4;
/// Number of offsets per chunk.
const CHUNK: u128 = WORDS as u128 * u64::BITS as u128;

/// OffsetSet into a block.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct OffsetSet {
    /// Chunk number → bits. Empty chunks are removed.
    chunks: BTreeMap<u128, [u64; WORDS]>,
    len: usize,
}

impl OffsetSet {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn contains(&self, offset: u128) -> bool {
        let (chunk, word, bit) = bit_position(offset);
        let words = self.chunks.get(&chunk);
        words.is_some_and(|words| words.get(word).is_some_and(|word| word & bit != 0))
    }

    /// Adds an offset; returns whether it is new.
    pub(super) fn insert(&mut self, offset: u128) -> bool {
        let (chunk, word, bit) = bit_position(offset);
        let words = self.chunks.entry(chunk).or_default();
        let Some(word) = words.get_mut(word).filter(|word| **word & bit == 0) else {
            return false;
        };
        *word |= bit;
        self.len += 1;
        true
    }

    /// Removes an offset; returns whether it was in the set.
    pub(super) fn remove(&mut self, offset: u128) -> bool {
        let (chunk, word, bit) = bit_position(offset);
        let Some(words) = self.chunks.get_mut(&chunk) else {
            return false;
        };
        let Some(word) = words.get_mut(word).filter(|word| **word & bit != 0) else {
            return false;
        };
        *word &= !bit;
        self.len -= 1;
        if words.iter().all(|word| *word == 0) {
            self.chunks.remove(&chunk);
        }
        true
    }

    /// Returns the offsets in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = u128> {
        let words = self.chunks.iter().flat_map(|(chunk, words)| {
            let starts = (chunk * CHUNK..).step_by(u64::BITS as usize);
            starts.zip(words.iter().copied())
        });
        words.flat_map(|(start, word)| {
            let set = (0..u64::BITS).filter(move |bit| word & (1 << bit) != 0);
            set.map(move |bit| start + u128::from(bit))
        })
    }

    /// Returns the first offset from `first` to `last` that is not in the set. Skips full words.
    pub(super) fn first_absent(&self, first: u128, last: u128) -> Option<u128> {
        let mut candidate = first;
        while candidate <= last {
            let (chunk, word, bit) = bit_position(candidate);
            let Some(words) = self.chunks.get(&chunk) else {
                return Some(candidate);
            };
            let mut passed = bit - 1;
            let mut at = candidate & !u128::from(u64::BITS - 1);
            for bits in words.iter().skip(word) {
                let ones = (bits | passed).trailing_ones();
                if ones < u64::BITS {
                    return Some(at + u128::from(ones)).filter(|found| *found <= last);
                }
                passed = 0;
                at = at.checked_add(u128::from(u64::BITS))?;
            }
            candidate = at;
        }
        None
    }
}

/// Returns the chunk of an offset, the word in it, and the bit in that.
fn bit_position(offset: u128) -> (u128, usize, u64) {
    let inside = (offset % CHUNK) as usize;
    let bits = u64::BITS as usize;
    (offset / CHUNK, inside / bits, 1 << (inside % bits))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_set(steps in prop::collection::vec((any::<bool>(), 0u128..700), 0..300), first in 0u128..700) {
            let (mut offsets, mut model) = (OffsetSet::default(), BTreeSet::new());
            for (adds, offset) in steps {
                if adds {
                    prop_assert_eq!(offsets.insert(offset), model.insert(offset));
                } else {
                    prop_assert_eq!(offsets.remove(offset), model.remove(&offset));
                }
                prop_assert_eq!(offsets.len(), model.len());
            }
            prop_assert!((0..700).all(|offset| offsets.contains(offset) == model.contains(&offset)));
            prop_assert!(offsets.iter().eq(model.iter().copied()));
            let absent = (first..=700).find(|offset| !model.contains(offset));
            prop_assert_eq!(offsets.first_absent(first, 700), absent);
        }
    }

    #[test]
    fn full_set_has_no_absent_offset_and_the_highest_offset_is_supported() {
        let mut offsets = OffsetSet::default();
        assert!((0..600).all(|offset| offsets.insert(offset)));

        assert_eq!(offsets.first_absent(0, 599), None);
        assert_eq!(offsets.first_absent(0, 600), Some(600));
        assert!(offsets.insert(u128::MAX));
        assert_eq!(offsets.first_absent(u128::MAX, u128::MAX), None);
    }
}
