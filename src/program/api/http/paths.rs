//! The paths to members behind NAT: in `/v1/members`, `/v1/nat`, and `POST /v1/members` for a host that cannot reach the cluster.

use std::net::{IpAddr, SocketAddr};

use axum::{Json, extract::State};
use metrics::gauge;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::{Failure, refusal_code};
use weft_controller::{AddMemberError, AddedMember, Controller};
use weft_core::paths::{NatKind, PathKind, PathsView};
use weft_transport::join::InviteError;

use super::{
    extract::Body,
    members::{Member, MemberState, member},
    route_table::Routes,
    types::Code,
};

/// Limit of the addresses of one host.
const ADDRESSES_MAX: usize = 8;

/// The path from this node to a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MemberPath {
    /// The advertised addresses.
    Direct,
    /// A tunnel that one node opens to the other.
    Tunnel,
    /// A tunnel through the NATs of both.
    Punched,
    /// A tunnel through a relay.
    Relayed,
    /// The pair needs a tunnel, and has none yet.
    Missing,
}

impl MemberPath {
    fn as_str(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Tunnel => "tunnel",
            Self::Punched => "punched",
            Self::Relayed => "relayed",
            Self::Missing => "missing",
        }
    }
}

/// One member of `GET /v1/members`, with its path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ListedMember {
    /// The member.
    #[serde(flatten)]
    pub member: Member,
    /// The path to it; missing for this node and for one that has left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<MemberPath>,
    /// The name of the relay of that path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<String>,
}

impl From<Member> for ListedMember {
    fn from(member: Member) -> Self {
        Self {
            member,
            path: None,
            relay: None,
        }
    }
}

/// How the NAT of a node chooses public ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PortChoice {
    /// It keeps the local port.
    KeepsPorts,
    /// It chooses one port for all destinations.
    OnePort,
    /// It chooses a port for each destination.
    RandomPorts,
    /// It changes the port; only one member outside could be asked.
    ChangesPorts,
}

/// `GET /v1/nat`, which is `null` unless the node is behind NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct NatStatus {
    /// The address that members outside see; `null` until one has answered over UDP.
    pub public_address: Option<IpAddr>,
    /// The kind of NAT; `null` until then.
    pub kind: Option<PortChoice>,
}

/// `POST /v1/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct AddMember {
    /// The addresses of a host on which `weft up --token` waits. The first one that accepts a connection is used.
    pub(crate) addresses: Vec<SocketAddr>,
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/members", members, "List members")
        .post("/members", add, "Add member")
        .get("/nat", nat, "Get NAT status")
}

async fn members(State(controller): State<Controller>) -> Result<Json<Vec<ListedMember>>, Failure> {
    let members = controller.members.synced_list().await?.into_iter();
    let paths = controller.members.paths().await?;
    let members: Vec<Member> = members.map(member).collect();
    Ok(Json(with_paths(&members, &paths)))
}

/// Returns the path to each other member, by its name or else its id.
pub(super) async fn by_peer(controller: &Controller) -> Result<Vec<(String, MemberPath)>, Failure> {
    let members = controller.members.list().await?.into_iter();
    let paths = controller.members.paths().await?;
    let members: Vec<Member> = members.map(member).collect();
    let named = with_paths(&members, &paths)
        .into_iter()
        .filter_map(|listed| {
            let name = listed.member.name.as_ref();
            let peer = name.map_or_else(|| listed.member.node.to_string(), ToString::to_string);
            Some((peer, listed.path?))
        });
    Ok(named.collect())
}

/// Records the metrics.
pub(super) fn record(paths: &[(String, MemberPath)]) {
    for (peer, path) in paths {
        let labels = [("peer", peer.clone()), ("kind", path.as_str().to_owned())];
        gauge!("weft_path_info", &labels).set(1.0);
    }
}

fn with_paths(members: &[Member], paths: &PathsView) -> Vec<ListedMember> {
    let name_of = |node| {
        let relay = members.iter().find(|member| member.node == node);
        let name = relay.and_then(|relay| relay.name.as_ref());
        name.map_or_else(|| node.to_string(), ToString::to_string)
    };
    let listed = members.iter().map(|member| {
        let (path, relay) = match paths.kind(member.node) {
            PathKind::Direct => (MemberPath::Direct, None),
            PathKind::Tunnel => (MemberPath::Tunnel, None),
            PathKind::Punched => (MemberPath::Punched, None),
            PathKind::Relayed(relay) => (MemberPath::Relayed, Some(name_of(relay))),
            PathKind::Missing => (MemberPath::Missing, None),
        };
        let has_path = !member.ours && member.state != MemberState::Left;
        ListedMember {
            member: member.clone(),
            path: has_path.then_some(path),
            relay,
        }
    });
    listed.collect()
}

async fn nat(State(controller): State<Controller>) -> Result<Json<Option<NatStatus>>, Failure> {
    let paths = controller.members.paths().await?;
    Ok(Json(paths.is_behind_nat.then(|| NatStatus {
        public_address: paths.public.map(|public| public.address),
        kind: paths.public.map(|public| match public.nat {
            NatKind::KeepsPorts => PortChoice::KeepsPorts,
            NatKind::OnePort => PortChoice::OnePort,
            NatKind::RandomPorts => PortChoice::RandomPorts,
            NatKind::ChangesPorts => PortChoice::ChangesPorts,
        }),
    })))
}

async fn add(
    State(controller): State<Controller>,
    Body(requested): Body<AddMember>,
) -> Result<Json<AddedMember>, Failure> {
    let addresses = &requested.addresses[..requested.addresses.len().min(ADDRESSES_MAX)];
    let error = match Box::pin(controller.cluster.add_member(addresses)).await {
        Ok(added) => return Ok(Json(added)),
        Err(AddMemberError::Controller(error)) => return Err(error.into()),
        Err(error) => error,
    };
    let code = match &error {
        AddMemberError::NoAddress => Code::Invalid,
        AddMemberError::Invitation(InviteError::Refused(refusal)) => refusal_code(refusal),
        AddMemberError::Unsupported(_) | AddMemberError::Silent(_) => Code::NotReady,
        AddMemberError::Invitation(_) | AddMemberError::Controller(_) => Code::Failed,
    };
    Err(Failure::new(code, error.to_string()))
}
