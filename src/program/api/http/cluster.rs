//! `/v1/cluster`: the start of the allocator, Raft voters, linearizable reads, and backups.

use std::{collections::BTreeMap, time::Duration};

use axum::{Json, extract::State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::{Code, Failure};
use weft_controller as controller;
use weft_controller::{
    AllocatorSettings, Controller, VoterReason, VoterReport, VotersReport, VotersWait,
};
use weft_core::{
    ipam::DefaultPools,
    model::{Name, NodeId},
};

use super::{
    blob::Blob,
    extract::{Body, QueryString},
    pools::{DefaultPool, to_default_pools},
    route_table::Routes,
    routes::limit,
    types::WaitQuery,
};

pub use weft_controller::Freshness;

/// Default waiting time of a confirmation.
const CONFIRM_WITHIN: Duration = Duration::from_secs(10);

/// `GET /v1/cluster/voters`: the Raft voters and the reason for each role, as the leader reports them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Voters {
    /// The leader. `null` if there is none; then the other fields show what this node knows.
    pub leader: Option<NodeId>,
    /// The Raft term.
    pub term: u64,
    /// Target number of voters.
    pub wanted: u64,
    /// The condition that the next change of the voters waits for.
    pub waits: VoterWait,
    /// All members, and removed nodes that still vote.
    pub nodes: Vec<Voter>,
}

/// `GET /v1/cluster/backup`: the state of the cluster. With join tokens, it contains the CA's private key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterBackup {
    /// Number of members.
    pub members: usize,
    /// Number of networks.
    pub networks: usize,
    /// The content of the file for `weft cluster restore`.
    pub file: Blob,
}

/// `POST /v1/cluster/allocator`: starts the allocator in a cluster with a secret, unless it has one, and waits for a leader.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
#[doc(hidden)]
pub struct StartAllocator {
    /// Whether to start although a seed or a member with a data directory does not answer.
    pub force: bool,
    /// Whether overlay networks are encrypted by default.
    pub encrypted: bool,
    /// The default address pools.
    pub pools: Vec<DefaultPool>,
}

/// The cluster has an allocator with a leader.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
#[doc(hidden)]
pub struct StartedAllocator {
    /// Whether this request has started it.
    pub started: bool,
}

/// A condition, and the node that it concerns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VoterWait {
    /// The condition.
    #[serde(rename = "for")]
    pub what: WaitCondition,
    /// The node that it concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// Name of the node, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
}

/// Conditions that a change of the voters can wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum WaitCondition {
    /// None: the number of voters is the target number.
    Nothing,
    /// The current change is not finished.
    Change,
    /// The node does not have the complete log yet.
    Log,
    /// The node has not been up for long enough.
    Settled,
    /// No majority of the voters is up.
    Majority,
    /// The node, a voter, is down but may return.
    Return,
    /// The node, a voter, is lost and no other node can replace it.
    Replacement,
    /// There are too few nodes.
    Nodes,
    /// There is no leader.
    Leader,
    /// A value of a newer version.
    #[serde(other)]
    Other,
}

/// Role of a node in Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum VoterRole {
    /// Leader.
    Leader,
    /// Voter.
    Voter,
    /// Learner: receives the log, but does not vote.
    Learner,
    /// None of them.
    #[serde(other)]
    None,
}

/// Reason for the role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "VoterReason")]
pub enum RoleReason {
    /// Leader.
    Leads,
    /// Voter.
    Votes,
    /// Voter that is down; it is replaced after a while.
    Down,
    /// Voter that has been down for too long; it is replaced as soon as another node can vote.
    Gone,
    /// Voter that was removed from the cluster; it loses its vote as soon as that is safe.
    Removed,
    /// Voter that another node replaces.
    Leaving,
    /// Becomes a voter once it has the log.
    CatchingUp,
    /// Becomes a voter once it has been up for a while.
    Settling,
    /// Becomes a voter once the change is safe.
    Chosen,
    /// Learner, because an even number of voters is no safer.
    Standby,
    /// Not needed: there are enough other voters.
    Spare,
    /// Not a voter, and down.
    Absent,
    /// Unknown, because there is no leader.
    #[serde(other)]
    Unknown,
}

/// A node with its role in Raft.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Voter {
    /// The node.
    pub node: NodeId,
    /// Name of the node, if known.
    pub name: Option<Name>,
    /// Role of the node.
    pub role: VoterRole,
    /// Minimum time in this role: a leader knows only the changes since its election.
    pub role_for_ms: Option<u64>,
    /// Whether it is up.
    pub up: bool,
    /// Minimum time for which the node has been up or down.
    pub state_for_ms: Option<u64>,
    /// Number of log entries that the node lacks; `null` if it receives no log or has not responded yet.
    pub behind: Option<u64>,
    /// Value of the node's `zone` label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Reason for the role.
    pub why: RoleReason,
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .post("/cluster/allocator", start_allocator, "Start allocator")
        .get("/cluster/voters", voters, "Get voters")
        .post("/cluster/confirm", confirm, "Confirm cluster state")
        .get("/cluster/backup", backup, "Get backup")
}

async fn start_allocator(
    State(controller): State<Controller>,
    Body(requested): Body<StartAllocator>,
) -> Result<Json<StartedAllocator>, Failure> {
    let pools = (!requested.pools.is_empty()).then(|| to_default_pools(&requested.pools));
    if let Some(Err(error)) = pools.as_ref().map(DefaultPools::check) {
        return Err(Failure::new(Code::Invalid, error.to_string()));
    }
    let settings = AllocatorSettings {
        pools,
        is_encrypted: requested.encrypted,
    };
    let start = &controller.cluster.allocator_start;
    let started = start.start(settings, requested.force).await?;
    Ok(Json(StartedAllocator { started }))
}

async fn backup(State(controller): State<Controller>) -> Result<Json<ClusterBackup>, Failure> {
    let backup = controller.cluster.restores.backup().await?;
    let state = backup.raft.state();
    Ok(Json(ClusterBackup {
        members: state.members().len(),
        networks: state.networks().len(),
        file: Blob(backup.encode().into()),
    }))
}

async fn confirm(
    State(controller): State<Controller>,
    QueryString(query): QueryString<WaitQuery>,
) -> Result<Json<Freshness>, Failure> {
    let wait = limit(query)?.unwrap_or(CONFIRM_WITHIN);
    Ok(Json(controller.context.confirm(wait).await?))
}

async fn voters(State(controller): State<Controller>) -> Result<Json<Voters>, Failure> {
    let (report, names) = controller.members.voters().await?;
    Ok(Json(show(report, &names)))
}

fn show(report: VotersReport, names: &BTreeMap<NodeId, Name>) -> Voters {
    let nodes = report.nodes.into_iter();
    Voters {
        leader: report.leader,
        term: report.term,
        wanted: report.wanted as u64,
        waits: waits(report.wait, names),
        nodes: nodes.map(|node| voter(node, names)).collect(),
    }
}

pub(super) fn waits(wait: VotersWait, names: &BTreeMap<NodeId, Name>) -> VoterWait {
    let (what, node) = match wait {
        VotersWait::Nothing => (WaitCondition::Nothing, None),
        VotersWait::Change => (WaitCondition::Change, None),
        VotersWait::Log(node) => (WaitCondition::Log, Some(node)),
        VotersWait::Settled(node) => (WaitCondition::Settled, Some(node)),
        VotersWait::Majority => (WaitCondition::Majority, None),
        VotersWait::Return(node) => (WaitCondition::Return, Some(node)),
        VotersWait::Replacement(node) => (WaitCondition::Replacement, Some(node)),
        VotersWait::Nodes => (WaitCondition::Nodes, None),
        VotersWait::Leader => (WaitCondition::Leader, None),
    };
    let name = node.and_then(|node| names.get(&node).cloned());
    VoterWait { what, node, name }
}

fn voter(report: VoterReport, names: &BTreeMap<NodeId, Name>) -> Voter {
    Voter {
        node: report.node,
        name: names.get(&report.node).cloned(),
        role: match report.role {
            controller::VoterRole::Leader => VoterRole::Leader,
            controller::VoterRole::Voter => VoterRole::Voter,
            controller::VoterRole::Learner => VoterRole::Learner,
            controller::VoterRole::None => VoterRole::None,
        },
        role_for_ms: report.role_for_ms,
        up: report.up,
        state_for_ms: report.state_for_ms,
        behind: report.behind,
        zone: report.zone,
        why: role_reason(report.reason),
    }
}

fn role_reason(reason: VoterReason) -> RoleReason {
    match reason {
        VoterReason::Leads => RoleReason::Leads,
        VoterReason::Votes => RoleReason::Votes,
        VoterReason::Down => RoleReason::Down,
        VoterReason::Gone => RoleReason::Gone,
        VoterReason::Removed => RoleReason::Removed,
        VoterReason::Leaving => RoleReason::Leaving,
        VoterReason::CatchingUp => RoleReason::CatchingUp,
        VoterReason::Settling => RoleReason::Settling,
        VoterReason::Chosen => RoleReason::Chosen,
        VoterReason::Standby => RoleReason::Standby,
        VoterReason::Spare => RoleReason::Spare,
        VoterReason::Absent => RoleReason::Absent,
        VoterReason::Unknown => RoleReason::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_of_the_leader_has_its_released_json_value() {
        assert_eq!(serde_json::to_value(RoleReason::Leads).unwrap(), "leads");
    }
}
