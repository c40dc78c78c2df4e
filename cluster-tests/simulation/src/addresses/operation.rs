//! Requests of a node to the leader about the addresses of a network, and their responses.

use weft_core::{
    allocator::{
        Action, ActionResult, AllocatorError, LeaseReply, LeaseRequest, LeaseStep, Proposal,
    },
    model::{BlockRecord, Instant, NetworkId, NetworkRecord, NodeId, Prefix},
};

use super::{Defect, log::Applied, node::Node};

/// A request that waits for the leader's response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Operation {
    pub(super) requested: LeaseRequest,
    pub(super) command: Proposal,
    /// In milliseconds.
    pub(super) deadline: u64,
}

impl Node {
    /// Performs the part of a request that needs no leader.
    pub(super) fn step(
        &mut self,
        network: NetworkId,
        requested: LeaseRequest,
        now: Instant,
    ) -> LeaseStep {
        let owner = (network, self.id);
        let network_state = self.network_states.entry(network).or_default();
        network_state.lease_client.step(owner, requested, now)
    }

    /// Continues with the leader's response.
    pub(super) fn handle_answer(
        &mut self,
        network: &NetworkRecord,
        requested: LeaseRequest,
        applied: &Applied,
        now: Instant,
        defect: Option<Defect>,
    ) -> LeaseStep {
        if let (Some(Defect::ForgetRest), Ok(ActionResult::Leases { blocks, .. })) =
            (defect, applied)
        {
            for (prefix, number) in blocks {
                self.take_for_new(network, *prefix, *number, now);
            }
        }
        let answer = match applied {
            Ok(outcome) => LeaseReply::Applied(outcome.clone()),
            Err(AllocatorError::NoFreeAddress(_)) => LeaseReply::NothingFree,
            Err(_) => LeaseReply::Rejected,
        };
        self.receive(network, requested, answer, now)
    }

    fn receive(
        &mut self,
        network: &NetworkRecord,
        requested: LeaseRequest,
        answer: LeaseReply,
        now: Instant,
    ) -> LeaseStep {
        let (used, node) = (self.used(network.id), self.id);
        let network_state = self.network_states.entry(network.id).or_default();
        network_state
            .lease_client
            .handle_answer((network, node), (requested, answer), &used, now)
    }

    /// Applies a block as if the leader had just leased it.
    pub(super) fn take_for_new(
        &mut self,
        network: &NetworkRecord,
        prefix: Prefix,
        number: u64,
        now: Instant,
    ) {
        let block = BlockRecord {
            network: network.id,
            prefix,
            node: self.id,
        };
        let leased = LeaseReply::Applied(ActionResult::Leased(block, number));
        self.receive(network, LeaseRequest::Confirm, leased, now);
    }

    /// Handles a lost response: the leader may or may not have leased or taken back a block.
    pub(super) fn unanswered(&mut self, network: NetworkId) {
        if let Some(network_state) = self.network_states.get_mut(&network) {
            network_state.lease_client.invalidate();
            network_state.operation = None;
        }
    }
}

/// Converts the return of a lease into the older request without a lease number.
pub(super) fn unnumbered(action: Action) -> Action {
    if let Action::ReturnLease {
        network,
        node,
        prefix,
        ..
    } = action
    {
        return Action::ReturnBlock {
            network,
            node,
            prefix,
        };
    }
    action
}

/// Returns the network and node of a lease request; `None` for other actions.
pub(super) fn of(action: &Action) -> Option<(NetworkId, NodeId)> {
    match action {
        Action::RenewLeases { network, node }
        | Action::LeaseBlock { network, node, .. }
        | Action::LeaseAddress { network, node, .. }
        | Action::ReturnBlock { network, node, .. }
        | Action::ReturnLease { network, node, .. }
        | Action::LeaseIdleBlock { network, node, .. }
        | Action::SplitLease { network, node, .. } => Some((*network, *node)),
        Action::Genesis { .. }
        | Action::Unused1
        | Action::RemoveNetwork { .. }
        | Action::Unused3
        | Action::Unused4
        | Action::Unused6
        | Action::Unused11
        | Action::RemoveMember { .. }
        | Action::RotateToken { .. }
        | Action::AddKey { .. }
        | Action::PromoteKey { .. }
        | Action::RetireKeys
        | Action::EncryptByDefault
        | Action::UpdateNetwork { .. }
        | Action::ChangeService(_)
        | Action::ReplaceOptions { .. }
        | Action::AdmitNode { .. }
        | Action::RecordKey { .. }
        | Action::AllocateNetwork(_)
        | Action::Unused21
        | Action::AllocateLocalScope(_)
        | Action::SetPools(_)
        | Action::AnnounceAuthority { .. }
        | Action::PromoteAuthority { .. }
        | Action::RetireAuthority { .. }
        | Action::ForceCaRotation
        | Action::ReportLeases { .. }
        | Action::AdmitNodes(_) => None,
    }
}
