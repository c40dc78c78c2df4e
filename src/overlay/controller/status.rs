//! The status of this node.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_agent::VERSION;
use weft_cluster::{
    Certificate, Cluster, Context, ControllerError, Faults, NamedMember, Networks, NodeFacts,
    NodeHealth, Setup, TrustServices, context::OVERLAY, live_leader, networks::encryption,
};
use weft_core::{
    diagnosis::{
        Severity,
        fault::{FaultCode, FaultSubject, NodeFault},
    },
    model::{ClusterId, Name, NetworkId, NodeId},
};
use weft_driver::{DataplaneHealth, EncryptionView, Registry};
use weft_raft::{Raft, RaftStatus};
use weft_store::Store;
use weft_transport::NodeStatus;

use super::{EngineEndpoints, EngineView};

/// The disk with a node's data file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct Disk {
    /// The file.
    pub file: PathBuf,
    /// Whether the disk is full. Running endpoints continue to work; changes that must be stored are rejected until space is free.
    pub full: bool,
}

/// The Docker engine of a node's host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct DockerEngine {
    /// Its version; `null` while it does not respond.
    pub version: Option<String>,
    /// Note that Weft is not tested with this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub untested: Option<String>,
    /// Problems that need an operator: networks that are missing in the engine with the reason, a conflict with Docker Swarm.
    #[serde(default)]
    pub problems: Vec<String>,
}

/// State of this node's data plane, in `GET /v1/status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DataplaneStatus {
    /// Whether the data plane works.
    pub state: DataplaneReadiness,
    /// One text for each feature that the host lacks, or for each network whose reconciliation failed.
    #[serde(default)]
    pub problems: Vec<String>,
    /// One text for each fault that affects only some containers.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// Whether a node's data plane works.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum DataplaneReadiness {
    /// It works.
    Ready,
    /// The last reconciliation of some networks failed, and is retried.
    Degraded,
    /// The host lacks features, or the daemon lacks permissions.
    Unavailable,
    /// The node was started with `--dataplane none`.
    Disabled,
}

/// The status of this node, and the data from which it was derived.
pub(crate) struct NodeInspection {
    pub(crate) view: StatusView,
    pub(crate) members: Vec<NamedMember>,
    /// The faults of the registry.
    pub(crate) faults: Vec<NodeFault>,
}

/// Adds the data plane and the engine to the facts of the member.
pub struct StatusReporter {
    context: Context,
    raft: Raft,
    registry: Arc<Registry>,
    data_file: Store,
    health: Arc<NodeHealth>,
    trust: Arc<TrustServices>,
    networks: Networks,
    engine: EngineEndpoints,
}

impl StatusReporter {
    pub(crate) fn new(cluster: &Cluster, engine: &EngineEndpoints) -> Arc<Self> {
        Arc::new(Self {
            context: cluster.context.clone(),
            raft: cluster.parts.raft.clone(),
            registry: cluster.parts.registry.clone(),
            data_file: cluster.parts.store.clone(),
            health: cluster.health.clone(),
            trust: cluster.trust.clone(),
            networks: cluster.networks.clone(),
            engine: engine.clone(),
        })
    }

    pub(crate) async fn status(&self) -> Result<StatusView, ControllerError> {
        Ok(self.inspect().await?.view)
    }

    pub async fn status_with_members(
        &self,
    ) -> Result<(StatusView, Vec<NamedMember>), ControllerError> {
        let inspection = self.inspect().await?;
        Ok((inspection.view, inspection.members))
    }

    pub(crate) async fn inspect(&self) -> Result<NodeInspection, ControllerError> {
        let problems = self.networks.engine_problems();
        let NodeFacts {
            networks,
            runtime,
            members,
            faults,
            endpoints,
        } = self.health.facts().await?;
        let names: BTreeMap<NetworkId, Name> = networks
            .into_iter()
            .map(|network| (network.id, network.name))
            .collect();
        let engine_problems = names
            .iter()
            .filter_map(|(id, name)| Some((name.clone(), problems.get(id)?.clone())));
        let engine_problems = engine_problems.collect();
        let overlay = Name::new(OVERLAY).expect("letters are a name");
        let encryption = encryption::view(&self.registry, &overlay).await;
        // Not in the registry, because `weft doctor` has a finding with the reason instead.
        let wireguard = encryption.as_ref().and_then(wireguard_problem);
        let (warnings, mut of_node): (Vec<_>, Vec<_>) = faults
            .iter()
            .chain(&wireguard)
            .partition(|fault| fault.code.is_of_dataplane());
        of_node.sort_by_key(|fault| fault.code);
        let warnings = warnings.into_iter().map(NodeFault::text).collect();
        let overlay = self.registry.driver(&overlay);
        let health = overlay.and_then(|driver| driver.dataplane_health());
        // Without networks, a host needs no data plane.
        let health = health.filter(|health| {
            self.context.has_allocator() || !matches!(health, DataplaneHealth::Unavailable { .. })
        });
        let engine = self.engine.state();
        let view = StatusView {
            node: self.context.node(),
            name: self.context.own_name().clone(),
            cluster: self.context.cluster(),
            version: VERSION,
            leader: self.raft.leader(),
            raft: self.raft.status(),
            runtime,
            networks: self.context.setups().borrow().clone(),
            endpoints,
            disk: Disk {
                file: self.data_file.path().to_owned(),
                full: self.data_file.is_full(),
            },
            certificate: self.trust.certificates.current(),
            docker: engine.map(|engine| docker_status(engine, engine_problems)),
            dataplane: health.map(|health| dataplane_status(health, &names, warnings)),
            faults: Faults::of(of_node),
            encryption,
        };
        Ok(NodeInspection {
            view,
            members,
            faults,
        })
    }

    pub async fn start_problem(&self) -> Result<Option<String>, ControllerError> {
        let NodeInspection { view, faults, .. } = self.inspect().await?;
        let wireguard = view.encryption.as_ref().and_then(wireguard_problem);
        let mut faults = faults.iter().chain(&wireguard);
        let fault =
            faults.find(|fault| fault.severity == Severity::Problem && fault.code.stops_service());
        Ok(fault.map(NodeFault::text))
    }
}

fn wireguard_problem(view: &EncryptionView) -> Option<NodeFault> {
    let fails = view.is_needed && view.implementation.is_err();
    let message = "WireGuard fails: encrypted networks have no connectivity";
    fails.then(|| FaultCode::Wireguard.problem(FaultSubject::ThisNode, message))
}

fn dataplane_status(
    state: DataplaneHealth,
    names: &BTreeMap<NetworkId, Name>,
    warnings: Vec<String>,
) -> DataplaneStatus {
    let (state, problems) = match state {
        DataplaneHealth::Active {
            failures,
            is_isolated,
            ..
        } => {
            let failures = failures.into_iter().map(|(network, reason)| {
                let name = names.get(&network);
                let name = name.map_or_else(|| network.to_string(), Name::to_string);
                format!("network {name}: {reason}")
            });
            let failures: Vec<String> = failures.collect();
            let state = match failures.is_empty() && !is_isolated {
                true => DataplaneReadiness::Ready,
                false => DataplaneReadiness::Degraded,
            };
            (state, failures)
        }
        DataplaneHealth::Disabled => (DataplaneReadiness::Disabled, Vec::new()),
        DataplaneHealth::Unavailable { missing } => (DataplaneReadiness::Unavailable, missing),
    };
    DataplaneStatus {
        state,
        problems,
        warnings,
    }
}

fn docker_status(engine: EngineView, problems: BTreeMap<Name, String>) -> DockerEngine {
    let of_networks = problems.into_iter();
    let of_networks = of_networks.map(|(name, problem)| format!("network {name}: {problem}"));
    let of_engine = engine.swarm_conflict.into_iter().chain(engine.dns_blocked);
    DockerEngine {
        version: engine.version,
        untested: engine.untested,
        problems: of_engine
            .chain(engine.problems)
            .chain(of_networks)
            .collect(),
    }
}

/// Summary of a node's state.
#[derive(Clone, Debug)]
pub struct StatusView {
    /// The node.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// The cluster.
    pub cluster: ClusterId,
    /// The version of the program.
    pub version: &'static str,
    /// The leader, as far as this node knows.
    pub leader: Option<NodeId>,
    /// This node's Raft state.
    pub raft: RaftStatus,
    /// Counters, members and queues.
    pub runtime: NodeStatus,
    /// The networks and their state on this node.
    pub networks: BTreeMap<NetworkId, Setup>,
    /// Number of endpoints of this node.
    pub endpoints: usize,
    /// The disk with the data file.
    pub disk: Disk,
    /// Its certificate.
    pub certificate: Certificate,
    /// The data plane of overlay networks; `None` without the overlay driver.
    pub dataplane: Option<DataplaneStatus>,
    /// The encryption of container traffic.
    pub encryption: Option<EncryptionView>,
    /// The container engine of this host, if this node serves one.
    pub docker: Option<DockerEngine>,
    /// Other faults that this node has found.
    pub faults: Faults,
}

impl StatusView {
    /// Returns the leader, unless it is down.
    #[doc(hidden)]
    pub fn live_leader(&self, members: &[NamedMember]) -> Option<NodeId> {
        live_leader(self.node, self.leader, &self.raft, members)
    }
}
