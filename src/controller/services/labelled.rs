//! Services that the labels of containers define. The node of such a container creates the service, and the leader removes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};

use super::{Services, until_synced};
use crate::{
    controller::{ControllerError, Faults},
    core::{
        model::{ContainerLabels, EndpointId, Name, NetworkId, ServiceRecord, ServiceSpec},
        netdb::SyncState,
        services::{
            discovery,
            labels::{self, LabelStep},
        },
        tables::{CONTAINER_LABELS, Row, SERVICES},
    },
    runtime::{RowEvent, Stopped},
};

/// How long a service outlives its last container, so that it keeps its address while that is replaced.
const KEPT_FOR: Duration = Duration::from_secs(30);
/// Delay before a failed step is repeated.
const RETRY: Duration = Duration::from_secs(2);

type ServiceKey = (NetworkId, Name);

/// The labelled containers of the cluster.
#[derive(Default)]
struct LabelledServices {
    /// For each service, the labels of its containers, and whether each is on this node.
    containers: BTreeMap<ServiceKey, BTreeMap<EndpointId, (bool, ServiceSpec)>>,
    services: BTreeMap<EndpointId, ServiceKey>,
    /// The services that need a decision now, and those that need another one later.
    changed: BTreeSet<ServiceKey>,
    waiting: BTreeSet<ServiceKey>,
    /// Since when each service has had no container.
    unused: BTreeMap<ServiceKey, Instant>,
    /// Warnings about the containers of this node, and about their services.
    invalid: BTreeMap<EndpointId, String>,
    failed: BTreeMap<ServiceKey, String>,
}

impl Services {
    /// Follows the labels of all containers until the node stops.
    pub(crate) async fn follow_labels(self) -> Result<(), Stopped> {
        until_synced(&self.handle, NetworkId::CLUSTER).await;
        let mut labels = self.kernel.handle.watch_table(CONTAINER_LABELS);
        let mut services = self.handle.watch_table(SERVICES);
        let (mut state, mut next) = (LabelledServices::default(), Instant::now());
        loop {
            tokio::select! {
                biased;
                event = labels.next() => self.handle_labels(&mut state, event?).await,
                event = services.next() => state.handle_services(event?),
                () = sleep_until(next), if !state.waiting.is_empty() => {
                    state.changed.append(&mut state.waiting);
                    next = Instant::now() + RETRY;
                }
            }
            while let Some(key) = state.changed.pop_first() {
                state.failed.remove(&key);
                if let Err(error) = self.decide(&mut state, &key).await {
                    let text = format!(
                        "the labels of service {} have no effect yet: {error}",
                        key.1
                    );
                    state.failed.insert(key.clone(), text);
                    state.waiting.insert(key);
                }
            }
            let warnings = state.invalid.values().chain(state.failed.values());
            let faults = Faults {
                problems: Vec::new(),
                warnings: warnings.cloned().collect(),
            };
            self.faults.report("labels", faults);
        }
    }

    async fn handle_labels(
        &self,
        state: &mut LabelledServices,
        event: RowEvent<EndpointId, ContainerLabels>,
    ) {
        let replaced: Vec<EndpointId> = match &event {
            RowEvent::Snapshot(_) => state
                .services
                .keys()
                .chain(state.invalid.keys())
                .copied()
                .collect(),
            RowEvent::Put {
                row: Row { key, .. },
                ..
            }
            | RowEvent::Removed { key, .. } => vec![*key],
            RowEvent::Synced => Vec::new(),
        };
        replaced.into_iter().for_each(|id| state.remove(id));
        for row in event.into_rows() {
            let (is_own, service) = (
                row.owner == self.context.node(),
                labels::service(&row.record),
            );
            let invalid = service.as_ref().err().map(ToString::to_string);
            let invalid =
                invalid.or_else(|| Some(discovery::check(&row.record).err()?.to_string()));
            if let Some(reason) = invalid.filter(|_| is_own)
                && let Ok(Some(endpoint)) =
                    self.store.own_endpoint_by_id(row.network, row.key).await
            {
                let text = format!(
                    "labels of container {} have no effect: {reason}",
                    endpoint.record.name
                );
                state.invalid.insert(row.key, text);
            }
            if let Ok(Some((name, spec))) = service {
                let key = (row.network, name);
                let containers = state.containers.entry(key.clone()).or_default();
                containers.insert(row.key, (is_own, spec));
                state.services.insert(row.key, key.clone());
                state.changed.insert(key);
            }
        }
    }

    async fn decide(
        &self,
        state: &mut LabelledServices,
        key: &ServiceKey,
    ) -> Result<(), ControllerError> {
        let existing = self.handle.record(SERVICES, key.clone()).await?;
        let existing = existing.map(|record| record.spec);
        let (none, name) = (BTreeMap::new(), &key.1);
        let containers = state.containers.get(key).unwrap_or(&none);
        let unused_since = state.unused.remove(key).unwrap_or_else(Instant::now);
        let spec = match labels::decide(existing.as_ref(), containers) {
            LabelStep::Keep => return Ok(()),
            LabelStep::Conflict => {
                let text = format!(
                    "the labels of a container of this node differ from service {name}, which keeps its ports while other containers have them: use the same labels on all hosts; `weft service ls` shows the ports"
                );
                state.failed.insert(key.clone(), text);
                return Ok(());
            }
            LabelStep::Put(spec) => Some(spec.clone()),
            LabelStep::Remove => {
                state.unused.insert(key.clone(), unused_since);
                state.waiting.insert(key.clone());
                let is_synced =
                    self.handle.synced().borrow().get(&key.0) == Some(&SyncState::Synced);
                let is_leader = self.raft.leader() == Some(self.context.node());
                if !is_leader || !is_synced || unused_since.elapsed() < KEPT_FOR {
                    return Ok(());
                }
                None
            }
        };
        let network = self.context.network_by_id(key.0).await?;
        let what = if spec.is_some() {
            "defined"
        } else {
            "removed after its last container"
        };
        match self
            .commit(&network, name, existing.clone(), spec, &[])
            .await
        {
            // Another node was faster. Its change causes the next decision.
            Err(_)
                if self
                    .handle
                    .record(SERVICES, key.clone())
                    .await?
                    .map(|it| it.spec)
                    != existing =>
            {
                return Ok(());
            }
            committed => committed?,
        }
        tracing::info!(network = %network.name, service = %name, "service of labels {what}");
        Ok(())
    }
}

impl LabelledServices {
    fn handle_services(&mut self, event: RowEvent<ServiceKey, ServiceRecord>) {
        if let RowEvent::Removed { key, .. } = &event {
            self.changed.insert(key.clone());
        }
        self.changed
            .extend(event.into_rows().into_iter().map(|it| it.key));
    }

    fn remove(&mut self, endpoint: EndpointId) {
        self.invalid.remove(&endpoint);
        let Some(key) = self.services.remove(&endpoint) else {
            return;
        };
        let containers = self.containers.entry(key.clone()).or_default();
        containers.remove(&endpoint);
        if containers.is_empty() {
            self.containers.remove(&key);
        }
        self.changed.insert(key);
    }
}
