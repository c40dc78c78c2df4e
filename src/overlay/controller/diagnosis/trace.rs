//! `weft trace`: finds both ends of a connection, and asks their nodes.

use std::{net::IpAddr, sync::Arc};

use futures_util::future::join_all;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::{Context, ControllerError, calls::AskError, context::local_store::LocalStore};
use weft_core::{
    diagnosis::trace::{
        Directory, EndFacts, EndQuery, KnownContainer, SourceError, StepResult, Trace, TracePlan,
        TraceStage, TraceStep, TracedPath,
    },
    model::{Name, NodeId, Port, PortProtocol},
    paths::PathKind,
    services::{
        claims::ServiceClaim,
        names::{AliasKind, EndpointNameIndex},
        reservations::is_reservation,
    },
    tables::{CONTAINER_LABELS, DNS_NAMES, ENDPOINTS, NAMES, READINESS, SERVICES},
    watch::EntryScope,
};
use weft_dns::SandboxDns;
use weft_driver::Registry;
use weft_transport::Handle;

use super::{
    DiagnosisInputs,
    calls::{AskedMembers, DiagnosisClient, DiagnosisQuery},
    host::HostInspector,
    observation::PacketObserver,
    peers::PeerChecks,
    sandboxes::{ProbeSandboxes, RATE_LIMIT},
};
use crate::{Policies, Services};

/// `GET /v1/trace`: a trace, with the position of the policy among its steps.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct PolicyTrace {
    /// The steps.
    #[serde(flatten)]
    pub trace: Trace,
    /// The index of the step for the policy of the network. Its kind is `filter`, which all clients know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy_step: Option<usize>,
}

impl PolicyTrace {
    /// Inserts the step for the policy after that for the service, unless an earlier one has failed.
    fn new(mut trace: Trace, policy: Option<TraceStep>) -> Self {
        let is_before = |step: &TraceStep| {
            step.step == TraceStage::Service && step.result != StepResult::Failed
        };
        let position = trace.steps.iter().position(is_before).map(|at| at + 1);
        let policy_step = position.zip(policy).map(|(at, step)| {
            if step.result == StepResult::Failed {
                trace.steps.truncate(at);
            }
            trace.steps.insert(at, step);
            at
        });
        Self { trace, policy_step }
    }
}

/// The answer of a node about its end of a connection.
#[derive(Serialize, Deserialize)]
pub(super) struct EndAnswer {
    #[serde(flatten)]
    facts: EndFacts,
    /// Its path to the other node, unless that is direct.
    #[serde(default)]
    path: Option<String>,
}

/// Follows one connection.
pub(crate) struct ConnectionTracer {
    pub(super) context: Context,
    handle: Handle,
    pub(super) registry: Arc<Registry>,
    pub(super) store: LocalStore,
    pub(super) services: Services,
    policies: Arc<Policies>,
    pub(super) sandbox_dns: SandboxDns,
    pub(super) client: Arc<DiagnosisClient>,
    pub(super) host: Arc<HostInspector>,
    pub(super) sandboxes: Arc<ProbeSandboxes>,
    pub(super) observer: Arc<PacketObserver>,
    pub(super) peers: Arc<PeerChecks>,
}

impl ConnectionTracer {
    pub(super) fn new(
        inputs: &DiagnosisInputs<'_>,
        client: &Arc<DiagnosisClient>,
        host: &Arc<HostInspector>,
        sandboxes: &Arc<ProbeSandboxes>,
        observer: &Arc<PacketObserver>,
        peers: &Arc<PeerChecks>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.cluster.context.clone(),
            handle: inputs.cluster.parts.handle.clone(),
            registry: inputs.cluster.parts.registry.clone(),
            store: LocalStore::new(&inputs.cluster.parts.store),
            services: inputs.services.clone(),
            policies: inputs.policies.clone(),
            sandbox_dns: inputs.sandbox_dns.clone(),
            client: client.clone(),
            host: host.clone(),
            sandboxes: sandboxes.clone(),
            observer: observer.clone(),
            peers: peers.clone(),
        })
    }

    pub(super) async fn answer_end(&self, query: &EndQuery) -> Result<EndAnswer, ControllerError> {
        let facts = self.inspect_end(query).await?;
        let path = match self.handle.paths().await?.kind(query.peer_node) {
            PathKind::Direct => None,
            PathKind::Tunnel => Some("tunnel".to_owned()),
            PathKind::Punched => Some("punched".to_owned()),
            PathKind::Missing => Some("missing".to_owned()),
            PathKind::Relayed(relay) => {
                let name = self.context.admitted_names().await?.remove(&relay);
                let name = name.map_or_else(|| relay.to_string(), |name| name.to_string());
                Some(format!("relayed by {name}"))
            }
        };
        Ok(EndAnswer { facts, path })
    }

    pub(crate) async fn trace(
        &self,
        source: &str,
        destination: &str,
        port: Option<Port>,
    ) -> Result<Result<Trace, SourceError>, ControllerError> {
        let traced = self.trace_with_policy(source, destination, port).await?;
        Ok(traced.map(|traced| traced.trace))
    }

    pub(crate) async fn trace_with_policy(
        &self,
        source: &str,
        destination: &str,
        port: Option<Port>,
    ) -> Result<Result<PolicyTrace, SourceError>, ControllerError> {
        let without_policy = |trace| PolicyTrace::new(trace, None);
        let members = self.client.asked_members().await?;
        if let Some((node, port)) = published_port(source) {
            let traced = self.trace_published(&members, node, port).await;
            return Ok(traced.map(without_policy));
        }
        let index = self.name_index().await?;
        let mut directory = self.directory(&members, &index).await?;
        let plans = match directory.plan_with_index(&index, source, destination, port) {
            Ok(Ok(plans)) => plans,
            Ok(Err(failed)) => return Ok(Ok(without_policy(failed))),
            Err(error) => return Ok(Err(error)),
        };
        let (mut traced, resolved) = self.follow(&members, plans).await?;
        // Two containers can share several networks, and only the answer of DNS shows which one a client uses.
        if traced
            .trace
            .failure()
            .is_some_and(|step| step.step == TraceStage::Name)
        {
            directory.networks.retain(|network| {
                let mut subnets = network.subnets.iter();
                subnets.any(|subnet| resolved.iter().any(|ip| subnet.prefix.0.contains(ip)))
            });
            if let Ok(Ok(plans)) = directory.plan_with_index(&index, source, destination, port) {
                (traced, _) = self.follow(&members, plans).await?;
            }
        }
        Ok(Ok(traced))
    }

    /// Returns the first trace that fails, or else the first one, and the addresses that DNS has returned to its source.
    async fn follow(
        &self,
        members: &AskedMembers,
        mut plans: Vec<TracePlan<'_>>,
    ) -> Result<(PolicyTrace, Vec<IpAddr>), ControllerError> {
        let mut policy_steps = Vec::new();
        for plan in &mut plans {
            policy_steps.push(self.policy_step(plan).await?);
        }
        let limited = &self.spare_rate_limits(members, &mut plans).await;
        let paths = plans.iter().zip(policy_steps).map(async |(plan, policy)| {
            let (source, target) = tokio::join!(
                self.ask_end(members, plan.source.node, &plan.outgoing),
                self.ask_end(members, plan.target.node, &plan.incoming)
            );
            let route = source.as_ref().ok().and_then(|end| end.path.clone());
            let sandbox = source.iter().find_map(|end| end.facts.sandbox.as_ref());
            let resolved = sandbox.and_then(|sandbox| sandbox.resolved.clone()?.ok());
            let path = TracedPath {
                plan,
                source: source.map(|end| end.facts),
                target: target.map(|end| end.facts),
            };
            let mut trace = path.steps();
            let tunnel = (trace.steps.iter_mut()).find(|step| step.step == TraceStage::Tunnel);
            if let Some((tunnel, route)) = tunnel.zip(route) {
                tunnel.text = format!("{}; path: {route}", tunnel.text);
            }
            let probe = (trace.steps.iter_mut())
                .find(|step| step.step == TraceStage::Probe && step.result != StepResult::Failed);
            if let Some((probe, limited)) = probe.zip(limited.as_ref()) {
                let text = format!(
                    "{}; no TCP connection to {limited}: {RATE_LIMIT}",
                    probe.text
                );
                *probe = TraceStage::Probe.skipped(text);
            }
            (
                PolicyTrace::new(trace, policy),
                resolved.unwrap_or_default(),
            )
        });
        let traces = join_all(paths.collect::<Vec<_>>()).await.into_iter();
        Ok(traces
            .min_by_key(|(traced, _)| traced.trace.failure().is_none())
            .unwrap_or_default())
    }

    /// Removes the connections that a firewall of a destination would count towards a ban. Returns the name of one such destination.
    async fn spare_rate_limits(
        &self,
        members: &AskedMembers,
        plans: &mut [TracePlan<'_>],
    ) -> Option<Name> {
        let asked = plans.iter_mut().map(async |plan| {
            let port = (plan.outgoing.port).filter(|port| port.protocol == PortProtocol::Tcp)?;
            let KnownContainer { node, record, .. } = plan.target;
            if !self
                .client
                .is_rate_limited(members, *node, record, port.number)
                .await
            {
                return None;
            }
            plan.outgoing.port = None;
            Some(record.name.clone())
        });
        let limited = join_all(asked.collect::<Vec<_>>())
            .await
            .into_iter()
            .flatten()
            .next()?;
        // The balancer of a service could select that destination.
        for probe in plans
            .iter_mut()
            .filter_map(|plan| plan.outgoing.probe.as_mut())
        {
            probe.service = None;
        }
        Some(limited)
    }

    /// Returns `None` in an open network. A connection without a permission is not attempted, because it would be recorded.
    async fn policy_step(
        &self,
        plan: &mut TracePlan<'_>,
    ) -> Result<Option<TraceStep>, ControllerError> {
        let client = &plan.source.record;
        let network = self.context.network_by_id(client.network).await?;
        let snapshot = self.policies.snapshot(&network).await?;
        let verdict = snapshot.explain(client.id, plan.target.record.id, plan.incoming.port);
        let Some((is_permitted, reason)) = verdict else {
            return Ok(None);
        };
        if is_permitted {
            return Ok(Some(TraceStage::Filter.passed(reason)));
        }
        plan.outgoing.port = None;
        if let Some(probe) = &mut plan.outgoing.probe {
            probe.service = None;
        }
        Ok(Some(if snapshot.policy.is_enforced() {
            TraceStage::Filter.failed(reason)
        } else {
            TraceStage::Filter.skipped(format!("passes only with audit; {reason}"))
        }))
    }

    /// Asks the node with a published port; this one if its name is empty.
    async fn trace_published(
        &self,
        members: &AskedMembers,
        node: &str,
        port: Port,
    ) -> Result<Trace, SourceError> {
        let name = Some(node)
            .filter(|name| !name.is_empty())
            .unwrap_or(self.context.own_name().as_str());
        let Some(member) = members.values().find(|member| member.name.as_str() == name) else {
            return Err(SourceError::Unknown(format!(
                "{node}:{port}, and no member has the name {node}"
            )));
        };
        let answer = self
            .client
            .ask(member, &DiagnosisQuery::TracePort(port))
            .await;
        Ok(answer.unwrap_or_else(|error| {
            let text = format!("{name} cannot be asked: {}", member.explain(&error));
            let step = if matches!(error, AskError::TooOld(_)) {
                TraceStage::Node.skipped(text)
            } else {
                TraceStage::Node.failed(text)
            };
            Trace { steps: vec![step] }
        }))
    }

    async fn ask_end(
        &self,
        members: &AskedMembers,
        node: NodeId,
        query: &EndQuery,
    ) -> Result<EndAnswer, String> {
        let member = members.get(&node).ok_or("it is not a member")?;
        let query = DiagnosisQuery::PathEnd(Box::new(query.clone()));
        let answer = self.client.ask(member, &query).await;
        answer.map_err(|error| member.explain(&error))
    }

    async fn name_index(&self) -> Result<EndpointNameIndex, ControllerError> {
        let handle = self.handle.in_scope(EntryScope::WithStale);
        let mut index = EndpointNameIndex::default();
        for row in handle.rows(NAMES).await? {
            index.set_aliases(row.key, AliasKind::Short, &row.record.names);
        }
        for row in handle.rows(DNS_NAMES).await? {
            index.set_aliases(row.key, AliasKind::Long, &row.record.names);
        }
        for row in handle.rows(READINESS).await? {
            index.set_readiness(row.key, row.record);
        }
        for row in handle.rows(CONTAINER_LABELS).await? {
            index.set_claim(row.key, ServiceClaim::read(&row.record));
        }
        for row in handle.rows(ENDPOINTS).await? {
            index.put_record(Some(row.owner), row.record);
        }
        Ok(index)
    }

    async fn directory(
        &self,
        members: &AskedMembers,
        index: &EndpointNameIndex,
    ) -> Result<Directory, ControllerError> {
        let known = |id| {
            let endpoint = index.get(id)?;
            let node = endpoint.node?;
            Some(KnownContainer {
                record: endpoint.record.clone(),
                node,
                node_name: members.get(&node)?.name.clone(),
                aliases: index.names(id).into_iter().collect(),
                readiness: endpoint.readiness,
            })
        };
        let mut containers: Vec<_> = index.ids().into_iter().filter_map(known).collect();
        containers.sort_by_key(|container| container.record.network);
        let handle = self.handle.in_scope(EntryScope::WithStale);
        let services = handle.rows(SERVICES).await?.into_iter();
        let services = services.filter(|row| !is_reservation(&row.record.spec));
        let down = members.values().filter(|it| !it.is_alive());
        Ok(Directory {
            node: self.context.node(),
            networks: self.context.network_list().await?,
            containers,
            services: services.map(|row| row.record).collect(),
            down: down.map(|it| it.name.clone()).collect(),
        })
    }
}

/// Reads `[NODE]:PORT[/udp]`. An IPv6 address has more than one colon.
fn published_port(source: &str) -> Option<(&str, Port)> {
    let (node, port) = source.split_once(':')?;
    Some((node, port.parse().ok()?))
}
