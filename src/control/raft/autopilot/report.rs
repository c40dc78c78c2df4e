//! The report about the voters: the leader's last decision, and the current replication lag of each node.

use std::time::Duration;

use bincode::{Decode, Encode};
use tokio::time::Instant;

use super::{
    AutopilotView, Metrics,
    decide::{DecisionInput, Members, VoterReason, VotersWait, reason},
};
use crate::core::model::NodeId;

/// The Raft role of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum VoterRole {
    /// The leader.
    Leader,
    /// A voter.
    Voter,
    /// Receives the log and has no vote.
    Learner,
    /// Neither voter nor learner.
    None,
}

/// The voters, and the reason for the role of each node.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct VotersReport {
    /// The leader, which created the report. `None` if there is no leader; then the report contains what one node knows.
    pub leader: Option<NodeId>,
    /// The term.
    pub term: u64,
    /// Target number of voters.
    pub wanted: usize,
    /// What the next change waits for.
    pub wait: VotersWait,
    /// All members, and removed nodes that are still voters.
    pub nodes: Vec<VoterReport>,
}

/// One node in the report.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct VoterReport {
    /// The node.
    pub node: NodeId,
    /// Its role.
    pub role: VoterRole,
    /// Minimum time in this role, in milliseconds: a leader only knows what it has observed itself.
    pub role_for_ms: Option<u64>,
    /// Whether it is up.
    pub up: bool,
    /// Minimum time in the state up or down, in milliseconds.
    pub state_for_ms: Option<u64>,
    /// Number of missing log entries; `None` if it has not answered yet, or does not receive the log.
    pub behind: Option<u64>,
    /// Its zone (failure domain).
    pub zone: Option<String>,
    /// The reason for its role.
    pub reason: VoterReason,
}

/// Returns the role of a node in the view of the leader.
pub(super) fn role(view: &DecisionInput, node: u64) -> VoterRole {
    if node == view.us {
        VoterRole::Leader
    } else if view.voters.contains(&node) {
        VoterRole::Voter
    } else if view.learners.contains(&node) {
        VoterRole::Learner
    } else {
        VoterRole::None
    }
}

/// Returns the leader's report.
pub(crate) fn leader_report(
    current: &AutopilotView,
    metrics: &Metrics,
    now: Instant,
) -> VotersReport {
    let view = &current.view;
    let for_ms = |since: Instant| millis(now.saturating_duration_since(since));
    let last = metrics.last_log_index.unwrap_or(0);
    let behind = |id: u64| {
        if id == view.us {
            return Some(0);
        }
        let matched = metrics.replication.as_ref()?.get(&id)?.as_ref()?;
        Some(last.saturating_sub(matched.index))
    };
    let report = |id: &u64| VoterReport {
        node: NodeId(*id),
        role: role(view, *id),
        role_for_ms: current.roles.get(id).map(|(_, since)| for_ms(*since)),
        up: *id == view.us || view.members.alive.contains(id),
        state_for_ms: current.since.get(id).map(|(_, since)| for_ms(*since)),
        behind: behind(*id),
        zone: view.members.zones.get(id).cloned(),
        reason: reason(view, &current.decision, *id),
    };
    let nodes = view.members.all.union(&view.voters);
    VotersReport {
        leader: Some(NodeId(view.us)),
        term: metrics.current_term,
        wanted: view.target,
        wait: current.decision.wait,
        nodes: nodes.map(report).collect(),
    }
}

/// Returns the report of a node without a leader.
pub(crate) fn leaderless_report(
    members: &Members,
    metrics: &Metrics,
    target: usize,
) -> VotersReport {
    let membership = metrics.membership_config.membership();
    let voters: Vec<u64> = membership.voter_ids().collect();
    let learners: Vec<u64> = membership.learner_ids().collect();
    let nodes = voters.iter().chain(&learners);
    let report = |id: &u64| VoterReport {
        node: NodeId(*id),
        role: if voters.contains(id) {
            VoterRole::Voter
        } else {
            VoterRole::Learner
        },
        role_for_ms: None,
        up: *id == metrics.id || members.alive.contains(id),
        state_for_ms: None,
        behind: None,
        zone: members.zones.get(id).cloned(),
        reason: VoterReason::Unknown,
    };
    VotersReport {
        leader: None,
        term: metrics.current_term,
        wanted: target,
        wait: VotersWait::Leader,
        nodes: nodes.map(report).collect(),
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
