//! Settings of the Docker integration.

use std::path::{Path, PathBuf};

use super::{HostDefaults, Layer};

/// Default path of the plugin socket, in the directory where the engine searches for plugins.
const PLUGIN: &str = "/run/docker/plugins/weft.sock";
/// Default socket of the engine.
const ENGINE: &str = "/var/run/docker.sock";
/// Configuration of the engine, and of the engine in the snap.
const SETTINGS: &str = "/etc/docker/daemon.json";
const SNAP_SETTINGS: &str = "/var/snap/docker/current/config/daemon.json";

/// Whether to integrate with the Docker engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DockerMode {
    /// If the daemon runs as root. The engine may be installed later.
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
            DockerMode::Auto => is_placed || host.is_root,
        };
        is_served.then(|| Self {
            plugin: layer.docker_plugin.clone().unwrap_or_else(|| PLUGIN.into()),
            engine: layer.docker_engine.clone().unwrap_or_else(|| ENGINE.into()),
            is_chosen: is_placed || layer.docker == Some(DockerMode::On),
        })
    }
}

/// Returns whether a Docker engine is installed in a usual place. It may start after this daemon.
pub(super) fn is_installed() -> bool {
    Path::new(ENGINE).exists() || has_program() || Path::new(SNAP_SETTINGS).exists()
}

fn has_program() -> bool {
    let places = ["/usr/bin", "/usr/sbin", "/usr/local/bin", "/bin"];
    places
        .iter()
        .any(|place| Path::new(place).join("dockerd").exists())
}

/// Returns whether an engine is expected at this socket, so that `weft status` shows it before it has answered.
pub fn is_docker_expected(socket: &Path) -> bool {
    socket != Path::new(ENGINE) || is_installed()
}

/// Returns the configuration file of the installed engine.
pub fn docker_settings() -> PathBuf {
    settings_of(Path::new(SNAP_SETTINGS).exists(), has_program()).into()
}

fn settings_of(has_snap: bool, has_program: bool) -> &'static str {
    match has_snap && !has_program {
        true => SNAP_SETTINGS,
        false => SETTINGS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snap_has_its_own_settings_unless_another_engine_is_installed() {
        assert_eq!(settings_of(true, false), SNAP_SETTINGS);
        assert_eq!(settings_of(true, true), SETTINGS);
        assert_eq!(settings_of(false, false), SETTINGS);
    }

    #[test]
    fn integration_is_active_for_root_or_if_it_is_requested() {
        let with = |docker, plugin: Option<&str>| Layer {
            docker,
            docker_plugin: plugin.map(PathBuf::from),
            ..Layer::default()
        };
        let here = HostDefaults {
            is_root: true,
            has_docker: false,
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
