//! Searches for addresses that other nodes have leased, and their transfer.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use rand::RngExt;
use weft_core::{
    allocator::{
        AddressSearch, AllocatorError, LeaseRequest, LeaseStep, SearchStep, Transfer,
        TransferReply, WantedAddress,
    },
    model::{Family, Instant, NetworkId, NodeId, Prefix},
};

use super::{
    Defect, Violation,
    world::{Event, World},
};

/// Time after which a search continues without the answer of a node.
const REPLY_MILLIS: u64 = 3_000;

impl World {
    /// Handles an operation that ended without a new address.
    pub(super) fn end_operation(
        &mut self,
        (id, network): (NodeId, NetworkId),
        requested: LeaseRequest,
        step: &LeaseStep,
    ) -> Result<(), Violation> {
        match requested {
            LeaseRequest::Transfer(transfer) => {
                let reply = match step {
                    LeaseStep::Transferred(address) => {
                        self.tally.transferred += 1;
                        if let WantedAddress::Released(_) = transfer.wanted {
                            let released = Prefix((*address).into());
                            self.checks.rested.excuse(network, released);
                        }
                        TransferReply::Transferred(*address)
                    }
                    LeaseStep::Rejected(_) => TransferReply::InUse,
                    LeaseStep::Done | LeaseStep::Send(_) | LeaseStep::Allocated { .. } => {
                        let age = self.age(id, network);
                        TransferReply::NotFound {
                            released: age.map(|age| age.as_millis() as u64),
                        }
                    }
                };
                self.reply((id, network), transfer, reply);
                Ok(())
            }
            // The node has another block now.
            LeaseRequest::IdleBlock(family, _) => {
                self.begin(id, network, LeaseRequest::Any(family))
            }
            LeaseRequest::Adopt(address) => {
                self.begin(id, network, LeaseRequest::Any(Family::of(address)))
            }
            LeaseRequest::Any(_)
            | LeaseRequest::Specific(_)
            | LeaseRequest::Return(_)
            | LeaseRequest::Confirm => Ok(()),
        }
    }

    /// Handles a request that the leader has rejected.
    pub(super) fn handle_refusal(
        &mut self,
        (id, network): (NodeId, NetworkId),
        requested: LeaseRequest,
        refused: &AllocatorError,
    ) -> Result<(), Violation> {
        match (requested, refused) {
            (LeaseRequest::Any(family), AllocatorError::NoFreeAddress(_)) => {
                let nodes = self.nodes_with_leases(id, network);
                let age = self.age(id, network);
                if let Some(node) = self.nodes.get_mut(&id) {
                    let desk = node.desks.entry(network).or_default();
                    let start = || AddressSearch::new(family, nodes, age);
                    desk.search.get_or_insert_with(start);
                }
                self.search(id, network)
            }
            (LeaseRequest::IdleBlock(..) | LeaseRequest::Adopt(_), _) => self.search(id, network),
            (LeaseRequest::Specific(address), AllocatorError::AddressLeased { holder, .. }) => {
                self.request((id, network), *holder, WantedAddress::Specific(address));
                Ok(())
            }
            (LeaseRequest::Transfer(transfer), _) => {
                self.reply((id, network), transfer, TransferReply::Retry);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Executes the next step of a search.
    fn search(&mut self, id: NodeId, network: NetworkId) -> Result<(), Violation> {
        let Some(node) = self.nodes.get_mut(&id) else {
            return Ok(());
        };
        let desk = node.desks.entry(network).or_default();
        let Some(search) = &mut desk.search else {
            return Ok(());
        };
        desk.search_step += 1;
        let (next, step) = (search.step(), desk.search_step);
        if next == SearchStep::CutShort {
            desk.lessee.allow_cut_short();
        }
        if next == SearchStep::Failed {
            desk.search = None;
            return Ok(());
        }
        let overdue = Event::Overdue {
            node: id,
            network,
            step,
        };
        self.after(REPLY_MILLIS, overdue);
        match next {
            SearchStep::Ask(holder, wanted) => {
                self.request((id, network), holder, wanted);
                Ok(())
            }
            SearchStep::LeaseIdleBlock(idle) => {
                self.begin(id, network, LeaseRequest::IdleBlock(Family::V4, idle))
            }
            SearchStep::CutShort | SearchStep::Failed => {
                self.begin(id, network, LeaseRequest::Any(Family::V4))
            }
        }
    }

    pub(super) fn handle_overdue(
        &mut self,
        id: NodeId,
        network: NetworkId,
        step: u64,
    ) -> Result<(), Violation> {
        let node = self.nodes.get_mut(&id);
        let desk = node.and_then(|node| node.desks.get_mut(&network));
        let Some(desk) = desk.filter(|desk| desk.search_step == step) else {
            return Ok(());
        };
        if desk.operation.is_none() {
            // The answer may have been lost.
            desk.lessee.invalidate();
            return self.search(id, network);
        }
        let overdue = Event::Overdue {
            node: id,
            network,
            step,
        };
        self.after(REPLY_MILLIS, overdue);
        Ok(())
    }

    fn request(&mut self, (id, network): (NodeId, NetworkId), to: NodeId, wanted: WantedAddress) {
        let transfer = Transfer {
            to: id,
            wanted,
            applied: Instant::default(),
        };
        let delay = self.rng.random_range(1..30);
        let request = Event::Transfer {
            to,
            network,
            transfer,
        };
        self.after(delay, request);
    }

    fn reply(
        &mut self,
        (from, network): (NodeId, NetworkId),
        transfer: Transfer,
        reply: TransferReply,
    ) {
        let delay = self.rng.random_range(1..30);
        let reply = Event::Reply {
            to: transfer.to,
            network,
            from,
            wanted: transfer.wanted,
            reply,
        };
        self.after(delay, reply);
    }

    /// Handles the request of another node for an address.
    pub(super) fn transfer(
        &mut self,
        id: NodeId,
        network: NetworkId,
        transfer: Transfer,
    ) -> Result<(), Violation> {
        if !self.reach(id, transfer.to) {
            return Ok(());
        }
        let node = self.nodes.get(&id);
        let desk = node.and_then(|node| node.desks.get(&network));
        let is_busy = desk.is_some_and(|desk| desk.operation.is_some());
        let has_propagated = self.defect == Some(Defect::SkipBarrier) || self.has_propagated(id);
        let is_led = self.log.leader.is_some_and(|leader| self.reach(id, leader));
        if is_busy || !has_propagated || !is_led {
            self.reply((id, network), transfer, TransferReply::Retry);
            return Ok(());
        }
        let applied = self.instant();
        let transfer = Transfer {
            applied,
            ..transfer
        };
        self.begin(id, network, LeaseRequest::Transfer(transfer))
    }

    pub(super) fn handle_reply(
        &mut self,
        (id, network): (NodeId, NetworkId),
        (from, wanted): (NodeId, WantedAddress),
        reply: TransferReply,
    ) -> Result<(), Violation> {
        let Some(node) = self
            .nodes
            .get_mut(&id)
            .filter(|_| self.log.leader.is_some())
        else {
            return Ok(());
        };
        let desk = node.desks.entry(network).or_default();
        if let Some(search) = &mut desk.search {
            search.handle_reply(from, reply);
        }
        match reply {
            TransferReply::Transferred(address) => {
                let is_specific = matches!(wanted, WantedAddress::Specific(_));
                if is_specific || desk.operation.is_some() {
                    desk.lessee.invalidate();
                }
                let requested = match is_specific {
                    true => LeaseRequest::Specific(address),
                    false => LeaseRequest::Adopt(address),
                };
                self.begin(id, network, requested)
            }
            TransferReply::Retry => {
                // The address may have been transferred.
                desk.lessee.invalidate();
                self.search(id, network)
            }
            TransferReply::InUse | TransferReply::NotFound { .. } => self.search(id, network),
        }
    }

    /// Returns the other nodes that have leases in a network, the one with the most free addresses first.
    fn nodes_with_leases(&self, id: NodeId, network: NetworkId) -> Vec<NodeId> {
        let mut free: BTreeMap<NodeId, usize> = BTreeMap::new();
        for block in self.log.state.blocks() {
            if block.network == network && block.node != id {
                *free.entry(block.node).or_default() += block.prefix.0.hosts().count();
            }
        }
        let free = free.into_iter().filter_map(|(id, leased)| {
            let used = self.nodes.get(&id)?.used(network).len();
            Some((leased.saturating_sub(used), id))
        });
        let mut free: Vec<(usize, NodeId)> = free.collect();
        free.sort_unstable_by_key(|(free, _)| Reverse(*free));
        free.into_iter().map(|(_, node)| node).collect()
    }

    /// Returns the time since the oldest release of an address that is in cool-down on a node.
    fn age(&self, id: NodeId, network: NetworkId) -> Option<Duration> {
        let desk = self.nodes.get(&id)?.desks.get(&network)?;
        let released = desk.lessee.oldest_release(Family::V4)?;
        Some(self.instant().saturating_duration_since(released))
    }

    /// Returns the number of endpoints.
    pub(super) fn endpoints(&self) -> usize {
        self.nodes.values().map(|node| node.endpoints.len()).sum()
    }
}
