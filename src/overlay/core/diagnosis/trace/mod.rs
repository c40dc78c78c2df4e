//! Follows a connection between two containers.
//!
//! [`plan`](Directory::plan) finds both ends in the network database. Their nodes then report [`EndFacts`], and
//! [`steps`](TracedPath::steps) marks the first step that fails.

#[cfg(test)]
mod name_tests;
mod path;
mod plan;

use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::{
    path::TracedPath,
    plan::{Directory, KnownContainer, SourceError, TracePlan},
};
use super::Finding;
use crate::{
    model::{EndpointRecord, NodeId, Port},
    overlay::TunnelResult,
};

/// A part of the path, in its order.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum TraceStage {
    /// The name of the destination, in the network database and in the DNS of the source.
    Name,
    /// The address and the interface of the source.
    Address,
    /// The ports, the backends and the rules of a service.
    Service,
    /// The route of the source.
    Route,
    /// The links, forwarding entries and neighbours on both nodes.
    Forwarding,
    /// The source filters and the firewalls of both nodes.
    Filter,
    /// The probes of the tunnel.
    Tunnel,
    /// The node of the destination.
    Node,
    /// The interface, the route back and the firewall of the destination.
    Container,
    /// The listening socket.
    Socket,
    /// A connection or a ping from the source.
    Probe,
}

/// The result of a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum StepResult {
    /// It works.
    Passed,
    /// It does not work.
    Failed,
    /// It is not part of this path, or could not be checked.
    Skipped,
}

/// A checked part of the path.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TraceStep {
    /// The part.
    pub step: TraceStage,
    /// Its result.
    pub result: StepResult,
    /// What was found.
    pub text: String,
    /// The shell command that corrects a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
}

/// `GET /v1/trace`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Trace {
    /// The steps, up to the first that fails.
    pub steps: Vec<TraceStep>,
}

/// Asks a node about its end of a connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EndQuery {
    /// Its endpoint.
    pub own: EndpointRecord,
    /// The address of that endpoint in this connection.
    pub own_address: IpAddr,
    /// The endpoint at the other end.
    pub peer: EndpointRecord,
    /// Its address.
    pub peer_address: IpAddr,
    /// Its node.
    pub peer_node: NodeId,
    /// The port of the destination.
    pub port: Option<Port>,
    /// What the source sends; `None` at the destination.
    pub probe: Option<ProbeQuery>,
}

/// The requests that the source sends.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProbeQuery {
    /// The name to resolve.
    pub name: Option<String>,
    /// The address of the service and its port, if the connection uses one.
    pub service: Option<(IpAddr, Option<Port>)>,
}

/// What a node has found at its end.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EndFacts {
    /// `None` if the endpoint has no network namespace that the daemon knows.
    pub sandbox: Option<SandboxFacts>,
    /// `None` if the driver does not report its kernel state.
    pub kernel: Option<KernelFacts>,
    /// `None` without a tunnel to the other node.
    pub tunnel: Option<TunnelResult>,
    /// The faults of the host. A warning of the check `firewall` states why the rules of the sandbox are unknown, and a
    /// finding of the check `dataplane` has the cause of a failed probe.
    pub findings: Vec<Finding>,
}

/// The kernel objects on the path that are not as desired.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KernelFacts {
    /// Whether the node runs without a data plane.
    pub is_in_memory: bool,
    /// Whether the desired state has the other endpoint.
    pub knows_peer: bool,
    /// Links, forwarding entries and neighbours.
    pub forwarding: Vec<String>,
    /// Source filters.
    pub filters: Vec<String>,
    /// Rules of services.
    pub services: Vec<String>,
}

/// The network namespace of a container.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SandboxFacts {
    /// Its path.
    pub path: String,
    /// The interface of the endpoint.
    pub interface: Option<InterfaceFacts>,
    /// The interface of the route to the other end.
    pub route: Option<String>,
    /// The listening sockets with the protocol of the port.
    pub listening: Vec<SocketAddr>,
    /// The firewall that drops packets to the port, and the command that opens it.
    pub firewall: Option<(String, String)>,
    /// The answer for the name; `None` if the daemon does not answer in this namespace.
    pub resolved: Option<Result<Vec<IpAddr>, String>>,
    /// The round-trip time of a ping in microseconds, or the error.
    pub ping: Option<Result<u64, String>>,
    /// Whether a ping as large as the MTU is lost, although a small one is answered.
    pub loses_large: bool,
    /// The time for a TCP connection to the other endpoint.
    pub connected: Option<Result<u64, String>>,
    /// The same through the service.
    pub balanced: Option<Result<u64, String>>,
}

/// An interface of a container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InterfaceFacts {
    /// Its name.
    pub name: String,
    /// Whether it is up.
    pub is_up: bool,
    /// Whether it has the address of the endpoint.
    pub has_address: bool,
    /// Its MTU.
    pub mtu: u32,
}

impl Trace {
    /// Returns the step that has failed.
    pub fn failure(&self) -> Option<&TraceStep> {
        self.steps
            .last()
            .filter(|it| it.result == StepResult::Failed)
    }
}

impl TraceStage {
    #[doc(hidden)]
    pub fn passed(self, text: impl Into<String>) -> TraceStep {
        TraceStep {
            step: self,
            result: StepResult::Passed,
            text: text.into(),
            command: None,
        }
    }

    #[doc(hidden)]
    pub fn failed(self, text: impl Into<String>) -> TraceStep {
        TraceStep {
            result: StepResult::Failed,
            ..self.passed(text)
        }
    }

    #[doc(hidden)]
    pub fn skipped(self, text: impl Into<String>) -> TraceStep {
        TraceStep {
            result: StepResult::Skipped,
            ..self.passed(text)
        }
    }
}

impl TraceStep {
    #[doc(hidden)]
    #[must_use]
    pub fn fixed_by(mut self, command: impl Into<Option<String>>) -> Self {
        self.command = command.into();
        self
    }
}
