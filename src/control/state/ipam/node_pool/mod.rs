//! The leased address blocks of one node in one network. The node allocates from them without contacting the leader.
//!
//! **Invariants:** an address is allocated only from a block whose newest lease belongs to this node. A block that is being
//! returned is not used, whether the leader has answered or not. The lease number is the number of its cluster log entry, which
//! only increases. So the leader can distinguish a late return request from a newer lease of the same block. After a start and
//! after a lost answer, the node renews its leases before it allocates from them.
//!
//! Without a leader, a node can allocate every address of its blocks that is free and past its cool-down. It cannot allocate a
//! static address outside its blocks, lease or return blocks, use blocks from before a restart, or shorten a cool-down: a
//! partitioned node does not know whether the other nodes have received the removal of the previous endpoint.
//!
//! After a restart without a leader, the controller can reuse the addresses of the node's removed endpoints. It reads them
//! from the store, not from this pool.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;

use super::block::{AddressBlock, AddressError, COOL_DOWN};
use crate::model::{Family, Instant, Prefix, Subnet};

/// Number of returned blocks that are stored individually. For older ones, only the highest lease number is stored.
const RETURNED_MAX: usize = 1_024;

/// The lease of a block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Lease {
    /// The block.
    pub prefix: Prefix,
    /// The lease number.
    pub number: u64,
}

/// The reason why this node has no free address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoAddressReason {
    /// Every address of the node's blocks is in use, or it has no block. The leader must lease another one.
    #[error("every address that was leased to this node is in use")]
    AllInUse,
    /// The remaining addresses are in their cool-down.
    #[error("the {quarantined} remaining addresses of this node were released less than {} s ago", COOL_DOWN.as_secs())]
    Quarantined {
        /// Number of addresses in cool-down.
        quarantined: u64,
    },
}

/// A leased block.
#[derive(Clone, Debug)]
struct LeasedBlock {
    block: AddressBlock,
    number: u64,
    adopted: Instant,
}

/// The transfer of a part of a leased block to another node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseSplit {
    /// The lease of the complete block.
    pub lease: Lease,
    /// The parts that this node keeps: those with addresses in use or released recently, and the largest of the others.
    pub kept: Vec<Prefix>,
    /// The part for the other node.
    pub given: Prefix,
}

/// The blocks of one node in one network.
#[derive(Clone, Debug, Default)]
pub struct NodeAddressPool {
    leased: Vec<LeasedBlock>,
    /// The block that is being split. It is not used until the leader has confirmed its parts.
    splitting: Option<LeasedBlock>,
    /// Returned blocks, or blocks that are being returned: prefix → highest lease number, and time of the last use.
    returned: BTreeMap<Prefix, (u64, Instant)>,
    /// Leases up to this number that are not in `leased` have been returned, too.
    returned_before: u64,
}

impl NodeAddressPool {
    /// Adds a lease. The addresses in `used` are in use from the start. A lease that is older than the return of its block is
    /// ignored.
    ///
    /// `origin` states whether the lease is new. Otherwise an earlier run of the program may have released some of its addresses
    /// recently.
    pub fn adopt(
        &mut self,
        lease: Lease,
        subnet: &Subnet,
        used: impl IntoIterator<Item = IpAddr>,
        origin: LeaseOrigin,
    ) -> bool {
        let Lease { prefix, number } = lease;
        let is_older = self
            .returned
            .get(&prefix)
            .is_some_and(|(gone, _)| number <= *gone);
        let mut leased = self.leased.iter_mut();
        if let Some(leased) = leased.find(|leased| leased.block.prefix() == prefix) {
            leased.number = number.max(leased.number);
            return false;
        }
        if is_older || number <= self.returned_before {
            return false;
        }
        let last_used = self.returned.remove(&prefix).map(|(_, since)| since);
        let split = self.splitting.as_ref();
        let mut leased = match split.filter(|split| split.block.prefix().0.contains(&prefix.0)) {
            Some(split) => LeasedBlock {
                block: split.block.part(prefix),
                number,
                adopted: split.adopted,
            },
            None => {
                let mut block = AddressBlock::new(prefix, subnet.prefix, Some(subnet.gateway));
                if let Some(since) = last_used.max(origin.used_until()) {
                    block.start_cool_down(since);
                }
                LeasedBlock {
                    block,
                    number,
                    adopted: origin.at(),
                }
            }
        };
        for address in used {
            // An error means that the address is in use already, or belongs to another block.
            let _ = leased.block.claim(address);
        }
        self.leased.push(leased);
        true
    }

    /// Deletes the record that this node has returned a block: the leader or another node has stated that its addresses are
    /// free.
    pub fn forget_return(&mut self, prefix: Prefix) {
        self.returned.remove(&prefix);
    }

    /// Returns whether the block is leased.
    pub fn has(&self, prefix: Prefix) -> bool {
        self.leased
            .iter()
            .any(|leased| leased.block.prefix() == prefix)
    }

    /// Allocates an address that is free and past its cool-down.
    pub fn take(&mut self, family: Family, now: Instant) -> Result<IpAddr, NoAddressReason> {
        let taken = self
            .of(family)
            .find_map(|leased| leased.block.take_free(now).ok());
        taken.ok_or_else(|| self.no_address_reason(family))
    }

    /// Returns the reason why [`Self::take`] finds no address.
    pub fn no_address_reason(&self, family: Family) -> NoAddressReason {
        match self.left(family) {
            0 => NoAddressReason::AllInUse,
            quarantined => NoAddressReason::Quarantined { quarantined },
        }
    }

    /// Allocates the address with the oldest release before the end of its cool-down. Only allowed if the network has no other
    /// address.
    pub fn take_quarantined(&mut self, family: Family) -> Option<IpAddr> {
        let quarantined = self.of(family).filter_map(|leased| {
            let (since, _) = leased.block.oldest_release()?;
            Some((since, leased))
        });
        let (_, oldest) = quarantined.min_by_key(|(since, _)| *since)?;
        oldest.block.take_quarantined().ok()
    }

    /// Returns the address in cool-down with the oldest release, and the time of that release.
    pub fn oldest_release(&self, family: Family) -> Option<(Instant, IpAddr)> {
        let leased = self
            .leased
            .iter()
            .filter(|leased| leased.family() == family);
        leased
            .filter_map(|leased| leased.block.oldest_release())
            .min()
    }

    /// Returns the largest part of a block that this node can transfer to another node: all addresses are free and past their
    /// cool-down. A node that uses addresses of this family keeps half of its free ones.
    pub fn spare_part(&mut self, family: Family, now: Instant) -> Option<Prefix> {
        let is_used = self.of(family).any(|leased| leased.block.in_use() > 0);
        let parts = self.of(family).filter_map(|leased| {
            let free = leased.block.capacity() - leased.block.in_use() as u128;
            let limit = if is_used { free.div_ceil(2) } else { free };
            leased.block.free_part(limit, now)
        });
        parts.min_by_key(|part| part.0.prefix_len())
    }

    /// Returns the block that contains an address.
    pub fn block_of(&self, address: IpAddr) -> Option<&AddressBlock> {
        let mut blocks = self.leased.iter().map(|leased| &leased.block);
        blocks.find(|block| block.prefix().0.contains(&address))
    }

    /// Stops using the block that contains `given`, in order to transfer this part. `None` if one of its addresses is in use, or
    /// not leased.
    ///
    /// The parts that this node keeps are used again when their leases are added. If the leader has rejected the split, this is the
    /// complete block.
    pub fn split(&mut self, given: Prefix, now: Instant) -> Option<LeaseSplit> {
        let has_part = |leased: &LeasedBlock| leased.block.prefix().0.contains(&given.0);
        let at = self.leased.iter().position(has_part)?;
        let leased = self.leased.get(at)?;
        if leased.block.part(given).in_use() > 0 {
            return None;
        }
        let leased = self.leased.remove(at);
        let lease = leased.lease();
        let mut kept = remainder(lease.prefix, given);
        let mut needs_spare = true;
        kept.retain(|part| {
            !leased.block.part(*part).is_unused() || std::mem::take(&mut needs_spare)
        });
        self.record_return(given, lease.number, now);
        self.splitting = Some(leased);
        Some(LeaseSplit { lease, kept, given })
    }

    /// Completes a split after all current leases were added.
    pub fn end_split(&mut self) {
        self.splitting = None;
    }

    fn of(&mut self, family: Family) -> impl Iterator<Item = &mut LeasedBlock> {
        let leased = self.leased.iter_mut();
        leased.filter(move |leased| leased.family() == family)
    }

    /// Allocates the requested address; `None` if it is in none of the blocks.
    pub fn claim(&mut self, address: IpAddr) -> Option<Result<(), AddressError>> {
        let mut blocks = self.leased.iter_mut();
        let leased = blocks.find(|leased| leased.block.prefix().0.contains(&address))?;
        Some(leased.block.claim(address))
    }

    /// Releases an address, which starts its cool-down; returns whether it was in use.
    pub fn release(&mut self, address: IpAddr, now: Instant) -> bool {
        let mut blocks = self.leased.iter_mut().chain(&mut self.splitting);
        blocks.any(|leased| leased.block.release(address, now))
    }

    /// Returns the lease that contains only this address.
    pub fn single(&self, address: IpAddr) -> Option<Lease> {
        let mut leases = self.leased.iter().map(LeasedBlock::lease);
        leases.find(|lease| lease.prefix == Prefix(address.into()))
    }

    /// Returns the leases that can be returned: unused since the cool-down, except one spare block while other blocks are in
    /// use.
    pub fn idle(&mut self, now: Instant) -> Vec<Lease> {
        let is_used = self.leased.iter().any(|leased| leased.block.in_use() > 0);
        let idle = self.leased.iter_mut().filter_map(|leased| {
            let is_old = now.saturating_duration_since(leased.adopted) >= COOL_DOWN;
            (leased.block.is_idle(now) && is_old).then(|| leased.lease())
        });
        let mut idle: Vec<Lease> = idle.collect();
        if is_used {
            let spare = idle.iter().position(|lease| !is_single(lease.prefix));
            spare.map(|at| idle.remove(at));
        }
        idle
    }

    /// Stops using an unused block, in order to return it. `None` if it is in use, or not leased.
    pub fn return_block(&mut self, prefix: Prefix, now: Instant) -> Option<Lease> {
        let is_free =
            |leased: &LeasedBlock| leased.block.prefix() == prefix && leased.block.in_use() == 0;
        let at = self.leased.iter().position(is_free)?;
        let LeasedBlock { number, .. } = self.leased.remove(at);
        self.record_return(prefix, number, now);
        Some(Lease { prefix, number })
    }

    fn record_return(&mut self, prefix: Prefix, number: u64, now: Instant) {
        self.returned.insert(prefix, (number, now));
        while self.returned.len() > RETURNED_MAX {
            let Some((_, (number, _))) = self.returned.pop_first() else {
                return;
            };
            self.returned_before = self.returned_before.max(number);
        }
    }

    /// Returns each block with its number of used addresses and its capacity.
    pub fn blocks(&self) -> impl Iterator<Item = (Prefix, usize, u128)> {
        let blocks = self.leased.iter().map(|leased| &leased.block);
        blocks.map(|block| (block.prefix(), block.in_use(), block.capacity()))
    }

    /// Returns the number of addresses of a family that are not in use.
    fn left(&self, family: Family) -> u64 {
        let leased = self
            .leased
            .iter()
            .filter(|leased| leased.family() == family);
        let left = leased.map(|leased| &leased.block);
        let left = left.map(|block| block.capacity() - block.in_use() as u128);
        left.fold(0, |sum, left| {
            sum.saturating_add(u64::try_from(left).unwrap_or(u64::MAX))
        })
    }
}

impl LeasedBlock {
    fn family(&self) -> Family {
        Family::of(self.block.prefix().0.addr())
    }

    fn lease(&self) -> Lease {
        Lease {
            prefix: self.block.prefix(),
            number: self.number,
        }
    }
}

/// Whether a lease is new, and when it was added.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseOrigin {
    /// The leader has just leased it: no address was in use before.
    New(Instant),
    /// It was leased earlier, and releases since then were not recorded: the cool-down of its free addresses starts now.
    Existing(Instant),
}

impl LeaseOrigin {
    fn at(self) -> Instant {
        match self {
            Self::New(now) | Self::Existing(now) => now,
        }
    }

    fn used_until(self) -> Option<Instant> {
        match self {
            Self::New(_) => None,
            Self::Existing(now) => Some(now),
        }
    }
}

fn is_single(prefix: Prefix) -> bool {
    prefix.0.prefix_len() == prefix.0.max_prefix_len()
}

/// Returns the largest prefixes that together contain the addresses of `block` outside `part`.
fn remainder(block: Prefix, part: Prefix) -> Vec<Prefix> {
    let lengths = block.0.prefix_len()..part.0.prefix_len();
    let halves = lengths.filter_map(|length| {
        let whole = IpNet::new(part.0.addr(), length).ok()?.trunc();
        let mut halves = whole.subnets(length + 1).ok()?;
        halves.find(|half| !half.contains(&part.0)).map(Prefix)
    });
    halves.collect()
}

#[cfg(test)]
mod tests;
