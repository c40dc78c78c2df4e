//! Lists the containers with replicated labels, for the documents of Prometheus and Traefik.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::{
    services::discovery::LabelledEndpoint,
    tables::{CONTAINER_LABELS, ENDPOINTS, READINESS},
};

use super::{Services, node_name};
use crate::ControllerError;

impl Services {
    /// Lists the containers with labels in one network, or in all. Includes those of a host without its daemon.
    pub async fn labelled(
        &self,
        network: Option<&str>,
    ) -> Result<Vec<LabelledEndpoint>, ControllerError> {
        let networks = match network {
            Some(network) => vec![self.context.network(network).await?],
            None => self.context.network_list().await?,
        };
        let (handle, nodes) = (&self.kernel.handle, self.context.admitted_names().await?);
        let labels = handle.rows(CONTAINER_LABELS).await?.into_iter();
        let mut labels: BTreeMap<_, _> =
            labels.map(|it| ((it.network, it.key), it.record)).collect();
        let used: BTreeSet<_> = labels.keys().map(|(network, _)| *network).collect();
        let unready = handle.rows(READINESS).await?.into_iter();
        let unready: BTreeSet<_> = unready.map(|row| row.key).collect();
        let mut all = Vec::new();
        for network in networks.iter().filter(|it| used.contains(&it.id)) {
            let rows = handle.rows(ENDPOINTS.of(network.id)).await?.into_iter();
            all.extend(rows.filter_map(|row| {
                Some(LabelledEndpoint {
                    labels: labels.remove(&(network.id, row.key))?,
                    network: network.name.clone(),
                    node: node_name(&nodes, row.owner),
                    address: row.record.address?.0.addr(),
                    name: row.record.name,
                    is_ready: !unready.contains(&row.key),
                })
            }));
        }
        Ok(all)
    }
}
