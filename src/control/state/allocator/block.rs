//! Address blocks: a node allocates addresses from its leased blocks without contacting the leader.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;

use super::{
    Action, ActionResult, AllocatorError, SubnetSpec, log::LogWriter, recover::MissingReports,
};
use crate::{
    ipam::{AddressSpace, COOL_DOWN, PoolError, Quarantine, checked, is_usable},
    model::{
        BlockRecord, Family, Hlc, Key, NetworkId, NetworkRecord, NodeId, Prefix, Subnet, UnixMillis,
    },
    tables::BLOCKS,
};

/// The blocks of one network.
///
/// **Invariant:** `space` contains exactly the prefixes of `holders`, so blocks never overlap.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Blocks {
    pub(super) space: AddressSpace,
    /// Block → node. Reserved addresses belong to [`NodeId::CLUSTER`].
    holders: BTreeMap<Prefix, NodeId>,
    /// Number of blocks with more than one address, by node; derived from `holders`.
    counts: BTreeMap<NodeId, u32>,
    /// Subnet → the range that its blocks come from.
    pub(super) ranges: BTreeMap<Prefix, Prefix>,
    /// Recently returned blocks.
    pub(super) quarantine: Quarantine,
    /// The first address after the last leased block, where the next search starts: a returned block is leased last.
    pub(super) next: Option<IpAddr>,
}

impl Blocks {
    pub(super) fn records(&self, network: NetworkId) -> Vec<BlockRecord> {
        let record = |(prefix, node): (&Prefix, &NodeId)| BlockRecord {
            network,
            prefix: *prefix,
            node: *node,
        };
        self.holders.iter().map(record).collect()
    }

    /// Returns each block with its node.
    pub(super) fn leases(&self) -> impl Iterator<Item = (Prefix, NodeId)> {
        self.holders.iter().map(|(prefix, node)| (*prefix, *node))
    }

    /// Adds a block; returns whether it was free.
    pub(super) fn insert(&mut self, prefix: Prefix, node: NodeId) -> bool {
        let is_free = self.space.take(prefix).is_ok();
        if is_free {
            self.holders.insert(prefix, node);
            if !is_single(prefix) {
                *self.counts.entry(node).or_default() += 1;
            }
        }
        is_free
    }

    pub(super) fn remove(&mut self, prefix: Prefix, node: NodeId) -> bool {
        let is_leased = self.holders.get(&prefix) == Some(&node);
        if is_leased {
            self.holders.remove(&prefix);
            self.space.release(prefix);
            if let Some(count) = self.counts.get_mut(&node).filter(|_| !is_single(prefix)) {
                *count -= 1;
                if *count == 0 {
                    self.counts.remove(&node);
                }
            }
        }
        is_leased
    }

    /// Returns by how many bits the next block is larger than usual: the size doubles when the number of blocks has doubled.
    pub(super) fn growth(&self, node: NodeId) -> u8 {
        let count = self.counts.get(&node).copied().unwrap_or(0);
        count.saturating_add(1).ilog2() as u8
    }

    /// Finds a free block in any subnet: `growth` bits larger than usual, otherwise a half, a quarter, … of that, down to one
    /// address. Recently returned blocks are used only if there is no other, and never if a removed node may still use them.
    pub(super) fn find(&self, subnets: &[Subnet], growth: u8) -> Option<Prefix> {
        let quarantined = self.quarantine.prefixes();
        let found = self.find_unquarantined(subnets, growth, &quarantined);
        found.or_else(|| {
            self.find_unquarantined(subnets, growth, &self.quarantine.fenced_prefixes())
        })
    }

    /// As [`Self::find`], but uses only blocks that were returned until `latest`, and of these the one that was returned first.
    fn find_idle(&self, subnets: &[Subnet], growth: u8, latest: UnixMillis) -> Option<Prefix> {
        let found = self.find_unquarantined(subnets, growth, &self.quarantine.prefixes());
        if found.is_some() {
            return found;
        }
        let find_until = |time: &UnixMillis| {
            let newer = self.quarantine.prefixes_after(*time);
            self.find_unquarantined(subnets, growth, &newer)
        };
        let returned = self.quarantine.iter().map(|(since, ..)| since);
        let mut returned: Vec<UnixMillis> = returned.filter(|since| *since <= latest).collect();
        returned.sort_unstable();
        let first = returned.partition_point(|time| find_until(time).is_none());
        find_until(returned.get(first)?)
    }

    pub(super) fn find_unquarantined(
        &self,
        subnets: &[Subnet],
        growth: u8,
        quarantined: &AddressSpace,
    ) -> Option<Prefix> {
        let longest = subnets
            .iter()
            .map(|subnet| subnet.prefix.0.max_prefix_len())
            .max()?;
        (0..=longest).find_map(|shorter_by| {
            subnets.iter().find_map(|subnet| {
                let whole = self.allocation_range(subnet);
                let usual = block_length(whole);
                let largest = usual.min(whole.0.prefix_len().saturating_add(4));
                let first = usual.saturating_sub(growth).max(largest);
                self.find_in(subnet, first.checked_add(shorter_by)?, quarantined)
            })
        })
    }

    /// Returns the prefix that the blocks of a subnet come from: its range, or the complete subnet.
    pub(super) fn allocation_range(&self, subnet: &Subnet) -> Prefix {
        let range = self.ranges.get(&subnet.prefix);
        range.copied().unwrap_or(subnet.prefix)
    }

    pub(super) fn find_in(
        &self,
        subnet: &Subnet,
        length: u8,
        quarantined: &AddressSpace,
    ) -> Option<Prefix> {
        let net = self.allocation_range(subnet).0;
        if length > net.max_prefix_len() {
            return None;
        }
        let first = net.network();
        let start = self.next.filter(|next| net.contains(next)).unwrap_or(first);
        let mut obstacles = quarantined.clone();
        self.find_from(subnet, start, length, &mut obstacles)
            .or_else(|| self.find_from(subnet, first, length, &mut obstacles))
    }

    fn find_from(
        &self,
        subnet: &Subnet,
        start: IpAddr,
        length: u8,
        obstacles: &mut AddressSpace,
    ) -> Option<Prefix> {
        loop {
            let whole = self.allocation_range(subnet);
            let found = self.space.first_fit(whole, start, length, obstacles)?;
            if has_usable_address(subnet, found) {
                return Some(found);
            }
            // This repeats at most three times: for the network, gateway and broadcast address.
            obstacles.cover(found);
        }
    }
}

fn is_single(prefix: Prefix) -> bool {
    prefix.0.prefix_len() == prefix.0.max_prefix_len()
}

/// Returns the prefix length of a subnet's blocks: /28 for a subnet of /16 to /24, larger blocks for a larger subnet, and a
/// sixteenth of a smaller one. An IPv6 subnet has at least 4,096 blocks if possible.
pub fn block_length(subnet: Prefix) -> u8 {
    let (length, most) = (subnet.0.prefix_len(), subnet.0.max_prefix_len());
    (length.saturating_add(12).min(most - 4)).max(length.saturating_add(4).min(most))
}

/// Returns whether a block has a usable address; only a very small block may have none.
fn has_usable_address(subnet: &Subnet, block: Prefix) -> bool {
    let is_free = |address| is_usable(subnet.prefix, address) && address != subnet.gateway;
    match block.0 {
        IpNet::V4(net) if net.prefix_len() >= 30 => {
            let mut all = net.network().to_bits()..=net.broadcast().to_bits();
            all.any(|bits| is_free(IpAddr::V4(bits.into())))
        }
        IpNet::V6(net) if net.prefix_len() >= 126 => {
            let mut all = net.network().to_bits()..=net.broadcast().to_bits();
            all.any(|bits| is_free(IpAddr::V6(bits.into())))
        }
        IpNet::V4(_) | IpNet::V6(_) => true,
    }
}

/// The address leases of the nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct LeaseTable {
    pub(super) blocks: BTreeMap<NetworkId, Blocks>,
    pub(super) missing_reports: MissingReports,
}

/// A request of a node for a lease in a network.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseTarget<'a> {
    pub(super) network: NetworkId,
    pub(super) node: NodeId,
    /// The subnets that the lease may be in.
    pub(super) subnets: &'a [Subnet],
}

impl LeaseTable {
    /// The block size grows with the number of blocks that the node has: a node with a thousand containers needs a dozen
    /// requests.
    pub(super) fn lease_next_block(
        &mut self,
        log: &mut LogWriter<'_>,
        request: LeaseTarget<'_>,
    ) -> Result<ActionResult, AllocatorError> {
        let LeaseTarget { node, subnets, .. } = request;
        self.lease_free_block(log, request, |blocks| {
            blocks.find(subnets, blocks.growth(node))
        })
    }

    /// The proposer asks the other nodes for free addresses before it requests a block that was returned recently, `idle`
    /// milliseconds ago or more.
    pub(super) fn lease_idle_block(
        &mut self,
        log: &mut LogWriter<'_>,
        request: LeaseTarget<'_>,
        idle: u64,
    ) -> Result<ActionResult, AllocatorError> {
        let LeaseTarget { node, subnets, .. } = request;
        let latest = UnixMillis(log.at.wall().0.saturating_sub(idle));
        self.lease_free_block(log, request, |blocks| {
            blocks.find_idle(subnets, blocks.growth(node), latest)
        })
    }

    fn lease_free_block(
        &mut self,
        log: &mut LogWriter<'_>,
        LeaseTarget { network, node, .. }: LeaseTarget<'_>,
        find: impl Fn(&Blocks) -> Option<Prefix>,
    ) -> Result<ActionResult, AllocatorError> {
        self.check_reports(log.at, network)?;
        let blocks = self.blocks.entry(network).or_default();
        blocks.quarantine.end_cool_downs(log.at.wall());
        let prefix = find(blocks).ok_or(AllocatorError::NoFreeAddress(network))?;
        blocks.next = after(prefix);
        let record = BlockRecord {
            network,
            prefix,
            node,
        };
        let lease = self.lease(log, &record);
        Ok(ActionResult::Leased(record, lease))
    }

    /// If the node already has the lease, the lease gets a new number: an older return request that is still on its way is then
    /// rejected.
    pub(super) fn lease_address(
        &mut self,
        log: &mut LogWriter<'_>,
        request: LeaseTarget<'_>,
        address: IpAddr,
    ) -> Result<ActionResult, AllocatorError> {
        let record = self.block_for(log.at, request, address)?;
        let lease = self.lease(log, &record);
        Ok(ActionResult::Leased(record, lease))
    }

    /// Returns the block of the node that contains the address, or else a block of this one address.
    fn block_for(
        &mut self,
        at: Hlc,
        LeaseTarget {
            network,
            node,
            subnets,
        }: LeaseTarget<'_>,
        address: IpAddr,
    ) -> Result<BlockRecord, AllocatorError> {
        let is_free =
            |subnet: &Subnet| is_usable(subnet.prefix, address) && subnet.gateway != address;
        if !subnets.iter().any(is_free) {
            return Err(AllocatorError::BadAddress { address, network });
        }
        let reported = self.check_reports(at, network);
        let blocks = self.blocks.entry(network).or_default();
        blocks.quarantine.end_cool_downs(at.wall());
        let wanted = Prefix(address.into());
        let record = |prefix| BlockRecord {
            network,
            prefix,
            node,
        };
        let leased = blocks.space.overlap(wanted);
        match leased.and_then(|prefix| Some((prefix, *blocks.holders.get(&prefix)?))) {
            None => match blocks.quarantine.fenced_since(wanted) {
                Some(since) => {
                    let waited = at.wall().0.saturating_sub(since.0) / 1_000;
                    let seconds = COOL_DOWN.as_secs().saturating_sub(waited);
                    Err(AllocatorError::AddressInCoolDown { address, seconds })
                }
                // A recently returned address may be requested explicitly, as for a container that moves to another node: its
                // lease was returned only after every node had received the removal of its endpoint.
                None => reported.map(|()| record(wanted)),
            },
            Some((prefix, holder)) if holder == node => Ok(record(prefix)),
            Some((_, NodeId::CLUSTER)) => Err(AllocatorError::AddressReserved(address)),
            Some((_, holder)) => Err(AllocatorError::AddressLeased { address, holder }),
        }
    }

    pub(super) fn renew_leases(
        &mut self,
        log: &mut LogWriter<'_>,
        network: NetworkId,
        node: NodeId,
    ) -> ActionResult {
        for record in self.blocks_of(network, node) {
            self.lease(log, &record);
        }
        self.leases(|key| log.number(BLOCKS.name(), key), network, node)
    }

    /// Returns the current leases of a node in a network. `number` returns the number of a lease.
    pub(super) fn leases(
        &self,
        number: impl Fn(Key) -> Option<u64>,
        network: NetworkId,
        node: NodeId,
    ) -> ActionResult {
        let number = |record: BlockRecord| {
            let key = BLOCKS.key(&(network, record.prefix));
            Some((record.prefix, number(key)?))
        };
        let owned = self.blocks_of(network, node);
        ActionResult::Leases {
            network,
            node,
            blocks: owned.into_iter().filter_map(number).collect(),
        }
    }

    fn blocks_of(&self, network: NetworkId, node: NodeId) -> Vec<BlockRecord> {
        let blocks = self.blocks.get(&network);
        let mut records = blocks.map_or_else(Vec::new, |blocks| blocks.records(network));
        records.retain(|record| record.node == node);
        records
    }

    /// Without a lease number, the current lease is returned.
    pub(super) fn return_block(
        &mut self,
        log: &mut LogWriter<'_>,
        network: NetworkId,
        node: NodeId,
        prefix: Prefix,
        lease: Option<u64>,
    ) -> Result<ActionResult, AllocatorError> {
        let key = BLOCKS.key(&(network, prefix));
        let blocks = self
            .blocks
            .get_mut(&network)
            .ok_or(AllocatorError::NoSuchNetwork(network))?;
        if blocks.holders.get(&prefix) != Some(&node) {
            return Err(AllocatorError::NoSuchBlock {
                network,
                node,
                prefix,
            });
        }
        let newest = log.number(BLOCKS.name(), key.clone());
        if let Some(lease) = lease.filter(|lease| Some(*lease) != newest) {
            return Err(AllocatorError::StaleLease { prefix, lease });
        }
        blocks.remove(prefix, node);
        blocks.quarantine.add(log.at.wall(), prefix, false);
        log.delete(BLOCKS, &(network, prefix));
        Ok(ActionResult::Done)
    }

    /// Returns all leases of the node that had the block.
    ///
    /// The node that gets the part can use its addresses immediately: the holder of the block checks that they are free, and that
    /// every node has received the removal of their last endpoints.
    pub(super) fn split_lease(
        &mut self,
        log: &mut LogWriter<'_>,
        action: &Action,
    ) -> Result<ActionResult, AllocatorError> {
        let Action::SplitLease {
            network,
            node,
            prefix,
            lease,
            ref kept,
            given,
            to,
        } = *action
        else {
            return Err(AllocatorError::NotInitialised);
        };
        let mut parts = AddressSpace::default();
        for part in kept.iter().chain([&given]) {
            let range = checked(*part)?;
            if !prefix.0.contains(&range.0) {
                let pool = prefix;
                return Err(PoolError::RangeOutside { range, pool }.into());
            }
            let free = parts.take(range);
            free.map_err(|overlap| AllocatorError::Overlap {
                requested: range,
                existing: overlap.existing,
            })?;
        }
        self.return_block(log, network, node, prefix, Some(lease))?;
        let leases = kept.iter().map(|part| (*part, node));
        for (prefix, node) in leases.chain([(given, to)]) {
            let record = BlockRecord {
                network,
                prefix,
                node,
            };
            self.lease(log, &record);
        }
        Ok(self.leases(|key| log.number(BLOCKS.name(), key), network, node))
    }

    /// The removed node may still use its blocks, because it may not have received its removal. They are not leased during the
    /// cool-down, not even if an address is requested explicitly.
    pub(super) fn quarantine_blocks_of(&mut self, log: &mut LogWriter<'_>, node: NodeId) {
        for (network, blocks) in &mut self.blocks {
            for record in blocks
                .records(*network)
                .into_iter()
                .filter(|record| record.node == node)
            {
                blocks.remove(record.prefix, node);
                blocks.quarantine.add(log.at.wall(), record.prefix, true);
                log.delete(BLOCKS, &(*network, record.prefix));
            }
        }
    }

    /// Stores the ranges and reserved addresses of a new network, which were checked before.
    pub(super) fn reserve_addresses(
        &mut self,
        log: &mut LogWriter<'_>,
        network: &NetworkRecord,
        specs: &[SubnetSpec],
    ) {
        let subnets = network.subnets.iter().zip(specs);
        for (subnet, spec) in subnets {
            let blocks = self.blocks.entry(network.id).or_default();
            if let Some(range) = spec.range {
                blocks.ranges.insert(subnet.prefix, range);
            }
            for address in &spec.reserved {
                let record = BlockRecord {
                    network: network.id,
                    prefix: Prefix((*address).into()),
                    node: NodeId::CLUSTER,
                };
                self.lease(log, &record);
            }
        }
    }

    /// Reserves one address of each family: the requested one, or else the first that is free. On an error, reserves none.
    pub(super) fn reserve_free(
        &mut self,
        log: &mut LogWriter<'_>,
        network: &NetworkRecord,
        requested: &[IpAddr],
    ) -> Result<Vec<IpAddr>, AllocatorError> {
        let target = LeaseTarget {
            network: network.id,
            node: NodeId::CLUSTER,
            subnets: &network.subnets,
        };
        let mut records = Vec::new();
        for family in network.families() {
            let mut requested = requested.iter().copied();
            let address = match requested.find(|it| Family::of(*it) == family) {
                Some(address) => address,
                None => self.first_free(log.at, network, family)?,
            };
            let record = self.block_for(log.at, target, address)?;
            let blocks = self.blocks.get(&network.id);
            if blocks.is_some_and(|blocks| blocks.holders.contains_key(&record.prefix)) {
                return Err(AllocatorError::AddressReserved(address));
            }
            records.push(record);
        }
        for record in &records {
            self.lease(log, record);
        }
        Ok(records.iter().map(|it| it.prefix.0.addr()).collect())
    }

    /// The search begins at the start of the subnet, so that reserved addresses are adjacent, and divide few blocks.
    fn first_free(
        &mut self,
        at: Hlc,
        network: &NetworkRecord,
        family: Family,
    ) -> Result<IpAddr, AllocatorError> {
        self.check_reports(at, network.id)?;
        let blocks = self.blocks.entry(network.id).or_default();
        blocks.quarantine.end_cool_downs(at.wall());
        let mut obstacles = blocks.quarantine.prefixes();
        let subnets = network.subnets.iter();
        let found = subnets
            .filter(|subnet| Family::of(subnet.gateway) == family)
            .find_map(|subnet| {
                let range = blocks.allocation_range(subnet).0;
                blocks.find_from(
                    subnet,
                    range.network(),
                    range.max_prefix_len(),
                    &mut obstacles,
                )
            });
        let found = found.map(|single| single.0.addr());
        found.ok_or(AllocatorError::NoFreeAddress(network.id))
    }

    /// Releases the result of [`Self::reserve_free`].
    pub(super) fn release_reserved(
        &mut self,
        log: &mut LogWriter<'_>,
        network: NetworkId,
        addresses: &[IpAddr],
    ) {
        for address in addresses {
            let single = Prefix((*address).into());
            // The address is reserved as long as its service exists.
            let _ = self.return_block(log, network, NodeId::CLUSTER, single, None);
        }
    }

    pub(super) fn remove_network(&mut self, log: &mut LogWriter<'_>, network: NetworkId) {
        let blocks = self.blocks.remove(&network).unwrap_or_default();
        for record in blocks.records(network) {
            log.delete(BLOCKS, &(network, record.prefix));
        }
    }

    /// Returns all leases.
    pub(super) fn records(&self) -> impl Iterator<Item = BlockRecord> {
        let of_network = |(id, blocks): (&NetworkId, &Blocks)| blocks.records(*id);
        let records: Vec<BlockRecord> = self.blocks.iter().flat_map(of_network).collect();
        records.into_iter()
    }

    /// Stores a new or renewed lease and publishes it. Returns its number.
    pub(super) fn lease(&mut self, log: &mut LogWriter<'_>, record: &BlockRecord) -> u64 {
        let blocks = self.blocks.entry(record.network).or_default();
        blocks.insert(record.prefix, record.node);
        log.put(BLOCKS.entry(&(record.network, record.prefix), record))
    }
}

/// Returns the address after the prefix; `None` at the end of the address family.
fn after(prefix: Prefix) -> Option<IpAddr> {
    match prefix.0.broadcast() {
        IpAddr::V4(last) => last
            .to_bits()
            .checked_add(1)
            .map(|bits| IpAddr::V4(bits.into())),
        IpAddr::V6(last) => last
            .to_bits()
            .checked_add(1)
            .map(|bits| IpAddr::V6(bits.into())),
    }
}
