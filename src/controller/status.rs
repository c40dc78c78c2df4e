//! This node: its status, and leaving the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_core::{
    diagnosis::{
        Severity,
        fault::{FaultCode, FaultSubject, NodeFault},
    },
    model::{ClusterId, Name, NetworkId, NodeId},
    overlay::ProbeDepth,
};
use weft_driver::{DataplaneHealth, EncryptionView};
use weft_raft::RaftStatus;
use weft_transport::NodeStatus;

use super::{
    Controller, ControllerError, EngineView, Faults, NamedMember, Setup,
    context::faults::FaultInputs, networks::encryption,
};
use crate::{
    Certificate,
    context::{OVERLAY, VERSION},
};

/// How long a node keeps running after its leave message, so that all members receive it.
const LEAVE_GRACE: Duration = Duration::from_secs(1);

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

impl Controller {
    /// Returns a summary of the node's state.
    pub async fn status(&self) -> Result<StatusView, ControllerError> {
        Ok(self.inspect().await?.view)
    }

    /// As [`Self::status`], with the members that it has read.
    #[doc(hidden)]
    pub async fn status_with_members(
        &self,
    ) -> Result<(StatusView, Vec<NamedMember>), ControllerError> {
        let inspection = self.inspect().await?;
        Ok((inspection.view, inspection.members))
    }

    pub(crate) async fn inspect(&self) -> Result<NodeInspection, ControllerError> {
        let endpoints = self.store.access(|store| store.endpoints()).await?.len();
        let problems = self.networks.engine_problems();
        let networks = self.context.network_list().await?;
        let runtime = self.parts.handle.status().await?;
        let members = self.members.list().await?;
        let inputs = FaultInputs {
            networks: &networks,
            members: &members,
            stats: &runtime.stats,
        };
        let faults = self.context.faults().collect(inputs).await?;
        let names: BTreeMap<NetworkId, Name> = networks
            .into_iter()
            .map(|network| (network.id, network.name))
            .collect();
        let engine_problems = names
            .iter()
            .filter_map(|(id, name)| Some((name.clone(), problems.get(id)?.clone())));
        let engine_problems = engine_problems.collect();
        let overlay = Name::new(OVERLAY).expect("letters are a name");
        let encryption = encryption::view(&self.parts.registry, &overlay).await;
        // Not in the registry, because `weft doctor` has a finding with the reason instead.
        let wireguard = encryption.as_ref().and_then(wireguard_problem);
        let (warnings, mut of_node): (Vec<_>, Vec<_>) = faults
            .iter()
            .chain(&wireguard)
            .partition(|fault| fault.code.is_of_dataplane());
        of_node.sort_by_key(|fault| fault.code);
        let warnings = warnings.into_iter().map(NodeFault::text).collect();
        let overlay = self.parts.registry.driver(&overlay);
        let health = overlay.and_then(|driver| driver.dataplane_health());
        let engine = self.engine.state();
        let view = StatusView {
            node: self.context.node(),
            name: self.context.own_name().clone(),
            cluster: self.context.cluster(),
            version: VERSION,
            leader: self.parts.raft.leader(),
            raft: self.parts.raft.status(),
            runtime,
            networks: self.context.setups().borrow().clone(),
            endpoints,
            disk: Disk {
                file: self.parts.store.path().to_owned(),
                full: self.parts.store.is_full(),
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

    /// Returns why this node cannot start containers, apart from the faults in its disk and data plane states.
    #[doc(hidden)]
    pub async fn start_problem(&self) -> Result<Option<String>, ControllerError> {
        let overlay = Name::new(OVERLAY).expect("letters are a name");
        let encryption = encryption::view(&self.parts.registry, &overlay).await;
        let networks = self.context.network_list().await?;
        let mtus = self.networks.mtu_faults.find(&networks).await?;
        let mtu = mtus
            .into_iter()
            .rfind(|fault| fault.severity == Severity::Problem);
        let fault = encryption.as_ref().and_then(wireguard_problem).or(mtu);
        Ok(self
            .restores
            .problem()
            .or(fault)
            .as_ref()
            .map(NodeFault::text))
    }

    /// Asks the leader whether it has a majority. Returns the problem if this node knows a leader and gets no such answer.
    #[doc(hidden)]
    pub async fn check_leader(&self) -> Result<Option<String>, ControllerError> {
        let raft = &self.parts.raft;
        if raft.leader().is_none() || raft.confirmed().await.is_some() {
            return Ok(None);
        }
        let mut names = self.context.admitted_names().await?;
        let leader = raft.leader().and_then(|leader| names.remove(&leader));
        let leader = leader.map_or_else(String::new, |name| format!(" {name}"));
        Ok(Some(format!(
            "the leader{leader} does not answer this node, or has lost its majority, so this node gets no more addresses: check that the TCP port of Weft is open between the nodes"
        )))
    }

    /// Sends probes through all tunnels. Returns the problem if a node does not respond.
    #[doc(hidden)]
    pub async fn check_tunnels(&self) -> Result<Option<String>, ControllerError> {
        let measured = self.measure_tunnels(None, usize::MAX, ProbeDepth::Reachability);
        let blocked = measured.await?.into_iter().filter(|it| it.is_blocked());
        let nodes: BTreeSet<NodeId> = blocked.map(|it| it.node).collect();
        if nodes.is_empty() {
            return Ok(None);
        }
        let names = self.trust.client.names_of(nodes).await?;
        let names: Vec<&str> = names.iter().map(Name::as_str).collect();
        Ok(Some(format!(
            "containers of this node cannot reach those of {}: `weft doctor` looks for the cause",
            names.join(", ")
        )))
    }

    /// Leaves the cluster permanently: removes the endpoints, then the membership, then the data on disk. The daemon must exit
    /// afterwards; see [`Self::left`]. Returns whether a leader has confirmed the removal. With `force`, it is proposed only once.
    pub async fn leave(&self, force: bool) -> Result<bool, ControllerError> {
        self.leave_with_guard((), force).await
    }

    /// As [`Self::leave`], and keeps the guard of the attempt until its end, even if the caller stops waiting.
    #[doc(hidden)]
    pub async fn leave_with_guard(
        &self,
        attempt: impl Send + 'static,
        force: bool,
    ) -> Result<bool, ControllerError> {
        let this = self.clone();
        let left = async move {
            let _attempt = attempt;
            this.leave_now(force).await
        };
        self.context.run_to_completion(left).await
    }

    /// Waits until this node has left the cluster.
    pub async fn left(&self) {
        self.left.cancelled().await;
    }

    async fn leave_now(&self, force: bool) -> Result<bool, ControllerError> {
        for network in self.context.network_list().await? {
            let _lock = self.locks.lock(network.id).await;
            for endpoint in self.store.own_endpoints(network.id).await? {
                self.publisher.unpublish(endpoint).await?;
            }
        }
        let node = self.context.node();
        let members = self.parts.handle.members().await?;
        let mut others = members.iter().filter(|member| member.node != node);
        self.trust.removal.mark_leaving();
        let mut is_removed = false;
        if !force || others.any(|member| member.state.is_alive()) {
            // Without a leader, this would only delay the leave.
            if self.parts.raft.leader().is_some() {
                self.addresses.return_all().await?;
            }
            if self.parts.raft.status().voters.len() > 1
                && !self.parts.raft.transfer_leadership(node).await
            {
                tracing::warn!(
                    "cannot transfer leadership before leaving: no other voter took over"
                );
            }
            match self.trust.removal.remove_self(force).await {
                Ok(()) => {
                    is_removed = true;
                    self.members.hand_over_vote().await;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot remove this node from the member list: its name remains in use");
                }
            }
        }
        self.parts.handle.leave().await?;
        tokio::time::sleep(LEAVE_GRACE).await;
        self.parts.raft.shutdown().await;
        self.attachments.withdraw_from_drivers().await;
        let cluster = self.context.cluster();
        self.store
            .access(move |store| {
                store.set_left(cluster)?;
                store.clear()
            })
            .await?;
        self.left.cancel();
        Ok(is_removed)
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
