//! Computes the next change of the set of voters from the leader's view. No IO.
//!
//! **Invariant:** a change only starts when a majority of the old voters and a majority of the new ones is up, and every new
//! voter has the log and the minimum uptime. A voter that is down is replaced, never just dropped, while it is a member. A
//! leader that was removed from the cluster transfers its leadership, and the next leader removes its vote. If it is the only
//! voter, it hands its vote to another node itself.

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};

use crate::core::{model::NodeId, prevote::is_majority};

/// The state of the nodes according to the cluster membership.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Members {
    /// Nodes that are up.
    pub(crate) alive: BTreeSet<u64>,
    /// All members, up or down.
    pub(crate) all: BTreeSet<u64>,
    /// Zone (failure domain) of each node. Nodes without a zone count as one zone.
    pub(crate) zones: BTreeMap<u64, String>,
    /// Nodes that some member reaches only through a tunnel. Their votes can depend on a relay or on a NAT.
    pub(crate) behind_nat: BTreeSet<u64>,
}

/// The input of a decision.
#[derive(Clone, Debug, Default)]
pub(super) struct DecisionInput {
    pub(super) us: u64,
    pub(super) voters: BTreeSet<u64>,
    pub(super) learners: BTreeSet<u64>,
    /// A membership change is in progress (joint consensus).
    pub(super) joint: bool,
    pub(super) caught_up: BTreeSet<u64>,
    pub(super) members: Members,
    /// Nodes with the minimum uptime for a vote.
    pub(super) stable: BTreeSet<u64>,
    /// Nodes that have been down for too long.
    pub(super) gone: BTreeSet<u64>,
    /// Nodes without a vote that have stopped receiving the log, for example because the leader cannot connect to them.
    pub(super) stalled: BTreeSet<u64>,
    /// Former voters that have not received the change that took their vote.
    pub(super) outdated: BTreeSet<u64>,
    /// Target number of voters; odd.
    pub(super) target: usize,
}

impl DecisionInput {
    /// Leaves the votes to the members with a data directory, if one of them has a vote or can take one. An ephemeral voter that has
    /// ended never returns, so a majority of them would be lost for good.
    pub(super) fn exclude_ephemeral_members(&mut self) {
        let is_durable = |id: &u64| !NodeId(*id).is_ephemeral();
        let can_vote = |id: &u64| {
            self.voters.contains(id)
                || (self.members.alive.contains(id) && !self.stalled.contains(id))
        };
        if self
            .members
            .all
            .iter()
            .any(|id| is_durable(id) && can_vote(id))
        {
            self.members.all.retain(is_durable);
            self.stalled.retain(is_durable);
        }
    }
}

/// A change of the Raft membership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum MembershipChange {
    AddLearner(u64),
    SetVoters(BTreeSet<u64>),
    Forget(BTreeSet<u64>),
    /// Transfer the leadership; the next leader removes this node's vote.
    TransferLeadership,
}

impl std::fmt::Display for MembershipChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (what, nodes) = match self {
            Self::AddLearner(node) => ("add learner", &BTreeSet::from([*node])),
            Self::SetVoters(nodes) => ("set voters", nodes),
            Self::Forget(nodes) => ("remove learners", nodes),
            Self::TransferLeadership => ("transfer leadership", &BTreeSet::new()),
        };
        f.write_str(what)?;
        nodes
            .iter()
            .try_for_each(|node| write!(f, " {}", NodeId(*node)))
    }
}

/// What the next change of the set of voters waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum VotersWait {
    /// No change is necessary.
    Nothing,
    /// A change is in progress.
    Change,
    /// The node must receive the log.
    Log(NodeId),
    /// The node must reach the minimum uptime.
    Settled(NodeId),
    /// A majority of the voters must be up; no change is safe before.
    Majority,
    /// The voter is down and may return.
    Return(NodeId),
    /// The voter has been down for too long, and no other node can replace it.
    Replacement(NodeId),
    /// The cluster has too few nodes for the target number of voters.
    Nodes,
    /// A leader must be elected.
    Leader,
}

/// The reason why a node is a voter, or is not.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum VoterReason {
    /// It is the leader.
    Leads,
    /// It is a voter.
    Votes,
    /// A voter that is down. It keeps its vote for some time.
    Down,
    /// A voter that has been down for too long. It is replaced as soon as another node is available.
    Gone,
    /// A voter that was removed from the cluster. It loses its vote as soon as that is safe.
    Removed,
    /// A voter that another node replaces.
    Leaving,
    /// It becomes a voter when it has the log.
    CatchingUp,
    /// It becomes a voter when it has the minimum uptime.
    Settling,
    /// It becomes a voter as soon as the change is safe.
    Chosen,
    /// A learner: as a voter it would make the number of voters even.
    Standby,
    /// There are enough other voters.
    Spare,
    /// It is down and has no vote.
    Absent,
    /// Unknown, because there is no leader.
    Unknown,
}

/// The next change, and what further changes wait for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Decision {
    pub(super) step: Option<MembershipChange>,
    pub(super) wait: VotersWait,
    /// The voters after all changes.
    pub(super) voters: BTreeSet<u64>,
}

/// Computes the next change.
pub(super) fn decide(view: &DecisionInput) -> Decision {
    let voters = desired_voters(view);
    let (step, wait) = next_change(view, &voters);
    Decision { step, wait, voters }
}

fn next_change(
    view: &DecisionInput,
    voters: &BTreeSet<u64>,
) -> (Option<MembershipChange>, VotersWait) {
    if !view.voters.contains(&view.us) {
        // This leader has just lost its vote and is about to step down; openraft accepts no change from it.
        return (None, VotersWait::Change);
    }
    let is_successor =
        |id: &u64| *id != view.us && is_up(view, id) && view.members.all.contains(id);
    if !view.members.all.contains(&view.us) && view.voters.iter().any(is_successor) {
        return (
            Some(MembershipChange::TransferLeadership),
            VotersWait::Change,
        );
    }
    let newcomers: Vec<u64> = voters.difference(&view.voters).copied().collect();
    let mut waiting = newcomers.iter().copied();
    if let Some(new) = waiting.find(|id| !view.learners.contains(id)) {
        return (
            Some(MembershipChange::AddLearner(new)),
            VotersWait::Log(NodeId(new)),
        );
    }
    if *voters != view.voters || view.joint {
        let lacks_log = |id: &&u64| **id != view.us && !view.caught_up.contains(id);
        if let Some(late) = newcomers.iter().find(lacks_log) {
            return (None, VotersWait::Log(NodeId(*late)));
        }
        if let Some(new) = newcomers.iter().find(|id| !view.stable.contains(id)) {
            return (None, VotersWait::Settled(NodeId(*new)));
        }
        if voters.is_empty() || !has_majority(view, voters) || !has_majority(view, &view.voters) {
            return (None, VotersWait::Majority);
        }
        return (
            Some(MembershipChange::SetVoters(voters.clone())),
            VotersWait::Change,
        );
    }
    let standby = standby(view, voters);
    let wait = wait_for_nodes(view, voters);
    if let Some(new) = standby.iter().find(|id| !view.learners.contains(id)) {
        return (Some(MembershipChange::AddLearner(*new)), wait);
    }
    let stale: BTreeSet<u64> = view.learners.difference(&standby).copied().collect();
    (
        (!stale.is_empty()).then_some(MembershipChange::Forget(stale)),
        wait,
    )
}

fn wait_for_nodes(view: &DecisionInput, voters: &BTreeSet<u64>) -> VotersWait {
    let mut down = voters.iter().filter(|id| !is_up(view, id));
    match down.next() {
        Some(gone) if view.gone.contains(gone) => VotersWait::Replacement(NodeId(*gone)),
        Some(down) => VotersWait::Return(NodeId(*down)),
        None if voters.len() < view.target => match view.stalled.first() {
            Some(stalled) => VotersWait::Log(NodeId(*stalled)),
            None => VotersWait::Nodes,
        },
        None => VotersWait::Nothing,
    }
}

/// Returns the reason why a node is a voter, or is not.
pub(super) fn reason(view: &DecisionInput, decision: &Decision, node: u64) -> VoterReason {
    let shall_vote = decision.voters.contains(&node);
    let is_down = !is_up(view, &node);
    if view.voters.contains(&node) {
        return match () {
            () if node == view.us => VoterReason::Leads,
            () if !view.members.all.contains(&node) => VoterReason::Removed,
            () if view.gone.contains(&node) => VoterReason::Gone,
            () if is_down => VoterReason::Down,
            () if !shall_vote => VoterReason::Leaving,
            () => VoterReason::Votes,
        };
    }
    match () {
        () if is_down => VoterReason::Absent,
        () if view.stalled.contains(&node) => VoterReason::CatchingUp,
        () if shall_vote && !view.caught_up.contains(&node) => VoterReason::CatchingUp,
        () if shall_vote && !view.stable.contains(&node) => VoterReason::Settling,
        () if shall_vote => VoterReason::Chosen,
        () if view.learners.contains(&node) => VoterReason::Standby,
        () => VoterReason::Spare,
    }
}

fn is_up(view: &DecisionInput, node: &u64) -> bool {
    *node == view.us || view.members.alive.contains(node)
}

fn has_majority(view: &DecisionInput, voters: &BTreeSet<u64>) -> bool {
    is_majority(voters, |id| is_up(view, id))
}

fn zone<'a>(view: &'a DecisionInput, node: &u64) -> &'a str {
    view.members.zones.get(node).map_or("", String::as_str)
}

/// Returns the number of voters in the zone of a node.
fn voters_in_zone(view: &DecisionInput, voters: &BTreeSet<u64>, node: &u64) -> usize {
    let shares = |id: &&u64| zone(view, id) == zone(view, node);
    voters.iter().filter(shares).count()
}

/// Returns the nodes that could become voters in addition to `beside`, the best first: a node that all members reach, then the
/// zone with the fewest voters, then the minimum uptime, then a node that has the log, then the lowest id.
fn candidates(view: &DecisionInput, beside: &BTreeSet<u64>) -> Vec<u64> {
    let may = |id: &&u64| {
        let is_able = !view.gone.contains(id) && !view.stalled.contains(id);
        view.members.all.contains(id) && is_able && !beside.contains(id)
    };
    let mut candidates: Vec<u64> = view.members.alive.iter().filter(may).copied().collect();
    candidates.sort_by_key(|id| {
        let has_log = view.learners.contains(id) || view.voters.contains(id);
        (
            view.members.behind_nat.contains(id),
            voters_in_zone(view, beside, id),
            !view.stable.contains(id),
            !has_log,
            *id,
        )
    });
    candidates
}

fn desired_voters(view: &DecisionInput) -> BTreeSet<u64> {
    let kept = view.voters.intersection(&view.members.all);
    let mut voters: BTreeSet<u64> = kept.copied().collect();
    let gone: Vec<u64> = voters.intersection(&view.gone).copied().collect();
    for gone in gone {
        // Remove it first: then it does not count for its zone, and is no candidate itself.
        voters.remove(&gone);
        let replacement = candidates(view, &voters).first().copied();
        voters.insert(replacement.unwrap_or(gone));
    }
    let possible = view
        .target
        .min(voters.len() + candidates(view, &voters).len());
    // An even number of voters tolerates no more failures than the odd number below it, and has one more node that can fail.
    let wanted = if possible.is_multiple_of(2) {
        possible.saturating_sub(1)
    } else {
        possible
    };
    while voters.len() < wanted {
        match candidates(view, &voters).first() {
            Some(candidate) => voters.insert(*candidate),
            None => break,
        };
    }
    while voters.len() > wanted {
        match first_to_demote(view, &voters) {
            Some(least) => voters.remove(&least),
            None => break,
        };
    }
    improve_voters(view, voters)
}

/// Returns the voter to remove first: never this node, then one that is down, then one behind NAT, then one in the zone with
/// the most voters, then the highest id.
fn first_to_demote(view: &DecisionInput, voters: &BTreeSet<u64>) -> Option<u64> {
    let worth = |id: &u64| {
        let voters_in_zone = voters_in_zone(view, voters, id);
        (
            *id == view.us,
            view.members.alive.contains(id),
            !view.members.behind_nat.contains(id),
            usize::MAX - voters_in_zone,
        )
    };
    voters.iter().rev().copied().min_by_key(worth)
}

/// Moves one vote to a node that all members reach, or to a zone with fewer voters. Only while all voters are up and no other change is
/// necessary.
fn improve_voters(view: &DecisionInput, mut voters: BTreeSet<u64>) -> BTreeSet<u64> {
    let is_stable = voters == view.voters && voters.iter().all(|id| is_up(view, id));
    if !is_stable {
        return voters;
    }
    let (Some(from), Some(to)) = (
        first_to_demote(view, &voters),
        candidates(view, &voters).first().copied(),
    ) else {
        return voters;
    };
    let better = match [from, to].map(|id| view.members.behind_nat.contains(&id)) {
        [true, false] => true,
        [false, true] => false,
        _ => voters_in_zone(view, &voters, &from) >= voters_in_zone(view, &voters, &to) + 2,
    };
    if from != view.us && better && view.stable.contains(&to) {
        voters.remove(&from);
        voters.insert(to);
    }
    voters
}

/// Returns the nodes that should be learners: in a cluster of two nodes, the second one. While voters are missing, stalled
/// nodes stay learners, so that the leader notices when they receive the log. A former voter is one until it knows that.
fn standby(view: &DecisionInput, voters: &BTreeSet<u64>) -> BTreeSet<u64> {
    let room = view.target.saturating_sub(voters.len());
    let candidates = candidates(view, voters).into_iter();
    let stalled = view.stalled.iter().copied();
    let outdated = view.outdated.iter().copied();
    let standby = candidates.chain(stalled).take(room);
    standby.chain(outdated).collect()
}
