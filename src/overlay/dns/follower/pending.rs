//! New endpoints to which this host may have no route yet. A client that resolves a name connects at once; if the neighbour entry is
//! missing, the kernel repeats its request after a second.
//!
//! **Invariant:** a new name waits for its route at most [`ROUTE_MAX`]. Removals do not wait.

use std::{collections::BTreeMap, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use weft_core::model::{EndpointId, EndpointRecord, NodeId};

use super::InstalledRoutes;

/// Maximum time that a name waits. The driver reports a failure itself.
const ROUTE_MAX: Duration = Duration::from_millis(100);

/// New endpoints that are not resolved yet. Its size is limited by the number of endpoints in the network database.
pub(super) struct PendingEndpoints {
    installed: watch::Receiver<InstalledRoutes>,
    endpoints: BTreeMap<EndpointId, PendingEndpoint>,
}

struct PendingEndpoint {
    node: NodeId,
    record: EndpointRecord,
    revision: u64,
    deadline: Instant,
}

impl PendingEndpoint {
    fn is_ready(&self, installed: &InstalledRoutes, now: Instant) -> bool {
        // Some drivers install no routes.
        let installed = installed.get(&self.record.network);
        installed.is_none_or(|revision| *revision >= self.revision) || self.deadline <= now
    }
}

impl PendingEndpoints {
    pub(super) fn new(installed: watch::Receiver<InstalledRoutes>) -> Self {
        let endpoints = BTreeMap::new();
        Self {
            installed,
            endpoints,
        }
    }

    /// Adds an endpoint that was created or changed with this revision.
    pub(super) fn add(&mut self, node: NodeId, record: EndpointRecord, revision: u64) {
        let deadline = Instant::now() + ROUTE_MAX;
        let pending = PendingEndpoint {
            node,
            record,
            revision,
            deadline,
        };
        self.endpoints.insert(pending.record.id, pending);
    }

    /// Removes an endpoint.
    pub(super) fn remove(&mut self, id: EndpointId) {
        self.endpoints.remove(&id);
    }

    /// Removes all endpoints.
    pub(super) fn clear(&mut self) {
        self.endpoints.clear();
    }

    /// Waits until endpoints are ready, and takes them; forever if there are none. Cancel-safe.
    pub(super) async fn next(&mut self) -> Vec<(NodeId, EndpointRecord)> {
        loop {
            let now = Instant::now();
            let ready: Vec<(NodeId, EndpointRecord)> = {
                let installed = self.installed.borrow_and_update();
                let ready = self
                    .endpoints
                    .extract_if(.., |_, pending| pending.is_ready(&installed, now));
                ready
                    .map(|(_, pending)| (pending.node, pending.record))
                    .collect()
            };
            if !ready.is_empty() {
                return ready;
            }
            let deadlines = self.endpoints.values().map(|pending| pending.deadline);
            let Some(first) = deadlines.min() else {
                return std::future::pending().await;
            };
            tokio::select! {
                Ok(()) = self.installed.changed() => {}
                () = sleep_until(first) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_core::model::{Name, NetworkId};

    use super::*;

    const NODE: NodeId = NodeId(1);
    const ROUTED: NetworkId = NetworkId(1);
    const WITHOUT_ROUTES: NetworkId = NetworkId(2);

    #[tokio::test(start_paused = true)]
    async fn endpoint_is_ready_when_its_route_is_installed_or_none_is_needed() {
        let (install, installed) = watch::channel(InstalledRoutes::from([(ROUTED, 4)]));
        let mut pending = PendingEndpoints::new(installed);
        let started = Instant::now();
        pending.add(NODE, endpoint(1, ROUTED), 4);
        pending.add(NODE, endpoint(2, ROUTED), 5);
        pending.add(NODE, endpoint(3, ROUTED), 6);
        pending.add(NODE, endpoint(4, WITHOUT_ROUTES), 7);

        let first = ids(pending.next().await);
        install.send_modify(|installed| *installed = [(ROUTED, 5)].into());
        let second = ids(pending.next().await);

        assert_eq!((first, second), (vec![1, 4], vec![2]));
        assert_eq!(started.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn endpoint_is_ready_at_its_deadline_unless_it_was_removed() {
        let (_install, installed) = watch::channel(InstalledRoutes::from([(ROUTED, 0)]));
        let mut pending = PendingEndpoints::new(installed);
        let started = Instant::now();
        pending.add(NODE, endpoint(1, ROUTED), 1);
        pending.add(NODE, endpoint(2, ROUTED), 2);
        pending.remove(EndpointId(2));

        assert_eq!(ids(pending.next().await), [1]);
        assert_eq!(started.elapsed(), ROUTE_MAX);
    }

    fn ids(ready: Vec<(NodeId, EndpointRecord)>) -> Vec<u128> {
        ready.iter().map(|(_, record)| record.id.0).collect()
    }

    fn endpoint(id: u128, network: NetworkId) -> EndpointRecord {
        EndpointRecord {
            id: EndpointId(id),
            network,
            name: Name::new("web").unwrap(),
            address: None,
            second: None,
            mac: "02:00:00:00:00:01".parse().unwrap(),
        }
    }
}
