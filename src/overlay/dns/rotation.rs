//! Round-robin order of the addresses of one name.

use std::{
    array,
    hash::{DefaultHasher, Hash, Hasher},
    sync::atomic::{AtomicUsize, Ordering},
};

use hickory_proto::rr::RecordType;

/// Number of counters. Names that share one still rotate, but may skip a position.
const COUNTERS: usize = 1024;

/// Counts the answers per name and record type.
///
/// One counter for all queries would always give the same order to a client that requests A and AAAA in turn.
#[derive(Debug)]
pub struct Rotation {
    counters: [AtomicUsize; COUNTERS],
}

impl Default for Rotation {
    fn default() -> Self {
        let counters = array::from_fn(|_| AtomicUsize::new(0));
        Self { counters }
    }
}

impl Rotation {
    /// Returns how many answers for this name and type came before this one. `name` is in lower case.
    pub(super) fn next(&self, name: &str, kind: RecordType) -> usize {
        let mut hasher = DefaultHasher::new();
        (name, u16::from(kind)).hash(&mut hasher);
        let slot = usize::try_from(hasher.finish() % COUNTERS as u64).unwrap_or_default();
        self.counters[slot].fetch_add(1, Ordering::Relaxed)
    }
}
