//! Reads containers from the engine's data directory, for what its API does not show.
//!
//! The API opens only when the last container of a boot has started. The file of a container has the same fields as its inspection, apart
//! from those of the host. It is no official interface, so a container without a readable file just waits for the API.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use tokio::task::spawn_blocking;
use weft_controller::{Controller, ControllerError};

use super::listing::EngineContainer;

/// The data directory of an engine that has not named its own yet.
const DEFAULT_ROOT: &str = "/var/lib/docker";
const FILE_NAME: &str = "config.v2.json";
/// A larger file is ignored, as such an inspection is.
const FILE_MAX: u64 = 32 << 20;

/// The files of the containers of one engine.
pub(crate) struct ContainerFiles {
    directory: PathBuf,
    /// When each file had been written at the last search.
    written: BTreeMap<String, SystemTime>,
}

impl ContainerFiles {
    pub(crate) async fn new(controller: &Controller) -> Result<Self, ControllerError> {
        let root = controller.engine.notes().await?.data_root;
        Ok(Self::in_root(root.as_deref()))
    }

    /// `root` is the data directory that the engine has named.
    pub(super) fn in_root(root: Option<&str>) -> Self {
        Self {
            directory: Path::new(root.unwrap_or(DEFAULT_ROOT)).join("containers"),
            written: BTreeMap::new(),
        }
    }

    /// Returns whether the container with this id is known to have a name.
    pub(crate) async fn has_name(&self, id: &str, name: &str) -> bool {
        self.read(id)
            .await
            .is_some_and(|container| container.name() == name)
    }

    pub(super) async fn read(&self, id: &str) -> Option<EngineContainer> {
        let path = self.directory.join(id).join(FILE_NAME);
        let read = move || {
            fs::metadata(&path)
                .ok()
                .filter(|file| file.len() <= FILE_MAX)?;
            serde_json::from_slice(&fs::read(path).ok()?).ok()
        };
        spawn_blocking(read).await.ok()?
    }

    /// Returns when the engine has last changed a container.
    pub(super) async fn written_at(&self, id: &str) -> Option<SystemTime> {
        let file = tokio::fs::metadata(self.directory.join(id).join(FILE_NAME)).await;
        file.ok()?.modified().ok()
    }

    /// Lets the next call of [`Self::changed`] return a container.
    pub(super) fn mark_changed(&mut self, id: &str) {
        self.written.remove(id);
    }

    /// Returns the ids of the containers that have changed since the last call.
    pub(super) async fn changed(&mut self) -> Vec<String> {
        let directory = self.directory.clone();
        let list = move || {
            let entries = fs::read_dir(directory).into_iter().flatten().flatten();
            let times = entries.filter_map(|entry| {
                let file = fs::metadata(entry.path().join(FILE_NAME)).ok()?;
                Some((entry.file_name().into_string().ok()?, file.modified().ok()?))
            });
            times.collect()
        };
        let now = spawn_blocking(list).await.unwrap_or_default();
        let before = std::mem::replace(&mut self.written, now);
        let changed = self
            .written
            .iter()
            .filter(|(id, time)| before.get(*id) != Some(time));
        changed.map(|(id, _)| id.clone()).collect()
    }
}
