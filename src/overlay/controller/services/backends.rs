//! Describes a service with the backends that the balancer of this node knows.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::{Instant, sleep};
use weft_cluster::ControllerError;
use weft_core::{
    model::{Name, NetworkRecord, NodeId, ServiceRecord},
    services::{Backend, reservations::is_reservation},
    tables::SERVICES,
};

use super::{Service, ServiceBackend, Services, node_name};

/// How long a request waits for the balancer. At a start, that waits up to 5 s for the services, and then 5 s for the endpoints.
const KNOWN_WITHIN: Duration = Duration::from_secs(12);
/// Interval of the check while a request waits.
const CHECK_EVERY: Duration = Duration::from_millis(5);

impl Services {
    /// Waits until the balancer knows the service and the endpoints. Until then, the service would seem to have no backend.
    pub(super) async fn view(
        &self,
        network: &NetworkRecord,
        record: ServiceRecord,
        nodes: &BTreeMap<NodeId, Name>,
    ) -> Result<Service, ControllerError> {
        let deadline = Instant::now() + KNOWN_WITHIN;
        let mut backends = loop {
            if let Some(backends) = self.known_backends(&record, nodes).await {
                break backends;
            }
            let key = (network.id, record.name.clone());
            let current = self.handle.record(SERVICES, key).await?;
            if current.is_none_or(|current| is_reservation(&current.spec)) {
                // It was removed meanwhile.
                break Vec::new();
            }
            if Instant::now() >= deadline {
                let subject = format!("the backends of service {}", record.name);
                let readiness = &self.context.agent().readiness;
                return Err(readiness.not_synced(network.id, &subject).into());
            }
            sleep(CHECK_EVERY).await;
        };
        backends.sort_by(|a, b| (&a.name, &a.node).cmp(&(&b.name, &b.node)));
        Ok(Service {
            name: record.name,
            network: network.name.clone(),
            addresses: record.addresses,
            spec: record.spec,
            backends,
        })
    }

    async fn known_backends(
        &self,
        service: &ServiceRecord,
        nodes: &BTreeMap<NodeId, Name>,
    ) -> Option<Vec<ServiceBackend>> {
        let of_network = self.balancers.get(service.network)?;
        let state = of_network.lock().await;
        let balancer = &state.rules.balancer;
        if !state.is_active() || !balancer.services().contains_key(&service.name) {
            return None;
        }
        let backends = balancer.backends(&service.name);
        Some(backends.map(|backend| describe(backend, nodes)).collect())
    }
}

fn describe(backend: Backend<'_>, nodes: &BTreeMap<NodeId, Name>) -> ServiceBackend {
    let addresses = backend.record.addresses();
    ServiceBackend {
        id: backend.record.id,
        name: backend.record.name.clone(),
        node: node_name(nodes, backend.node),
        addresses: addresses.map(|address| address.0.addr()).collect(),
        healthy: !backend.readiness.is_unhealthy,
        draining: backend.readiness.is_draining,
    }
}
