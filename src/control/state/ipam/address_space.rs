//! An address space: a set of prefixes that must not overlap, and the first-fit search for another one.

use std::{collections::BTreeMap, net::IpAddr};

use bincode::{Decode, Encode};
use ipnet::IpNet;

use super::add;
use crate::model::Prefix;

/// A pool of subnets: `base`, divided into prefixes of length `length`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct SubnetPool {
    /// The prefix that is divided. If it has host bits, the search starts at that address.
    pub base: Prefix,
    /// The prefix length of the subnets.
    pub length: u8,
}

/// The prefix overlaps another one in the address space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("overlaps {existing}")]
pub struct Overlap {
    /// The existing prefix.
    pub existing: Prefix,
}

/// Error of the search for a free prefix.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PrefixSearchError {
    /// No pool can provide a prefix of this length.
    #[error(
        "no address pool has a subnet of length /{0}: choose another length, or name a subnet such as 10.7.0.0/16"
    )]
    BadLength(u8),
    /// Every prefix of this length is in use.
    #[error("there is no free prefix of length {0}")]
    Exhausted(u8),
}

/// A set of prefixes of both families that do not overlap.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AddressSpace {
    /// First address → prefix length. IPv4 sorts before IPv6, so one map is sufficient.
    taken: BTreeMap<IpAddr, u8>,
    /// First → last address of each contiguous range; derived from `taken`.
    runs: BTreeMap<IpAddr, IpAddr>,
}

impl AddressSpace {
    /// Adds `prefix`.
    pub fn take(&mut self, prefix: Prefix) -> Result<(), Overlap> {
        if let Some(existing) = self.overlap(prefix) {
            return Err(Overlap { existing });
        }
        self.insert(prefix.0.trunc());
        Ok(())
    }

    /// Allocates the first free subnet of the pools that does not overlap `reserved`. `length` overrides the length of the
    /// pools.
    pub fn take_from(
        &mut self,
        pools: &[SubnetPool],
        length: Option<u8>,
        reserved: &Self,
    ) -> Result<Prefix, PrefixSearchError> {
        let wanted = |pool: &SubnetPool| length.unwrap_or(pool.length);
        let fits = |pool: &&SubnetPool| {
            let length = wanted(pool);
            (pool.base.0.prefix_len()..=pool.base.0.max_prefix_len()).contains(&length)
        };
        let mut asked = None;
        for pool in pools.iter().filter(fits) {
            asked = Some(wanted(pool));
            let start = pool.base.0.addr();
            if let Some(found) = self.first_fit(pool.base, start, wanted(pool), reserved) {
                self.insert(found.0);
                return Ok(found);
            }
        }
        Err(match asked {
            Some(asked) => PrefixSearchError::Exhausted(asked),
            None => PrefixSearchError::BadLength(length.unwrap_or_default()),
        })
    }

    /// Adds `prefix`, and merges it with the prefixes that it overlaps.
    pub fn cover(&mut self, prefix: Prefix) {
        while let Err(Overlap { existing }) = self.take(prefix) {
            if existing.0.contains(&prefix.0.trunc()) {
                return;
            }
            self.release(existing);
        }
    }

    /// Removes `prefix`; returns whether it was in the set.
    pub fn release(&mut self, prefix: Prefix) -> bool {
        let net = prefix.0.trunc();
        let is_taken = self.taken.get(&net.addr()) == Some(&net.prefix_len());
        if is_taken {
            self.remove(net);
        }
        is_taken
    }

    /// Returns the first prefix in the set that overlaps `prefix`.
    pub fn overlap(&self, prefix: Prefix) -> Option<Prefix> {
        let net = prefix.0.trunc();
        let before = self.taken.range(..=net.network()).next_back();
        let first_inside = || self.taken.range(net.network()..=net.broadcast()).next();
        before
            .map(to_prefix)
            .filter(|other| other.0.contains(&net.network()))
            .or_else(|| first_inside().map(to_prefix))
    }

    /// Returns the first free prefix of `length` inside `within`, at or after `start`, that overlaps neither `self` nor
    /// `reserved`.
    ///
    /// The search skips contiguous used ranges, so its time depends on the number of gaps, not on the number of possible
    /// prefixes.
    pub fn first_fit(
        &self,
        within: Prefix,
        start: IpAddr,
        length: u8,
        reserved: &Self,
    ) -> Option<Prefix> {
        let within = within.0.trunc();
        let mut candidate = aligned(start.max(within.network()), length)?;
        while within.contains(&candidate) {
            let obstacle = self.run(candidate).or_else(|| reserved.run(candidate));
            let Some(last) = obstacle else {
                return Some(Prefix(candidate));
            };
            candidate = aligned(add(last.max(candidate.broadcast()), 1)?, length)?;
        }
        None
    }

    fn insert(&mut self, net: IpNet) {
        self.taken.insert(net.addr(), net.prefix_len());
        let (mut first, mut last) = (net.network(), net.broadcast());
        if let Some((before, end)) = self.runs.range(..first).next_back()
            && add(*end, 1) == Some(first)
        {
            first = *before;
        }
        if let Some(end) = add(last, 1).and_then(|after| self.runs.remove(&after)) {
            last = end;
        }
        self.runs.insert(first, last);
    }

    fn remove(&mut self, net: IpNet) {
        self.taken.remove(&net.addr());
        let (first, last) = (net.network(), net.broadcast());
        let Some((start, end)) = self.runs.range(..=first).next_back().map(|(a, b)| (*a, *b))
        else {
            return;
        };
        self.runs.remove(&start);
        if let Some((before, length)) = self.taken.range(start..first).next_back() {
            self.runs
                .insert(start, to_prefix((before, length)).0.broadcast());
        }
        if let Some(after) = add(last, 1).filter(|after| *after <= end) {
            self.runs.insert(after, end);
        }
    }

    /// Returns the last address of the last contiguous range that overlaps `net`.
    fn run(&self, net: IpNet) -> Option<IpAddr> {
        let (_, last) = self.runs.range(..=net.broadcast()).next_back()?;
        (*last >= net.network()).then_some(*last)
    }

    /// Returns the prefixes in order.
    pub fn iter(&self) -> impl Iterator<Item = Prefix> {
        self.taken.iter().map(to_prefix)
    }
}

/// Returns the first prefix of `length` that starts at or after `address`.
fn aligned(address: IpAddr, length: u8) -> Option<IpNet> {
    let net = IpNet::new(address, length).ok()?.trunc();
    if net.addr() == address {
        return Some(net);
    }
    IpNet::new(add(net.broadcast(), 1)?, length).ok()
}

fn to_prefix((address, length): (&IpAddr, &u8)) -> Prefix {
    Prefix(IpNet::new(*address, *length).expect("stored lengths are valid"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn prefix(text: &str) -> Prefix {
        Prefix(text.parse().unwrap())
    }

    fn space(prefixes: &[&str]) -> AddressSpace {
        let mut space = AddressSpace::default();
        for text in prefixes {
            space.take(prefix(text)).unwrap();
        }
        space
    }

    fn pools(pools: &[(&str, u8)]) -> Vec<SubnetPool> {
        let pool = |(base, length): &(&str, u8)| SubnetPool {
            base: prefix(base),
            length: *length,
        };
        pools.iter().map(pool).collect()
    }

    const TWO_POOLS: &[(&str, u8)] = &[("10.0.0.0/8", 24), ("192.168.0.0/16", 24)];

    #[test]
    fn first_prefix_without_overlap_is_chosen() {
        let small = &[("10.10.0.0/22", 24), ("192.168.0.0/16", 24)];
        let pair = &[("172.16.0.0/15", 16)];
        let inside = &[("172.17.0.0/12", 16)];
        let full = [
            "10.10.0.0/24",
            "10.10.1.0/24",
            "10.10.2.0/24",
            "10.10.3.0/24",
        ];
        // The numbers are those of libnetwork's test table.
        /// Number, pools with lengths, used prefixes, reserved prefixes, expected result.
        type Case<'a> = (
            u8,
            &'a [(&'a str, u8)],
            &'a [&'a str],
            &'a [&'a str],
            &'a str,
        );
        let cases: &[Case<'_>] = &[
            (
                1,
                &[("192.168.0.0/16", 24)],
                &["192.168.255.0/24"],
                &[],
                "192.168.0.0/24",
            ),
            (
                2,
                TWO_POOLS,
                &["10.0.0.0/8"],
                &["10.0.0.0/7"],
                "192.168.0.0/24",
            ),
            (
                3,
                TWO_POOLS,
                &["10.0.0.0/8", "192.168.128.0/24"],
                &[],
                "192.168.0.0/24",
            ),
            (7, small, &full, &["10.10.3.0/24"], "192.168.0.0/24"),
            (
                11,
                &[("192.168.0.0/16", 24)],
                &["192.168.0.0/24"],
                &["192.168.0.0/24"],
                "192.168.1.0/24",
            ),
            (
                12,
                TWO_POOLS,
                &["10.0.0.0/24"],
                &["192.168.0.0/24"],
                "10.0.1.0/24",
            ),
            (14, pair, &["172.16.0.0/16"], &[], "172.17.0.0/16"),
            (25, inside, &["172.17.0.0/24"], &[], "172.18.0.0/16"),
        ];
        for (number, choices, taken, reserved, wanted) in cases {
            let mut taken = space(taken);

            let found = taken.take_from(&pools(choices), None, &space(reserved));

            assert_eq!(found, Ok(prefix(wanted)), "case {number}");
        }
    }

    #[test]
    fn requested_length_is_used_and_an_impossible_one_is_rejected() {
        let inside = pools(&[("172.17.0.0/12", 16)]);
        let mut taken = AddressSpace::default();

        let short = taken.take_from(&inside, Some(24), &AddressSpace::default());
        let impossible = taken.take_from(&inside, Some(150), &AddressSpace::default());

        assert_eq!(short, Ok(prefix("172.17.0.0/24")));
        assert_eq!(impossible, Err(PrefixSearchError::BadLength(150)));
    }

    #[test]
    fn exhausted_pools_are_an_error() {
        let mut taken = space(&["172.16.0.0/16", "172.17.0.0/16"]);

        let found = taken.take_from(
            &pools(&[("172.16.0.0/15", 16)]),
            None,
            &space(&["192.168.0.0/24"]),
        );

        assert_eq!(found, Err(PrefixSearchError::Exhausted(16)));
    }

    #[test]
    fn requested_prefix_is_rejected_only_if_it_overlaps_another() {
        let accepted = [
            ("10.0.0.0/8", "11.0.0.0/8"),
            ("74.0.0.0/7", "9.111.99.72/30"),
            ("110.192.0.0/10", "16.0.0.0/10"),
            ("10.0.0.0/8", "f000::/4"),
        ];
        let refused = [
            ("10.0.0.0/8", "10.0.0.0/8"),
            ("10.0.0.0/8", "8.0.0.0/6"),
            ("16.182.0.0/15", "16.182.0.0/16"),
            ("16.182.0.0/16", "16.182.0.0/15"),
            ("16.0.0.0/4", "17.11.66.0/23"),
            ("64.0.0.0/6", "64.0.0.0/3"),
            ("112.0.0.0/6", "112.0.0.0/4"),
            ("96.0.0.0/3", "0.0.0.0/1"),
            ("f656::/0", "f656:3484:c878:a05:e540:a6ed:4d70:3740/123"),
            ("8000::/1", "8fe8:e7c4:5779::/49"),
            ("f000::/4", "ffc7:6000::/19"),
            ("f656::/20", "f656::/16"),
            ("8000::/32", "8000::/31"),
        ];
        // 96.0.0.0/3 is 96–127 and 0.0.0.0/1 is 0–127.
        for (existing, asked) in accepted {
            assert_eq!(
                space(&[existing]).overlap(prefix(asked)),
                None,
                "{existing} {asked}"
            );
        }
        for (existing, asked) in refused {
            let existing = Prefix(prefix(existing).0.trunc());
            let mut space = AddressSpace::default();
            space.take(existing).unwrap();
            assert_eq!(
                space.take(prefix(asked)),
                Err(Overlap { existing }),
                "{asked}"
            );
        }
    }

    #[test]
    fn released_prefix_can_be_allocated_again() {
        let mut taken = space(&["10.0.0.0/24"]);

        assert!(taken.release(prefix("10.0.0.0/24")));
        assert!(!taken.release(prefix("10.0.0.0/24")));
        assert_eq!(taken.take(prefix("10.0.0.0/25")), Ok(()));
    }

    #[test]
    fn last_prefix_of_a_family_can_be_allocated_once() {
        let mut taken = AddressSpace::default();
        let last = pools(&[("255.255.255.254/31", 32)]);

        assert_eq!(
            taken.take_from(&last, None, &AddressSpace::default()),
            Ok(prefix("255.255.255.254/32"))
        );
        assert_eq!(
            taken.take_from(&last, None, &AddressSpace::default()),
            Ok(prefix("255.255.255.255/32"))
        );
        assert_eq!(
            taken.take_from(&last, None, &AddressSpace::default()),
            Err(PrefixSearchError::Exhausted(32))
        );
    }

    #[test]
    fn many_allocations_are_all_distinct() {
        let mut taken = AddressSpace::default();
        let ten = pools(&[("10.0.0.0/10", 24)]);

        let found: std::collections::BTreeSet<Prefix> = (0..2_048)
            .map(|_| {
                taken
                    .take_from(&ten, None, &AddressSpace::default())
                    .unwrap()
            })
            .collect();

        assert_eq!(found.len(), 2_048);
        assert_eq!(taken.runs.len(), 1);
    }

    proptest! {
        #[test]
        fn first_fit_equals_an_exhaustive_search(
            steps in prop::collection::vec((any::<bool>(), 0u8..8, 24u8..=32), 0..60),
            length in 24u8..=32,
        ) {
            let mut space = AddressSpace::default();
            for (takes, place, length) in steps {
                let prefix = Prefix(prefix(&format!("10.0.0.{}/{length}", place * 32)).0.trunc());
                let _ = if takes { space.take(prefix).is_ok() } else { space.release(prefix) };
            }
            let (within, none) = (prefix("10.0.0.0/24"), AddressSpace::default());

            let found = space.first_fit(within, within.0.network(), length, &none);

            let mut all = within.0.subnets(length).unwrap().map(Prefix);
            prop_assert_eq!(found, all.find(|prefix| space.overlap(*prefix).is_none()));
            let mut again = AddressSpace::default();
            space.iter().for_each(|prefix| again.take(prefix).unwrap());
            prop_assert_eq!(again, space);
        }
    }

    #[test]
    fn cover_merges_contained_prefixes() {
        let mut covered = space(&["10.0.0.0/28", "10.0.0.32/28"]);

        covered.cover(prefix("10.0.0.0/26"));
        covered.cover(prefix("10.0.0.16/28"));

        assert_eq!(covered.iter().collect::<Vec<_>>(), [prefix("10.0.0.0/26")]);
    }
}
