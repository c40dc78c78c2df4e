//! Reads containers from the engine's data directory, for what its API does not show.
//!
//! The API opens only when the last container of a boot has started. The file of a container has the same fields as its inspection, apart
//! from those of the host. It is no official interface, so a container without a readable file just waits for the API.
//!
//! Until the API opens, links and the results of health checks can be missing, and `gw_priority` has no effect on names.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use tokio::{task::spawn_blocking, time::sleep};
use weft_controller::{Controller, ControllerError};

use super::{
    ReconcileError, endpoint_id,
    engine_checks::EngineVersion,
    follow::EngineFollower,
    listing::{EngineContainer, EngineNetwork, ListedEndpoint},
};
use crate::own_labels::OwnLabels;

/// The data directory of an engine that has not named its own yet.
const DEFAULT_ROOT: &str = "/var/lib/docker";
const FILE_NAME: &str = "config.v2.json";
/// A larger file is ignored, as such an inspection is.
const FILE_MAX: u64 = 32 << 20;
/// Time limit of the first request to an engine. Then it is repeated.
const OPEN_WITHIN: Duration = Duration::from_secs(600);
/// Pause between two searches for started containers.
const READ_EVERY: Duration = Duration::from_millis(100);

/// The files of the containers of one engine.
pub(in crate::docker) struct ContainerFiles {
    directory: PathBuf,
    /// When each file had been written at the last search.
    written: BTreeMap<String, SystemTime>,
}

impl ContainerFiles {
    pub(in crate::docker) async fn new(controller: &Controller) -> Result<Self, ControllerError> {
        let root = controller.engine.notes().await?.data_root;
        Ok(Self {
            directory: Path::new(root.as_deref().unwrap_or(DEFAULT_ROOT)).join("containers"),
            written: BTreeMap::new(),
        })
    }

    /// Returns whether the container with this id is known to have a name.
    pub(in crate::docker) async fn has_name(&self, id: &str, name: &str) -> bool {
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

    /// Returns the ids of the containers that have changed since the last call.
    async fn changed(&mut self) -> Vec<String> {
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

impl EngineFollower {
    /// Waits until the engine answers. Meanwhile, publishes the names and labels of the containers that it starts.
    pub(super) async fn until_api_opens(&mut self) -> Result<EngineVersion, ReconcileError> {
        let mut files = ContainerFiles::new(&self.controller).await?;
        let label_keys = self.controller.engine.own_label_keys().await?;
        let client = self.client.within(OPEN_WITHIN);
        let version = client.get("/version");
        tokio::pin!(version);
        loop {
            tokio::select! {
                version = &mut version => return Ok(version?),
                () = sleep(READ_EVERY) => {}
            }
            for id in files.changed().await {
                if let Some(container) = files.read(&id).await
                    && !Box::pin(self.name_from_file(&id, container, label_keys.get(&id))).await?
                {
                    files.written.remove(&id);
                }
            }
        }
    }

    /// Returns whether no change failed.
    async fn name_from_file(
        &mut self,
        id: &str,
        mut container: EngineContainer,
        label_keys: Option<&BTreeSet<String>>,
    ) -> Result<bool, ControllerError> {
        // The other endpoints have their names, and a more recent health than the file.
        let new = container.endpoints().filter(|(_, endpoint)| {
            endpoint_id(endpoint).is_ok_and(|endpoint| self.new_endpoints.is_waiting(endpoint))
        });
        let lists = new.map(|(network, endpoint)| {
            let endpoint = ListedEndpoint::new(container.name().to_owned(), endpoint.to_owned());
            EngineNetwork {
                id: network.to_owned(),
                containers: [(id.to_owned(), endpoint)].into(),
                ..EngineNetwork::default()
            }
        });
        let lists: Vec<EngineNetwork> = lists.collect();
        if lists.is_empty() {
            return Ok(true);
        }
        if container.endpoints().count() > 1 {
            tracing::warn!(
                container = container.name(),
                "the Docker engine's API is not open yet: until then, a name in several networks of this container ignores gw_priority"
            );
        }
        let networks = self.controller.engine.networks().await?;
        // Without stored keys, each label may come from the image.
        let keys = label_keys.cloned().unwrap_or_default();
        let labels = container.take_labels();
        container.own_labels = OwnLabels::with_keys(labels, container.image_name(), keys);
        self.containers.insert(id, container);
        let mut all = true;
        for list in lists {
            if let Some(network) = networks.get(&list.id) {
                all &= self.name_endpoints(&list, *network).await;
            }
        }
        Ok(all)
    }
}
