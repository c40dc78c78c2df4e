//! Assigns the slots of a service to its backends. A change of one backend moves only the slots that it gets or loses.
//!
//! Random slots are divided equally. Those of a sticky service must be the same on all nodes, so they are assigned by rendezvous hashing
//! (Thaler and Ravishankar, 1998): a slot belongs to the backend with the highest score for it.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    iter::repeat_n,
    net::IpAddr,
};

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

/// Returns the backend of each slot; empty without backends. Their shares differ by at most one slot. `before` is an earlier result.
pub(super) fn divide(count: u32, backends: &BTreeSet<IpAddr>, before: &[IpAddr]) -> Vec<IpAddr> {
    let count = count as usize;
    let Some(share) = count.checked_div(backends.len()) else {
        return Vec::new();
    };
    let before = before.get(..count).unwrap_or(before);
    let mut held = BTreeMap::new();
    for backend in before {
        *held.entry(backend).or_insert(0_usize) += 1;
    }
    let mut by_share: Vec<&IpAddr> = backends.iter().collect();
    by_share.sort_by_key(|backend| Reverse(held.get(backend)));
    let mut missing = BTreeMap::new();
    for (rank, backend) in by_share.into_iter().enumerate() {
        missing.insert(*backend, share + usize::from(rank < count % backends.len()));
    }
    let mut keep = |slot| {
        let backend = before.get(slot)?;
        let left = missing.get_mut(backend)?;
        *left = left.checked_sub(1)?;
        Some(*backend)
    };
    let kept: Vec<Option<IpAddr>> = (0..count).map(&mut keep).collect();
    let mut others = (missing.into_iter()).flat_map(|(backend, left)| repeat_n(backend, left));
    kept.into_iter()
        .filter_map(|backend| backend.or_else(|| others.next()))
        .collect()
}

/// The same for a sticky service. `before` is an earlier result and its backends, which only saves time.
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

pub(super) fn key(backend: IpAddr) -> u64 {
    let bits = match backend {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    };
    mix(mix((bits >> 64) as u64) ^ bits as u64)
}
