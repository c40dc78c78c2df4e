//! Configuration of the daemon: merges file, environment and flags into one validated [`Config`].
//!
//! Precedence: flags, then environment, then file, then defaults. The command line reads flags and environment into one
//! [`Layer`], a TOML file into another.

mod api;
mod dns;
mod docker;
mod files;
mod member;
mod membership;
mod secret;
mod setting;
mod settings;
mod wireguard;

use std::{
    net::{Ipv6Addr, SocketAddr},
    num::NonZeroU16,
    path::{Path, PathBuf},
    time::Duration,
};

use ipnet::IpNet;
use serde::Deserialize;

pub use api::TlsApi;
pub use dns::{AllowedSenders, ContainerDns};
pub use docker::{DockerMode, DockerSockets};
#[doc(hidden)]
pub use docker::{docker_settings, is_docker_expected};
#[doc(hidden)]
pub use files::SYSTEM_FILE;
pub use membership::MembershipOverrides;
#[doc(hidden)]
pub use secret::SecretLayer;
pub use setting::{
    Advertise, AdvertiseSetting, AdvertisedName, CertificateLife, DataplaneMode, DnsListen, DnsTtl,
    HttpListen, KeepStaleFor, KeyRotation, Listen, LogFormat, Profile, Resolver, SecretSetting,
    Seed, SettingError, WireVersion,
};
#[doc(hidden)]
pub use settings::Settings;
pub use weft_lifecycle::read_text;
pub use wireguard::{RelayMode, WIREGUARD_PORT, WireguardMode};

use weft_core::{
    membership::{MembershipConfig, TunableError},
    model::{Label, LabelError, Labels, LimitError, Name},
    wire::versions::NEWEST,
};
use weft_lifecycle::FILE_MAX;

/// Default port of all protocols: "weft" on a phone keypad.
pub const PORT: u16 = weft_agent::address::PORT;

/// Error in the configuration. No change was made.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {path}: {source}")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The file exceeds the size limit.
    #[error("{0} is not a configuration file: it is longer than {FILE_MAX} bytes")]
    TooLong(PathBuf),
    /// The file has a syntax error, an unknown key or an invalid value.
    #[error("{path}:{line}: {what}")]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The line, counted from 1.
        line: usize,
        /// The cause.
        what: String,
    },
    /// The control API has a TCP address, but a file for TLS is not set.
    #[error("--api requires mutual TLS: set {0}")]
    ApiWithoutTls(&'static str),
    /// There are too many labels.
    #[error(transparent)]
    Labels(#[from] LabelError),
    /// A membership setting is invalid in combination with another one.
    #[error("membership: {0}")]
    Tunable(#[from] TunableError),
    /// The host name is not a valid node name.
    #[error("the host name {host:?} is not a valid node name ({source}): set one with --name")]
    HostName {
        /// The host name.
        host: String,
        /// The cause.
        source: LimitError,
    },
}

/// Settings from one source. `None` leaves a setting to the next source.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Layer {
    /// The node's name.
    #[serde(default, deserialize_with = "setting::one")]
    pub name: Option<Name>,
    /// Labels of the node.
    #[serde(default, deserialize_with = "setting::list")]
    pub label: Option<Vec<Label>>,
    /// Address to listen on, UDP and TCP.
    #[serde(default, deserialize_with = "setting::one")]
    pub listen: Option<Listen>,
    /// Address at which other nodes reach this node, if it differs from `listen`.
    #[serde(skip)]
    pub advertise: Option<Advertise>,
    /// The same setting, which may also be a name. `advertise` has priority.
    #[serde(default, rename = "advertise", deserialize_with = "setting::one")]
    pub advertise_setting: Option<AdvertiseSetting>,
    /// Data directory.
    #[serde(default)]
    pub data_dir: Option<PathBuf>,
    /// Socket of the control API.
    #[serde(default)]
    pub socket: Option<PathBuf>,
    /// Address at which Prometheus can scrape /metrics, without authentication.
    #[serde(default, deserialize_with = "setting::one")]
    pub metrics: Option<HttpListen>,
    /// Address of the control API on TCP, with mutual TLS.
    #[serde(default, deserialize_with = "setting::one")]
    pub api: Option<HttpListen>,
    /// PEM file with the server certificate of the control API.
    #[serde(default)]
    pub api_cert: Option<PathBuf>,
    /// PEM file with the private key of that certificate.
    #[serde(default)]
    pub api_key: Option<PathBuf>,
    /// PEM file with the CAs whose clients get full access to the control API.
    #[serde(default)]
    pub api_client_ca: Option<PathBuf>,
    /// Members to join through.
    #[serde(default, deserialize_with = "setting::list")]
    pub join: Option<Vec<Seed>>,
    /// Whether to replace the node with the same name, if it is down.
    #[serde(default)]
    pub replace: Option<bool>,
    /// The join token.
    #[serde(default)]
    pub token: Option<SecretSetting>,
    /// File with the join token.
    #[serde(default)]
    pub token_file: Option<PathBuf>,
    /// Log filter in the syntax of `tracing`.
    #[serde(default)]
    pub log: Option<String>,
    /// Log format.
    #[serde(default, deserialize_with = "setting::one")]
    pub log_format: Option<LogFormat>,
    /// Failure-detection preset.
    #[serde(default, deserialize_with = "setting::one")]
    pub profile: Option<Profile>,
    /// Settings of failure detection that replace those of the profile.
    #[serde(default)]
    pub membership: Option<MembershipOverrides>,
    /// Address of the DNS server, UDP and TCP.
    #[serde(default, deserialize_with = "setting::one")]
    pub dns: Option<DnsListen>,
    /// DNS servers for names outside the cluster.
    #[serde(default, deserialize_with = "setting::list")]
    pub dns_upstream: Option<Vec<Resolver>>,
    /// TTL of DNS answers.
    #[serde(default, deserialize_with = "setting::one")]
    pub dns_ttl: Option<DnsTtl>,
    /// Senders with public addresses that the DNS server answers.
    #[serde(default, deserialize_with = "setting::list")]
    pub dns_allow: Option<Vec<AllowedSenders>>,
    /// Whether to answer DNS queries inside containers.
    #[serde(default, deserialize_with = "setting::one")]
    pub container_dns: Option<ContainerDns>,
    /// How long routes and names are kept while a daemon is away.
    #[serde(default, deserialize_with = "setting::one")]
    pub keep_stale_for: Option<KeepStaleFor>,
    /// Whether to integrate with the Docker engine.
    #[serde(default, deserialize_with = "setting::one")]
    pub docker: Option<DockerMode>,
    /// Socket of the Docker plugin.
    #[serde(default)]
    pub docker_plugin: Option<PathBuf>,
    /// Socket of the Docker engine.
    #[serde(default)]
    pub docker_engine: Option<PathBuf>,
    /// Directory of driver plugins, instead of Docker's.
    #[serde(default)]
    pub plugin_dir: Option<PathBuf>,
    /// Data plane of overlay networks.
    #[serde(default, deserialize_with = "setting::one")]
    pub dataplane: Option<DataplaneMode>,
    /// Implementation of WireGuard.
    #[serde(default, deserialize_with = "setting::one")]
    pub wireguard: Option<WireguardMode>,
    /// UDP port of WireGuard.
    #[serde(default)]
    pub wireguard_port: Option<NonZeroU16>,
    /// Lifetime of certificates.
    #[serde(default, deserialize_with = "setting::one")]
    pub certificate_life: Option<CertificateLife>,
    /// Interval of the rotation of datagram keys.
    #[serde(default, deserialize_with = "setting::one")]
    pub key_rotation: Option<KeyRotation>,
    /// Newest wire protocol version to use.
    #[serde(default, deserialize_with = "setting::one")]
    pub wire_version: Option<WireVersion>,
}

impl Layer {
    /// Reads a TOML file.
    pub fn from_file(path: &Path) -> Result<Self, ConfigError> {
        Ok(Settings::from_file(path)?.layer)
    }

    /// Moves an address from `advertise_setting` to `advertise`.
    pub(crate) fn with_advertised_address(mut self) -> Self {
        if let Some(AdvertiseSetting::Address(address)) = self.advertise_setting {
            self.advertise.get_or_insert(address);
            self.advertise_setting = None;
        }
        self
    }

    /// Merges two layers. Settings of `self` override those of `lower`.
    pub fn over(self, lower: Self) -> Self {
        // `token` and `token_file` are one setting: either of them overrides both of the lower layer.
        let (token, token_file) = match (self.token, self.token_file) {
            (None, None) => (lower.token, lower.token_file),
            ours => ours,
        };
        let (advertise, advertise_setting) = match (self.advertise, self.advertise_setting) {
            (None, None) => (lower.advertise, lower.advertise_setting),
            ours => ours,
        };
        Self {
            name: self.name.or(lower.name),
            label: self.label.or(lower.label),
            listen: self.listen.or(lower.listen),
            advertise,
            advertise_setting,
            data_dir: self.data_dir.or(lower.data_dir),
            socket: self.socket.or(lower.socket),
            metrics: self.metrics.or(lower.metrics),
            api: self.api.or(lower.api),
            api_cert: self.api_cert.or(lower.api_cert),
            api_key: self.api_key.or(lower.api_key),
            api_client_ca: self.api_client_ca.or(lower.api_client_ca),
            join: self.join.or(lower.join),
            replace: self.replace.or(lower.replace),
            token,
            token_file,
            log: self.log.or(lower.log),
            log_format: self.log_format.or(lower.log_format),
            profile: self.profile.or(lower.profile),
            membership: match (self.membership, lower.membership) {
                (Some(ours), Some(lower)) => Some(ours.over(lower)),
                (ours, lower) => ours.or(lower),
            },
            dns: self.dns.or(lower.dns),
            dns_upstream: self.dns_upstream.or(lower.dns_upstream),
            dns_ttl: self.dns_ttl.or(lower.dns_ttl),
            dns_allow: self.dns_allow.or(lower.dns_allow),
            container_dns: self.container_dns.or(lower.container_dns),
            keep_stale_for: self.keep_stale_for.or(lower.keep_stale_for),
            docker: self.docker.or(lower.docker),
            docker_plugin: self.docker_plugin.or(lower.docker_plugin),
            docker_engine: self.docker_engine.or(lower.docker_engine),
            plugin_dir: self.plugin_dir.or(lower.plugin_dir),
            dataplane: self.dataplane.or(lower.dataplane),
            wireguard: self.wireguard.or(lower.wireguard),
            wireguard_port: self.wireguard_port.or(lower.wireguard_port),
            certificate_life: self.certificate_life.or(lower.certificate_life),
            key_rotation: self.key_rotation.or(lower.key_rotation),
            wire_version: self.wire_version.or(lower.wire_version),
        }
    }
}

/// The complete configuration of a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The node's name.
    pub name: Name,
    /// Whether the user set the name; otherwise it is the host name.
    pub is_name_chosen: bool,
    /// Labels of the node.
    pub labels: Labels,
    /// Address to listen on, UDP and TCP. `::` includes IPv4.
    pub listen: SocketAddr,
    /// Address at which other nodes reach this node, if it differs from `listen`.
    pub advertise: Option<Advertise>,
    /// A name of that address, which the node follows.
    pub advertise_name: Option<AdvertisedName>,
    /// Data directory.
    pub data_dir: PathBuf,
    /// Socket of the control API.
    pub socket: PathBuf,
    /// Address of the metrics server; `None` disables it.
    pub metrics: Option<SocketAddr>,
    /// The control API on TCP; `None` disables it.
    pub api: Option<TlsApi>,
    /// Members to join through.
    pub join: Vec<Seed>,
    /// Whether this node replaces the node with the same name, if that is down.
    pub replace: bool,
    /// The join token.
    pub token: Option<SecretSetting>,
    /// File with the join token. The first node of a cluster writes it.
    pub token_file: Option<PathBuf>,
    /// Log filter.
    pub log: String,
    /// Log format.
    pub log_format: LogFormat,
    /// Failure-detection preset.
    pub profile: Profile,
    /// Settings of failure detection: those of the profile, with explicit values applied.
    pub membership: MembershipConfig,
    /// Address of the DNS server; `None` disables it.
    pub dns: Option<SocketAddr>,
    /// DNS servers for names outside the cluster; `None` uses those of the host.
    pub dns_upstream: Option<Vec<SocketAddr>>,
    /// TTL of DNS answers; `None` uses the default.
    pub dns_ttl: Option<DnsTtl>,
    /// Senders with public addresses that the DNS server answers.
    pub dns_allow: Vec<IpNet>,
    /// Whether to answer DNS queries inside containers.
    pub container_dns: ContainerDns,
    /// How long routes and names are kept while a daemon is away.
    pub keep_stale_for: Duration,
    /// Sockets of the Docker integration; `None` disables it.
    pub docker: Option<DockerSockets>,
    /// Directory of driver plugins, instead of Docker's.
    pub plugin_dir: Option<PathBuf>,
    /// Data plane of overlay networks; `None` uses the kernel if possible.
    pub dataplane: Option<DataplaneMode>,
    /// Implementation of WireGuard.
    pub wireguard: WireguardMode,
    /// UDP port of WireGuard.
    pub wireguard_port: u16,
    /// Lifetime of certificates that this node issues; `None` uses the default.
    pub certificate_life: Option<CertificateLife>,
    /// Interval at which this node rotates the datagram keys while it is leader; `None` uses the default.
    pub key_rotation: Option<KeyRotation>,
    /// Newest wire protocol version that this node uses.
    pub wire_version: u8,
}

impl Config {
    /// Adds the defaults and validates the combination.
    pub fn resolve(layer: Layer, host: &HostDefaults) -> Result<Self, ConfigError> {
        let layer = layer.with_advertised_address();
        let docker = DockerSockets::resolve(&layer, host);
        let api = TlsApi::resolve(&layer)?;
        let upstream = layer.dns_upstream;
        let profile = layer.profile.unwrap_or_default();
        let is_name_chosen = layer.name.is_some();
        let name = match layer.name {
            Some(name) => name,
            None => host.node_name()?,
        };
        Ok(Self {
            name,
            is_name_chosen,
            labels: Labels::new(layer.label.unwrap_or_default())?,
            listen: match layer.listen {
                Some(Listen(address)) => address,
                None => (Ipv6Addr::UNSPECIFIED, PORT).into(),
            },
            advertise: layer.advertise,
            advertise_name: match layer.advertise_setting {
                Some(AdvertiseSetting::Name(name)) if layer.advertise.is_none() => Some(name),
                Some(_) | None => None,
            },
            data_dir: layer.data_dir.unwrap_or_else(|| host.data_dir()),
            socket: layer.socket.unwrap_or_else(|| host.socket()),
            metrics: layer.metrics.map(|listen| listen.0),
            api,
            join: layer.join.unwrap_or_default(),
            replace: layer.replace.unwrap_or_default(),
            token: layer.token,
            token_file: layer.token_file,
            log: layer.log.unwrap_or_else(|| "info".to_owned()),
            log_format: layer.log_format.unwrap_or_default(),
            profile,
            membership: layer.membership.unwrap_or_default().of(profile)?,
            dns: layer.dns.map(|dns| dns.0),
            dns_upstream: upstream.map(|all| all.into_iter().map(|one| one.0).collect()),
            dns_ttl: layer.dns_ttl,
            dns_allow: layer
                .dns_allow
                .iter()
                .flatten()
                .map(|allowed| allowed.0)
                .collect(),
            container_dns: layer.container_dns.unwrap_or_default(),
            keep_stale_for: layer.keep_stale_for.unwrap_or_default().0,
            docker,
            plugin_dir: layer.plugin_dir,
            dataplane: layer.dataplane,
            wireguard: layer.wireguard.unwrap_or_default(),
            wireguard_port: layer.wireguard_port.map_or(WIREGUARD_PORT, NonZeroU16::get),
            certificate_life: layer.certificate_life,
            key_rotation: layer.key_rotation,
            wire_version: layer.wire_version.map_or(NEWEST, |version| version.0),
        })
    }
}

/// Properties of the host that determine defaults.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostDefaults {
    /// The host name.
    pub name: String,
    /// Whether the process runs as root.
    pub is_root: bool,
    /// Whether a Docker engine is installed.
    pub has_docker: bool,
    /// `$XDG_RUNTIME_DIR`.
    pub runtime_dir: Option<PathBuf>,
    /// `$XDG_STATE_HOME`, or `~/.local/state`.
    pub state_dir: Option<PathBuf>,
}

impl HostDefaults {
    /// Reads the properties of this host.
    pub fn here() -> Self {
        let directory = |name| {
            std::env::var_os(name)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        let in_home = || directory("HOME").map(|home| home.join(".local/state"));
        Self {
            name: nix::sys::utsname::uname()
                .map(|uname| uname.nodename().to_string_lossy().into_owned())
                .unwrap_or_default(),
            is_root: nix::unistd::geteuid().is_root(),
            has_docker: docker::is_installed(),
            runtime_dir: directory("XDG_RUNTIME_DIR"),
            state_dir: directory("XDG_STATE_HOME").or_else(in_home),
        }
    }

    /// Returns the default socket of the control API.
    pub fn socket(&self) -> PathBuf {
        match &self.runtime_dir {
            Some(directory) if !self.is_root => directory.join("weft/weft.sock"),
            Some(_) | None => "/run/weft/weft.sock".into(),
        }
    }

    /// Returns the default data directory.
    pub fn data_dir(&self) -> PathBuf {
        match &self.state_dir {
            Some(directory) if !self.is_root => directory.join("weft"),
            Some(_) | None => "/var/lib/weft".into(),
        }
    }

    /// Returns the host name without its domain.
    fn node_name(&self) -> Result<Name, ConfigError> {
        let label = self.name.split('.').next().unwrap_or_default();
        Name::new(label).map_err(|source| ConfigError::HostName {
            host: self.name.clone(),
            source,
        })
    }
}

#[cfg(test)]
mod tests;
