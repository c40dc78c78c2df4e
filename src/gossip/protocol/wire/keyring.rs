//! The key ring: up to three cluster keys with ids, one of them primary. Each datagram contains the id of its key.

use std::fmt;

use bincode::{Decode, Encode};
use rand::Rng;
use zeroize::{Zeroize, ZeroizeOnDrop};

/// Limit of keys in a ring: the previous, the current and the next one.
pub const KEYS_MAX: usize = 3;

/// The id of a key. Each datagram contains it, so the receiver need not try several keys.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Encode, Decode)]
pub struct KeyId(pub u8);

impl KeyId {
    /// Returns whether the key with this id was added later than `other`. Ids are assigned in sequence, so they
    /// compare like serial numbers (RFC 1982 §3.2).
    pub fn is_after(self, other: Self) -> bool {
        self.0.wrapping_sub(other.0).cast_signed() > 0
    }
}

/// The secret from which all datagram keys are derived. It is zeroized when dropped and never printed.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Zeroize, ZeroizeOnDrop)]
pub struct ClusterKey(pub(super) [u8; 32]);

impl ClusterKey {
    /// Generates a key. `rng` must be cryptographically secure.
    pub fn random(rng: &mut impl Rng) -> Self {
        Self(rand::RngExt::random(rng))
    }

    /// Uses bytes that were derived from a secret.
    #[doc(hidden)]
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey(…)")
    }
}

/// The keys with which a node decrypts datagrams. The primary key also encrypts.
///
/// A rotation adds a key, waits until every node can decrypt with it, and makes it primary. The former key still
/// decrypts until the next rotation, or until it is retired.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Keyring {
    primary: (KeyId, ClusterKey),
    /// In the order in which they were added or replaced as primary.
    others: Vec<(KeyId, ClusterKey)>,
}

/// The current key ring of the cluster, as committed by Raft. The greater version is newer.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct CommittedKeyring {
    /// Number of changes since the cluster was created.
    pub version: u64,
    /// The key ring.
    pub keys: Keyring,
}

impl Keyring {
    /// Creates a ring with one key.
    pub fn new(id: KeyId, key: ClusterKey) -> Self {
        Self {
            primary: (id, key),
            others: Vec::new(),
        }
    }

    /// Returns the next key id that the ring does not use.
    pub fn free_id(&self) -> KeyId {
        let is_free = |id: &KeyId| self.get(*id).is_none();
        let newest = self.newest().0;
        let after = (1..=u8::MAX).map(|step| KeyId(newest.wrapping_add(step)));
        after
            .into_iter()
            .find(is_free)
            .expect("a ring has fewer keys than there are ids")
    }

    /// Adds a key for decryption. It encrypts after [`Self::promote`]. A key with the same id is replaced.
    ///
    /// If the ring is full, the oldest key except the primary is removed.
    pub fn add(&mut self, id: KeyId, key: ClusterKey) {
        if id == self.primary.0 {
            self.primary.1 = key;
            return;
        }
        self.others.retain(|(known, _)| *known != id);
        if self.others.len() + 1 >= KEYS_MAX {
            self.others.remove(0);
        }
        self.others.push((id, key));
    }

    /// Makes the key with this id primary. Returns whether the ring contains it.
    pub fn promote(&mut self, id: KeyId) -> bool {
        let Some(place) = self.others.iter().position(|(known, _)| *known == id) else {
            return id == self.primary.0;
        };
        let promoted = self.others.remove(place);
        let former = std::mem::replace(&mut self.primary, promoted);
        self.others.push(former);
        true
    }

    /// Removes all keys except the primary. Datagrams that use them can no longer be decrypted.
    pub fn retire(&mut self) {
        self.others.clear();
    }

    /// Returns the primary key, which encrypts.
    pub fn primary(&self) -> (KeyId, &ClusterKey) {
        (self.primary.0, &self.primary.1)
    }

    /// Returns the id of the newest key. It differs from the primary if a new key does not encrypt yet.
    pub fn newest(&self) -> KeyId {
        let ids = self.keys().map(|(id, _)| id);
        ids.fold(self.primary.0, |newest, id| {
            if id.is_after(newest) { id } else { newest }
        })
    }

    /// Returns the key with this id.
    pub fn get(&self, id: KeyId) -> Option<&ClusterKey> {
        self.keys()
            .find(|(known, _)| *known == id)
            .map(|(_, key)| key)
    }

    /// Returns all keys, starting with the primary.
    pub fn keys(&self) -> impl Iterator<Item = (KeyId, &ClusterKey)> {
        std::iter::once(&self.primary)
            .chain(&self.others)
            .take(KEYS_MAX)
            .map(|(id, key)| (*id, key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::codec;

    fn ring() -> Keyring {
        Keyring::new(KeyId(1), ClusterKey([1; 32]))
    }

    #[test]
    fn added_key_decrypts_and_promoted_key_encrypts() {
        let mut ring = ring();

        ring.add(KeyId(2), ClusterKey([2; 32]));
        assert_eq!(ring.primary().0, KeyId(1));
        assert!(ring.promote(KeyId(2)));

        assert_eq!(ring.primary(), (KeyId(2), &ClusterKey([2; 32])));
        assert_eq!(ring.get(KeyId(1)), Some(&ClusterKey([1; 32])));
        assert!(!ring.promote(KeyId(9)));
    }

    #[test]
    fn full_ring_drops_the_oldest_key_but_never_the_primary() {
        let mut ring = ring();

        for id in 2..=4 {
            ring.add(KeyId(id), ClusterKey([id; 32]));
        }

        let ids: Vec<u8> = ring.keys().map(|(id, _)| id.0).collect();
        assert_eq!(ids, [1, 3, 4]);
    }

    #[test]
    fn newest_key_is_found_after_the_id_wraps_around() {
        let mut ring = Keyring::new(KeyId(254), ClusterKey([1; 32]));

        for id in [255, 0, 1] {
            assert_eq!(ring.newest(), ring.primary().0);
            ring.add(ring.free_id(), ClusterKey([id; 32]));
            assert_eq!(ring.newest(), KeyId(id));
            assert!(ring.promote(KeyId(id)));
        }
    }

    #[test]
    fn key_ids_are_reused_but_unique_in_a_ring() {
        let mut ring = ring();

        for _ in 0..600 {
            let id = ring.free_id();
            assert_eq!(ring.get(id), None);
            ring.add(id, ClusterKey([id.0; 32]));
            assert!(ring.promote(id));
        }
        ring.retire();

        assert_eq!(ring.keys().count(), 1);
    }

    #[test]
    fn ring_can_be_encoded_and_debug_output_hides_keys() {
        let ring = ring();

        let decoded: Keyring = codec::decode(&codec::encode(&ring)).unwrap();

        assert_eq!(decoded, ring);
        assert!(!format!("{ring:?}").contains("1, 1"));
    }
}
