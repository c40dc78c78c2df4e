//! Names the containers of a boot from their [files](ContainerFiles): the engine's API opens only when the last one has started.
//!
//! Until then, links and the results of health checks can be missing, and `gw_priority` has no effect on names.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::sleep;
use weft_controller::{ControllerError, engines::own_labels::OwnLabels};

use super::ContainerNaming;
use crate::engine::{
    ContainerFiles, ReconcileError, endpoint_id,
    engine_checks::EngineVersion,
    listing::{EngineContainer, EngineNetwork, ListedEndpoint},
};

/// Time limit of the first request to an engine. Then it is repeated.
const OPEN_WITHIN: Duration = Duration::from_secs(600);
/// Pause between two searches for started containers.
const READ_EVERY: Duration = Duration::from_millis(100);

impl ContainerNaming {
    /// Waits until the engine answers. Meanwhile, publishes the names and labels of the containers that it starts.
    pub(in crate::engine) async fn until_api_opens(
        &mut self,
    ) -> Result<EngineVersion, ReconcileError> {
        let mut files = ContainerFiles::new(&self.engine.controller).await?;
        let label_keys = self.engine.controller.engine.own_label_keys().await?;
        let client = self.engine.client.within(OPEN_WITHIN);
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
                    files.mark_changed(&id);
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
        let networks = self.engine.controller.engine.networks().await?;
        // Without stored keys, each label may come from the image.
        let keys = label_keys.cloned().unwrap_or_default();
        let labels = container.take_labels();
        container.own_labels = OwnLabels::with_keys(labels, container.image_name(), keys);
        self.known.containers.insert(id, container);
        let mut all = true;
        for list in lists {
            if let Some(network) = networks.get(&list.id) {
                all &= self.name_endpoints(&list, *network).await;
            }
        }
        Ok(all)
    }
}
