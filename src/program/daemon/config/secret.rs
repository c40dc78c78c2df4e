//! The settings of a cluster with a shared secret.

use std::path::{Path, PathBuf};

use weft_core::{model::Name, wire::versions::OLDEST_WITH_SECRET};
use weft_transport::trust::{DEFAULT_CLUSTER, SharedSecrets};
use zeroize::Zeroizing;

use super::{Config, SecretSetting, read_text};
use crate::DaemonError;

/// These settings from one source. `None` leaves a setting to the next source.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct SecretLayer {
    pub secret: Option<SecretSetting>,
    pub secret_file: Option<PathBuf>,
    pub cluster: Option<Name>,
    /// Whether the node has no data directory.
    pub ephemeral: Option<bool>,
}

impl SecretLayer {
    pub(super) fn over(self, lower: Self) -> Self {
        // `secret` and `secret_file` are one setting.
        let (secret, secret_file) = match (self.secret, self.secret_file) {
            (None, None) => (lower.secret, lower.secret_file),
            ours => ours,
        };
        Self {
            secret,
            secret_file,
            cluster: self.cluster.or(lower.cluster),
            ephemeral: self.ephemeral.or(lower.ephemeral),
        }
    }

    pub fn has_secret(&self) -> bool {
        self.secret.is_some() || self.secret_file.is_some()
    }

    pub fn is_ephemeral(&self) -> bool {
        self.ephemeral == Some(true)
    }

    /// Reads the secrets, and checks the other settings against them.
    pub fn resolve(
        &self,
        config: &Config,
        may_found: bool,
    ) -> Result<Option<SharedSecrets>, DaemonError> {
        let refuse = |message: &str| Err(DaemonError::Usage(message.to_owned()));
        let text = Zeroizing::new(match (&self.secret, &self.secret_file) {
            (Some(_), Some(_)) => return refuse("set either `secret` or `secret-file`"),
            (Some(secret), None) => secret.0.clone(),
            (None, Some(path)) => read_file(path)?,
            (None, None) if self.is_ephemeral() => {
                return refuse(
                    "--ephemeral needs a secret: create one with `weft secret`, and pass it with --secret-file",
                );
            }
            (None, None) if self.cluster.is_some() => {
                return refuse(
                    "only a cluster with a secret has a name: set a secret, or remove the setting `cluster`",
                );
            }
            (None, None) => return Ok(None),
        });
        if may_found {
            return refuse(
                "a cluster with a secret has no first node: start each node with `weft up` and the same settings, without --init",
            );
        }
        if config.token.is_some() || config.token_file.is_some() {
            return refuse(
                "a node has either a secret or a join token: remove one of these settings",
            );
        }
        if config.wire_version < OLDEST_WITH_SECRET {
            return refuse(
                "a cluster with a secret needs wire version 3 or later: remove --wire-version",
            );
        }
        let cluster = self.cluster.as_ref().map_or(DEFAULT_CLUSTER, Name::as_str);
        let secrets = SharedSecrets::parse(&text, cluster).map_err(|error| {
            DaemonError::Usage(match &self.secret_file {
                Some(path) => format!("{}: {error}", path.display()),
                None => error.to_string(),
            })
        });
        secrets.map(Some)
    }
}

fn read_file(path: &Path) -> Result<String, DaemonError> {
    read_text(path).map_err(|error| {
        let is_secret = SharedSecrets::parse(&path.to_string_lossy(), DEFAULT_CLUSTER).is_ok();
        DaemonError::Usage(if is_secret {
            "--secret-file needs the path of a file: pass the secret itself in WEFT_SECRET"
                .to_owned()
        } else {
            format!("cannot read the secret in {}: {error}", path.display())
        })
    })
}
