//! The founding id, which keeps two allocators of a cluster with a shared secret apart.
//!
//! The start of an allocator draws the id. Each datagram and each frame carries the id that its sender has at that time, and the
//! receiver applies this rule before it uses the content:
//!
//! | sender | receiver | action |
//! |---|---|---|
//! | none, or the same | any | accept |
//! | X | none | adopt X for good, and accept |
//! | X | Y | drop, and report |
//!
//! **Invariant:** a node without an id has received no data of an allocator, so no node carries such data from one group to another.

use std::{
    fmt,
    num::NonZeroU64,
    sync::{Arc, OnceLock},
};

use bincode::{Decode, Encode};
use rand::{Rng, RngExt};

use crate::model::ClusterId;

/// Length of an id in a datagram or a frame.
pub const FOUNDING_LEN: usize = 8;

/// Identifies one start of an allocator.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub struct FoundingId(NonZeroU64);

impl FoundingId {
    pub fn random(rng: &mut impl Rng) -> Self {
        Self(rng.random())
    }

    /// Returns `None` for zero, which a node without an id sends.
    pub fn from_bytes(bytes: [u8; FOUNDING_LEN]) -> Option<Self> {
        NonZeroU64::new(u64::from_be_bytes(bytes)).map(Self)
    }

    pub fn to_bytes(self) -> [u8; FOUNDING_LEN] {
        self.0.get().to_be_bytes()
    }

    /// Returns the cluster id in the state of this allocator. Its IPv6 prefix follows from that, so it differs between allocators.
    pub fn state_id(self) -> ClusterId {
        ClusterId(u128::from(self.0.get()) << 64)
    }

    /// The inverse of [`Self::state_id`].
    pub fn of_state(state: ClusterId) -> Option<Self> {
        NonZeroU64::new((state.0 >> 64) as u64).map(Self)
    }
}

impl fmt::Display for FoundingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The id of one node. Its datagrams, its streams and its store share it, so that they cannot adopt different ones.
#[derive(Clone, Debug, Default)]
pub struct Founding(Arc<OnceLock<FoundingId>>);

impl Founding {
    pub fn id(&self) -> Option<FoundingId> {
        self.0.get().copied()
    }

    /// Adopts an id unless this node has one. Returns whether it has this one afterwards.
    #[must_use]
    pub fn adopt(&self, id: FoundingId) -> bool {
        *self.0.get_or_init(|| id) == id
    }

    /// Returns the bytes to send. Call it after the content was read.
    pub fn mark(&self) -> [u8; FOUNDING_LEN] {
        self.id().map_or([0; FOUNDING_LEN], FoundingId::to_bytes)
    }

    /// Applies the rule to the authentic mark of a sender. The error is the id of the other allocator.
    pub fn admit(&self, mark: [u8; FOUNDING_LEN]) -> Result<(), FoundingId> {
        match FoundingId::from_bytes(mark) {
            Some(theirs) if !self.adopt(theirs) => Err(theirs),
            Some(_) | None => Ok(()),
        }
    }
}
