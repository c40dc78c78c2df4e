//! The requests and the state of a container engine.

use std::net::IpAddr;

use weft_core::model::{EndpointId, Mac, Name, NetworkId};

/// Request of a container engine for an endpoint. The engine has reserved the address before, and releases it itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EngineEndpoint {
    /// Its id, which is derived from the engine's id.
    pub id: EndpointId,
    /// A temporary name, until the engine reports the container's name.
    pub name: Name,
    /// Its reserved addresses, at most one for each family.
    pub addresses: Vec<IpAddr>,
    /// The MAC address; `None` for any.
    pub mac: Option<Mac>,
}

/// An address that an engine has reserved.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReservedAddress {
    /// The network.
    pub network: NetworkId,
    /// The address.
    pub address: IpAddr,
    /// The endpoint of this node that uses it.
    pub endpoint: Option<EndpointId>,
}

/// The container engine of this node's host.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EngineView {
    /// Its version; `None` if the engine is not running.
    pub version: Option<String>,
    /// A note if Weft was not tested with this version.
    pub untested: Option<String>,
    /// A conflict of its swarm with Weft's networks.
    pub swarm_conflict: Option<String>,
    /// A warning with a solution if the DNS queries of containers are dropped.
    pub dns_blocked: Option<String>,
    /// Networks and containers of the engine that cannot be used, each with the remedy.
    pub problems: Vec<String>,
}
