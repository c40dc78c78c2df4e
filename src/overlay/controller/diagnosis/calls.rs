//! The questions of a diagnosis between members. They are JSON, so that versions can add fields.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use weft_agent::{VERSION, members::capabilities::is_light};
use weft_cluster::{
    Context, ControllerError, MemberDirectory, NamedMember, calls as cluster,
    calls::{AskError, ClusterClient, RequestLoad, forward::Forwarder, requests::MemberRequest},
    lacks_containers,
};
use weft_core::{
    diagnosis::{cluster::SilentMember, replicas::TableId, trace::EndQuery},
    membership::MemberStatus,
    model::{EndpointId, EndpointRecord, Name, NetworkId, NodeId, Port},
    overlay::ProbeDepth,
};
use weft_transport::{
    Handle,
    streams::{CallRejection, Dialer, StreamError},
};

use super::{DiagnosisInputs, light_nodes, observation::Observation};

/// Time limit for an answer, which may need a measurement and an observation. Overload extends it.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Limit of that extension. A command waits 90 s for the whole result.
const ANSWER_WITHIN_MAX: Duration = Duration::from_secs(70);
/// Time limit for the questions of a node that probes.
pub(super) const BRIEF_ANSWER_WITHIN: Duration = Duration::from_millis(2_500);

/// A question.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DiagnosisQuery {
    /// The findings of the node, after a measurement of this many tunnels and pairs of containers.
    Report {
        tunnels: usize,
        depth: ProbeDepth,
        pairs: Option<usize>,
    },
    /// Answer probes in these containers.
    Serve {
        network: NetworkId,
        endpoints: Vec<EndpointId>,
        #[serde(default)]
        with_failures: bool,
    },
    /// Whether the firewall of a container limits the rate of connections to a TCP port.
    LimitsPort {
        network: NetworkId,
        endpoint: EndpointId,
        port: u16,
    },
    /// Probe TCP ports of a member, also with a connection if it receives those itself.
    ProbePorts {
        node: NodeId,
        ports: Vec<u16>,
        is_redirected: bool,
    },
    /// The address at which the containers of a member answer without its daemon.
    AwayAt(NodeId),
    /// The evidence for a probe that is being repeated.
    Observe(Box<Observation>),
    /// The steps from a published port to its backends.
    TracePort(Port),
    /// The facts of one end of a connection.
    PathEnd(Box<EndQuery>),
    /// The summary of the replica and of the kernel.
    Replica,
    /// The hashes of the entries of a table.
    Entries(TableId),
    /// The recent changes with their arrival times.
    Arrivals,
    /// The flows without a permission in these networks.
    Denials(Vec<NetworkId>),
}

/// An admitted member.
pub(super) struct AskedMember {
    pub(super) name: Name,
    /// `None` if the failure detector has forgotten it.
    pub(super) listed: Option<NamedMember>,
}

pub(super) type AskedMembers = BTreeMap<NodeId, AskedMember>;

impl AskedMember {
    pub(super) fn is_alive(&self) -> bool {
        (self.listed.as_ref()).is_some_and(|it| it.member.state.is_alive())
    }

    pub(super) fn is_light(&self) -> bool {
        (self.listed.as_ref()).is_some_and(|listed| is_light(&listed.capabilities))
    }

    /// Returns whether it is alive, and can send probes.
    pub(super) fn can_probe(&self) -> bool {
        let listed = self.listed.as_ref();
        self.is_alive() && listed.is_some_and(|listed| !lacks_containers(&listed.capabilities))
    }

    /// Returns whether its containers answer without its daemon.
    pub(super) fn is_away(&self) -> bool {
        let away = self.listed.as_ref().and_then(|listed| listed.away);
        away.is_some_and(|away| away.endpoints > 0)
    }

    /// Returns why the member has not answered, as the continuation of a sentence about it.
    pub(super) fn explain(&self, error: &AskError) -> String {
        if matches!(error, AskError::Down) && self.is_away() {
            return "its daemon is away, while its containers run".to_owned();
        }
        error.to_string()
    }

    /// Returns the member if it is alive, or this node.
    fn reachable(&self) -> Option<&NamedMember> {
        let listed = self.listed.as_ref();
        listed.filter(|listed| listed.member.ours || listed.member.state.is_alive())
    }
}

/// The answers of this node. They may need further questions, so the client cannot own them.
pub(crate) trait DiagnosisAnswers: Send + Sync {
    /// Answers a [`DiagnosisQuery`] of a member.
    fn answer<'a>(&'a self, query: &'a [u8]) -> BoxFuture<'a, Result<Vec<u8>, CallRejection>>;
}

/// Asks the members, this node included.
pub(crate) struct DiagnosisClient {
    context: Context,
    handle: Handle,
    dialer: Dialer,
    cluster: ClusterClient,
    forwarder: Forwarder,
    members: MemberDirectory,
    own: Weak<dyn DiagnosisAnswers>,
}

impl DiagnosisClient {
    pub(super) fn new(inputs: &DiagnosisInputs<'_>, own: Weak<dyn DiagnosisAnswers>) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.cluster.context.clone(),
            handle: inputs.cluster.parts.handle.clone(),
            dialer: inputs.cluster.parts.dialer.clone(),
            forwarder: Forwarder::new(&inputs.cluster.parts.handle, &inputs.cluster.parts.dialer),
            cluster: ClusterClient::new(&inputs.cluster.parts, &inputs.cluster.context),
            members: inputs.cluster.members.clone(),
            own,
        })
    }

    pub(super) async fn asked_members(&self) -> Result<AskedMembers, ControllerError> {
        let names = self.context.admitted_names().await?.into_iter();
        let mut all: AskedMembers = names
            .map(|(node, name)| (node, AskedMember { name, listed: None }))
            .collect();
        let taken: BTreeSet<Name> = all.values().map(|member| member.name.clone()).collect();
        for listed in self.members.list().await? {
            // A node that is cut off may not have the list of admitted members. With a shared secret, a member with a disk should
            // return, unless another one has taken its name.
            let is_missing = !self.context.has_tokens()
                && listed.member.state == MemberStatus::Down
                && !listed.member.node.is_ephemeral()
                && listed
                    .name
                    .as_ref()
                    .is_some_and(|name| !taken.contains(name));
            if let Some(name) = listed
                .name
                .clone()
                .filter(|_| listed.member.state.is_alive() || is_missing)
            {
                (all.entry(listed.member.node)).or_insert(AskedMember { name, listed: None });
            }
            if let Some(asked) = all.get_mut(&listed.member.node) {
                asked.listed = Some(listed);
            }
        }
        Ok(all)
    }

    /// Returns whether a probe to a TCP port of an endpoint on `node` could get its source banned. Nodes of 0.4.0 do not report that.
    pub(super) async fn is_rate_limited(
        &self,
        members: &AskedMembers,
        node: NodeId,
        target: &EndpointRecord,
        port: u16,
    ) -> bool {
        let Some(member) = members.get(&node) else {
            return false;
        };
        let query = DiagnosisQuery::LimitsPort {
            network: target.network,
            endpoint: target.id,
            port,
        };
        let answer = self.ask_within(member, &query, BRIEF_ANSWER_WITHIN).await;
        matches!(answer, Ok(true))
    }

    /// Asks a member, which may be this node.
    pub(super) fn ask<'a, T: DeserializeOwned>(
        &'a self,
        member: &'a AskedMember,
        query: &DiagnosisQuery,
    ) -> BoxFuture<'a, Result<T, AskError>> {
        let query = query.clone();
        Box::pin(async move {
            let limit = ANSWER_WITHIN * self.handle.slowdown().await.unwrap_or(1);
            self.ask_within(member, &query, limit.min(ANSWER_WITHIN_MAX))
                .await
        })
    }

    /// The same with a time limit for other nodes.
    pub(super) fn ask_within<'a, T: DeserializeOwned>(
        &'a self,
        member: &'a AskedMember,
        query: &DiagnosisQuery,
        limit: Duration,
    ) -> BoxFuture<'a, Result<T, AskError>> {
        let query = query.clone();
        Box::pin(async move {
            let answer = self.call_member(member, &query, limit).await?;
            serde_json::from_slice(&answer)
                .map_err(|error| AskError::Failed(format!("its answer is invalid: {error}")))
        })
    }

    /// Asks a node through a third one. Returns `None` without an answer.
    pub(super) async fn ask_indirectly<T: DeserializeOwned>(
        &self,
        node: NodeId,
        query: &DiagnosisQuery,
        limit: Duration,
    ) -> Option<T> {
        let request = MemberRequest::Diagnose(serde_json::to_vec(query).ok()?);
        let answer = Box::pin(self.forwarder.call_indirectly(node, &request, limit)).await?;
        serde_json::from_slice(&answer).ok()
    }

    async fn call_member(
        &self,
        asked: &AskedMember,
        query: &DiagnosisQuery,
        limit: Duration,
    ) -> Result<Vec<u8>, AskError> {
        let listed = asked.reachable().ok_or(AskError::Down)?;
        let member = &listed.member;
        if asked.is_light() {
            return Box::pin(light_nodes::ask(
                &self.dialer,
                member,
                &asked.name,
                query,
                limit,
            ))
            .await;
        }
        let query = serde_json::to_vec(query).expect("these types have string keys");
        if member.ours {
            let own = self.own.upgrade().ok_or(AskError::Down)?;
            return own
                .answer(&query)
                .await
                .map_err(|CallRejection(why)| AskError::Failed(why));
        }
        let request = MemberRequest::Diagnose(query);
        let answer = self.cluster.call(member.node, member.addr, &request, limit);
        match (answer.await, &listed.version) {
            (Ok(answer), _) => Ok(answer.into()),
            // A release that knows the request may not know the question in it.
            (Err(AskError::TooOld(_) | AskError::Call(StreamError::Refused(_))), Some(version))
                if version != VERSION =>
            {
                Err(AskError::TooOld(format!(
                    "it runs weft {version}, which cannot answer"
                )))
            }
            (Err(error), _) => Err(error),
        }
    }
}

/// Calls `ask` for each member. Returns the answers, and the members without one.
pub(super) async fn collect_answers<'a, T: Send + 'a>(
    members: &'a AskedMembers,
    ask: impl Fn(&'a AskedMember) -> BoxFuture<'a, Result<T, AskError>>,
) -> (BTreeMap<NodeId, T>, Vec<SilentMember>) {
    let mut nodes = Vec::new();
    for (node, member) in members {
        nodes.push((*node, member.reachable().and(Some(member))));
    }
    let results = cluster::ask_all(nodes, RequestLoad::Report, ask).await;
    let mut answers = BTreeMap::new();
    let mut silent = Vec::new();
    for (node, result) in results {
        match result {
            Ok(answer) => drop(answers.insert(node, answer)),
            Err(error) => silent.extend(members.get(&node).map(|member| SilentMember {
                node,
                name: member.name.clone(),
                reason: member.explain(&error),
            })),
        }
    }
    silent.sort_by(|one, other| one.name.cmp(&other.name));
    (answers, silent)
}
