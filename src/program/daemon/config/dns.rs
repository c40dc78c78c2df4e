//! Settings of DNS that are not addresses of servers.

use std::{net::IpAddr, str::FromStr};

use ipnet::{AddrParseError, IpNet};

use super::SettingError;

/// Whether to answer DNS queries inside the network namespaces of containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ContainerDns {
    /// In each container that the daemon can enter.
    #[default]
    Auto,
    /// Never. Containers need the DNS server on the host's address.
    Off,
}

impl FromStr for ContainerDns {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        match text.to_ascii_lowercase().as_str() {
            "auto" => Ok(Self::Auto),
            "off" => Ok(Self::Off),
            _ => Err(SettingError::Word {
                given: text.to_owned(),
                words: "auto, off",
            }),
        }
    }
}

/// A prefix, or one address, that may use the DNS server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AllowedSenders(pub IpNet);

impl FromStr for AllowedSenders {
    type Err = AddrParseError;

    fn from_str(text: &str) -> Result<Self, AddrParseError> {
        let single = text.parse::<IpAddr>().map(IpNet::from);
        single.or_else(|_no_address| text.parse()).map(Self)
    }
}
