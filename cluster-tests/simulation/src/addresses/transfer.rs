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

use super::{Defect, Violation, event::Event, world::World};

/// Time after which a search continues without the answer of a node.
const REPLY_MILLIS: u64 = 3_000;

impl World {
    /// Handles an operation that ended without a new address.
    pub(super) fn end_operation(
        &mut self,
        id: NodeId,
        network: NetworkId,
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
                            self.checks.cool_down.exempt(network, released);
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
                self.reply(id, network, transfer, reply);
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
        id: NodeId,
        network: NetworkId,
        requested: LeaseRequest,
        refused: &AllocatorError,
    ) -> Result<(), Violation> {
        match (requested, refused) {
            (LeaseRequest::Any(family), AllocatorError::NoFreeAddress(_)) => {
                let nodes = self.nodes_with_leases(id, network);
                let age = self.age(id, network);
                if let Some(node) = self.nodes.get_mut(&id) {
                    let network_state = node.network_states.entry(network).or_default();
                    let start = || AddressSearch::new(family, nodes, age);
                    network_state.search.get_or_insert_with(start);
                }
                self.search(id, network)
            }
            (LeaseRequest::IdleBlock(..) | LeaseRequest::Adopt(_), _) => self.search(id, network),
            (LeaseRequest::Specific(address), AllocatorError::AddressLeased { holder, .. }) => {
                self.request(id, network, *holder, WantedAddress::Specific(address));
                Ok(())
            }
            (LeaseRequest::Transfer(transfer), _) => {
                self.reply(id, network, transfer, TransferReply::Retry);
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
        let network_state = node.network_states.entry(network).or_default();
        let Some(search) = &mut network_state.search else {
            return Ok(());
        };
        network_state.search_step += 1;
        let (next, step) = (search.step(), network_state.search_step);
        if next == SearchStep::CutShort {
            network_state.lease_client.allow_cut_short();
        }
        if next == SearchStep::Failed {
            network_state.search = None;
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
                self.request(id, network, holder, wanted);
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
        let network_state = node.and_then(|node| node.network_states.get_mut(&network));
        let Some(network_state) =
            network_state.filter(|network_state| network_state.search_step == step)
        else {
            return Ok(());
        };
        if network_state.operation.is_none() {
            // The answer may have been lost.
            network_state.lease_client.invalidate();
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

    fn request(&mut self, id: NodeId, network: NetworkId, to: NodeId, wanted: WantedAddress) {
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
        from: NodeId,
        network: NetworkId,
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
        if !self.can_reach(id, transfer.to) {
            return Ok(());
        }
        let node = self.nodes.get(&id);
        let network_state = node.and_then(|node| node.network_states.get(&network));
        let is_busy = network_state.is_some_and(|network_state| network_state.operation.is_some());
        let has_propagated = self.defect == Some(Defect::SkipBarrier) || self.has_propagated(id);
        let is_led = self
            .log
            .leader
            .is_some_and(|leader| self.can_reach(id, leader));
        if is_busy || !has_propagated || !is_led {
            self.reply(id, network, transfer, TransferReply::Retry);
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
        id: NodeId,
        network: NetworkId,
        from: NodeId,
        wanted: WantedAddress,
        reply: TransferReply,
    ) -> Result<(), Violation> {
        let Some(node) = self
            .nodes
            .get_mut(&id)
            .filter(|_| self.log.leader.is_some())
        else {
            return Ok(());
        };
        let network_state = node.network_states.entry(network).or_default();
        if let Some(search) = &mut network_state.search {
            search.handle_reply(from, reply);
        }
        match reply {
            TransferReply::Transferred(address) => {
                let is_specific = matches!(wanted, WantedAddress::Specific(_));
                if is_specific || network_state.operation.is_some() {
                    network_state.lease_client.invalidate();
                }
                let requested = match is_specific {
                    true => LeaseRequest::Specific(address),
                    false => LeaseRequest::Adopt(address),
                };
                self.begin(id, network, requested)
            }
            TransferReply::Retry => {
                // The address may have been transferred.
                network_state.lease_client.invalidate();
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
        let network_state = self.nodes.get(&id)?.network_states.get(&network)?;
        let released = network_state.lease_client.oldest_release(Family::V4)?;
        Some(self.instant().saturating_duration_since(released))
    }

    /// Returns the number of endpoints.
    pub(super) fn endpoints(&self) -> usize {
        self.nodes.values().map(|node| node.endpoints.len()).sum()
    }
}
