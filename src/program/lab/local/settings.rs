//! Settings of the daemon that all nodes of an experiment share.

use std::{collections::BTreeMap, fmt, path::Path};

use serde_json::json;
use weft_core::netdb::GossipSettings;
use weft_daemon::config::{Config, ConfigError, HostDefaults, Settings};

/// The settings that differ between nodes, or would connect them with the machine.
const RESERVED: [&str; 18] = [
    "advertise",
    "cluster",
    "ephemeral",
    "secret",
    "secret-file",
    "data-dir",
    "dns",
    "docker",
    "docker-engine",
    "docker-plugin",
    "join",
    "listen",
    "name",
    "plugin-dir",
    "replace",
    "socket",
    "token",
    "token-file",
];

/// A setting is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeSettingsError {
    #[error("the setting `{0}` cannot be changed: each node of the cluster gets its own")]
    Reserved(String),
    #[error("invalid setting `{key}`: {reason}")]
    Invalid { key: String, reason: String },
    #[error(transparent)]
    Combination(ConfigError),
}

/// The value of each setting by its key. The names of a table and of its settings are separated by a dot.
pub(crate) type SettingValues = BTreeMap<String, toml::Value>;

/// Valid settings.
#[derive(Clone, Debug)]
pub(crate) struct NodeSettings {
    values: SettingValues,
    pub(crate) config: Config,
    pub(crate) gossip: GossipSettings,
    /// Whether the nodes form their cluster from a secret.
    pub(crate) has_secret: bool,
}

impl NodeSettings {
    pub(crate) fn new(values: SettingValues) -> Result<Self, NodeSettingsError> {
        if let Some(key) = values.keys().find(|key| RESERVED.contains(&key.as_str())) {
            return Err(NodeSettingsError::Reserved(key.clone()));
        }
        let read = |text: &str| Settings::from_toml(Path::new("settings"), text);
        for (key, value) in &values {
            if let Err(ConfigError::Malformed { what: reason, .. }) = read(&line(key, value)) {
                let key = key.clone();
                return Err(NodeSettingsError::Invalid { key, reason });
            }
        }
        let settings = read(&text(&values)).map_err(NodeSettingsError::Combination)?;
        let host = HostDefaults {
            name: "node".to_owned(),
            ..HostDefaults::default()
        };
        Ok(Self {
            config: Config::resolve(settings.layer, &host)
                .map_err(NodeSettingsError::Combination)?,
            gossip: settings.gossip,
            has_secret: false,
            values,
        })
    }

    /// Returns the settings of a table in the format of the configuration file.
    pub(crate) fn flatten(table: toml::Table) -> SettingValues {
        let mut values = SettingValues::new();
        for (key, value) in table {
            if let toml::Value::Table(inner) = value {
                values.extend(
                    inner
                        .into_iter()
                        .map(|(name, value)| (format!("{key}.{name}"), value)),
                );
            } else {
                values.insert(key, value);
            }
        }
        values
    }

    /// Returns the text of a configuration file.
    pub(crate) fn to_toml(&self) -> String {
        text(&self.values)
    }
}

impl fmt::Display for NodeSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.values.is_empty() {
            return f.write_str("defaults");
        }
        let pairs = self
            .values
            .iter()
            .map(|(key, value)| format!("{key}={}", show_value(value)));
        f.write_str(&Vec::from_iter(pairs).join(", "))
    }
}

/// Returns a value as users read it: a text has no quotation marks.
pub(crate) fn show_value(value: &toml::Value) -> String {
    value
        .as_str()
        .map_or_else(|| json!(value).to_string(), str::to_owned)
}

fn text(values: &SettingValues) -> String {
    values.iter().map(|(key, value)| line(key, value)).collect()
}

/// Texts, numbers and lists have the same form in JSON and in TOML.
fn line(key: &str, value: &toml::Value) -> String {
    let names = key.split('.').map(|name| json!(name).to_string());
    format!("{} = {}\n", Vec::from_iter(names).join("."), json!(value))
}
