//! A block of addresses that one node allocates from without contacting the leader.

use std::{collections::VecDeque, net::IpAddr, time::Duration};

use super::{AddressSpace, add, is_usable, offset, offsets::OffsetSet};
use crate::model::{Instant, Prefix};

/// Cool-down of a released address before it is allocated again, so that no cache still maps it to its last endpoint.
pub const COOL_DOWN: Duration = Duration::from_secs(300);

/// Error of an address allocation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AddressError {
    /// The requested address is in use.
    #[error("address {0} is in use")]
    InUse(IpAddr),
    /// The requested address is not a usable address of the block.
    #[error("address {address} is not a usable address of {block}")]
    OutOfRange {
        /// The requested address.
        address: IpAddr,
        /// The block.
        block: Prefix,
    },
    /// Every address of the block is in use.
    #[error("{0} has no free address")]
    Exhausted(Prefix),
}

/// The allocation state of a block. Addresses are allocated in order, so that a released one is reused last.
///
/// **Invariant:** an address is in use, in its cool-down, or free. Addresses that the subnet reserves, and the gateway, are
/// none of these.
#[derive(Clone, Debug)]
pub struct AddressBlock {
    prefix: Prefix,
    subnet: Prefix,
    /// Addresses that are in use, in cool-down, or reserved.
    used: OffsetSet,
    /// The part of `used` that is never allocated.
    reserved: OffsetSet,
    /// The part of `used` that was released less than [`COOL_DOWN`] ago.
    quarantined: OffsetSet,
    /// Release times of `quarantined`, the oldest first; at most one for each address of the block.
    queue: VecDeque<(Instant, [u64; 2])>,
    /// Every free address counts as released at this time, until the cool-down has ended: the block was in use before this
    /// program started, and releases were not recorded.
    sealed_since: Option<Instant>,
    /// Offset at which the search for the next free address starts.
    next: u128,
}

impl AddressBlock {
    /// Creates the block `prefix` of `subnet`. All addresses are free except the gateway and those that the subnet reserves.
    pub fn new(prefix: Prefix, subnet: Prefix, gateway: Option<IpAddr>) -> Self {
        let mut block = Self {
            prefix: Prefix(prefix.0.trunc()),
            subnet: Prefix(subnet.0.trunc()),
            used: OffsetSet::default(),
            reserved: OffsetSet::default(),
            quarantined: OffsetSet::default(),
            queue: VecDeque::new(),
            sealed_since: None,
            next: 0,
        };
        for edge in [block.prefix.0.network(), block.prefix.0.broadcast()] {
            if !is_usable(block.subnet, edge) {
                block.reserve(edge);
            }
        }
        gateway.map(|gateway| block.reserve(gateway));
        block
    }

    /// Reserves an address, so that it is never allocated; returns whether it was free.
    pub fn reserve(&mut self, address: IpAddr) -> bool {
        let Some(offset) = self.offset(address) else {
            return false;
        };
        self.reserved.insert(offset);
        self.used.insert(offset)
    }

    /// Starts a cool-down of all free addresses: the block was in use until `since`, and releases were not recorded.
    pub fn start_cool_down(&mut self, since: Instant) {
        self.sealed_since = Some(since);
    }

    /// Returns the prefix of the block.
    pub fn prefix(&self) -> Prefix {
        self.prefix
    }

    /// Returns the number of addresses in use.
    pub fn in_use(&self) -> usize {
        self.used.len() - self.quarantined.len() - self.reserved.len()
    }

    /// Returns the number of addresses that can be allocated.
    pub fn capacity(&self) -> u128 {
        self.last().saturating_add(1) - self.reserved.len() as u128
    }

    /// Returns whether every address is free and past its cool-down.
    pub fn is_idle(&mut self, now: Instant) -> bool {
        self.end_cool_downs(now);
        self.sealed_since.is_none() && self.used.len() == self.reserved.len()
    }

    /// Allocates the next free address, or else the one with the oldest release.
    pub fn take(&mut self, now: Instant) -> Result<IpAddr, AddressError> {
        self.take_free(now).or_else(|_none| self.take_quarantined())
    }

    /// Allocates the next address that is free and past its cool-down.
    pub fn take_free(&mut self, now: Instant) -> Result<IpAddr, AddressError> {
        self.end_cool_downs(now);
        if self.sealed_since.is_some() {
            return Err(AddressError::Exhausted(self.prefix));
        }
        self.take_unused()
    }

    /// Allocates an address before the end of its cool-down: the one with the oldest release.
    pub fn take_quarantined(&mut self) -> Result<IpAddr, AddressError> {
        if let Ok(address) = self.take_unused() {
            return Ok(address);
        }
        let oldest = self.queue.pop_front();
        let (_, offset) = oldest.ok_or(AddressError::Exhausted(self.prefix))?;
        let offset = join(offset);
        self.quarantined.remove(offset);
        self.assign_offset(offset)
    }

    /// Returns the address in cool-down with the oldest release, and the time of that release.
    pub fn oldest_release(&self) -> Option<(Instant, IpAddr)> {
        let unused = || self.used.first_absent(0, self.last());
        let sealed = self.sealed_since.and_then(|since| Some((since, unused()?)));
        let released = || {
            let (since, offset) = self.queue.front()?;
            Some((*since, join(*offset)))
        };
        let (since, offset) = sealed.or_else(released)?;
        Some((since, add(self.prefix.0.network(), offset)?))
    }

    /// Returns the time at which an address in cool-down was released.
    pub fn released_at(&self, address: IpAddr) -> Option<Instant> {
        let offset = self.offset(address)?;
        if !self.used.contains(offset) {
            return self.sealed_since;
        }
        let mut queue = self.queue.iter();
        let (since, _) = queue.find(|(_, quarantined)| join(*quarantined) == offset)?;
        Some(*since)
    }

    /// Returns the largest part of the block with at most `limit` addresses, all of them free and past their cool-down.
    pub fn free_part(&mut self, limit: u128, now: Instant) -> Option<Prefix> {
        self.end_cool_downs(now);
        if self.sealed_since.is_some() {
            return None;
        }
        let mut used = AddressSpace::default();
        for offset in self.used.iter() {
            let address = add(self.prefix.0.network(), offset)?;
            used.take(Prefix(address.into())).ok()?;
        }
        let net = self.prefix.0;
        let host_bits = limit.checked_ilog2()? as u8;
        let longest = net.max_prefix_len();
        let first = longest.saturating_sub(host_bits).max(net.prefix_len());
        (first..=longest).find_map(|length| {
            used.first_fit(self.prefix, net.network(), length, &AddressSpace::default())
        })
    }

    /// Returns a smaller block with the state of the addresses in `prefix`.
    pub fn part(&self, prefix: Prefix) -> Self {
        let address = |offset: u128| add(self.prefix.0.network(), offset);
        let mut part = Self::new(prefix, self.subnet, None);
        for address in self.reserved.iter().filter_map(address) {
            part.reserve(address);
        }
        let used = self.used.iter().filter(|offset| {
            !self.quarantined.contains(*offset) && !self.reserved.contains(*offset)
        });
        for address in used.filter_map(address) {
            // An error means that the address is outside the part.
            let _ = part.claim(address);
        }
        for (since, offset) in &self.queue {
            if let Some(offset) = address(join(*offset)).and_then(|address| part.offset(address)) {
                part.used.insert(offset);
                part.quarantined.insert(offset);
                part.queue.push_back((*since, split(offset)));
            }
        }
        part.sealed_since = self.sealed_since;
        part
    }

    /// Allocates the requested address, even during its cool-down.
    pub fn claim(&mut self, address: IpAddr) -> Result<(), AddressError> {
        let block = self.prefix;
        let offset = self
            .offset(address)
            .filter(|_| self.is_assignable(address))
            .ok_or(AddressError::OutOfRange { address, block })?;
        if self.quarantined.remove(offset) {
            self.queue
                .retain(|(_, quarantined)| join(*quarantined) != offset);
        } else if !self.used.insert(offset) {
            return Err(AddressError::InUse(address));
        }
        Ok(())
    }

    /// Releases an address; returns whether it was in use.
    pub fn release(&mut self, address: IpAddr, now: Instant) -> bool {
        let Some(offset) = self.offset(address).filter(|_| self.is_in_use(address)) else {
            return false;
        };
        self.quarantined.insert(offset);
        self.queue.push_back((now, split(offset)));
        true
    }

    /// Returns whether no address is in use, and none was released recently as far as recorded.
    pub fn is_unused(&self) -> bool {
        self.used.len() == self.reserved.len()
    }

    /// Returns whether `address` is in use.
    pub fn is_in_use(&self, address: IpAddr) -> bool {
        self.offset(address).is_some_and(|offset| {
            self.used.contains(offset)
                && !self.quarantined.contains(offset)
                && !self.reserved.contains(offset)
        })
    }

    /// Returns whether `address` belongs to the block and is not reserved.
    pub fn is_assignable(&self, address: IpAddr) -> bool {
        let offset = self.offset(address);
        offset.is_some_and(|offset| !self.reserved.contains(offset))
    }

    fn take_unused(&mut self) -> Result<IpAddr, AddressError> {
        let last = self.last();
        if self.used.len() as u128 > last {
            return Err(AddressError::Exhausted(self.prefix));
        }
        let (start, end) = (self.next.min(last), last);
        let found = self.used.first_absent(start, end);
        let found = found.or_else(|| self.used.first_absent(0, start));
        let offset = found.ok_or(AddressError::Exhausted(self.prefix))?;
        self.used.insert(offset);
        self.assign_offset(offset)
    }

    fn assign_offset(&mut self, offset: u128) -> Result<IpAddr, AddressError> {
        self.next = offset
            .checked_add(1)
            .filter(|next| *next <= self.last())
            .unwrap_or(0);
        let address = add(self.prefix.0.network(), offset);
        address.ok_or(AddressError::Exhausted(self.prefix))
    }

    /// Frees the addresses whose cool-down has ended.
    fn end_cool_downs(&mut self, now: Instant) {
        let cooled_down = |released: Instant| now.saturating_duration_since(released) >= COOL_DOWN;
        while let Some((_, offset)) = self.queue.pop_front_if(|(at, _)| cooled_down(*at)) {
            self.quarantined.remove(join(offset));
            self.used.remove(join(offset));
        }
        self.sealed_since = self.sealed_since.filter(|since| !cooled_down(*since));
    }

    fn offset(&self, address: IpAddr) -> Option<u128> {
        let net = self.prefix.0;
        net.contains(&address)
            .then(|| offset(net.network(), address))?
    }

    /// Returns the offset of the last address.
    fn last(&self) -> u128 {
        let net = self.prefix.0;
        offset(net.network(), net.broadcast()).unwrap_or(0)
    }
}

/// An offset as two 64-bit halves, which avoids alignment padding in the queue.
fn split(offset: u128) -> [u64; 2] {
    [(offset >> 64) as u64, offset as u64]
}

fn join([high, low]: [u64; 2]) -> u128 {
    (u128::from(high) << 64) | u128::from(low)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(text: &str) -> Prefix {
        Prefix(text.parse().unwrap())
    }

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn whole(text: &str) -> AddressBlock {
        AddressBlock::new(prefix(text), prefix(text), None)
    }

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn addresses_are_allocated_in_order_without_network_and_broadcast() {
        let cases = [
            ("192.168.59.0/24", 254, "192.168.59.254"),
            ("192.168.240.0/20", 255, "192.168.240.255"),
            ("192.168.0.0/16", 255, "192.168.0.255"),
            ("192.168.0.0/16", 256, "192.168.1.0"),
            ("10.16.0.0/16", 255, "10.16.0.255"),
            ("10.128.0.0/12", 255, "10.128.0.255"),
            ("10.0.0.0/8", 256, "10.0.1.0"),
            ("192.168.128.0/18", 1_023, "192.168.131.255"),
        ];
        for (pool, count, last) in cases {
            let mut block = whole(pool);

            let taken = (0..count).map(|_| block.take(at(0)).unwrap()).last();

            assert_eq!(taken, Some(address(last)), "{pool} × {count}");
        }
    }

    #[test]
    fn subnet_of_length_31_has_two_addresses() {
        let mut block = whole("192.168.0.2/31");

        assert_eq!(block.take(at(0)), Ok(address("192.168.0.2")));
        assert_eq!(block.take(at(0)), Ok(address("192.168.0.3")));
        assert_eq!(
            block.take(at(0)),
            Err(AddressError::Exhausted(prefix("192.168.0.2/31")))
        );
        for outside in ["192.168.0.1", "192.168.0.4", "192.168.0.100"] {
            let refused = block.claim(address(outside));
            assert!(
                matches!(refused, Err(AddressError::OutOfRange { .. })),
                "{outside}"
            );
        }
    }

    #[test]
    fn block_inside_a_larger_subnet_has_all_its_addresses() {
        let mut block = AddressBlock::new(prefix("172.28.30.0/24"), prefix("172.28.0.0/16"), None);

        let all: Vec<IpAddr> = (0..256).map(|_| block.take(at(0)).unwrap()).collect();
        let none = block.take(at(0));
        block.release(address("172.28.30.97"), at(0));

        assert_eq!(all.last(), Some(&address("172.28.30.255")));
        assert!(none.is_err());
        assert_eq!(block.take(at(0)), Ok(address("172.28.30.97")));
    }

    #[test]
    fn used_address_and_gateway_cannot_be_requested() {
        let net = prefix("10.0.0.0/28");
        let mut block = AddressBlock::new(net, net, Some(address("10.0.0.1")));

        let first = block.take(at(0)).unwrap();

        assert_eq!(first, address("10.0.0.2"));
        assert_eq!(block.claim(first), Err(AddressError::InUse(first)));
        assert!(matches!(
            block.claim(address("10.0.0.1")),
            Err(AddressError::OutOfRange { .. })
        ));
        assert_eq!(block.claim(address("10.0.0.3")), Ok(()));
        assert_eq!(block.take(at(0)), Ok(address("10.0.0.4")));
    }

    #[test]
    fn released_address_is_reused_early_only_when_no_other_is_free() {
        let mut block = whole("10.0.0.0/29");
        let first = block.take(at(0)).unwrap();
        let second = block.take(at(0)).unwrap();
        block.release(first, at(1));
        block.release(second, at(2));

        let others: Vec<IpAddr> = (0..4).map(|_| block.take(at(3)).unwrap()).collect();

        assert!(!others.contains(&first) && !others.contains(&second));
        assert_eq!(block.take(at(3)), Ok(first));
        assert_eq!(block.take(at(3)), Ok(second));
        assert!(block.take(at(3)).is_err());
        assert_eq!(block.in_use(), 6);
    }

    #[test]
    fn address_is_available_after_its_cool_down() {
        let mut block = whole("10.0.0.0/30");
        let first = block.take(at(0)).unwrap();
        block.release(first, at(0));

        let second = block.take(at(0) + COOL_DOWN).unwrap();
        let third = block.take(at(0) + COOL_DOWN).unwrap();

        assert_ne!(second, first);
        assert_eq!(third, first);
    }

    #[test]
    fn address_can_be_requested_during_its_cool_down() {
        let mut block = whole("10.0.0.0/29");
        let first = block.take(at(0)).unwrap();

        assert!(block.release(first, at(0)));
        assert!(!block.release(first, at(0)));
        assert_eq!(block.claim(first), Ok(()));
        assert_eq!(block.in_use(), 1);
    }

    #[test]
    fn large_block_needs_memory_only_for_used_addresses() {
        let mut block = whole("fd00::/64");

        assert_eq!(block.take(at(0)), Ok(address("fd00::1")));
        assert_eq!(block.take(at(0)), Ok(address("fd00::2")));
    }

    #[test]
    fn block_of_an_earlier_run_starts_with_a_cool_down() {
        let mut block = whole("10.0.0.0/29");
        block.claim(address("10.0.0.3")).unwrap();
        block.start_cool_down(at(10));

        assert!(block.take_free(at(309)).is_err());
        assert!(!block.is_idle(at(309)));
        assert_eq!(block.take_quarantined(), Ok(address("10.0.0.1")));
        assert_eq!(block.take_free(at(310)), Ok(address("10.0.0.2")));
        assert_eq!(block.take_free(at(310)), Ok(address("10.0.0.4")));
    }

    #[test]
    fn block_is_idle_after_the_cool_down_of_all_addresses() {
        let net = prefix("10.0.0.0/28");
        let mut block = AddressBlock::new(net, net, Some(address("10.0.0.1")));
        assert_eq!(block.capacity(), 13);
        assert!(block.is_idle(at(0)));

        let first = block.take(at(0)).unwrap();
        assert!(!block.is_idle(at(1)));
        block.release(first, at(1));

        assert!(!block.is_idle(at(300)));
        assert!(block.is_idle(at(301)));
    }

    #[test]
    fn reserved_address_is_never_allocated() {
        let mut block = whole("10.0.0.0/29");

        assert!(block.reserve(address("10.0.0.2")));
        let all: Vec<IpAddr> = std::iter::from_fn(|| block.take(at(0)).ok()).collect();

        assert_eq!(all.len(), 5);
        assert!(!all.contains(&address("10.0.0.2")));
        assert!(block.claim(address("10.0.0.2")).is_err());
        assert!(!block.release(address("10.0.0.2"), at(0)));
    }

    #[test]
    fn block_can_contain_all_of_ipv6() {
        let mut block = whole("::/0");

        assert_eq!(block.take(at(0)), Ok(address("::1")));
        assert_eq!(block.claim(address("ffff::ffff")), Ok(()));
        assert_eq!(block.in_use(), 2);
    }
}
