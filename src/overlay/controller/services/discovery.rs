//! Lists the containers with replicated labels, for the documents of Prometheus and Traefik.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster::ControllerError;
use weft_core::{
    model::{ContainerLabels, EndpointId},
    services::{choice::BackendDistance, discovery::LabelledEndpoint, labels},
    tables::{CONTAINER_LABELS, ENDPOINTS, READINESS, Row},
};

use super::{Services, node_name};

impl Services {
    /// Lists the containers with labels in one network, or in all. Includes those of a host without its daemon.
    ///
    /// A backend does not count as ready while its service prefers a nearer one that is.
    pub async fn labelled(
        &self,
        network: Option<&str>,
    ) -> Result<Vec<LabelledEndpoint>, ControllerError> {
        // After an error, Prometheus and Traefik keep the previous document. An incomplete one would replace it.
        self.context.require_entries(network).await?;
        let networks = self.context.one_network_or_all(network).await?;
        let (handle, nodes) = (&self.kernel.handle, self.context.admitted_names().await?);
        let unready = handle.rows(READINESS).await?.into_iter();
        let mut unready: BTreeSet<_> = unready.map(|row| row.key).collect();
        let labels = handle.rows(CONTAINER_LABELS).await?;
        unready.extend(self.distant_backends(&labels, &unready));
        let labels = labels
            .into_iter()
            .map(|row| ((row.network, row.key), row.record));
        let mut labels: BTreeMap<_, _> = labels.collect();
        let used: BTreeSet<_> = labels.keys().map(|(network, _)| *network).collect();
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

    fn distant_backends(
        &self,
        rows: &[Row<EndpointId, ContainerLabels>],
        unready: &BTreeSet<EndpointId>,
    ) -> Vec<EndpointId> {
        let locality = self.balancers.locality();
        let mut services: BTreeMap<_, Vec<(BackendDistance, EndpointId)>> = BTreeMap::new();
        for row in rows.iter().filter(|row| !unready.contains(&row.key)) {
            if let Ok(Some(service)) = labels::read(&row.record) {
                let distance = locality.distance(row.owner).max(service.preference);
                services
                    .entry((row.network, service.name))
                    .or_default()
                    .push((distance, row.key));
            }
        }
        let mut distant = Vec::new();
        for backends in services.values() {
            let nearest = backends.iter().map(|(distance, _)| *distance).min();
            let others = backends
                .iter()
                .filter(|(distance, _)| Some(*distance) != nearest);
            distant.extend(others.map(|(_, endpoint)| *endpoint));
        }
        distant
    }
}
