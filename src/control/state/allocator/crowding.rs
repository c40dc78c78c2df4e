//! Single addresses instead of blocks, if the blocks of a subnet do not suffice for all members.
//!
//! A subnet may have only sixteen blocks. Further nodes obtain parts of them from other nodes, which costs several Raft entries each. In a
//! crowded subnet these parts would be too small to be worth that. There the leader grants a block only while enough addresses remain for the members without one, and otherwise replaces the request
//! by one for a single address. It does that before the request enters the log, so voters of all releases apply the same actions.

use std::collections::{BTreeMap, BTreeSet};

use super::{Action, ActionResult, Allocator, AllocatorError, Proposal, block::Blocks};
use crate::model::{BlockRecord, Family, NetworkId, NodeId, Prefix, Subnet};

/// Each subnet has blocks for this many members.
const BLOCKS_MIN: usize = 16;
/// With fewer addresses than this for each member, a subnet is crowded.
const CROWDED_BELOW: u128 = 4;
/// Number of addresses that remain free for each member without a block.
const KEPT_PER_MEMBER: u128 = 2;
/// A node with this many single addresses gets a block in any case.
const SINGLES_MAX: usize = 4;

/// The leases that the leader has appended to its log, but not applied. There is at most one for each waiting proposal.
#[derive(Debug, Default)]
pub struct PlannedLeases {
    /// In the order of the log, each with the id of its request.
    leases: Vec<(u128, BlockRecord)>,
}

impl PlannedLeases {
    /// Returns the proposal to append to the log instead of this one. Call [`Self::finish`] when it was applied or has failed.
    pub fn plan(&mut self, state: &Allocator, proposal: &Proposal) -> Proposal {
        let mut planned = proposal.clone();
        if let Action::LeaseIdleBlock {
            network,
            node,
            family,
            ..
        } = proposal.action
            && state.members().len() > BLOCKS_MIN
            && let Some(record) = state.networks().get(&network)
        {
            let subnets = record.subnets.iter();
            let subnets = subnets.filter(|subnet| Family::of(subnet.gateway) == family);
            let subnets: Vec<Subnet> = subnets.cloned().collect();
            if !is_crowded(state, network, &subnets) {
                return planned;
            }
            let mut blocks = self.blocks_after(state, network);
            blocks.quarantine.end_cool_downs(proposal.at.wall());
            let Some((prefix, is_single)) = choose(&blocks, &subnets, node, state.members()) else {
                return planned;
            };
            if is_single {
                let address = prefix.0.addr();
                planned.action = Action::LeaseAddress {
                    network,
                    node,
                    address,
                };
            }
            let lease = BlockRecord {
                network,
                prefix,
                node,
            };
            self.leases.push((proposal.request, lease));
        }
        planned
    }

    /// Forgets the lease that was planned for a request.
    pub fn finish(&mut self, request: u128) {
        self.leases.retain(|(planned, _)| *planned != request);
    }

    /// Returns the result for the proposer. Another proposal may have taken the planned address; the node then searches for a free one.
    pub fn reply(
        requested: &Action,
        result: Result<ActionResult, AllocatorError>,
    ) -> Result<ActionResult, AllocatorError> {
        match (requested, result) {
            (
                Action::LeaseIdleBlock { network, .. },
                Err(
                    AllocatorError::AddressLeased { .. }
                    | AllocatorError::AddressReserved(_)
                    | AllocatorError::AddressInCoolDown { .. },
                ),
            ) => Err(AllocatorError::NoFreeAddress(*network)),
            (_, result) => result,
        }
    }

    /// Returns the blocks of a network as they will be after the planned leases.
    fn blocks_after(&self, state: &Allocator, network: NetworkId) -> Blocks {
        let blocks = state.leases.blocks.get(&network);
        let mut blocks = blocks.cloned().unwrap_or_default();
        for (_, lease) in &self.leases {
            if lease.network == network {
                blocks.insert(lease.prefix, lease.node);
            }
        }
        blocks
    }
}

fn is_crowded(state: &Allocator, network: NetworkId, subnets: &[Subnet]) -> bool {
    let blocks = state.leases.blocks.get(&network);
    let range =
        |subnet: &Subnet| blocks.map_or(subnet.prefix, |blocks| blocks.allocation_range(subnet));
    total_size(subnets.iter().map(range)) < CROWDED_BELOW * state.members().len() as u128
}

/// Returns the next lease of a node, and whether it replaces a block. `None` if all free addresses are in their cool-down.
fn choose<T>(
    blocks: &Blocks,
    subnets: &[Subnet],
    node: NodeId,
    members: &BTreeMap<NodeId, T>,
) -> Option<(Prefix, bool)> {
    let quarantined = blocks.quarantine.prefixes();
    let block = blocks.find_unquarantined(subnets, blocks.growth(node), &quarantined)?;
    let ranges = subnets.iter().map(|subnet| blocks.allocation_range(subnet));
    let ranges: Vec<Prefix> = ranges.collect();
    let mut free = total_size(ranges.iter().copied());
    let (mut with_block, mut singles) = (BTreeSet::from([node]), 0);
    for (prefix, holder) in blocks.leases() {
        if ranges.iter().any(|range| range.0.contains(&prefix.0)) {
            free = free.saturating_sub(size(prefix));
            if size(prefix) > 1 {
                with_block.insert(holder);
            } else if holder == node {
                singles += 1;
            }
        }
    }
    let without_block = members.keys().filter(|member| !with_block.contains(member));
    let kept = KEPT_PER_MEMBER * without_block.count() as u128;
    if singles >= SINGLES_MAX || free >= size(block).saturating_add(kept) {
        return Some((block, false));
    }
    let single = subnets
        .iter()
        .find_map(|subnet| blocks.find_in(subnet, subnet.prefix.0.max_prefix_len(), &quarantined));
    Some((single?, true))
}

fn total_size(prefixes: impl Iterator<Item = Prefix>) -> u128 {
    prefixes.map(size).fold(0, u128::saturating_add)
}

/// Returns the number of addresses of a prefix.
fn size(prefix: Prefix) -> u128 {
    2u128.saturating_pow((prefix.0.max_prefix_len() - prefix.0.prefix_len()).into())
}
