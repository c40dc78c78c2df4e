//! Gathers the facts for [`core::diagnosis`](weft_core::diagnosis), on this node and from the others. It works only on request.

mod arrivals;
mod backends;
mod calls;
mod cluster;
mod connections;
mod decode;
mod denials;
mod firewall;
mod gossip_faults;
mod host;
mod host_flows;
mod light_nodes;
mod membership;
mod needs;
mod node;
mod observation;
mod path_end;
mod peers;
mod probe;
mod published;
mod published_trace;
mod rule_texts;
mod sandboxes;
mod trace;
mod verify;

use std::{
    net::SocketAddr,
    sync::{Arc, Weak},
};

use futures_util::future::BoxFuture;
use serde::Serialize;
use weft_cluster::{ChangeRecorder, Cluster, ControllerError, NodeHealth};
use weft_core::model::NodeId;
use weft_dns::SandboxDns;
use weft_transport::streams::CallRejection;

use self::{
    arrivals::ArrivalSurvey,
    calls::{DiagnosisClient, DiagnosisQuery, collect_answers},
    cluster::ClusterSurvey,
    connections::ConnectionChecks,
    denials::DenialCollector,
    host::HostInspector,
    node::NodeDoctor,
    observation::PacketObserver,
    peers::PeerChecks,
    published::PortChecks,
    sandboxes::ProbeSandboxes,
    trace::ConnectionTracer,
    verify::ReplicaVerifier,
};
use crate::{
    DriverReports, EngineEndpoints, HostRoutes, Policies, Services, UnusedNetworks,
    dataplane::DataplaneSlot, status::StatusReporter,
};

pub use self::{arrivals::ChangeSpread, denials::DenialReport, trace::PolicyTrace};
pub(super) use self::{calls::DiagnosisAnswers, decode::decode_any};
pub use self::{
    firewall::run_program,
    host::{HostSetup, check_host},
    node::{engine_findings, kernel_finding},
};

/// The sockets of the daemon.
#[derive(Clone, Copy)]
pub struct DaemonListeners {
    /// The port of gossip and streams. Behind NAT, the node advertises another one.
    pub port: u16,
    /// The DNS server.
    pub dns: Option<SocketAddr>,
}

/// The parts of the controller that the diagnosis reads. Each of its own parts keeps only those that it uses.
pub(super) struct DiagnosisInputs<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) engine: &'a EngineEndpoints,
    pub(super) services: &'a Services,
    pub(super) policies: &'a Arc<Policies>,
    pub(super) drivers: &'a DriverReports,
    pub(super) sandbox_dns: &'a SandboxDns,
    pub(super) reporter: &'a Arc<StatusReporter>,
    pub(super) routes: &'a Arc<HostRoutes>,
    pub(super) unused_networks: &'a Arc<UnusedNetworks>,
    pub(super) dataplane: &'a DataplaneSlot,
}

/// Connects the parts of the diagnosis, and passes each question to one of them.
pub struct Diagnostics {
    client: Arc<DiagnosisClient>,
    /// The checks of the host.
    pub host: Arc<HostInspector>,
    sandboxes: Arc<ProbeSandboxes>,
    observer: Arc<PacketObserver>,
    ports: Arc<PortChecks>,
    /// The checks of this node.
    pub doctor: Arc<NodeDoctor>,
    pub(super) survey: Arc<ClusterSurvey>,
    pub(super) tracer: Arc<ConnectionTracer>,
    pub(super) verifier: Arc<ReplicaVerifier>,
    pub(super) denied: Arc<DenialCollector>,
    pub(super) arrivals: ArrivalSurvey,
    health: Arc<NodeHealth>,
    changes: Arc<ChangeRecorder>,
}

impl Diagnostics {
    pub(super) fn new(inputs: &DiagnosisInputs<'_>) -> Arc<Self> {
        Arc::new_cyclic(|own: &Weak<Self>| {
            let client = DiagnosisClient::new(inputs, own.clone());
            let host = HostInspector::new(inputs);
            let sandboxes = ProbeSandboxes::new(inputs);
            let observer = PacketObserver::new(inputs, &client, &host, &sandboxes);
            let peers = PeerChecks::new(inputs, &host, &observer);
            let ports = PortChecks::new(inputs, &client, &host, &sandboxes, &observer);
            let connections = ConnectionChecks::new(inputs, &client, &sandboxes, &observer);
            let doctor = NodeDoctor::new(inputs, &client, &host, &peers, &ports, &connections);
            let survey = ClusterSurvey::new(inputs, &client, &peers, &doctor);
            let tracer =
                ConnectionTracer::new(inputs, &client, &host, &sandboxes, &observer, &peers);
            let verifier = ReplicaVerifier::new(inputs, &client);
            let denied = DenialCollector::new(inputs, &client);
            Self {
                arrivals: ArrivalSurvey {
                    client: client.clone(),
                },
                health: inputs.cluster.health.clone(),
                client,
                host,
                sandboxes,
                observer,
                ports,
                doctor,
                survey,
                tracer,
                verifier,
                denied,
                changes: inputs.cluster.changes.clone(),
            }
        })
    }

    /// Returns whether the containers of a node answer without its daemon. Only the members with containers in their networks probe them.
    pub(super) async fn are_containers_answering(
        &self,
        node: NodeId,
    ) -> Result<bool, ControllerError> {
        let members = self.client.asked_members().await?;
        let query = DiagnosisQuery::AwayAt(node);
        let ask = |member| self.client.ask::<Option<SocketAddr>>(member, &query);
        let (answers, _silent) = collect_answers(&members, ask).await;
        Ok(answers.values().any(Option::is_some))
    }
}

impl DiagnosisAnswers for Diagnostics {
    fn answer<'a>(&'a self, query: &'a [u8]) -> BoxFuture<'a, Result<Vec<u8>, CallRejection>> {
        fn encode(
            answer: Result<impl Serialize, ControllerError>,
        ) -> Result<Vec<u8>, CallRejection> {
            let answer = answer.map_err(|error| CallRejection(error.to_string()))?;
            serde_json::to_vec(&answer).map_err(|error| CallRejection(error.to_string()))
        }
        Box::pin(async move {
            match serde_json::from_slice(query).map_err(|error| CallRejection(error.to_string()))? {
                DiagnosisQuery::Report {
                    tunnels,
                    depth,
                    pairs,
                } => encode(self.doctor.report(tunnels, depth, pairs).await),
                DiagnosisQuery::Serve {
                    network,
                    endpoints,
                    with_failures,
                } => encode(
                    self.sandboxes
                        .serve_probes(network, &endpoints, with_failures)
                        .await,
                ),
                DiagnosisQuery::LimitsPort {
                    network,
                    endpoint,
                    port,
                } => encode(self.sandboxes.limits_port(network, endpoint, port).await),
                DiagnosisQuery::ProbePorts {
                    node,
                    ports,
                    is_redirected,
                } => encode(self.ports.probe_member(node, &ports, is_redirected).await),
                DiagnosisQuery::AwayAt(node) => {
                    encode(self.client.asked_members().await.map(|members| {
                        let away = members.get(&node).filter(|member| member.is_away());
                        away.and_then(|member| Some(member.listed.as_ref()?.member.addr))
                    }))
                }
                DiagnosisQuery::Observe(observation) => {
                    encode(Box::pin(self.observer.observe(&observation)).await)
                }
                DiagnosisQuery::TracePort(port) => {
                    encode(Box::pin(self.ports.trace_port(port)).await)
                }
                DiagnosisQuery::PathEnd(query) => encode(self.tracer.answer_end(&query).await),
                DiagnosisQuery::Replica => encode(self.verifier.summarise_replica().await),
                DiagnosisQuery::Entries(table) => encode(self.health.hash_entries(table).await),
                DiagnosisQuery::Arrivals => encode(Ok(self.changes.own_arrivals().await)),
                DiagnosisQuery::Denials(networks) => {
                    encode(self.denied.own_denials(&networks).await)
                }
            }
        })
    }
}
