//! `/v1/members`, `/v1/labels`, `/v1/membership`: members, labels of this node, and settings of failure detection.

use std::{net::SocketAddr, time::Duration};

use axum::{Json, extract::State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::Failure;
use weft_controller::{Controller, NamedMember};
use weft_core::{
    membership::{self, MemberStatus as CoreState, MembershipConfig, Profile, TUNABLES},
    model::{LabelChange, Labels, Name, NodeId},
};

use super::{
    extract::{Body, PathParams},
    route_table::Routes,
    transitions::{self, Transition},
};

/// Number of members by state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct MemberCounts {
    /// Alive, including this node.
    pub alive: u64,
    /// Suspected.
    pub suspect: u64,
    /// Down.
    pub down: u64,
    /// Number of down members that may be alive, because this node was isolated.
    #[serde(default)]
    pub doubted: u64,
    /// Number of members with a daemon that is away while their endpoints answer. They also count as down.
    #[serde(default)]
    pub away: u64,
    /// Number of their endpoints for which this node keeps routes and names.
    #[serde(default)]
    pub stale_endpoints: u64,
}

/// State of a member in this node's member list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    /// It responds to probes.
    Alive,
    /// It did not respond to a probe, and may still refute the suspicion.
    Suspect,
    /// It did not refute the suspicion in time.
    Down,
    /// It has left the cluster.
    Left,
}

impl MemberState {
    /// Returns the value in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Down => "down",
            Self::Left => "left",
        }
    }
}

impl From<CoreState> for MemberState {
    fn from(state: CoreState) -> Self {
        match state {
            CoreState::Alive => Self::Alive,
            CoreState::Suspect => Self::Suspect,
            CoreState::Down => Self::Down,
            CoreState::Left => Self::Left,
        }
    }
}

/// One member of `GET /v1/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// Its name; `null` if this node has not received it yet.
    pub name: Option<Name>,
    /// Its address.
    pub address: SocketAddr,
    /// Its state.
    pub state: MemberState,
    /// Time of the last change of the state, in milliseconds since 1970.
    #[serde(default)]
    pub since_ms: u64,
    /// The last change of the state with its cause and the reporting node.
    #[serde(default)]
    pub last: Option<Transition>,
    /// Smoothed round-trip time of probes, in microseconds; `null` before the first ack.
    #[serde(default)]
    pub rtt_us: Option<u64>,
    /// Results of the last probes that this node sent to the member.
    #[serde(default)]
    pub health: ProbeHealth,
    /// Number that increases with each start of its process.
    #[serde(default)]
    pub boot: u32,
    /// Number of times that it has rejoined since then after it was wrongly declared down.
    #[serde(default)]
    pub rejoin: u16,
    /// Its SWIM incarnation: the number of suspicions that it has refuted since.
    #[serde(default)]
    pub incarnation: u16,
    /// Version of its program, if known.
    pub version: Option<String>,
    /// Whether it is the leader.
    pub leader: bool,
    /// Whether it is a Raft voter. Only voters know that; on other nodes, use `GET /v1/cluster/voters`.
    pub voter: bool,
    /// Whether it is the node that responds.
    pub ours: bool,
    /// Its labels; empty while it is down.
    #[serde(default)]
    pub labels: Labels,
    /// Its optional features; empty while it is down.
    #[serde(default)]
    pub capabilities: Vec<Name>,
    /// Present while its daemon is away and its endpoints answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub away: Option<DaemonAway>,
}

/// The routes and names that this node keeps for a member that is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DaemonAway {
    /// Number of its endpoints that answer.
    pub endpoints: u64,
    /// Time until the routes and names are removed, in seconds.
    pub kept_for_s: u64,
}

/// Results of the last probes of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct ProbeHealth {
    /// Percentage of probes that were acknowledged directly; `null` before the first probe.
    pub percent: Option<u8>,
    /// Variation of the round-trip time, in microseconds.
    pub rtt_variation_us: u64,
    /// Number of probes.
    pub probes: u8,
    /// Number of probes that were acknowledged directly.
    pub direct: u8,
    /// Number of probes that were acknowledged only through other members.
    pub through: u8,
    /// Number of probes that were acknowledged only on a stream.
    pub stream: u8,
    /// Number of probes without an ack.
    pub missed: u8,
}

/// `GET /v1/members/{member}`: a member with its history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemberDetail {
    /// The member.
    #[serde(flatten)]
    pub member: Member,
    /// Changes of its state, oldest first.
    pub history: Vec<Transition>,
    /// Number of earlier changes that are no longer stored.
    pub dropped: u64,
}

/// `GET /v1/membership`: settings of failure detection and gossip.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MembershipSettings {
    /// The profile, which provides the values of settings that are not explicit.
    pub profile: Profile,
    /// Number of live nodes, including this one.
    pub nodes: u64,
    /// Number of retransmissions of each change in a cluster of this size.
    pub rides: u8,
    /// The settings.
    pub figures: Vec<MembershipSetting>,
}

/// A setting of failure detection. Values have the format of `weft up --membership`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MembershipSetting {
    /// Its name.
    pub name: String,
    /// Current value.
    pub value: String,
    /// Value in the profile.
    pub default: String,
    /// Minimum.
    pub least: String,
    /// Maximum.
    pub most: String,
    /// Description.
    pub what: String,
}

/// `PATCH /v1/labels`: changes labels of this node, all or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeLabels {
    /// Each `KEY=VALUE`, which sets a label, or `KEY-`, which removes one.
    pub changes: Vec<LabelChange>,
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/members/{member}", inspect, "Inspect member")
        .get(
            "/membership",
            membership_settings,
            "Get membership settings",
        )
        .get("/labels", labels, "Get labels")
        .patch("/labels", change_labels, "Change labels")
}

async fn inspect(
    State(controller): State<Controller>,
    PathParams(which): PathParams<String>,
) -> Result<Json<MemberDetail>, Failure> {
    let found = controller.members.history(&which).await?;
    let history = found.transitions.into_iter();
    Ok(Json(MemberDetail {
        member: member(found.member),
        history: history.map(transitions::transition).collect(),
        dropped: found.dropped,
    }))
}

async fn membership_settings(
    State(controller): State<Controller>,
) -> Result<Json<MembershipSettings>, Failure> {
    let view = controller.members.settings().await?;
    let profile = MembershipConfig::of(view.config.profile);
    let setting = |setting: &membership::Tunable| MembershipSetting {
        name: setting.name.to_owned(),
        value: setting.value(&view.config).to_string(),
        default: setting.value(&profile).to_string(),
        least: setting.least.to_string(),
        most: setting.most.to_string(),
        what: setting.description.to_owned(),
    };
    Ok(Json(MembershipSettings {
        profile: profile.profile,
        nodes: view.tuned.nodes as u64,
        rides: view.tuned.retransmissions,
        figures: TUNABLES.iter().map(setting).collect(),
    }))
}

async fn labels(State(controller): State<Controller>) -> Result<Json<Labels>, Failure> {
    Ok(Json(controller.members.labels().await?))
}

async fn change_labels(
    State(controller): State<Controller>,
    Body(requested): Body<ChangeLabels>,
) -> Result<Json<Labels>, Failure> {
    Ok(Json(
        controller.members.change_labels(requested.changes).await?,
    ))
}

pub(super) fn member(view: NamedMember) -> Member {
    let health = view.member.health;
    Member {
        away: view.away.map(|away| DaemonAway {
            endpoints: away.endpoints as u64,
            kept_for_s: away.remaining.as_secs(),
        }),
        node: view.member.node,
        name: view.name,
        address: view.member.addr,
        state: view.member.state.into(),
        since_ms: view.member.since.0,
        last: view.last.map(transitions::transition),
        rtt_us: health.rtt.map(micros),
        health: ProbeHealth {
            percent: health.percent(),
            rtt_variation_us: micros(health.rtt_variation),
            probes: health.probes,
            direct: health.direct,
            through: health.through,
            stream: health.stream,
            missed: health.missed,
        },
        boot: view.member.boot.0,
        rejoin: view.member.rejoin,
        incarnation: view.member.incarnation,
        version: view.version,
        leader: view.is_leader,
        voter: view.is_voter,
        ours: view.member.ours,
        labels: view.labels,
        capabilities: view.capabilities,
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

pub(super) fn counts(members: &[NamedMember]) -> MemberCounts {
    let mut counts = MemberCounts::default();
    for view in members {
        counts.doubted += u64::from(view.member.doubted);
        counts.away += u64::from(view.away.is_some());
        counts.stale_endpoints += view.away.map_or(0, |away| away.endpoints as u64);
        match view.member.state {
            CoreState::Alive => counts.alive += 1,
            CoreState::Suspect => counts.suspect += 1,
            CoreState::Down => counts.down += 1,
            CoreState::Left => {}
        }
    }
    counts
}
