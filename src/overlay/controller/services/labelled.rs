//! Services that the labels of containers define. The node of such a container creates the service, and the leader replaces it by a
//! reservation. If the leader has no container network, the live node with the lowest id does that.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::{Instant, sleep_until};
use weft_cluster::{ControllerError, ServiceError, endpoints::properties, lacks_containers};
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject},
    model::{ContainerLabels, EndpointId, Name, NetworkId, ServiceRecord, ServiceSpec},
    netdb::SyncState,
    services::{
        claims::{self, KEPT_FOR, ServiceClaim, ServiceOwner},
        discovery,
        labels::{self, LabelStep},
        reservations::is_reservation,
    },
    tables::{CONTAINER_LABELS, ENDPOINTS, Row, SERVICES},
};
use weft_transport::{RowEvent, Stopped};

use super::{
    ServiceKey, Services,
    define::{DefineError, change_of, retry_hint},
    node_name,
    published::guard::PortRefusal,
    reservations::{EXPIRE_EVERY, Reservations},
};
use crate::reconciler::entries::until_synced;

/// Delay before a failed step is repeated.
const RETRY: Duration = Duration::from_secs(2);
/// Maximum delay before the nodes are asked again for labels that were refused. It doubles from [`RETRY`].
const REFUSED_RETRY_MAX: Duration = Duration::from_secs(60);
/// The text between the name of a container and the error of its labels. Bundles search for it, because the error may quote a value.
pub const BEFORE_LABEL_ERROR: &str = " have no effect: ";

/// The labelled containers of the cluster.
#[derive(Default)]
struct LabelledServices {
    /// For each service, the labels of its containers, and whether each is on this node.
    containers: BTreeMap<ServiceKey, BTreeMap<EndpointId, (bool, ServiceClaim)>>,
    services: BTreeMap<EndpointId, ServiceKey>,
    /// The services that need a decision now, and those that need another one later.
    changed: BTreeSet<ServiceKey>,
    waiting: BTreeSet<ServiceKey>,
    /// Since when each service has had no container.
    unused: BTreeMap<ServiceKey, Instant>,
    reservations: Reservations,
    /// The services that belong to a Compose project.
    owners: BTreeMap<ServiceKey, ServiceOwner>,
    /// Warnings about all containers, and about the services of those of this node.
    invalid: BTreeMap<EndpointId, String>,
    failed: BTreeMap<ServiceKey, String>,
    /// The last failed attempt for each service with a container on this node.
    refused: BTreeMap<ServiceKey, RefusedLabels>,
}

/// Labels that could not be applied. Without this record, each revert of a service would cause the next attempt.
struct RefusedLabels {
    spec: ServiceSpec,
    warning: String,
    delay: Duration,
    /// `None`: only a command, or another container, tries again.
    retry_at: Option<Instant>,
}

impl Services {
    /// Follows the labels of all containers until the node stops.
    pub(crate) async fn follow_labels(self) -> Result<(), Stopped> {
        until_synced(&self.handle, NetworkId::CLUSTER).await;
        let mut labels = self.kernel.handle.watch_table(CONTAINER_LABELS);
        let mut services = self.handle.watch_table(SERVICES);
        let (mut state, mut next) = (LabelledServices::default(), Instant::now());
        let started = Instant::now();
        let mut next_expiry = started + EXPIRE_EVERY;
        loop {
            tokio::select! {
                biased;
                event = labels.next() => self.handle_labels(&mut state, event?).await,
                event = services.next() => state.handle_services(event?),
                () = sleep_until(next), if !state.waiting.is_empty() => {
                    state.changed.append(&mut state.waiting);
                    next = Instant::now() + RETRY;
                }
                () = sleep_until(next_expiry), if !state.reservations.is_empty() => {
                    next_expiry = Instant::now() + EXPIRE_EVERY;
                    if self.removes_services().await.unwrap_or(false) && let Err(error) = self.expire_reservations(&state.reservations).await {
                        tracing::warn!(%error, "cannot release the address of a former service, retrying");
                    }
                }
            }
            while let Some(key) = state.changed.pop_first() {
                state.failed.remove(&key);
                if let Err(error) = self.decide(&mut state, &key, started.elapsed()).await {
                    let text = format!(
                        "the labels of service {} have no effect yet: {error}",
                        key.1
                    );
                    state.failed.insert(key.clone(), text);
                    state.waiting.insert(key);
                }
            }
            let invalid = state.invalid.iter().map(|(endpoint, text)| {
                FaultCode::InvalidLabels.warning(FaultSubject::Endpoint(*endpoint), text)
            });
            let failed = state.failed.iter().map(|((network, name), text)| {
                let subject = FaultSubject::Service(*network, name.clone());
                FaultCode::LabelsNotApplied.warning(subject, text)
            });
            self.faults.report(invalid.chain(failed));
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
            let is_own = row.owner == self.context.node();
            let invalid = labels::read(&row.record)
                .err()
                .map(|error| error.to_string());
            let invalid =
                invalid.or_else(|| Some(discovery::check(&row.record).err()?.to_string()));
            if let Some(reason) = invalid {
                let name = self
                    .container_name(&row)
                    .await
                    .unwrap_or_else(|_stopped| row.key.to_string());
                let text = format!("labels of container {name}{BEFORE_LABEL_ERROR}{reason}");
                state.invalid.insert(row.key, text);
            }
            if let Some(claim) = ServiceClaim::read(&row.record) {
                let key = (row.network, claim.service().clone());
                let containers = state.containers.entry(key.clone()).or_default();
                containers.insert(row.key, (is_own, claim));
                state.services.insert(row.key, key.clone());
                state.changed.insert(key);
            }
        }
    }

    async fn decide(
        &self,
        state: &mut LabelledServices,
        key: &ServiceKey,
        now: Duration,
    ) -> Result<(), ControllerError> {
        let existing = self.handle.record(SERVICES, key.clone()).await?;
        let existing = existing.map(|record| record.spec);
        let reserved_since = state.reservations.remove(key);
        self.publish_owner(state, key, existing.as_ref(), now)
            .await?;
        let (none, name) = (BTreeMap::new(), &key.1);
        let containers = state.containers.get(key).unwrap_or(&none);
        let unused_since = state.unused.remove(key).unwrap_or_else(Instant::now);
        let specs = containers.iter();
        let specs = specs.filter(|(_, (_, claim))| !claim.is_overruled(existing.as_ref()));
        let specs = specs.map(|(id, (is_own, claim))| (*id, (*is_own, claim.spec().clone())));
        let specs = specs.collect();
        let step = labels::decide(existing.as_ref(), &specs);
        if let Some(service) = existing.as_ref().filter(|spec| !is_reservation(spec))
            && let Some(warning) = warning(name, service, step, containers)
        {
            state.failed.insert(key.clone(), warning);
        }
        match step {
            LabelStep::Keep | LabelStep::Conflict => {}
            LabelStep::Put(spec) => self.apply_labels(state, key, existing, spec).await?,
            LabelStep::Remove if existing.as_ref().is_some_and(is_reservation) => {
                state
                    .reservations
                    .insert(key.clone(), reserved_since.unwrap_or_else(Instant::now));
            }
            LabelStep::Remove => {
                state.unused.insert(key.clone(), unused_since);
                state.waiting.insert(key.clone());
                let is_synced =
                    self.handle.synced().borrow().get(&key.0) == Some(&SyncState::Synced);
                if let Some(was) = existing
                    && is_synced
                    && unused_since.elapsed() >= KEPT_FOR
                    && self.removes_services().await?
                {
                    self.reserve(&mut state.reservations, key, was).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether this is the one node that removes unused services.
    async fn removes_services(&self) -> Result<bool, ControllerError> {
        let Some(leader) = self.raft.leader() else {
            return Ok(false);
        };
        let mut live = self.context.node_capabilities().await?;
        let is_unable = live.get(&leader).is_some_and(|has| lacks_containers(has));
        live.retain(|_, has| !lacks_containers(has));
        let chosen = live.keys().next().filter(|_| is_unable);
        Ok(*chosen.unwrap_or(&leader) == self.context.node())
    }

    /// Returns the name of a container, with that of its node unless it is this one.
    async fn container_name(
        &self,
        row: &Row<EndpointId, ContainerLabels>,
    ) -> Result<String, ControllerError> {
        if let Some(own) = self.store.own_endpoint_by_id(row.network, row.key).await? {
            return Ok(own.record.name.to_string());
        }
        // The record may follow the labels.
        let record = self
            .kernel
            .handle
            .get(row.network, ENDPOINTS.name(), ENDPOINTS.key(&row.key))
            .await?;
        let record = record.and_then(|entry| ENDPOINTS.read_record(&entry.value).ok());
        let name = record.map_or_else(|| row.key.to_string(), |record| record.name.to_string());
        let node = node_name(&self.context.admitted_names().await?, row.owner);
        Ok(format!("{name} on node {node}"))
    }

    /// Adds the owner of a service to the labels of this node's containers of other projects, or removes it.
    async fn publish_owner(
        &self,
        state: &mut LabelledServices,
        key: &ServiceKey,
        service: Option<&ServiceSpec>,
        now: Duration,
    ) -> Result<(), ControllerError> {
        let mut none = BTreeMap::new();
        let containers = state.containers.get_mut(key).unwrap_or(&mut none);
        let mut owner = state.owners.remove(key).unwrap_or_else(|| {
            let own = containers.values().filter(|(is_own, _)| *is_own);
            ServiceOwner::restore(own.map(|(_, claim)| claim))
        });
        owner.handle_claims(service, containers.values().map(|(_, claim)| claim), now);
        if owner.is_known() {
            state.owners.insert(key.clone(), owner.clone());
        }
        if owner.is_absent() {
            state.waiting.insert(key.clone());
        }
        for (id, (is_own, claim)) in containers {
            if !*is_own || owner.label(claim) == claim.owner() {
                continue;
            }
            let label = owner.label(claim).map(str::to_owned);
            let change = |endpoint: &mut _| {
                let Some(mut stored) = properties::record(endpoint, CONTAINER_LABELS) else {
                    return;
                };
                match label.clone() {
                    Some(project) => stored.insert(labels::OWNER.to_owned(), project),
                    None => stored.remove(labels::OWNER),
                };
                properties::set_record(endpoint, CONTAINER_LABELS, Some(&stored));
            };
            Box::pin(self.endpoints.change_entries(key.0, *id, change)).await?;
            claim.set_owner(label);
        }
        Ok(())
    }

    /// Defines a service as a command does, unless the same labels were refused recently.
    async fn apply_labels(
        &self,
        state: &mut LabelledServices,
        key: &ServiceKey,
        existing: Option<ServiceSpec>,
        spec: &ServiceSpec,
    ) -> Result<(), ControllerError> {
        let network = self.context.network_by_id(key.0).await?;
        let name = &key.1;
        let refused = match state.refused.remove(key).filter(|last| last.spec == *spec) {
            Some(last) if last.retry_at.is_none_or(|at| Instant::now() < at) => last,
            last => {
                let change = change_of(&network, name, existing.clone(), Some(spec.clone()));
                let error = match Box::pin(self.define(&network, change, false)).await {
                    Ok(_) => {
                        tracing::info!(network = %network.name, service = %name, "service of labels defined");
                        return Ok(());
                    }
                    // Another node was faster. Its change causes the next decision.
                    Err(DefineError::Refused(_)) if self.has_changed(key, &existing).await? => {
                        return Ok(());
                    }
                    Err(error) => error,
                };
                RefusedLabels::new(&network.name, name, spec, error, last)
            }
        };
        state.failed.insert(key.clone(), refused.warning.clone());
        state.waiting.extend(refused.retry_at.map(|_| key.clone()));
        state.refused.insert(key.clone(), refused);
        Ok(())
    }
}

impl RefusedLabels {
    fn new(
        network: &Name,
        service: &Name,
        spec: &ServiceSpec,
        error: DefineError,
        last: Option<Self>,
    ) -> Self {
        let is_reverted = matches!(error, DefineError::Reverted(_));
        let error = ControllerError::from(error);
        // Other failures, such as a missing leader, have asked no node.
        let has_asked = matches!(
            error,
            ControllerError::Service(ServiceError::NotInEffect { .. })
        ) || matches!(&error, ControllerError::Named { error, .. } if matches!(**error, ControllerError::Timeout(_)));
        let delay = match last {
            Some(last) if has_asked => REFUSED_RETRY_MAX.min(last.delay * 2),
            Some(_) | None => RETRY,
        };
        let error = error.to_string();
        // A node of release 0.3.0 would take the port at an attempt while its program restarts.
        let needs_command = is_reverted && PortRefusal::says_in_use(&error);
        let hint = retry_hint(network, service);
        Self {
            spec: spec.clone(),
            warning: format!("the labels of service {service} have no effect yet: {error}; {hint}"),
            delay,
            retry_at: (!needs_command).then(|| Instant::now() + delay),
        }
    }
}

/// Returns why the labels of a container of this node do not apply to an existing service.
fn warning(
    name: &Name,
    service: &ServiceSpec,
    step: LabelStep<'_>,
    containers: &BTreeMap<EndpointId, (bool, ServiceClaim)>,
) -> Option<String> {
    let label = labels::SERVICE;
    let has_conflict = containers.values().any(|(is_own, claim)| {
        *is_own && claim.is_overruled(Some(service)) && claim.contradicts(service)
    });
    if has_conflict || step == LabelStep::Conflict {
        return Some(format!(
            "the labels of a container of this node differ from service {name}, which keeps its ports while other containers have them: use the same labels on all hosts, or another name in the label {label}; `weft service ls` shows the ports"
        ));
    }
    let is_excluded =
        !matches!(step, LabelStep::Put(_)) && has_excluded_container(name, service, containers);
    is_excluded.then(|| format!(
        "a container of this node is no backend of service {name}, because another Compose project has that name: set the label {label} to another name, or to this one to share the service"
    ))
}

/// Returns whether a container of this node names a service from labels, and is not among its backends.
fn has_excluded_container(
    service: &Name,
    spec: &ServiceSpec,
    containers: &BTreeMap<EndpointId, (bool, ServiceClaim)>,
) -> bool {
    let all = || containers.values().map(|(is_own, claim)| (*is_own, claim));
    let backends = claims::backends(service.as_str(), spec, all());
    let own_backends = backends.into_iter().filter(|is_own| *is_own).count();
    spec.from_labels && own_backends < all().filter(|(is_own, _)| *is_own).count()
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
        if !containers.values().any(|(is_own, _)| *is_own) {
            self.refused.remove(&key);
        }
        if containers.is_empty() {
            self.containers.remove(&key);
        }
        self.changed.insert(key);
    }
}
