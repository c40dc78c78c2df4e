//! Requests and results of the operations on services and hosts.

use std::{collections::BTreeSet, net::IpAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::Applied;
use weft_core::model::{EndpointId, Name, Port, PortMapping, ServiceSpec};

/// `POST /v1/networks/{network}/services`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateService {
    /// The name or alias of its backends. Letter case does not matter.
    pub name: Name,
    /// At most one address of each family; the others are chosen.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// The ports of its address. Empty: all ports, unchanged.
    #[serde(default)]
    pub ports: BTreeSet<PortMapping>,
    /// The ports that every node opens.
    #[serde(default)]
    pub publish: BTreeSet<PortMapping>,
    /// The addresses of hosts at which those ports are open. Empty: all.
    #[serde(default)]
    pub on: BTreeSet<IpAddr>,
    /// Whether the address of a client selects its backend.
    #[serde(default)]
    pub sticky: bool,
}

/// A service with its backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Service {
    /// Its name.
    pub name: Name,
    /// The name of its network.
    pub network: Name,
    /// One address of each family of the network.
    pub addresses: Vec<IpAddr>,
    /// Its ports.
    #[serde(flatten)]
    pub spec: ServiceSpec,
    /// The endpoints with its name; for a service from labels, those with its labels.
    pub backends: Vec<ServiceBackend>,
}

impl Service {
    /// Returns the backends that get new connections.
    pub(crate) fn ready_backends(&self) -> impl Iterator<Item = &ServiceBackend> {
        self.backends
            .iter()
            .filter(|backend| backend.healthy && !backend.draining)
    }
}

/// An endpoint with the name of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceBackend {
    /// Its id.
    pub id: EndpointId,
    /// Its own name.
    pub name: Name,
    /// The name of its node, or else the id.
    pub node: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// `false` while its health check fails, or has not succeeded yet.
    pub healthy: bool,
    /// Whether a user has drained it.
    pub draining: bool,
}

/// The state of a drained endpoint at the end of the waiting time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrainedEndpoint {
    /// The members that know of it.
    pub applied: Applied,
    /// The number of its open TCP connections.
    pub open_connections: usize,
}

/// `PUT /v1/networks/{network}/host`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct JoinHost {
    /// At most one address of each family; the others are chosen.
    pub addresses: Vec<IpAddr>,
    /// The ports of the host that containers may use. They replace those of an earlier request.
    pub allow: BTreeSet<Port>,
}

/// A host in a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JoinedHost {
    /// The name of the network.
    pub network: Name,
    /// The interface of the host.
    pub interface: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// The ports of the host that containers may use.
    pub allow: BTreeSet<Port>,
    /// The domain of the network's names.
    pub domain: String,
    /// The server for these names.
    pub dns_server: IpAddr,
    /// Whether systemd-resolved uses that server.
    pub resolved: bool,
}
