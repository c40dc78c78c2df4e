//! Records of services, and of the properties of endpoints that services depend on.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    str::FromStr,
};

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{Name, NetworkId, as_text};

/// Maximum length of each list of a [`ServiceSpec`]. A service with a longer one is rejected.
pub const PORTS_MAX: usize = 256;

/// A transport protocol with ports.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub enum PortProtocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// A port of one protocol. Written as `9100`, `9100/tcp` or `tcp/9100`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub struct Port {
    /// The protocol.
    pub protocol: PortProtocol,
    /// The number, which is not zero.
    pub number: u16,
}

/// The port that clients use, and that of the backends. Written as `80`, `8080:80` or `53:5353/udp`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub struct PortMapping {
    /// The port that clients use.
    pub port: Port,
    /// The port of the backends.
    pub target: u16,
}

/// The properties of a service that a user chooses.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceSpec {
    /// The ports of the service's address. Empty: all ports, unchanged.
    pub ports: BTreeSet<PortMapping>,
    /// The ports that every node opens.
    pub publish: BTreeSet<PortMapping>,
    /// The addresses of hosts at which those ports are open. Empty: all.
    pub on: BTreeSet<IpAddr>,
    /// Whether the address of a client selects its backend.
    pub sticky: bool,
    /// Whether labels of containers define the service. Then it is removed after the last of them.
    pub from_labels: bool,
}

/// A service, as the leader has stored it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
pub struct ServiceRecord {
    /// Its network.
    pub network: NetworkId,
    /// Its name in lower case, which is a name or an alias of its backends.
    pub name: Name,
    /// One address of each family of the network.
    pub addresses: Vec<IpAddr>,
    /// Its ports.
    pub spec: ServiceSpec,
}

/// Why an endpoint gets no new connections of services. A ready endpoint has no record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode, Serialize, Deserialize)]
pub struct ReadinessRecord {
    /// Its health check fails, or has not succeeded yet.
    pub is_unhealthy: bool,
    /// A user has drained it.
    pub is_draining: bool,
}

/// The labels of an endpoint's container that other nodes receive.
pub type ContainerLabels = BTreeMap<String, String>;

/// The result of `weft host join`, for the endpoint of a host.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct HostRecord {
    /// The ports of the host that containers may use.
    pub allowed: BTreeSet<Port>,
}

/// Reason for rejecting ports.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PortError {
    /// The text has another format, or a number is out of range.
    #[error(
        "{0:?} is not a port: use a number from 1 to 65535, optionally with a protocol, as in 53/udp"
    )]
    Port(String),
    /// The same for a mapping.
    #[error(
        "{0:?} is not a port mapping: use numbers from 1 to 65535, as in 80, 8080:80, 53:5353/udp or 7000-7009:8000-8009"
    )]
    Mapping(String),
    /// A port has two targets.
    #[error("port {0} has two targets: remove one")]
    Twice(Port),
    /// A list is too long.
    #[error("a list of ports or addresses can have at most {PORTS_MAX} elements")]
    TooMany,
    /// The list of ports lacks the target of a published one.
    #[error("the target of the published port {0} is not among the ports of the service: add it")]
    TargetMissing(PortMapping),
    /// There are addresses for published ports, but no such port.
    #[error("addresses of hosts are given, but no published port")]
    AddressWithoutPort,
    /// Clients cannot connect to this address.
    #[error("{0} is not an address of a host: omit it to publish on all addresses")]
    Address(IpAddr),
}

impl ServiceSpec {
    /// Checks the rules that the types do not express.
    pub fn check(&self) -> Result<(), PortError> {
        if self.ports.len().max(self.publish.len()).max(self.on.len()) > PORTS_MAX {
            return Err(PortError::TooMany);
        }
        for list in [&self.ports, &self.publish] {
            let mut seen = BTreeSet::new();
            if let Some(twice) = list.iter().find(|it| !seen.insert(it.port)) {
                return Err(PortError::Twice(twice.port));
            }
        }
        if let Some(published) = self.publish.iter().find(|it| self.port_for(it).is_none()) {
            return Err(PortError::TargetMissing(*published));
        }
        if self.publish.is_empty() && !self.on.is_empty() {
            return Err(PortError::AddressWithoutPort);
        }
        let mut on = self.on.iter();
        match on.find(|it| it.is_unspecified() || it.is_multicast()) {
            Some(address) => Err(PortError::Address(*address)),
            None => Ok(()),
        }
    }

    /// Returns the port of the service's address that leads to the target of a published port.
    pub fn port_for(&self, published: &PortMapping) -> Option<u16> {
        if self.ports.is_empty() {
            return Some(published.target);
        }
        let target = |it: &PortMapping| (it.port.protocol, it.target);
        let found = self.ports.iter().find(|it| target(it) == target(published));
        found.map(|it| it.port.number)
    }

    /// Returns a port that both services publish.
    pub fn shared_port(&self, other: &Self) -> Option<Port> {
        let mut ports = self.publish.iter().map(|it| it.port);
        ports.find(|port| other.publish.iter().any(|it| it.port == *port))
    }
}

impl FromStr for Port {
    type Err = PortError;

    fn from_str(text: &str) -> Result<Self, PortError> {
        let (first, second) = text.split_once('/').unwrap_or((text, "tcp"));
        let read = |number: &str, protocol: &str| {
            let protocol = match protocol.to_ascii_lowercase().as_str() {
                "tcp" => PortProtocol::Tcp,
                "udp" => PortProtocol::Udp,
                _ => return None,
            };
            let number = number.parse().ok().filter(|number| *number != 0)?;
            Some(Self { protocol, number })
        };
        let port = read(first, second).or_else(|| read(second, first));
        port.ok_or_else(|| PortError::Port(text.to_owned()))
    }
}

impl FromStr for PortMapping {
    type Err = PortError;

    fn from_str(text: &str) -> Result<Self, PortError> {
        let read = || {
            let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            let (port, target) = numbers.split_once(':').unwrap_or((numbers, numbers));
            Some(Self {
                port: format!("{port}/{protocol}").parse().ok()?,
                target: target.parse().ok().filter(|target| *target != 0)?,
            })
        };
        read().ok_or_else(|| PortError::Mapping(text.to_owned()))
    }
}

impl fmt::Display for PortProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        })
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.number, self.protocol)
    }
}

impl fmt::Display for PortMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Port { protocol, number } = self.port;
        write!(f, "{number}:{}/{protocol}", self.target)
    }
}

as_text!(Port, PortMapping);
