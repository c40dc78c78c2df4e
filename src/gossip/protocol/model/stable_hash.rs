//! Hash functions that must give the same result on every node and in every version: the order of ring neighbours, the
//! comparison of replicas and the owners of keys depend on them.

use aws_lc_rs::digest::{SHA256, digest};

use super::{NetworkId, NodeId};

/// Mixes the bits of a number with the finaliser of SplitMix64 (Steele et al., 2014).
#[doc(hidden)]
pub fn mix(mut bits: u64) -> u64 {
    bits = bits.wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

/// Returns the first eight bytes of SHA-256, as a big-endian number.
#[doc(hidden)]
pub fn hash_bytes(bytes: &[u8]) -> u64 {
    let hash = digest(&SHA256, bytes);
    let first = hash.as_ref().iter().take(8);
    first.fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Returns the position of a node on the ring of a network: its nodes are sorted by this value.
#[doc(hidden)]
pub fn place(network: NetworkId, node: NodeId) -> (u64, NodeId) {
    (mix(u64::from(network.0) ^ mix(node.0)), node)
}

/// Sorts other nodes by their distance from `me` on the ring of the cluster scope, alternately after and before it.
///
/// A starting node asks its members in this order, so that all its requests share a few connections.
#[doc(hidden)]
pub fn nearest_first<T>(
    me: NodeId,
    others: impl IntoIterator<Item = T>,
    id: impl Fn(&T) -> NodeId,
) -> Vec<T> {
    let position = |node| place(NetworkId::CLUSTER, node).0;
    let mut ring = Vec::from_iter(others);
    ring.sort_by_cached_key(|other| position(id(other)).wrapping_sub(position(me)));
    let mut ring = ring.into_iter();
    let mut sorted = Vec::with_capacity(ring.len());
    while let Some(after) = ring.next() {
        sorted.push(after);
        sorted.extend(ring.next_back());
    }
    sorted
}
