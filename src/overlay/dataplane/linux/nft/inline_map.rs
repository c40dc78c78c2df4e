//! Maps that are part of one rule, as in `key vmap { … }`.
//!
//! Unlike a named map, such a map can have raw bytes of a header as its keys, and `nft` can still load what it has listed.
//!
//! The kernel empties the map of a deleted rule at once, while a packet may still be passing the former rules. So a lookup can miss
//! during a change. One rule for each key follows it, for these packets.

use super::{
    Chain, Value,
    expression::encode_goto,
    netlink::{Attributes, NFTA_SET_ELEM_DATA, NFTA_SET_ELEM_KEY},
};

/// The kernel replaces the placeholder by a free number, so a transaction refers to the map by its id.
pub(super) const INLINE_NAME: &str = "__map%d";
/// The type `classid` of `nft`.
const CLASS_ID: u32 = 23;

#[derive(Clone, Debug)]
pub(super) struct InlineMap {
    /// Unique in its transaction.
    pub(super) id: u32,
    pub(super) key_type: u32,
    pub(super) key_length: usize,
    /// The type and the length of the values; `None` for verdicts.
    pub(super) data: Option<(u32, usize)>,
    pub(super) elements: Vec<Attributes>,
}

impl InlineMap {
    /// Maps each key to `goto chain`.
    pub(super) fn of_chains<K: Value>(chains: impl Iterator<Item = (K, Chain)>) -> Self {
        let elements = chains
            .map(|(key, chain)| element(&key).nested(NFTA_SET_ELEM_DATA, &encode_goto(&chain)));
        Self::new::<K>(None, elements.collect())
    }

    /// Maps each key to a value of `meta priority`.
    pub(super) fn of_priorities<K: Value>(priorities: impl Iterator<Item = (K, u32)>) -> Self {
        let elements = priorities
            .map(|(key, priority)| element(&key).value(NFTA_SET_ELEM_DATA, &priority.encode()));
        Self::new::<K>(Some((CLASS_ID, u32::LENGTH)), elements.collect())
    }

    fn new<K: Value>(data: Option<(u32, usize)>, elements: Vec<Attributes>) -> Self {
        Self {
            id: 0,
            key_type: K::TYPE,
            key_length: K::LENGTH,
            data,
            elements,
        }
    }
}

pub(super) fn element(key: &impl Value) -> Attributes {
    Attributes::default().value(NFTA_SET_ELEM_KEY, &key.encode())
}
