//! Traces the packets of a failed probe in the namespaces of both nodes, while the probe is repeated.

use std::{io, net::IpAddr, pin::pin, sync::Arc, time::Duration};

use futures_util::{
    StreamExt,
    future::{OptionFuture, join_all},
    stream::FuturesUnordered,
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Semaphore,
    time::{Instant, interval_at},
};
use weft_cluster::{Context, ControllerError, context::OVERLAY};
use weft_core::{
    diagnosis::{
        Check,
        evidence::{self, Cause, CauseKind, PlaceFacts, PlaceKind, PlaceReport, Untraced},
        packets::{self, PacketFilter},
    },
    model::{EndpointId, Family, Mac, NetworkId, NodeId, Port},
    overlay::ComparedItem,
};
use weft_dataplane::{Inspector, link_name};
use weft_driver::Registry;
use weft_transport::{Handle, streams::Tls};

use super::{
    DiagnosisInputs,
    calls::{AskedMembers, DiagnosisClient, DiagnosisQuery},
    host::HostInspector,
    host_flows::{HostFlow, HostSubject},
    rule_texts::{self, LegacyCounters},
    sandboxes::ProbeSandboxes,
};
use crate::Services;

/// Duration of a trace, and the interval at which the probe is repeated meanwhile.
const WINDOW: Duration = Duration::from_millis(1_200);
pub(super) const REPEAT_EVERY: Duration = Duration::from_millis(300);
/// Time for the local traces to start.
const STARTED_WITHIN: Duration = Duration::from_millis(100);
/// Time limit for the reports of the other node.
const REPORTED_WITHIN: Duration = Duration::from_secs(4);
/// Number of simultaneous observations of a node. Further ones report no evidence.
pub(super) const OBSERVATIONS_MAX: usize = 16;

/// What one node observes of a probe.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Observation {
    pub(super) is_client: bool,
    pub(super) inner: Option<InnerFlow>,
    pub(super) host: Option<HostFlow>,
}

/// Packets within a network.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct InnerFlow {
    pub(super) network: NetworkId,
    /// `None` if they start in the namespace of the network.
    pub(super) endpoint: Option<EndpointId>,
    pub(super) own: IpAddr,
    pub(super) peer: IpAddr,
    pub(super) peer_mac: Option<Mac>,
    pub(super) ports: Vec<Port>,
    /// Whether they stay in the container, as DNS queries do.
    pub(super) is_local: bool,
}

/// A namespace to observe. The facts lack what the observation adds.
pub(super) struct ObservedPlace {
    pub(super) inspector: Inspector,
    pub(super) interfaces: Vec<String>,
    pub(super) facts: PlaceFacts,
}

/// Finds the place at which the packets of a probe end.
pub(crate) struct PacketObserver {
    pub(super) context: Context,
    pub(super) handle: Handle,
    pub(super) tls: Tls,
    pub(super) registry: Arc<Registry>,
    services: Services,
    client: Arc<DiagnosisClient>,
    pub(super) host: Arc<HostInspector>,
    sandboxes: Arc<ProbeSandboxes>,
    pub(super) observations: Semaphore,
}

impl PacketObserver {
    pub(super) fn new(
        inputs: &DiagnosisInputs<'_>,
        client: &Arc<DiagnosisClient>,
        host: &Arc<HostInspector>,
        sandboxes: &Arc<ProbeSandboxes>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.cluster.context.clone(),
            handle: inputs.cluster.parts.handle.clone(),
            tls: inputs.cluster.parts.tls.clone(),
            registry: inputs.cluster.parts.registry.clone(),
            services: inputs.services.clone(),
            client: client.clone(),
            host: host.clone(),
            sandboxes: sandboxes.clone(),
            observations: Semaphore::new(OBSERVATIONS_MAX),
        })
    }

    /// Observes both ends of a probe, and returns the cause of its failure. `None` if the packets were seen everywhere.
    pub(super) async fn find_cause(
        &self,
        members: &AskedMembers,
        own_end: &Observation,
        other_end: Option<(NodeId, &Observation)>,
    ) -> Option<Cause> {
        let of_other = other_end.map(|(node, observation)| async move {
            let member = members.get(&node)?;
            let query = DiagnosisQuery::Observe(Box::new(observation.clone()));
            // A direct question would need the connection that fails.
            if matches!(
                observation.host,
                Some(HostFlow {
                    subject: HostSubject::Streams,
                    ..
                })
            ) {
                return self
                    .client
                    .ask_indirectly(node, &query, REPORTED_WITHIN)
                    .await;
            }
            let answer = self
                .client
                .ask_within(member, &query, REPORTED_WITHIN)
                .await;
            Some(answer.unwrap_or_else(|error| {
                let reason = format!(
                    "{} cannot be asked: {}",
                    member.name,
                    member.explain(&error)
                );
                vec![untraced(node, member.name.to_string(), reason)]
            }))
        });
        let (own, other) = tokio::join!(self.observe(own_end), OptionFuture::from(of_other));
        let mut path = own.unwrap_or_else(|error| vec![self.own_untraced(&error.to_string())]);
        path.extend(other.flatten().into_iter().flatten().rev());
        if !own_end.is_client {
            path.reverse();
        }
        evidence::explain(&path)
    }

    /// Returns the reports of the namespaces of this node, from the container to the host.
    pub(super) async fn observe(
        &self,
        observation: &Observation,
    ) -> Result<Vec<PlaceReport>, ControllerError> {
        let Ok(_permit) = self.observations.try_acquire() else {
            return Ok(vec![self.own_untraced("too many traces run")]);
        };
        let mut places = Vec::new();
        if let Some(flow) = &observation.inner {
            places.extend(self.inner_places(flow, observation.is_client).await?);
        }
        if let Some(flow) = &observation.host {
            places.extend(self.host_places(flow, observation.is_client).await?);
        }
        let host = observation.host.as_ref();
        let traced = join_all(places.into_iter().map(ObservedPlace::observe));
        let stimulus = async || {
            OptionFuture::from(host.map(|flow| self.stimulate(flow))).await;
            false
        };
        let hung = OptionFuture::from(host.map(|flow| self.hung_wireguard(flow)));
        let ((mut reports, _), hung) = tokio::join!(repeat_during(traced, stimulus), hung);
        if let Some((report, cause)) = reports.last_mut().zip(hung.flatten()) {
            report.cause.take_if(|other| other.kind > cause.kind);
            report.cause.get_or_insert(cause);
        }
        Ok(reports)
    }

    async fn inner_places(
        &self,
        flow: &InnerFlow,
        is_client: bool,
    ) -> Result<Vec<ObservedPlace>, ControllerError> {
        let network = self.context.network_by_id(flow.network).await?;
        let node = self.context.own_name();
        let filter = |address| PacketFilter {
            address,
            ports: flow.ports.clone(),
            known_senders: Vec::new(),
        };
        let mut places = Vec::new();
        let sandbox = OptionFuture::from(
            flow.endpoint
                .map(|id| self.sandboxes.open_sandbox(&network, id)),
        );
        if let Some(mut sandbox) = sandbox.await.transpose()?.flatten() {
            let interface = sandbox.interface().await.ok().flatten();
            sandbox.expected.peer_mac = flow.peer_mac;
            let interfaces = interface.iter().map(|found| found.name.clone()).collect();
            let name = sandbox.describe(node);
            let kind = PlaceKind::Container(sandbox.expected, interface);
            let mut facts = self.place_facts(name, kind, filter(flow.peer), !is_client);
            let route = sandbox
                .inspector
                .route_facts(flow.peer, (!is_client).then_some(flow.own));
            facts.route =
                Some(route.await).filter(|route| !flow.is_local || route.interface.is_none());
            facts.path = sandbox.path;
            places.push(ObservedPlace {
                inspector: sandbox.inspector,
                interfaces,
                facts,
            });
        }
        if !flow.is_local
            && let Some((path, inspector)) = self.sandboxes.open_network(network.id).await
        {
            let name = format!("the namespace of network {} on {node}", network.name);
            let client = if is_client { flow.own } else { flow.peer };
            let mut facts = self.place_facts(name, PlaceKind::Network, filter(client), true);
            facts.path = Some(path);
            facts.differences = self.differences(network.id).await;
            places.push(ObservedPlace {
                inspector,
                interfaces: flow.endpoint.map(link_name).into_iter().collect(),
                facts,
            });
        }
        Ok(places)
    }

    /// Compares the kernel state of a network, which also starts its repair.
    async fn differences(&self, network: NetworkId) -> Vec<String> {
        let driver = OVERLAY
            .parse()
            .ok()
            .and_then(|name| self.registry.driver(&name));
        let view = OptionFuture::from(driver.as_ref().map(|driver| driver.dataplane(network)));
        let mut compared = view
            .await
            .flatten()
            .map(|view| view.compared)
            .unwrap_or_default();
        compared.extend(self.services.compare(network).await);
        compared.retain(ComparedItem::differs);
        compared.iter().map(ComparedItem::describe).collect()
    }

    /// Returns the facts of a place before its observation.
    pub(super) fn place_facts(
        &self,
        name: String,
        kind: PlaceKind,
        filter: PacketFilter,
        has_client_address: bool,
    ) -> PlaceFacts {
        PlaceFacts {
            node: self.context.node(),
            name,
            path: None,
            kind,
            subject: filter.ports.clone(),
            filter,
            has_client_address,
            passages: Ok(Default::default()),
            legacy_rules: Vec::new(),
            has_filtered: false,
            has_overflowed: false,
            route: None,
            settings: Vec::new(),
            differences: Vec::new(),
        }
    }

    /// Returns a cause that is only the error of a probe.
    pub(super) fn unknown_cause(&self, text: String) -> Cause {
        Cause::new(
            CauseKind::Unknown,
            Check::Dataplane,
            self.context.node(),
            text,
        )
    }

    fn own_untraced(&self, reason: &str) -> PlaceReport {
        let name = self.context.own_name().to_string();
        let reason = format!("{name} cannot trace packets: {reason}");
        untraced(self.context.node(), name, reason)
    }
}

impl ObservedPlace {
    async fn observe(mut self) -> PlaceReport {
        let family = Family::of(self.facts.filter.address);
        let filtered = self.inspector.filtered_packets();
        let overflows = self.inspector.accept_overflows();
        let legacy = LegacyCounters::read(&self.inspector, family).await;
        self.facts.passages = self.trace().await.map_err(|error| {
            Untraced(format!(
                "the packets in {} cannot be traced: {error}",
                self.facts.name
            ))
        });
        let Self {
            inspector,
            facts,
            interfaces,
            ..
        } = &mut self;
        facts.legacy_rules = legacy.counted_since(inspector).await;
        facts.has_filtered = inspector.filtered_packets() > filtered;
        facts.has_overflowed = inspector.accept_overflows() > overflows;
        let interface = interfaces.first().map_or("all", String::as_str);
        facts.settings = inspector
            .harmful_settings(family, interface)
            .unwrap_or_default();
        if let Some(route) = facts
            .route
            .as_mut()
            .filter(|route| route.interface.is_some())
        {
            // Only the repeated probe has made the kernel resolve the next hop.
            route.neighbour = inspector.route_facts(route.next_hop, None).await.neighbour;
        }
        facts.report()
    }

    async fn trace(&self) -> io::Result<std::collections::BTreeMap<packets::Passage, usize>> {
        let filter = &self.facts.filter;
        let has_bridge = matches!(self.facts.kind, PlaceKind::Network);
        let mut trace = self
            .inspector
            .trace(filter, &self.interfaces, has_bridge)
            .await?;
        let events = trace.record(WINDOW).await?;
        drop(trace);
        Ok(rule_texts::add(&self.inspector, packets::passages(filter, events)).await)
    }
}

/// Starts an attempt at intervals until `work` ends. Returns its result, and whether an attempt has succeeded.
pub(super) async fn repeat_during<T, A: Future<Output = bool>>(
    work: impl Future<Output = T>,
    attempt: impl Fn() -> A,
) -> (T, bool) {
    let mut work = pin!(work);
    let mut ticks = interval_at(Instant::now() + STARTED_WITHIN, REPEAT_EVERY);
    let mut attempts = FuturesUnordered::new();
    let mut has_succeeded = false;
    loop {
        tokio::select! {
            biased;
            Some(is_success) = attempts.next() => has_succeeded |= is_success,
            result = &mut work => return (result, has_succeeded),
            _ = ticks.tick(), if !has_succeeded => attempts.push(attempt()),
        }
    }
}

fn untraced(node: NodeId, name: String, reason: String) -> PlaceReport {
    PlaceReport {
        node,
        name,
        cause: None,
        seen: Err(Untraced(reason)),
    }
}
