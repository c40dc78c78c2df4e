//! Follows `podman rename`, of which Podman notifies no plugin.
//!
//! The plugin reports once where Podman stores a container. One task compares the endpoints with that [storage] when it changes.

mod abandoned;
mod resolver;
mod storage;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Notify, watch},
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until},
};
use weft_cluster::{
    Cluster, Context, ControllerError,
    context::{
        faults::{FaultInputs, FaultSource, FoundFaults},
        local_store::LocalStore,
        network_locks::NetworkLocks,
    },
    endpoints::{Endpoints, names::EndpointNames, properties},
};
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    keys::{SERVICE, TRAEFIK_NAME},
    model::{DnsName, EndpointId, EndpointRecord, NetworkId, NetworkRecord, printable},
    policy::NetworkPolicy,
    services::labels,
    tables::{CONTAINER_LABELS, POLICY},
};
use weft_store::{Store, StoreError, StoredEndpoint};
use weft_transport::{RetryLog, Stopped};

use self::{abandoned::is_of_podman, storage::ContainerLists};

/// Interval at which the storage is checked for changes, and a failed comparison is repeated.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Interval of complete comparisons. An endpoint of another runtime may have released a name.
const COMPARE_EVERY: Duration = Duration::from_secs(30);

/// `PUT /v1/networks/{network}/endpoints/{endpoint}/podman`: the container of an endpoint. Only Weft's plugins for Podman send it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PodmanReport {
    /// Podman's id of the container.
    pub container: String,
    /// The directories with Podman's lists of containers.
    pub directories: Vec<PathBuf>,
    /// The names that stay after a rename.
    pub aliases: Vec<DnsName>,
    /// Whether the endpoint has the name of a pod, which cannot change.
    pub is_pod: bool,
    /// Whether Compose has created it, so that no default is derived from its name.
    pub is_of_compose: bool,
    /// Whether its labels define a service without naming it.
    pub has_unnamed_service: bool,
    /// Whether it has a default route, but Podman's resolver passes none of its queries on.
    #[serde(default)]
    pub lacks_public_names: bool,
}

/// The endpoints of Podman. It warns of those whose permissions would not follow a rename, or that resolve no public names.
#[doc(hidden)]
pub struct PodmanEndpoints {
    context: Context,
    locks: Arc<NetworkLocks>,
    endpoints: Endpoints,
    store: LocalStore,
    reported: Notify,
    /// Why names could not be read.
    failures: watch::Sender<BTreeMap<EndpointId, String>>,
}

/// The names that Podman has now.
#[derive(Default)]
struct ListedNames {
    lists: ContainerLists,
    networks: BTreeMap<NetworkId, Vec<(EndpointNames, PodmanReport)>>,
    failures: BTreeMap<EndpointId, String>,
}

impl PodmanEndpoints {
    pub(crate) fn new(cluster: &Cluster) -> Arc<Self> {
        cluster.context.faults().register(Self {
            context: cluster.context.clone(),
            locks: cluster.locks.clone(),
            endpoints: cluster.endpoints.clone(),
            store: cluster.store.clone(),
            reported: Notify::new(),
            failures: watch::Sender::default(),
        })
    }

    /// Lets an endpoint follow the name of a Podman container.
    pub async fn report(
        self: &Arc<Self>,
        network: &str,
        endpoint: &str,
        report: &PodmanReport,
    ) -> Result<(), ControllerError> {
        let network = self.context.network(network).await?;
        let id = self
            .endpoints
            .own_endpoint(&network, endpoint)
            .await?
            .record
            .id;
        let json = serde_json::json!(report).to_string();
        let podman = self.clone();
        let stored = self.store.access(move |store| {
            store.put_podman_report(id, json.as_bytes())?;
            podman.reported.notify_one();
            Ok(())
        });
        stored.await
    }

    /// Renames endpoints until the node stops. It has no timer while there is no Podman container.
    pub(crate) async fn follow_names(self: Arc<Self>) -> Result<(), Stopped> {
        let log = RetryLog::default();
        let mut next_complete = Instant::now();
        loop {
            let is_complete = next_complete <= Instant::now();
            if is_complete {
                next_complete = Instant::now() + COMPARE_EVERY;
            }
            match self.compare_podman_names(is_complete).await {
                Ok(listed) if listed.lists.is_empty() && listed.failures.is_empty() => {
                    self.reported.notified().await;
                }
                Ok(listed) => tokio::select! {
                    () = self.reported.notified() => {}
                    () = until_stale(listed.lists) => {}
                    () = sleep_until(next_complete) => {}
                },
                Err(ControllerError::Stopped) => return Ok(()),
                Err(error) => {
                    if log.is_new(&error) {
                        tracing::warn!(%error, "cannot apply the names of Podman containers, retrying");
                    }
                    next_complete = Instant::now();
                    sleep(CHECK_EVERY).await;
                }
            }
        }
    }

    /// After an error, the other networks are still compared. Only a complete comparison includes the endpoints that have the name
    /// of their container, so that a start does not lock the network for longer with each container.
    async fn compare_podman_names(
        &self,
        is_complete: bool,
    ) -> Result<ListedNames, ControllerError> {
        let read = move |store: &Store| ListedNames::read(store, is_complete);
        let listed = self.store.access(read).await?;
        self.failures.send_replace(listed.failures.clone());
        let mut outcome = Ok(());
        for (network, containers) in &listed.networks {
            let applied = self.apply_podman_names(*network, containers).await;
            outcome = outcome.and(applied);
        }
        outcome.map(|()| listed)
    }

    async fn apply_podman_names(
        &self,
        network: NetworkId,
        containers: &[(EndpointNames, PodmanReport)],
    ) -> Result<(), ControllerError> {
        let record = self.context.network_by_id(network).await?;
        let all = Vec::from_iter(containers.iter().map(|(names, _)| names.clone()));
        self.endpoints.rename(network, all.clone()).await?;
        for (names, report) in containers {
            if let Some(mut stored) = self
                .store
                .own_endpoint_by_id(network, names.endpoint)
                .await?
                && report.update_defaults(&record, &mut stored)
            {
                let change = |endpoint: &mut StoredEndpoint| {
                    report.update_defaults(&record, endpoint);
                };
                self.endpoints
                    .change_entries(network, names.endpoint, change)
                    .await?;
            }
        }
        // A service that was named after its container has kept the former name as an alias until now.
        self.endpoints.rename(network, all).await.map(drop)
    }
}

impl PodmanReport {
    /// Returns whether the network namespace with this path is one of Podman.
    pub fn is_expected_for(sandbox: &Path) -> bool {
        is_of_podman(sandbox)
    }

    /// Updates the labels that are derived from the name of an endpoint. Returns whether one has changed.
    fn update_defaults(&self, network: &NetworkRecord, endpoint: &mut StoredEndpoint) -> bool {
        let stored = properties::record(endpoint, CONTAINER_LABELS);
        let Some(before) = stored.filter(|_| !self.is_of_compose) else {
            return false;
        };
        let name = &endpoint.record.name;
        let mut now = before.clone();
        if self.has_unnamed_service
            && let Some(service) = now.get_mut(SERVICE)
        {
            *service = name.to_string();
        }
        now.extend(labels::replicated(network, name, &before).remove_entry(TRAEFIK_NAME));
        properties::set_record(endpoint, CONTAINER_LABELS, Some(&now));
        now != before
    }
}

impl ListedNames {
    fn read(store: &Store, is_complete: bool) -> Result<Self, StoreError> {
        let mut listed = Self::default();
        for (id, json) in store.podman_reports()? {
            let record =
                store.query_endpoints(|own| own.get(id).map(|stored| stored.record.clone()))?;
            if let Some(record) = record
                && let Err(error) = listed.add(&record, &json, is_complete)
            {
                listed.failures.insert(id, error.to_string());
            }
        }
        Ok(listed)
    }

    fn add(
        &mut self,
        endpoint: &EndpointRecord,
        json: &[u8],
        is_complete: bool,
    ) -> std::io::Result<()> {
        let report: PodmanReport = serde_json::from_slice(json)?;
        if report.is_pod {
            return Ok(());
        }
        let name = self.lists.name(&report.container, &report.directories)?;
        if !is_complete && name == endpoint.name.as_str() {
            return Ok(());
        }
        let own = DnsName::new(&name).into_iter();
        let names = EndpointNames {
            endpoint: endpoint.id,
            names: own.chain(report.aliases.iter().cloned()).collect(),
            is_complete: true,
        };
        self.networks
            .entry(endpoint.network)
            .or_default()
            .push((names, report));
        Ok(())
    }
}

impl PodmanEndpoints {
    async fn warnings(&self, network: &NetworkRecord) -> Result<Vec<NodeFault>, ControllerError> {
        let mut endpoints = properties::joined_with(&self.store, network.id, POLICY).await?;
        // The report precedes the labels.
        endpoints.retain(|(_, policy)| policy.as_ref().is_none_or(|policy| !policy.is_pending));
        let failures = self.failures.borrow().clone();
        let network = network.name.clone();
        let found = self.store.access(move |store| {
            let mut warnings = Vec::new();
            for (record, _) in endpoints {
                let (reason, remedy) = match failures.get(&record.id) {
                    Some(reason) => (printable(reason), "let the daemon read Podman's storage"),
                    None if lacks_report(store, record.id)? => (
                        "its storage is unknown".to_owned(),
                        "restart it, without options of Podman such as --root",
                    ),
                    None => continue,
                };
                let message = format!(
                    "the permissions of container {} in network {network} do not follow `podman rename`: {reason}",
                    record.name
                );
                let fault = FaultCode::Policy.warning(FaultSubject::Endpoint(record.id), message);
                warnings.push(fault.with_remedy("; ", remedy));
            }
            Ok(warnings)
        });
        found.await
    }
}

impl FaultSource for PodmanEndpoints {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let found = async move {
            let mut faults = self.store.access(resolver::warnings).await?;
            for network in inputs.networks {
                if NetworkPolicy::of(network).is_active() {
                    faults.extend(self.warnings(network).await?);
                }
            }
            Ok(faults)
        };
        found.boxed()
    }
}

fn lacks_report(store: &Store, endpoint: EndpointId) -> Result<bool, StoreError> {
    let sandbox = store.sandbox(endpoint)?;
    Ok(
        sandbox.is_some_and(|sandbox| is_of_podman(Path::new(&sandbox.path)))
            && store.podman_report(endpoint)?.is_none(),
    )
}

async fn until_stale(lists: ContainerLists) {
    let lists = Arc::new(lists);
    loop {
        sleep(CHECK_EVERY).await;
        let lists = lists.clone();
        if spawn_blocking(move || lists.is_stale())
            .await
            .unwrap_or(true)
        {
            return;
        }
    }
}
