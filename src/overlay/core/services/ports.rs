//! Ranges of ports, and which ports a node may publish: those that its setting allows, except Weft's own.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    str::FromStr,
};

use super::labels::list;
use crate::{
    model::{NetworkRecord, PORTS_MAX, Port, PortError, PortMapping, PortProtocol},
    overlay::TunnelSettings,
};

/// Ports and ranges of ports, separated by commas: `80,443,8000-8999/tcp`. Without a protocol, both are meant. Also `all` and `none`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PortRanges(Vec<(Option<PortProtocol>, RangeInclusive<u16>)>);

/// The text is not a port or a range of ports.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "invalid ports {0:?}: expected all, none, or numbers from 1 to 65535 as in 80,8000-8999,53/udp"
)]
pub struct PortRangesError(String);

/// Consecutive ports with consecutive targets. Written as a [`PortMapping`], or as `8000-8009` or `8000-8009:9000-9009/udp`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MappingRange {
    first: PortMapping,
    /// The number of further ports.
    more: u16,
}

/// The rules of one node for published ports.
#[derive(Clone, Debug, Default)]
pub struct PortPolicy {
    allowed: PortRanges,
    /// The sockets of the node, each with the name of its setting.
    sockets: Vec<(PortProtocol, SocketAddr, &'static str)>,
}

impl PortPolicy {
    /// Creates the rules of a node without sockets.
    pub fn new(allowed: PortRanges) -> Self {
        let sockets = Vec::new();
        Self { allowed, sockets }
    }

    /// Reserves the address that a setting of the node names.
    pub fn reserve(&mut self, protocol: PortProtocol, address: SocketAddr, setting: &'static str) {
        self.sockets.push((protocol, address, setting));
    }

    /// Returns whether the setting of the node allows a port.
    pub fn allows(&self, port: Port) -> bool {
        self.allowed.0.iter().any(|(protocol, numbers)| {
            protocol.is_none_or(|protocol| protocol == port.protocol)
                && numbers.contains(&port.number)
        })
    }

    /// Returns the setting or option through which Weft itself uses a port at one of these addresses; at any if `on` is empty.
    pub fn own_use(
        &self,
        port: Port,
        on: &BTreeSet<IpAddr>,
        networks: &[NetworkRecord],
    ) -> Option<&'static str> {
        let tunnels = networks.iter().map(TunnelSettings::port_of);
        let mut tunnels = tunnels.chain([TunnelSettings::PORT]);
        if port.protocol == PortProtocol::Udp && tunnels.any(|tunnel| tunnel == port.number) {
            return Some(TunnelSettings::PORT_OPTION);
        }
        let overlaps = |own: IpAddr| {
            let mut wanted = on.iter().map(IpAddr::to_canonical);
            own.is_unspecified() || on.is_empty() || wanted.any(|wanted| wanted == own)
        };
        let found = self.sockets.iter().find(|(protocol, address, _)| {
            (*protocol, address.port()) == (port.protocol, port.number) && overlaps(address.ip())
        });
        found.map(|(_, _, setting)| *setting)
    }
}

impl Default for PortRanges {
    /// All ports.
    fn default() -> Self {
        Self(vec![(None, 1..=u16::MAX)])
    }
}

impl FromStr for PortRanges {
    type Err = PortRangesError;

    fn from_str(text: &str) -> Result<Self, PortRangesError> {
        let read = |item: &str| {
            let (numbers, protocol) = match item.split_once('/') {
                Some((numbers, "tcp")) => (numbers, Some(PortProtocol::Tcp)),
                Some((numbers, "udp")) => (numbers, Some(PortProtocol::Udp)),
                Some(_) => return None,
                None => (item, None),
            };
            Some((protocol, read_range(numbers)?))
        };
        let text = text.to_ascii_lowercase();
        match list(&text).collect::<Vec<_>>()[..] {
            ["all"] => Ok(Self::default()),
            ["none"] => Ok(Self(Vec::new())),
            ref items => {
                let ranges = items.iter().map(|item| {
                    let invalid = || PortRangesError((*item).to_owned());
                    read(item).ok_or_else(invalid)
                });
                ranges.collect::<Result<_, _>>().map(Self)
            }
        }
    }
}

impl MappingRange {
    /// Joins sorted mappings to as few ranges as possible.
    pub fn join(mappings: impl IntoIterator<Item = PortMapping>) -> Vec<Self> {
        let mut ranges: Vec<Self> = Vec::new();
        for mapping in mappings {
            match ranges.last_mut() {
                Some(last) if last.nth(last.more + 1) == Some(mapping) => last.more += 1,
                Some(_) | None => ranges.push(Self {
                    first: mapping,
                    more: 0,
                }),
            }
        }
        ranges
    }

    fn nth(self, offset: u16) -> Option<PortMapping> {
        let mut mapping = self.first;
        mapping.port.number = mapping.port.number.checked_add(offset)?;
        mapping.target = mapping.target.checked_add(offset)?;
        Some(mapping)
    }
}

impl IntoIterator for MappingRange {
    type Item = PortMapping;
    type IntoIter = std::vec::IntoIter<PortMapping>;

    fn into_iter(self) -> Self::IntoIter {
        let all = (0..=self.more).filter_map(|offset| self.nth(offset));
        all.collect::<Vec<_>>().into_iter()
    }
}

impl FromStr for MappingRange {
    type Err = PortError;

    fn from_str(text: &str) -> Result<Self, PortError> {
        let read = || {
            let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            let (ports, targets) = numbers.split_once(':').unwrap_or((numbers, numbers));
            let ports = read_range(ports)?;
            let targets = read_range(targets).filter(|targets| targets.len() == ports.len())?;
            let first = format!("{}:{}/{protocol}", ports.start(), targets.start());
            Some(Self {
                first: first.parse().ok()?,
                more: ports.end() - ports.start(),
            })
        };
        let range = read().ok_or_else(|| PortError::Mapping(text.to_owned()))?;
        if usize::from(range.more) >= PORTS_MAX {
            return Err(PortError::TooMany);
        }
        Ok(range)
    }
}

impl fmt::Display for MappingRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(last) = self.nth(self.more).filter(|_| self.more > 0) else {
            return self.first.fmt(f);
        };
        let PortMapping { port, target } = self.first;
        let ports = format!("{}-{}", port.number, last.port.number);
        write!(f, "{ports}:{target}-{}/{}", last.target, port.protocol)
    }
}

fn read_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok()?..=last.parse().ok()?;
    (*range.start() > 0 && !range.is_empty()).then_some(range)
}
