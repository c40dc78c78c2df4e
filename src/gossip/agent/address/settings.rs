//! The settings that name addresses, with their parsers.

use std::{
    fmt,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    str::FromStr,
};

/// Default port of all protocols: "weft" on a phone keypad.
pub const PORT: u16 = 9338;

/// A text that is no address of the expected kind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAddress {
    #[error("invalid address {0:?}: expected IP:PORT, IP or :PORT")]
    Listen(String),
    #[error("invalid address {0:?}: expected HOST or HOST:PORT")]
    Seed(String),
    #[error(
        "{0:?} cannot be reached by other nodes: expected an address or a host name, with or without :PORT, not unspecified or multicast"
    )]
    Advertise(String),
}

/// Parses `IP:PORT`, `IP`, `:PORT` or `*:PORT`.
pub fn parse_listen(text: &str, default: SocketAddr) -> Result<SocketAddr, InvalidAddress> {
    let port = || {
        let port = text.strip_prefix('*').unwrap_or(text).strip_prefix(':')?;
        Some(SocketAddr::new(default.ip(), port.parse().ok()?))
    };
    let with_port = text.parse().ok();
    with_port
        .or_else(|| Some(SocketAddr::new(text.parse().ok()?, default.port())))
        .or_else(port)
        .ok_or_else(|| InvalidAddress::Listen(text.to_owned()))
}

/// A host name or an IP address, with a port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    pub host: String,
    pub port: u16,
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self {
            host: address.ip().to_string(),
            port: address.port(),
        }
    }
}

impl FromStr for HostPort {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let invalid = || InvalidAddress::Seed(text.to_owned());
        let in_brackets = text
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        let text = in_brackets
            .filter(|inner| inner.parse::<Ipv6Addr>().is_ok())
            .unwrap_or(text);
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Ok(address.into());
        }
        let (host, port) = match text.rsplit_once(':') {
            Some(_) if text.parse::<IpAddr>().is_ok() => (text, PORT),
            Some((host, port)) => (host, port.parse().map_err(|_no_port| invalid())?),
            None => (text, PORT),
        };
        let is_ip = host.parse::<IpAddr>().is_ok();
        let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        if host.is_empty() || port == 0 || !(is_ip || host.chars().all(fits)) {
            return Err(invalid());
        }
        Ok(Self {
            host: host.to_owned(),
            port,
        })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// A DNS name of the advertised address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdvertisedName {
    /// The name.
    pub host: String,
    /// The port; `None` for the one that the node listens on.
    pub port: Option<u16>,
}

/// The address at which other nodes reach this one, if a setting names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnAddress {
    /// Without a port, it has the one that the node listens on.
    Fixed { ip: IpAddr, port: Option<u16> },
    /// The node follows the name.
    Name(AdvertisedName),
}

impl FromStr for OwnAddress {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Self, InvalidAddress> {
        let invalid = || InvalidAddress::Advertise(text.to_owned());
        let with_port = text.parse::<SocketAddr>().ok();
        if let Some(ip) = text.parse().ok().or(with_port.map(|address| address.ip())) {
            if ip.is_unspecified() || ip.is_multicast() {
                return Err(invalid());
            }
            let port = with_port.map(|address| address.port());
            return Ok(Self::Fixed { ip, port });
        }
        let HostPort { host, port } = text.parse().map_err(|_no_host| invalid())?;
        // The last label of a name is not a number. So a mistyped address stays an error.
        let last = host
            .trim_end_matches('.')
            .rsplit('.')
            .next()
            .unwrap_or_default();
        if host.contains(':') || last.chars().all(|c| c.is_ascii_digit()) {
            return Err(invalid());
        }
        let port = text.contains(':').then_some(port);
        Ok(Self::Name(AdvertisedName { host, port }))
    }
}
