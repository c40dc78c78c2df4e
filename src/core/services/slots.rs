//! Assigns the slots of a service to its backends by rendezvous hashing (Thaler and Ravishankar, 1998): a slot belongs to the backend
//! with the highest score for it. So a change of one backend moves only the slots that it gets or loses.

use std::{collections::BTreeSet, net::IpAddr};

use crate::model::mix;

/// The possible numbers of slots. A service has the first one with [`PER_BACKEND`] slots for each backend, or else the last.
const COUNTS: [u32; 3] = [64, 1_024, 16_384];
/// With fewer slots, the shares of the backends would differ too much.
const PER_BACKEND: usize = 16;

/// The numbers of a service's slots. The ranges do not overlap, so one map of the kernel has the slots of all services.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotRange {
    /// The first number.
    pub first: u32,
    /// The number of slots.
    pub count: u32,
    /// Whether the address of the client selects the slot. Otherwise it is random.
    pub is_sticky: bool,
}

impl SlotRange {
    /// Returns all ranges.
    pub fn all() -> impl Iterator<Item = Self> {
        let both = |count| [false, true].map(|is_sticky| Self::new(count, is_sticky));
        COUNTS.into_iter().flat_map(both)
    }

    /// Returns the range of a service with this number of backends, ready or not.
    pub(super) fn of(backends: usize, is_sticky: bool) -> Self {
        let [.., last] = COUNTS;
        let mut counts = COUNTS.into_iter();
        let count = counts.find(|count| *count as usize >= backends * PER_BACKEND);
        Self::new(count.unwrap_or(last), is_sticky)
    }

    fn new(count: u32, is_sticky: bool) -> Self {
        Self {
            first: count * (1 + u32::from(is_sticky)),
            count,
            is_sticky,
        }
    }
}

/// Returns the backend of each slot; empty without backends. `before` is an earlier result and its backends, which only saves time.
pub(super) fn assign(
    count: u32,
    backends: &BTreeSet<IpAddr>,
    before: (&[IpAddr], &BTreeSet<IpAddr>),
) -> Vec<IpAddr> {
    let keyed = |backend: &IpAddr| (key(*backend), *backend);
    let all: Vec<_> = backends.iter().map(keyed).collect();
    let added: Vec<_> = backends.difference(before.1).map(keyed).collect();
    let winner = |slot: u32| {
        let former = before.0.get(slot as usize);
        let former = former.filter(|it| backends.contains(it)).map(keyed);
        let rivals = if former.is_some() { &added } else { &all };
        let candidates = rivals.iter().copied().chain(former);
        let best = candidates.max_by_key(|(key, backend)| (mix(key ^ u64::from(slot)), *backend));
        best.map(|(_, backend)| backend)
    };
    (0..count).filter_map(winner).collect()
}

fn key(backend: IpAddr) -> u64 {
    let bits = match backend {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    };
    mix(mix((bits >> 64) as u64) ^ bits as u64)
}
