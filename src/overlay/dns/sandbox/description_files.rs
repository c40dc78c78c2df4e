//! Keeps the descriptions of containers across restarts of the daemon. The engine may not run at that time, while its containers do.

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use weft_core::model::EndpointId;

use crate::SearchedNetwork;

/// One file for each endpoint, in the runtime directory. An error is only logged: the engine can describe the container again.
pub(super) struct DescriptionFiles(PathBuf);

impl DescriptionFiles {
    pub(super) fn beside(control_socket: &Path) -> Self {
        Self(control_socket.with_file_name("dns-networks"))
    }

    /// Returns `None` if the file is missing, incomplete or of another release.
    pub(super) fn read(&self, endpoint: EndpointId) -> Option<Vec<SearchedNetwork>> {
        serde_json::from_slice(&fs::read(self.path(endpoint)).ok()?).ok()
    }

    pub(super) fn write(&self, endpoint: EndpointId, networks: &[SearchedNetwork]) {
        let write = || -> io::Result<()> {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&self.0)?;
            fs::write(self.path(endpoint), serde_json::to_vec(networks)?)
        };
        if let Err(error) = write() {
            tracing::debug!(%endpoint, %error, "cannot store the networks of a container");
        }
    }

    pub(super) fn remove(&self, endpoint: EndpointId) {
        let _missing = fs::remove_file(self.path(endpoint));
        let _in_use = fs::remove_dir(&self.0);
    }

    /// Returns the endpoints with a file.
    pub(super) fn endpoints(&self) -> Vec<EndpointId> {
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten();
        files
            .filter_map(|file| file.file_name().to_str()?.parse().ok())
            .collect()
    }

    fn path(&self, endpoint: EndpointId) -> PathBuf {
        self.0.join(endpoint.to_string())
    }
}
