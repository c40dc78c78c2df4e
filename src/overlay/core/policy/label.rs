//! The syntax of `weft.allow`: a list of `SOURCE[:PORTS[/udp]]`.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr},
    str::FromStr,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_protocol::{as_text, strings};

use crate::{
    keys,
    model::{DnsName, Port, PortProtocol},
    services::labels::list,
};

/// The label of a container, and the option of a network for all its containers.
pub const ALLOW: &str = keys::ALLOW;
/// Maximum length of a list in bytes, and maximum number of its ports. A larger one is invalid.
pub(super) const LENGTH_MAX: usize = 4_096;
const PORTS_MAX: usize = 1_024;

/// The clients that a permission names.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PolicySource {
    /// All containers and hosts of the network.
    Any,
    /// The hosts that have joined it.
    Host,
    /// The containers with this name or alias, in lower case.
    Name(String),
}

/// Consecutive ports of one protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PortRange {
    first: Port,
    last: u16,
}

/// One item of a list.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Permission {
    /// `any`, `host`, or a name or an alias of containers.
    pub source: PolicySource,
    /// The ports of the container, such as `53/udp` or `7000-7009/tcp`. `None` for all ports and protocols.
    pub ports: Option<PortRange>,
}

/// A valid list. Lists with the same items are equal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct AllowList(BTreeSet<Permission>);

/// Why a list is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AllowError {
    /// The item is no name.
    #[error("{0:?} is not a source: use the name or an alias of containers, host, or any")]
    Source(String),
    /// It is a port that continues the previous item.
    #[error("the port {0} has no source: repeat it for each port, as in web:80,web:443")]
    PortAlone(String),
    /// The text after the colon is invalid.
    #[error("{0:?} is not a port: use numbers from 1 to 65535, as in 80, 53/udp or 7000-7009")]
    Ports(String),
    /// It exceeds a limit.
    #[error(
        "it has more than {LENGTH_MAX} bytes or {PORTS_MAX} ports: use a common alias, or a source without ports"
    )]
    TooLarge,
}

impl PortRange {
    /// Returns its ports.
    pub fn ports(self) -> impl Iterator<Item = Port> {
        let protocol = self.first.protocol;
        (self.first.number..=self.last).map(move |number| Port { protocol, number })
    }

    fn contains(self, port: Port) -> bool {
        port.protocol == self.first.protocol
            && (self.first.number..=self.last).contains(&port.number)
    }
}

impl Permission {
    /// Returns the permission for one port, or for all.
    pub(super) fn new(source: PolicySource, port: Option<Port>) -> Self {
        let ports = port.map(|first| PortRange {
            first,
            last: first.number,
        });
        Self { source, ports }
    }

    /// Returns whether it includes a port. `None` stands for the protocols without ports.
    pub(super) fn covers(&self, port: Option<Port>) -> bool {
        self.ports
            .is_none_or(|range| port.is_some_and(|port| range.contains(port)))
    }
}

impl AllowList {
    /// Returns the items.
    pub fn iter(&self) -> impl Iterator<Item = &Permission> {
        self.0.iter()
    }

    /// Returns whether it permits all that an item does.
    pub fn includes(&self, item: &Permission) -> bool {
        let covers = |port: Option<Port>| {
            self.iter().any(|own| {
                (own.source == item.source || own.source == PolicySource::Any) && own.covers(port)
            })
        };
        match item.ports {
            Some(range) => range.ports().map(Some).all(covers),
            None => covers(None),
        }
    }
}

impl FromIterator<Permission> for AllowList {
    fn from_iter<T: IntoIterator<Item = Permission>>(items: T) -> Self {
        Self(items.into_iter().collect())
    }
}

impl FromStr for AllowList {
    type Err = AllowError;

    fn from_str(text: &str) -> Result<Self, AllowError> {
        if text.len() > LENGTH_MAX {
            return Err(AllowError::TooLarge);
        }
        let parsed: Self = list(text).map(str::parse).collect::<Result<_, _>>()?;
        let ranges = parsed.iter().filter_map(|permission| permission.ports);
        if ranges.flat_map(PortRange::ports).nth(PORTS_MAX).is_some() {
            return Err(AllowError::TooLarge);
        }
        Ok(parsed)
    }
}

impl FromStr for Permission {
    type Err = AllowError;

    fn from_str(text: &str) -> Result<Self, AllowError> {
        if text.parse::<IpAddr>().is_ok() {
            return Err(AllowError::Source(text.to_owned()));
        }
        let (source, ports) = match text.split_once(':') {
            Some((source, ports)) => (source, Some(ports.parse()?)),
            None => (text, None),
        };
        let source = source.parse()?;
        Ok(Self { source, ports })
    }
}

impl FromStr for PolicySource {
    type Err = AllowError;

    fn from_str(text: &str) -> Result<Self, AllowError> {
        if text.parse::<PortRange>().is_ok() {
            return Err(AllowError::PortAlone(text.to_owned()));
        }
        if DnsName::new(text).is_err() || text.parse::<Ipv4Addr>().is_ok() {
            return Err(AllowError::Source(text.to_owned()));
        }
        let name = text.to_ascii_lowercase();
        Ok(match name.as_str() {
            "any" => Self::Any,
            "host" => Self::Host,
            _ => Self::Name(name),
        })
    }
}

impl FromStr for PortRange {
    type Err = AllowError;

    fn from_str(text: &str) -> Result<Self, AllowError> {
        let read = || {
            let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
            let first: Port = format!("{first}/{protocol}").parse().ok()?;
            let last = last.parse().ok().filter(|last| *last >= first.number)?;
            Some(Self { first, last })
        };
        read().ok_or_else(|| AllowError::Ports(text.to_owned()))
    }
}

impl fmt::Display for PolicySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Any => "any",
            Self::Host => "host",
            Self::Name(name) => name,
        })
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Port { protocol, number } = self.first;
        if self.last == number {
            return self.first.fmt(f);
        }
        write!(f, "{number}-{}/{protocol}", self.last)
    }
}

/// The shortest form, as a user would write it.
impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(ports) = self.ports else {
            return self.source.fmt(f);
        };
        let ports = ports.to_string();
        let default = format!("/{}", PortProtocol::Tcp);
        write!(f, "{}:{}", self.source, ports.trim_end_matches(&default))
    }
}

impl fmt::Display for AllowList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let items: Vec<String> = self.iter().map(Permission::to_string).collect();
        f.write_str(&items.join(", "))
    }
}

as_text!(PolicySource, PortRange);
strings! {
    PolicySource: "`any`, `host`, or a name or an alias of containers.", "^[A-Za-z0-9_.-]{1,253}$";
    PortRange: "A port or a range of ports, and the protocol.", "^[0-9]{1,5}(-[0-9]{1,5})?(/(tcp|udp))?$";
}
