//! Which ports a node may publish: those that its setting allows, except Weft's own.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    str::FromStr,
};

use super::labels::list;
use crate::{
    model::{NetworkRecord, Port, PortProtocol},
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
            let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
            let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
            (0 < first && first <= last).then_some((protocol, first..=last))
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
