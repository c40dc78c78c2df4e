//! The addresses at which a member may be called.
//!
//! Each round of calls has the advertised address, and the other one that has worked. All further addresses may belong to a stranger,
//! and providers treat packets to them as a scan, so their interval grows quickly.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use crate::model::Instant;

/// Limit of the addresses that a node lists. Further ones are ignored.
pub const LISTED_MAX: usize = 8;
/// The first interval of calls to an address that has never answered, its growth, and its limit.
const BACKOFF_MIN: Duration = Duration::from_secs(2);
const BACKOFF_FACTOR: u32 = 4;
const BACKOFF_MAX: Duration = Duration::from_hours(1);

/// Returns whether an address means the same host in all sites.
pub fn is_public(address: IpAddr) -> bool {
    let is_local = match address.to_canonical() {
        IpAddr::V4(ip) => {
            // The shared addresses of carrier-grade NAT (RFC 6598).
            let is_shared = matches!(ip.octets(), [100, 64..=127, ..]);
            ip.is_private() || is_shared || ip.is_link_local() || ip.is_broadcast()
        }
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
    };
    let address = address.to_canonical();
    !is_local && !address.is_loopback() && !address.is_unspecified() && !address.is_multicast()
}

/// The order of preference. A relay connects two nodes only within one family, so all prefer the advertised one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum AddressRank {
    OtherFamily,
    SameFamily,
    Advertised,
}

impl AddressRank {
    pub(super) fn of(address: SocketAddr, advertised: Option<SocketAddr>) -> Self {
        match advertised {
            Some(advertised) if advertised == address => Self::Advertised,
            Some(advertised) if advertised.is_ipv4() != address.is_ipv4() => Self::OtherFamily,
            Some(_) | None => Self::SameFamily,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct CallBackoff {
    next: Instant,
    /// Zero before the first call.
    delay: Duration,
}

impl CallBackoff {
    fn poll(&mut self, now: Instant) -> bool {
        let is_due = self.next <= now;
        if is_due {
            self.delay = (self.delay * BACKOFF_FACTOR).clamp(BACKOFF_MIN, BACKOFF_MAX);
            self.next = now + self.delay;
        }
        is_due
    }
}

#[derive(Debug, Default)]
pub(super) struct MemberAddresses {
    /// Another address than the advertised one, at which the member has answered.
    known: Option<SocketAddr>,
    is_known_new: bool,
    candidates: BTreeMap<SocketAddr, CallBackoff>,
    /// The advertised address, if it is a private one of another site.
    foreign: Option<(SocketAddr, CallBackoff)>,
}

impl MemberAddresses {
    pub(super) fn known(&self) -> Option<SocketAddr> {
        self.known
    }

    /// Sets an address at which another part of the node has reached the member. Returns whether it is new.
    pub(super) fn set_known(&mut self, address: SocketAddr) -> bool {
        let is_new = self.known.replace(address) != Some(address);
        self.is_known_new |= is_new;
        is_new
    }

    pub(super) fn handle_reply(&mut self, address: SocketAddr, advertised: SocketAddr) {
        self.known = (address != advertised).then_some(address);
        if let Some(backoff) = self.candidates.get_mut(&address) {
            *backoff = CallBackoff::default();
        }
    }

    /// Replaces the candidates. Returns whether one is new.
    pub(super) fn set_candidates(&mut self, addresses: &[SocketAddr]) -> bool {
        self.candidates
            .retain(|address, _| addresses.contains(address));
        let kept = self.candidates.len();
        for address in addresses {
            self.candidates.entry(*address).or_default();
        }
        self.candidates.len() > kept
    }

    pub(super) fn set_foreign(&mut self, address: Option<SocketAddr>) {
        if self.foreign.map(|(foreign, _)| foreign) != address {
            self.foreign = address.map(|address| (address, CallBackoff::default()));
        }
    }

    /// Allows one more call to each address, because the member has restarted.
    pub(super) fn retry(&mut self) {
        let foreign = self.foreign.iter_mut().map(|(_, backoff)| backoff);
        for backoff in self.candidates.values_mut().chain(foreign) {
            backoff.next = Instant::default();
        }
    }

    /// Returns the addresses that were never called, and are better than the `reached` one.
    pub(super) fn poll_new(
        &mut self,
        now: Instant,
        advertised: Option<SocketAddr>,
        reached: Option<SocketAddr>,
    ) -> Vec<SocketAddr> {
        let is_known_new = std::mem::take(&mut self.is_known_new);
        let mut due = Vec::from_iter(self.known.filter(|_| is_known_new));
        for (address, backoff) in self.better_candidates(advertised, reached) {
            if backoff.delay.is_zero() && backoff.poll(now) {
                due.push(*address);
            }
        }
        due
    }

    /// Returns the addresses for a round of calls.
    pub(super) fn poll_round(
        &mut self,
        now: Instant,
        advertised: Option<SocketAddr>,
        reached: Option<SocketAddr>,
    ) -> Vec<SocketAddr> {
        let first = advertised.filter(|advertised| match &mut self.foreign {
            Some((foreign, backoff)) if foreign == advertised => backoff.poll(now),
            Some(_) | None => true,
        });
        let mut due: Vec<_> = first.into_iter().chain(self.known).collect();
        due.dedup();
        for (address, backoff) in self.better_candidates(advertised, reached) {
            if backoff.poll(now) {
                due.push(*address);
            }
        }
        due
    }

    fn better_candidates(
        &mut self,
        advertised: Option<SocketAddr>,
        reached: Option<SocketAddr>,
    ) -> impl Iterator<Item = (&SocketAddr, &mut CallBackoff)> {
        let in_each_round = [advertised, self.known];
        let rank = move |address| AddressRank::of(address, advertised);
        self.candidates.iter_mut().filter(move |(address, _)| {
            !in_each_round.contains(&Some(**address)) && Some(rank(**address)) > reached.map(rank)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_addresses_are_called_hourly_in_the_end() {
        let [private, candidate] = ["192.168.1.2:1", "192.0.2.1:1"].map(parse);
        let mut addresses = MemberAddresses::default();
        addresses.set_foreign(Some(private));
        addresses.set_candidates(&[candidate]);
        let mut calls_in_hour = |hour: u64| -> Vec<SocketAddr> {
            let seconds = (hour * 3_600..(hour + 1) * 3_600).map(Duration::from_secs);
            let round = |time| addresses.poll_round(Instant::from_start(time), Some(private), None);
            seconds.flat_map(round).collect()
        };

        assert_eq!(calls_in_hour(0).len(), 14);
        assert_eq!(calls_in_hour(1), [private, candidate]);
    }

    #[test]
    fn only_candidates_that_are_better_than_the_working_address_are_called() {
        let [advertised, v4, v6] = ["10.0.0.1:1", "192.0.2.1:1", "[2001:db8::1]:1"].map(parse);
        let called = |reached| {
            let mut addresses = MemberAddresses::default();
            addresses.set_candidates(&[v4, v6]);
            addresses.poll_new(Instant::default(), Some(advertised), reached)
        };

        assert_eq!(called(None), [v4, v6]);
        assert_eq!(called(Some(v6)), [v4]);
        assert_eq!(called(Some(advertised)), []);
    }

    #[test]
    fn addresses_of_one_site_or_host_are_not_public() {
        for local in
            "10.0.0.1 100.64.0.1 169.254.0.1 ::ffff:127.0.0.1 0.0.0.0 fd00::1 fe80::1 ff02::1"
                .split(' ')
        {
            assert!(!is_public(local.parse().unwrap()), "{local}");
        }
        assert!(is_public([100, 128, 0, 1].into()));
    }

    fn parse(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }
}
