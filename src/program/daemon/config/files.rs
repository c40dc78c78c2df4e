//! Finds the configuration file, and the socket of the daemon.

use std::path::{Path, PathBuf};

use super::{ConfigError, HostDefaults, Layer, Settings};

/// The configuration file of the packages.
pub const SYSTEM_FILE: &str = "/etc/weft.toml";

impl Settings {
    /// Adds the settings of the named file, or else those of `/etc/weft.toml`. That file describes the node of the host, so it does not
    /// apply to users other than root, nor to another data directory.
    pub fn with_file(self, named: Option<&Path>, host: &HostDefaults) -> Result<Self, ConfigError> {
        if let Some(path) = named {
            return Ok(self.over(Self::from_file(path)?));
        }
        let system = Path::new(SYSTEM_FILE);
        if !host.is_root || !system.exists() {
            return Ok(self);
        }
        let file = Self::from_file(system);
        let own = file
            .as_ref()
            .ok()
            .and_then(|file| file.layer.data_dir.clone());
        let own = own.unwrap_or_else(|| host.data_dir());
        let is_other =
            |chosen: &PathBuf| std::path::absolute(chosen).is_ok_and(|chosen| chosen != own);
        match self.layer.data_dir.as_ref().is_some_and(is_other) {
            true => Ok(self),
            false => Ok(self.over(file?)),
        }
    }
}

impl Layer {
    /// As [`Settings::with_file`], for commands that need no other settings.
    #[doc(hidden)]
    pub fn with_file(self, named: Option<&Path>, host: &HostDefaults) -> Result<Self, ConfigError> {
        let settings = Settings {
            layer: self,
            ..Settings::default()
        };
        Ok(settings.with_file(named, host)?.layer)
    }

    /// Calls [`expand_home`] for each path.
    pub(super) fn with_home(mut self, home: Option<PathBuf>) -> Self {
        let paths = [
            &mut self.data_dir,
            &mut self.socket,
            &mut self.token_file,
            &mut self.api_cert,
            &mut self.api_key,
            &mut self.api_client_ca,
            &mut self.docker_plugin,
            &mut self.docker_engine,
            &mut self.plugin_dir,
        ];
        for path in paths.into_iter().flatten() {
            expand_home(path, home.as_deref());
        }
        self
    }
}

/// Replaces `~` at the beginning of a path, as a shell does. Earlier releases have not, so a path that exists is kept.
pub(super) fn expand_home(path: &mut PathBuf, home: Option<&Path>) {
    if let (Some(home), Ok(rest)) = (home, path.strip_prefix("~"))
        && !path.exists()
    {
        *path = home.join(rest);
    }
}

impl HostDefaults {
    /// Returns the socket for clients: that of the file in `WEFT_CONFIG`, of the user's own daemon, or of the daemon of the host.
    ///
    /// An invalid or secret file does not keep clients from a running daemon.
    #[doc(hidden)]
    pub fn client_socket(&self) -> PathBuf {
        let of_file = |path: &Path| Layer::from_file(path).ok()?.socket;
        let named = std::env::var_os("WEFT_CONFIG").filter(|path| !path.is_empty());
        if let Some(socket) = named.and_then(|path| of_file(path.as_ref())) {
            return socket;
        }
        let root = Self {
            is_root: true,
            ..self.clone()
        };
        let (own, system) = (
            self.socket(),
            of_file(SYSTEM_FILE.as_ref()).unwrap_or_else(|| root.socket()),
        );
        match self.is_root || (!own.exists() && system.exists()) {
            true => system,
            false => own,
        }
    }
}
