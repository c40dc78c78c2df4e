//! Settings of the Docker integration.

use std::path::PathBuf;

use super::{HostDefaults, Layer};

/// Default path of the plugin socket, in the directory where the engine searches for plugins.
const PLUGIN: &str = "/run/docker/plugins/weft.sock";
/// Default socket of the engine.
const ENGINE: &str = "/var/run/docker.sock";

/// Whether to integrate with the Docker engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DockerMode {
    /// If an engine is installed and the daemon runs as root.
    #[default]
    Auto,
    /// Always.
    On,
    /// Never.
    Off,
}

/// Sockets of the Docker integration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerSockets {
    /// The plugin socket, served by this node.
    pub plugin: PathBuf,
    /// The socket of the engine.
    pub engine: PathBuf,
    /// Whether the user requested the integration explicitly. Then an error prevents the start.
    pub is_chosen: bool,
}

impl DockerSockets {
    /// Returns the name of the driver in Docker: the file name of the plugin socket without its extension.
    pub fn driver(&self) -> String {
        let stem = self.plugin.file_stem().unwrap_or_default();
        stem.to_string_lossy().into_owned()
    }

    /// Returns the sockets, or `None` if the integration is disabled by the settings or, with `auto`, by the host.
    pub(super) fn resolve(layer: &Layer, host: &HostDefaults) -> Option<Self> {
        let is_placed = layer.docker_plugin.is_some();
        let is_served = match layer.docker.unwrap_or_default() {
            DockerMode::Off => false,
            DockerMode::On => true,
            DockerMode::Auto => is_placed || (host.is_root && host.has_docker),
        };
        is_served.then(|| Self {
            plugin: layer.docker_plugin.clone().unwrap_or_else(|| PLUGIN.into()),
            engine: layer.docker_engine.clone().unwrap_or_else(|| ENGINE.into()),
            is_chosen: is_placed || layer.docker == Some(DockerMode::On),
        })
    }
}

/// Returns whether a Docker engine is installed. It may start after this daemon.
pub(super) fn is_installed() -> bool {
    let programs = ["/usr/bin", "/usr/sbin", "/usr/local/bin", "/bin"];
    let mut programs = programs.iter().map(|place| format!("{place}/dockerd"));
    PathBuf::from(ENGINE).exists() || programs.any(|program| PathBuf::from(program).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integration_is_active_if_an_engine_is_installed_or_it_is_requested() {
        let with = |docker, plugin: Option<&str>| Layer {
            docker,
            docker_plugin: plugin.map(PathBuf::from),
            ..Layer::default()
        };
        let here = HostDefaults {
            is_root: true,
            has_docker: true,
            ..HostDefaults::default()
        };
        let elsewhere = HostDefaults::default();
        let chosen = |layer: &Layer, host: &HostDefaults| {
            DockerSockets::resolve(layer, host).map(|docker| (docker.driver(), docker.is_chosen))
        };
        let weft = |is_chosen| Some(("weft".to_owned(), is_chosen));

        assert_eq!(chosen(&with(None, None), &here), weft(false));
        assert_eq!(chosen(&with(None, None), &elsewhere), None);
        assert_eq!(
            chosen(&with(Some(DockerMode::On), None), &elsewhere),
            weft(true)
        );
        assert_eq!(chosen(&with(Some(DockerMode::Off), None), &here), None);
        assert_eq!(
            chosen(&with(None, Some("/p/loom.sock")), &elsewhere),
            Some(("loom".to_owned(), true))
        );
    }
}
