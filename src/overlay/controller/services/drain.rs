//! Stops new connections to an endpoint, and counts those that are still open.

use std::{collections::BTreeSet, io, net::IpAddr, path::Path, time::Duration};

use tokio::time::{Instant, sleep};
use weft_cluster::{ControllerError, ServiceError, UpdateEndpoint};
use weft_core::{model::EndpointRecord, services::BalancerEntry};
use weft_dataplane::{Inspector, OpenSandbox};

use super::{DrainedEndpoint, Services, unsupported};

/// Interval at which the connections are counted. The first one lets other nodes change their maps.
const COUNT_EVERY: Duration = Duration::from_millis(150);

impl Services {
    /// Stops new connections to an endpoint of this node, and waits at most `limit` until it has no open ones.
    pub async fn drain(
        &self,
        network: &str,
        endpoint: &str,
        limit: Duration,
    ) -> Result<DrainedEndpoint, ControllerError> {
        let deadline = Instant::now() + limit;
        let update = UpdateEndpoint {
            draining: Some(true),
            ..UpdateEndpoint::default()
        };
        let record = self
            .endpoints
            .update(network, endpoint, update)
            .await?
            .record;
        let applied = self.context.barrier(record.network, limit).await?;
        loop {
            sleep(COUNT_EVERY).await;
            let open_connections = self.open_connections(&record).await?;
            if open_connections == 0 || Instant::now() >= deadline {
                return Ok(DrainedEndpoint {
                    applied,
                    open_connections,
                });
            }
        }
    }

    async fn open_connections(&self, endpoint: &EndpointRecord) -> Result<usize, ControllerError> {
        let id = endpoint.id;
        let stored = self.store.own_endpoint_by_id(endpoint.network, id).await?;
        if stored.is_none_or(|stored| !stored.joined) {
            return Ok(0);
        }
        let addresses: BTreeSet<IpAddr> =
            endpoint.addresses().map(|prefix| prefix.0.addr()).collect();
        let sandbox = self.store.access(move |store| store.sandbox(id)).await?;
        let counted = async {
            let tracked = self.tracked_connections(endpoint, &addresses).await?;
            // The network does not know a connection that has been idle since before the service existed.
            let path = sandbox
                .iter()
                .map(|sandbox| Path::new(&sandbox.path))
                .find(|path| path.is_absolute());
            let accepted = match path.map(OpenSandbox::at).transpose()?.flatten() {
                Some(sandbox) => Some(
                    Inspector::open(Some(sandbox))
                        .await?
                        .accepted_connections(addresses)
                        .await?,
                ),
                None => None,
            };
            io::Result::Ok(tracked.max(accepted))
        };
        let counted = counted.await.map_err(|error| ServiceError::Kernel {
            what: "count the open connections".to_owned(),
            reason: error.to_string(),
            features: "nf_conntrack_netlink",
        })?;
        let network = self.context.network_by_id(endpoint.network).await?;
        counted.ok_or_else(|| unsupported(
            &network,
            "cannot count the connections of this endpoint, because it is no backend of a service and its sandbox is unknown: it is drained, so check them in another way",
        ))
    }

    /// Returns `None` unless the endpoint is a backend: the kernel tracks only their connections.
    async fn tracked_connections(
        &self,
        endpoint: &EndpointRecord,
        addresses: &BTreeSet<IpAddr>,
    ) -> io::Result<Option<usize>> {
        let Some(of_network) = self.balancers.get(endpoint.network) else {
            return Ok(None);
        };
        let state = of_network.lock().await;
        let entries = state.rules.balancer.entries();
        let is_backend = addresses
            .iter()
            .any(|address| entries.contains(&BalancerEntry::Backend(*address)));
        match &state.rules.kernel {
            Some((kernel, _)) if is_backend => kernel.open_connections(addresses).await.map(Some),
            Some(_) | None => Ok(None),
        }
    }
}
