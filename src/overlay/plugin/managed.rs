//! v2 plugins. The Docker engine manages them, and its API returns their state, capabilities and sockets.

use std::{io, path::PathBuf};

use serde::Deserialize;

use super::{
    GetError, GetterConfig, Plugin, PluginOrigin,
    client::{CallError, Client, PluginAddress},
};

/// Cannot get the list of managed plugins. The engine must be started or repaired.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct EngineError(#[from] CallError);

/// A managed plugin in the engine's API.
#[derive(Deserialize, Debug)]
pub(super) struct ManagedPlugin {
    #[serde(rename = "Id")]
    pub(super) id: String,
    /// The name with its tag, for example `vieux/sshfs:latest`.
    #[serde(rename = "Name")]
    pub(super) name: String,
    #[serde(rename = "Enabled")]
    pub(super) is_enabled: bool,
    #[serde(rename = "Config")]
    config: ManagedConfig,
}

#[derive(Deserialize, Debug)]
struct ManagedConfig {
    #[serde(rename = "Interface")]
    interface: ManagedInterface,
}

#[derive(Deserialize, Debug)]
struct ManagedInterface {
    #[serde(rename = "Types", default)]
    types: Option<Vec<String>>,
    #[serde(rename = "Socket", default)]
    socket: String,
}

impl ManagedPlugin {
    /// Returns the plugin with its client. The engine creates its socket in a directory that is named by the plugin's
    /// id.
    pub(super) fn plugin(&self, config: &GetterConfig) -> Plugin {
        let interface = &self.config.interface;
        let socket: PathBuf = config
            .directories
            .sockets
            .join(&self.id)
            .join(&interface.socket);
        Plugin {
            name: self.name.clone(),
            origin: PluginOrigin::Managed(self.id.clone()),
            client: Client::new(PluginAddress::Unix(socket), config.timings.call),
            capabilities: interface.types.iter().flatten().cloned().collect(),
            socket: None,
        }
    }
}

/// Returns the engine's plugins. The list is empty if there is no engine.
pub(super) async fn list(config: &GetterConfig) -> Result<Vec<ManagedPlugin>, EngineError> {
    let Some(socket) = &config.engine else {
        return Ok(Vec::new());
    };
    let client = Client::new(
        PluginAddress::Unix(socket.clone()),
        config.timings.handshake,
    );
    match client.get("/plugins").await {
        Ok(listed) => Ok(listed),
        Err(CallError::Unreachable { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            Ok(Vec::new())
        }
        Err(error) => Err(error.into()),
    }
}

/// Finds a plugin by its complete id, else by name, else by a unique prefix of its id, as in libnetwork.
pub(super) fn resolve<'a>(
    listed: &'a [ManagedPlugin],
    name: &str,
) -> Result<Option<&'a ManagedPlugin>, GetError> {
    let full = normalised(name);
    let exact = listed
        .iter()
        .find(|managed| managed.id == name)
        .or_else(|| listed.iter().find(|managed| managed.name == full));
    if exact.is_some() {
        return Ok(exact);
    }
    let mut begins = listed.iter().filter(|managed| managed.id.starts_with(name));
    match (begins.next(), begins.next()) {
        (Some(_), Some(_)) => Err(GetError::Ambiguous(name.to_owned())),
        (found, _) => Ok(found),
    }
}

/// Returns the name as in the engine's list: without the default registry, and with a tag.
fn normalised(name: &str) -> String {
    let short = name.strip_prefix("docker.io/").unwrap_or(name);
    let short = short.strip_prefix("library/").unwrap_or(short);
    let last = short.rsplit('/').next().unwrap_or(short);
    if last.contains(':') {
        short.to_owned()
    } else {
        format!("{short}:latest")
    }
}
