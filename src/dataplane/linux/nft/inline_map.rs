//! Maps that are part of one rule, as in `key vmap { … }`.
//!
//! Unlike a named map, such a map can have raw bytes of a header as its keys, and `nft` can still load what it has listed.

use nix::libc;

use super::{
    Chain, Value,
    expression::{NFTA_DATA_VERDICT, NFTA_VERDICT_CODE},
    netlink::{Attributes, NFTA_SET_ELEM_DATA, NFTA_SET_ELEM_KEY},
};

/// The kernel replaces the placeholder by a free number, so a transaction refers to the map by its id.
pub(super) const INLINE_NAME: &str = "__map%d";
const NFTA_VERDICT_CHAIN: u16 = 2;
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
        let elements = chains.map(|(key, chain)| {
            let goto = Attributes::default()
                .number(NFTA_VERDICT_CODE, libc::NFT_GOTO.cast_unsigned())
                .text(NFTA_VERDICT_CHAIN, chain.name());
            let verdict = Attributes::default().nested(NFTA_DATA_VERDICT, &goto);
            element(&key).nested(NFTA_SET_ELEM_DATA, &verdict)
        });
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
