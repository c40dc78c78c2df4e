//! Types of single settings, with their parsers.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    str::FromStr,
    time::Duration,
};

use serde::{Deserialize, Deserializer, de};
pub use weft_agent::address::AdvertisedName;
use weft_agent::address::{HostPort, InvalidAddress, OwnAddress, parse_listen};
use weft_core::{
    model::parse_duration,
    wire::versions::{NEWEST, OLDEST},
};

use super::{DockerMode, PORT};

pub use weft_core::membership::Profile;

/// The port of DNS.
const DNS_PORT: u16 = 53;

/// A secret. Its `Debug` output hides the value.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct SecretSetting(pub String);

impl fmt::Debug for SecretSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// Log format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// Readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Data plane of overlay networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataplaneMode {
    /// The kernel. If it lacks a feature, the node does not start.
    Kernel,
    /// None. All other functions are available.
    None,
}

/// Error in the value of a setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// Not one of the accepted words.
    #[error("invalid value {given:?}: expected one of {words}")]
    Word {
        /// The value.
        given: String,
        /// The accepted words.
        words: &'static str,
    },
    /// Not an address to listen on.
    #[error("{}", InvalidAddress::Listen(.0.clone()))]
    Listen(String),
    /// Not an address with a port.
    #[error("invalid address {0:?}: expected IP:PORT or :PORT")]
    HttpListen(String),
    /// Not a host with an optional port.
    #[error("{}", InvalidAddress::Seed(.0.clone()))]
    Seed(String),
    /// Not the address of a DNS server.
    #[error("invalid DNS server {0:?}: expected IP or IP:PORT")]
    Resolver(String),
    /// Not a duration within the limits.
    #[error(
        "invalid time {given:?}: expected a whole number with s, m, h or d, from {least} to {most}"
    )]
    Time {
        /// The value.
        given: String,
        /// The minimum.
        least: &'static str,
        /// The maximum.
        most: &'static str,
    },
    /// Not a supported version of the wire protocol.
    #[error("unsupported wire protocol version {0:?}: expected {OLDEST} to {NEWEST}")]
    WireVersion(String),
    /// Not an address that other nodes can reach.
    #[error("{}", InvalidAddress::Advertise(.0.clone()))]
    Advertise(String),
}

impl FromStr for LogFormat {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        match text.to_ascii_lowercase().as_str() {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err(SettingError::Word {
                given: text.to_owned(),
                words: "text, json",
            }),
        }
    }
}

impl FromStr for DockerMode {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        match text.to_ascii_lowercase().as_str() {
            "auto" => Ok(Self::Auto),
            "on" => Ok(Self::On),
            "off" => Ok(Self::Off),
            _ => Err(SettingError::Word {
                given: text.to_owned(),
                words: "auto, on, off",
            }),
        }
    }
}

impl FromStr for DataplaneMode {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        match text.to_ascii_lowercase().as_str() {
            "kernel" => Ok(Self::Kernel),
            "none" => Ok(Self::None),
            _ => Err(SettingError::Word {
                given: text.to_owned(),
                words: "kernel, none",
            }),
        }
    }
}

/// Address to listen on for other nodes. Without an address: all of the host; without a port: [`PORT`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listen(pub SocketAddr);

impl FromStr for Listen {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        listen(text, (Ipv6Addr::UNSPECIFIED, PORT).into()).map(Self)
    }
}

fn listen(text: &str, default: SocketAddr) -> Result<SocketAddr, SettingError> {
    parse_listen(text, default).map_err(|_invalid| SettingError::Listen(text.to_owned()))
}

/// Address of the DNS server. Without an address: all IPv4 addresses of the host; without a port: 53.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DnsListen(pub SocketAddr);

impl FromStr for DnsListen {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        listen(text, (Ipv4Addr::UNSPECIFIED, DNS_PORT).into()).map(Self)
    }
}

/// Address of an HTTP server. Without an address: all of the host. There is no default port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpListen(pub SocketAddr);

impl FromStr for HttpListen {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        match listen(text, (Ipv6Addr::UNSPECIFIED, 0).into()) {
            Ok(address) if text.parse::<IpAddr>().is_err() => Ok(Self(address)),
            Ok(_) | Err(_) => Err(SettingError::HttpListen(text.to_owned())),
        }
    }
}

/// Address to advertise. Without a port, the listening port applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advertise {
    /// The address.
    pub ip: IpAddr,
    /// The port.
    pub port: Option<u16>,
}

impl Advertise {
    /// Returns the complete address. `listening` is the actual port, also if port 0 was configured.
    pub fn with_port(self, listening: u16) -> SocketAddr {
        SocketAddr::new(self.ip, self.port.unwrap_or(listening))
    }
}

impl FromStr for Advertise {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        match text.parse()? {
            AdvertiseSetting::Address(address) => Ok(address),
            AdvertiseSetting::Name(_) => Err(SettingError::Advertise(text.to_owned())),
        }
    }
}

/// The value of the setting `advertise`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdvertiseSetting {
    /// A fixed address.
    Address(Advertise),
    /// A name that the node follows.
    Name(AdvertisedName),
}

#[doc(hidden)]
impl From<OwnAddress> for AdvertiseSetting {
    fn from(own: OwnAddress) -> Self {
        match own {
            OwnAddress::Fixed { ip, port } => Self::Address(Advertise { ip, port }),
            OwnAddress::Name(name) => Self::Name(name),
        }
    }
}

impl FromStr for AdvertiseSetting {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let own = text.parse::<OwnAddress>();
        own.map(Self::from)
            .map_err(|_invalid| SettingError::Advertise(text.to_owned()))
    }
}

/// Lifetime of certificates that this node issues as leader: 5 s to 3650 d.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateLife(pub Duration);

/// Newest wire protocol version to use, limited to those that this program supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WireVersion(pub u8);

impl FromStr for WireVersion {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let version = text.parse().ok();
        version
            .filter(|version| (OLDEST..=NEWEST).contains(version))
            .map(Self)
            .ok_or_else(|| SettingError::WireVersion(text.to_owned()))
    }
}

/// Interval at which this node rotates the datagram keys while it is leader: 5 s to 365 d.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyRotation(pub Duration);

/// TTL of DNS answers: 0 s to 1 h.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DnsTtl(pub Duration);

/// How long routes and names are kept while a daemon is away: 0 s to 365 d.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeepStaleFor(pub Duration);

impl Default for KeepStaleFor {
    fn default() -> Self {
        Self(Duration::from_secs(3600))
    }
}

const LIFETIME_MIN: (&str, u64) = ("5s", 5);
const DNS_TTL_MIN: (&str, u64) = ("0s", 0);
const DNS_TTL_MAX: (&str, u64) = ("1h", 3600);
const CERTIFICATE_LIFE_MAX: (&str, u64) = ("3650d", 3650 * DAY);
const KEY_ROTATION_MAX: (&str, u64) = ("365d", 365 * DAY);
const KEEP_STALE_MIN: (&str, u64) = ("0s", 0);
const KEEP_STALE_MAX: (&str, u64) = ("365d", 365 * DAY);
const DAY: u64 = 24 * 3600;

impl FromStr for CertificateLife {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        time(text, LIFETIME_MIN, CERTIFICATE_LIFE_MAX).map(Self)
    }
}

impl FromStr for KeyRotation {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        time(text, LIFETIME_MIN, KEY_ROTATION_MAX).map(Self)
    }
}

impl FromStr for DnsTtl {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        time(text, DNS_TTL_MIN, DNS_TTL_MAX).map(Self)
    }
}

impl FromStr for KeepStaleFor {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        time(text, KEEP_STALE_MIN, KEEP_STALE_MAX).map(Self)
    }
}

fn time(
    text: &str,
    (least, shortest): (&'static str, u64),
    (most, longest): (&'static str, u64),
) -> Result<Duration, SettingError> {
    let whole = parse_duration(text).filter(|time| time.subsec_nanos() == 0);
    let seconds = whole.map(|time| time.as_secs());
    match seconds.filter(|seconds| (shortest..=longest).contains(seconds)) {
        Some(seconds) => Ok(Duration::from_secs(seconds)),
        None => Err(SettingError::Time {
            given: text.to_owned(),
            least,
            most,
        }),
    }
}

/// Address of a DNS server. The default port is 53.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resolver(pub SocketAddr);

impl FromStr for Resolver {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let with_port = || text.parse().ok();
        let bare = |ip| SocketAddr::new(ip, DNS_PORT);
        let parsed = text.parse().ok().map(bare).or_else(with_port);
        parsed
            .map(Self)
            .ok_or_else(|| SettingError::Resolver(text.to_owned()))
    }
}

/// Address of a member to join through.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seed {
    /// Host name or IP address.
    pub host: String,
    /// The port.
    pub port: u16,
}

impl Seed {
    /// Returns the address, if the host is given by its address.
    pub fn address(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.host.parse().ok()?, self.port))
    }

    #[doc(hidden)]
    pub fn of(HostPort { host, port }: HostPort) -> Self {
        Self { host, port }
    }

    #[doc(hidden)]
    pub fn host_port(&self) -> HostPort {
        HostPort {
            host: self.host.clone(),
            port: self.port,
        }
    }

    /// Resolves the host name. This call blocks.
    pub fn resolve(&self) -> std::io::Result<Vec<SocketAddr>> {
        weft_lookup::lookup_blocking(&self.host, self.port)
    }
}

impl FromStr for Seed {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let address = text
            .parse()
            .map_err(|_invalid| SettingError::Seed(text.to_owned()))?;
        Ok(Self::of(address))
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.host_port().fmt(f)
    }
}

/// A value in the configuration file. Some need no quotation marks.
#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "expected a string, a whole number, true or false"
)]
pub(super) enum RawSetting {
    Switch(bool),
    Count(u64),
    Text(String),
}

impl RawSetting {
    pub(super) fn text(self) -> String {
        match self {
            Self::Switch(on) => if on { "on" } else { "off" }.to_owned(),
            Self::Count(count) => count.to_string(),
            Self::Text(text) => text,
        }
    }
}

/// Reads a setting in the same format as on the command line.
pub(super) fn one<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err: fmt::Display>,
{
    let text = RawSetting::deserialize(deserializer)?.text();
    text.trim().parse().map(Some).map_err(de::Error::custom)
}

/// Reads a list, or a text with commas as on the command line.
pub(super) fn list<'de, D, T>(deserializer: D) -> Result<Option<Vec<T>>, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err: fmt::Display>,
{
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of strings")]
    enum Listed {
        Text(String),
        Items(Vec<String>),
    }
    let items = match Listed::deserialize(deserializer)? {
        Listed::Text(text) => text.split(',').map(str::to_owned).collect(),
        Listed::Items(items) => items,
    };
    let parsed = items.iter().map(|item| item.trim().parse());
    parsed
        .collect::<Result<_, _>>()
        .map(Some)
        .map_err(de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unspecified_and_multicast_addresses_are_not_advertised() {
        for text in ["0.0.0.0", "[::]:1", "239.0.0.1", "node1", ""] {
            assert!(text.parse::<Advertise>().is_err(), "{text}");
        }
        let advertise: Advertise = "192.0.2.1".parse().unwrap();
        assert_eq!(advertise.with_port(7).to_string(), "192.0.2.1:7");
    }

    #[test]
    fn durations_have_a_unit_and_limits() {
        for (text, seconds) in [("5s", 5), ("90m", 5400), ("12h", 43_200), ("90d", 90 * DAY)] {
            let expected = Ok(CertificateLife(Duration::from_secs(seconds)));
            assert_eq!(text.parse(), expected, "{text}");
        }
        for text in [
            "",
            "s",
            "4s",
            "90",
            "3651d",
            "1w",
            "-1d",
            "99999999999999999999d",
            "9é",
        ] {
            assert!(text.parse::<CertificateLife>().is_err(), "{text}");
        }
        assert!("366d".parse::<KeyRotation>().is_err());
        for (text, seconds) in [("0s", 0), ("60m", 3600)] {
            assert_eq!(text.parse(), Ok(DnsTtl(Duration::from_secs(seconds))));
        }
        let refused = "2h".parse::<DnsTtl>().unwrap_err().to_string();
        assert!(refused.contains("from 0s to 1h"), "{refused}");
    }

    #[test]
    fn listen_address_may_lack_the_address_or_the_port() {
        for (text, expected) in [
            (":1", "[::]:1"),
            ("*:1", "[::]:1"),
            ("10.0.0.1", "10.0.0.1:9338"),
            ("::1", "[::1]:9338"),
            ("0.0.0.0:0", "0.0.0.0:0"),
        ] {
            let Listen(address) = text.parse().unwrap();
            assert_eq!(address.to_string(), expected);
        }
        for text in ["", ":", "9338", "n1:9338", ":99999", "10.0.0.1:"] {
            assert!(text.parse::<Listen>().is_err(), "{text}");
        }
        let dns = |text: &str| text.parse::<DnsListen>().map(|dns| dns.0.to_string());
        assert_eq!(dns("10.0.0.1").as_deref(), Ok("10.0.0.1:53"));
        assert_eq!(dns(":53").as_deref(), Ok("0.0.0.0:53"));
    }

    #[test]
    fn http_address_needs_a_port() {
        assert_eq!(":1".parse(), Ok(HttpListen("[::]:1".parse().unwrap())));
        for text in ["", "10.0.0.1", "::1", "9339", "http://10.0.0.1:1"] {
            assert!(text.parse::<HttpListen>().is_err(), "{text}");
        }
    }

    #[test]
    fn seed_has_an_optional_port() {
        for (text, expected) in [
            ("node1", "node1:9338"),
            ("node1:1", "node1:1"),
            ("10.0.0.1", "10.0.0.1:9338"),
            ("::1", "[::1]:9338"),
            ("[::1]:5", "[::1]:5"),
            ("[::1]", "[::1]:9338"),
        ] {
            let seed: Seed = text.parse().unwrap();
            assert_eq!(seed.to_string(), expected);
        }
        for text in ["", ":1", "a:", "a:0", "a:99999", "a b", "http://a:1"] {
            assert!(text.parse::<Seed>().is_err(), "{text}");
        }
    }
}
