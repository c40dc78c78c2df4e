//! A simplified Raft log: a proposed command may be applied late, twice or never.

use std::{collections::BTreeMap, net::IpAddr};

use weft_core::{
    allocator::{Action, ActionResult, Allocator, AllocatorError, PlannedLeases, Proposal},
    model::{BlockRecord, Hlc, NetworkId, NodeId, Prefix},
};

/// The result of an applied command.
pub(super) type Applied = Result<ActionResult, AllocatorError>;

/// An applied command: proposer, command, result, and the block that was leased during its cool-down.
pub(super) type Committed = (NodeId, Proposal, Applied, Option<(NetworkId, Prefix)>);

/// The committed state, and the uncommitted commands of the leader.
#[derive(Debug)]
pub(super) struct Log {
    pub(super) state: Allocator,
    pub(super) leader: Option<NodeId>,
    /// The state of a lagging voter.
    lagging: Allocator,
    /// The nodes that must report their leases after a recovery, with the time of that recovery.
    pub(super) asked: BTreeMap<NodeId, Hlc>,
    /// Proposed, not yet committed.
    open: Vec<(NodeId, Proposal)>,
}

impl Log {
    pub(super) fn new(state: Allocator) -> Self {
        Self {
            lagging: state.clone(),
            state,
            leader: None,
            asked: BTreeMap::new(),
            open: Vec::new(),
        }
    }

    /// Appends a command to the leader's log.
    pub(super) fn propose(&mut self, from: NodeId, command: Proposal) {
        self.open.push((from, command));
    }

    /// Commits and applies all pending commands in order. Returns for each its proposer, its result, and the block that
    /// was leased during its cool-down, which is allowed only if no other address was free.
    pub(super) fn commit(&mut self) -> Vec<Committed> {
        let mut leases = PlannedLeases::default();
        let open = std::mem::take(&mut self.open).into_iter();
        let open = open.map(|(from, command)| (from, leases.plan(&self.state, &command), command));
        let open: Vec<_> = open.collect();
        let apply = |(from, planned, command): (NodeId, Proposal, Proposal)| {
            let before = BlocksBefore::of(&self.state, &command);
            let applied = PlannedLeases::reply(&command.action, self.state.apply(&planned));
            let is_new = !self.state.take_new_entries().is_empty();
            let cut_short = match &applied {
                Ok(ActionResult::Leased(block, _)) if is_new => {
                    before.and_then(|before| before.cut_short(&self.state, block))
                }
                Ok(_) | Err(_) => None,
            };
            (from, command, applied, cut_short)
        };
        open.into_iter().map(apply).collect()
    }

    /// Updates the lagging voter.
    pub(super) fn catch_up(&mut self) {
        self.lagging.clone_from(&self.state);
    }

    /// Simulates the permanent loss of all voters except the lagging one. Returns whether that voter knows all members;
    /// otherwise no recovery is possible.
    pub(super) fn recover(&mut self, at: Hlc, request: u128) -> bool {
        let knows_all = self.lagging.members() == self.state.members();
        if knows_all {
            self.state.clone_from(&self.lagging);
            self.recover_state(at, request);
        }
        knows_all
    }

    /// Recovers the current state, which has replaced a newer one.
    pub(super) fn recover_state(&mut self, at: Hlc, request: u128) {
        self.open.clear();
        self.state.recover(at, request, &[]);
        self.state.take_new_entries();
        let members = self.state.members().keys();
        self.asked = members.map(|node| (*node, at)).collect();
        self.catch_up();
    }

    /// Another node becomes leader, from a snapshot. Some uncommitted commands may survive. Returns the number of lost
    /// commands.
    pub(super) fn elect(
        &mut self,
        leader: Option<NodeId>,
        mut survives: impl FnMut() -> bool,
    ) -> u64 {
        let before = self.open.len();
        self.open.retain(|_| survives());
        if leader.is_some() && leader != self.leader {
            let bytes = self.state.snapshot();
            let restored = Allocator::restore(&bytes).expect("a new snapshot is valid");
            assert_eq!(restored, self.state, "a snapshot restores the same state");
            self.state = restored;
        }
        self.leader = leader;
        (before - self.open.len()) as u64
    }
}

/// The leased blocks and the blocks in cool-down of a network, before a further block was leased.
struct BlocksBefore {
    leased: Vec<Prefix>,
    quarantined: Vec<Prefix>,
}

impl BlocksBefore {
    fn of(state: &Allocator, command: &Proposal) -> Option<Self> {
        let Action::LeaseIdleBlock { network, .. } = command.action else {
            return None;
        };
        let blocks = state.blocks().filter(|block| block.network == network);
        Some(Self {
            leased: blocks.map(|block| block.prefix).collect(),
            quarantined: state.in_cool_down(network, command.at.wall()),
        })
    }

    /// Returns the leased block if it was in cool-down and every other address was leased or in cool-down.
    fn cut_short(&self, state: &Allocator, block: &BlockRecord) -> Option<(NetworkId, Prefix)> {
        let has = |prefixes: &[Prefix], address| {
            let mut prefixes = prefixes.iter();
            prefixes.any(|prefix| prefix.0.contains(&address))
        };
        let is_cut = |address: IpAddr| has(&self.quarantined, address);
        if !block.prefix.0.hosts().any(is_cut) {
            return None;
        }
        let subnets = &state.networks().get(&block.network)?.subnets;
        let mut addresses = subnets.iter().flat_map(|subnet| {
            let usable = subnet.prefix.0.hosts();
            usable.filter(|address| *address != subnet.gateway)
        });
        let is_all_gone = addresses.all(|address| is_cut(address) || has(&self.leased, address));
        is_all_gone.then_some((block.network, block.prefix))
    }
}
