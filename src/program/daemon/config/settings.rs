//! All settings of one source. [`Layer`] is public and can be built by a literal, so settings since release 0.4.0 are beside it.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use serde::{
    Deserialize,
    de::{self, IgnoredAny},
};
use toml::de::{DeTable, Deserializer};
use weft_core::{
    model::Name,
    netdb::{GossipSetting, GossipSettings},
    services::ports::PortRanges,
};

use super::{
    ConfigError, Layer, RelayMode, SecretLayer, SecretSetting,
    files::expand_home,
    read_text,
    setting::{self, RawSetting},
};

/// The keys of [`NewerSettings`] in a file.
const NEWER_KEYS: [&str; 7] = [
    "publish-ports",
    "gossip",
    "relay",
    "secret",
    "secret-file",
    "cluster",
    "ephemeral",
];

/// Settings from one source. `None` leaves a setting to the next source.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct Settings {
    pub layer: Layer,
    /// The only ports that the node publishes.
    pub publish_ports: Option<PortRanges>,
    /// Settings of the gossip of entries that replace those of the profile.
    pub gossip: GossipSettings,
    /// Whether the node relays.
    pub relay: Option<RelayMode>,
    pub secret: SecretLayer,
}

/// The part of a file that is not in a [`Layer`].
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct NewerSettings {
    #[serde(default, deserialize_with = "port_ranges")]
    publish_ports: Option<PortRanges>,
    #[serde(default, deserialize_with = "gossip_settings")]
    gossip: GossipSettings,
    #[serde(default, deserialize_with = "relay_mode")]
    relay: Option<RelayMode>,
    #[serde(default, deserialize_with = "secrets")]
    secret: Option<SecretSetting>,
    secret_file: Option<PathBuf>,
    #[serde(default, deserialize_with = "setting::one")]
    cluster: Option<Name>,
    ephemeral: Option<bool>,
}

impl Settings {
    /// Reads a TOML file.
    pub(super) fn from_file(path: &Path) -> Result<Self, ConfigError> {
        let text = read_text(path).map_err(|source| {
            if source.kind() == std::io::ErrorKind::FileTooLarge {
                return ConfigError::TooLong(path.to_owned());
            }
            let path = path.to_owned();
            ConfigError::Unreadable { path, source }
        })?;
        let mut settings = Self::from_toml(path, &text)?;
        let home = std::env::var_os("HOME").map(PathBuf::from);
        if let Some(path) = &mut settings.secret.secret_file {
            expand_home(path, home.as_deref());
        }
        settings.layer = settings.layer.with_home(home);
        Ok(settings)
    }

    /// Reads the text of a TOML file. Errors name `path`.
    pub fn from_toml(path: &Path, text: &str) -> Result<Self, ConfigError> {
        let read = || {
            let mut table = DeTable::parse(text)?;
            let newer = NewerSettings::deserialize(Deserializer::from(table.clone()))?;
            for key in NEWER_KEYS {
                table.get_mut().remove(key);
            }
            Ok(Self {
                layer: Layer::deserialize(Deserializer::from(table))?.with_advertised_address(),
                publish_ports: newer.publish_ports,
                gossip: newer.gossip,
                relay: newer.relay,
                secret: SecretLayer {
                    secret: newer.secret,
                    secret_file: newer.secret_file,
                    cluster: newer.cluster,
                    ephemeral: newer.ephemeral,
                },
            })
        };
        read().map_err(|error| malformed(path, text, &error))
    }

    /// Merges two sources. Settings of `self` override those of `lower`.
    pub(super) fn over(self, lower: Self) -> Self {
        Self {
            layer: self.layer.over(lower.layer),
            publish_ports: self.publish_ports.or(lower.publish_ports),
            gossip: self.gossip.over(lower.gossip),
            relay: self.relay.or(lower.relay),
            secret: self.secret.over(lower.secret),
        }
    }
}

fn relay_mode<'de, D: de::Deserializer<'de>>(value: D) -> Result<Option<RelayMode>, D::Error> {
    let text = String::deserialize(value)?;
    text.trim().parse().map(Some).map_err(de::Error::custom)
}

/// Reads a text or a list of texts. The error does not quote the value.
fn secrets<'de, D: de::Deserializer<'de>>(value: D) -> Result<Option<SecretSetting>, D::Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "expected a secret in quotation marks, or a list of two"
    )]
    enum ListedSecrets {
        One(String),
        Items(Vec<String>),
    }
    Ok(Some(SecretSetting(
        match ListedSecrets::deserialize(value)? {
            ListedSecrets::One(text) => text,
            ListedSecrets::Items(items) => items.join(","),
        },
    )))
}

/// Reads ports as on the command line, or a list of texts and numbers.
fn port_ranges<'de, D: de::Deserializer<'de>>(value: D) -> Result<Option<PortRanges>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of ports")]
    enum ListedPorts {
        One(RawSetting),
        Items(Vec<RawSetting>),
    }
    let items = match ListedPorts::deserialize(value)? {
        ListedPorts::One(text) => vec![text],
        ListedPorts::Items(items) => items,
    };
    let items: Vec<String> = items.into_iter().map(RawSetting::text).collect();
    items.join(",").parse().map(Some).map_err(de::Error::custom)
}

/// Reads the table `[gossip]`.
fn gossip_settings<'de, D: de::Deserializer<'de>>(table: D) -> Result<GossipSettings, D::Error> {
    let settings = BTreeMap::<String, RawSetting>::deserialize(table)?.into_iter();
    let read =
        settings.map(|(name, value)| format!("{name}={}", value.text()).parse::<GossipSetting>());
    read.collect::<Result<_, _>>().map_err(de::Error::custom)
}

fn malformed(path: &Path, text: &str, error: &toml::de::Error) -> ConfigError {
    let before = error.span().and_then(|span| text.get(..span.start));
    let lines_before = before.unwrap_or_default().matches('\n').count();
    let line = text.lines().nth(lines_before).unwrap_or_default();
    let what = match quoted(line) {
        // Copied from a web page. It looks like a space.
        _ if line.contains('\u{a0}') => {
            "the line contains a non-breaking space: type its spaces again".to_owned()
        }
        Some(line) => format!("quotation marks are missing: {line}"),
        // A layer does not know the newer keys.
        None if error.message().contains("`data-dir`, ") => {
            format!("{}, `{}`", error.message(), NEWER_KEYS.join("`, `"))
        }
        None => error.message().to_owned(),
    };
    ConfigError::Malformed {
        path: path.to_owned(),
        line: lines_before + 1,
        what,
    }
}

/// Returns a line `KEY = VALUE` with quotation marks, if it lacks them or has typographic ones.
fn quoted(line: &str) -> Option<String> {
    let (key, value) = line.split_once('=')?;
    let is_valid = |value: &str| {
        toml::from_str::<BTreeMap<String, IgnoredAny>>(&format!("value = {value}")).is_ok()
    };
    let value = value.split(" #").next().unwrap_or_default().trim();
    let plain = value.trim_matches(['“', '”', '„', '‘', '’']);
    let is_text = !plain.is_empty() && !plain.contains(['"', '\'', '[', ']', '{', '}']);
    let fixed = format!("\"{plain}\"");
    let key = key.trim();
    let shown = if key == "token" || key.to_lowercase().contains("secret") {
        "\"…\""
    } else {
        &fixed
    };
    (is_text && !is_valid(value) && is_valid(&fixed)).then(|| format!("{key} = {shown}"))
}
