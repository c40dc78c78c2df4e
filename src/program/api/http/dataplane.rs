//! `GET /v1/dataplane`, `GET /v1/networks/{network}/dataplane`: desired and actual kernel state of this node.

use axum::{Json, extract::State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::Failure;
use weft_controller::Controller;
use weft_core::{
    model::{Name, NetworkId, NetworkRecord},
    overlay::{ComparedItem, StateItemKind},
};
use weft_driver::{DataplaneView, Reconciled};

use super::{extract::PathParams, route_table::Routes};

pub use weft_controller::{DataplaneReadiness, DataplaneStatus};

/// Kernel state of one network on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NetworkDataplane {
    /// The network.
    pub network: NetworkId,
    /// Its name.
    pub name: Name,
    /// Whether the state is in the kernel. A node without a data plane keeps it only in memory.
    pub carries_packets: bool,
    /// Whether the actual state is the desired one.
    pub as_desired: bool,
    /// Error of reading the kernel state; then the actual state is empty.
    pub problem: Option<String>,
    /// All desired and actual items, sorted by kind and name.
    pub items: Vec<KernelObject>,
    /// The last reconciliation.
    pub last: Option<LastReconciliation>,
    /// Number of reconciliations since the daemon started.
    pub reconciliations: u64,
    /// Number of their steps.
    pub steps: u64,
    /// Number of failed reconciliations.
    pub failures: u64,
}

/// Desired and actual state of one kernel object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KernelObject {
    /// Kind of the object.
    pub kind: KernelObjectKind,
    /// Name of the object, unique within its kind.
    pub name: String,
    /// Desired state; `null` if the object should not exist.
    pub desired: Option<String>,
    /// Actual state; `null` if the object does not exist.
    pub actual: Option<String>,
    /// Whether the two differ.
    pub differs: bool,
}

/// Kinds of kernel objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum KernelObjectKind {
    /// Link: a bridge, a VXLAN tunnel, or the veth pair of an endpoint.
    Link,
    /// Address of a gateway on the bridge.
    Address,
    /// Forwarding entry.
    Fdb,
    /// Neighbour entry.
    Neighbour,
    /// Objects of nftables: the VTEPs from which a tunnel accepts packets, and the rules of services and of the host.
    Guard,
}

impl KernelObjectKind {
    /// Returns the value in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Link => "link",
            Self::Address => "address",
            Self::Fdb => "fdb",
            Self::Neighbour => "neighbour",
            Self::Guard => "guard",
        }
    }
}

/// Result of the last reconciliation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LastReconciliation {
    /// Time since its start, in milliseconds.
    pub ago_ms: u64,
    /// Duration in microseconds.
    pub took_us: u64,
    /// Cause: `join` or `leave` (of an endpoint of this node), `event` (endpoints of other nodes changed), `settled` (the
    /// initial state is complete), `changed` (another program probably changed the kernel state), `underlay` (the host's
    /// network changed), `clock` (periodic check) or `removal` (of the network).
    pub why: String,
    /// Number of steps; `null` if it failed.
    pub steps: Option<u64>,
    /// The error, if it failed.
    pub error: Option<String>,
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/dataplane", all, "List data planes")
        .get("/networks/{network}/dataplane", one, "Inspect data plane")
}

async fn all(State(controller): State<Controller>) -> Result<Json<Vec<NetworkDataplane>>, Failure> {
    controller.context.require_network_list().await?;
    compare(&controller, None).await
}

async fn one(
    State(controller): State<Controller>,
    PathParams(network): PathParams<String>,
) -> Result<Json<Vec<NetworkDataplane>>, Failure> {
    compare(&controller, Some(&network)).await
}

async fn compare(
    controller: &Controller,
    network: Option<&str>,
) -> Result<Json<Vec<NetworkDataplane>>, Failure> {
    let mut views = controller.drivers.dataplane(network).await?;
    for (network, view) in &mut views {
        view.compared
            .extend(controller.cluster.features.compare(network.id).await?);
    }
    Ok(Json(views.into_iter().map(show).collect()))
}

pub(super) fn show((network, view): (NetworkRecord, DataplaneView)) -> NetworkDataplane {
    NetworkDataplane {
        network: network.id,
        name: network.name,
        carries_packets: view.carries_packets,
        as_desired: view.is_as_desired(),
        problem: view.problem,
        items: view.compared.into_iter().map(item).collect(),
        last: view.last.map(last),
        reconciliations: view.reconciliations,
        steps: view.steps,
        failures: view.failures,
    }
}

fn item(compared: ComparedItem) -> KernelObject {
    KernelObject {
        kind: match compared.kind {
            StateItemKind::Link => KernelObjectKind::Link,
            StateItemKind::Address => KernelObjectKind::Address,
            StateItemKind::Fdb => KernelObjectKind::Fdb,
            StateItemKind::Neighbour => KernelObjectKind::Neighbour,
            StateItemKind::VtepAllowlist => KernelObjectKind::Guard,
        },
        differs: compared.differs(),
        name: compared.name,
        desired: compared.desired,
        actual: compared.actual,
    }
}

fn last(last: Reconciled) -> LastReconciliation {
    LastReconciliation {
        ago_ms: u64::try_from(last.ago.as_millis()).unwrap_or(u64::MAX),
        took_us: u64::try_from(last.took.as_micros()).unwrap_or(u64::MAX),
        why: last.why.as_str().to_owned(),
        steps: last.outcome.as_ref().ok().map(|steps| *steps as u64),
        error: last.outcome.err(),
    }
}
