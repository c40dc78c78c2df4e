//! Puts the interfaces of endpoints into network namespaces and TAP devices, and gives each namespace its DNS server.

pub(crate) mod host_guard;
mod missing_addresses;
mod repair;
pub(crate) mod stored;
mod taps;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{sync::watch, task::JoinSet, time::timeout};
use weft_cluster::{
    Cluster, Context, ControllerError, EndpointView, Endpoints, EntryPublisher, SandboxRequest,
    context::{local_store::LocalStore, network_locks::NetworkLocks},
    feature::NetworkFeatures,
};
use weft_core::{
    model::{EndpointId, EndpointRecord, NetworkId, NetworkRecord},
    netdb::SyncState,
    services::hosts,
};
use weft_dataplane::DnsServers;
use weft_dns::SandboxDns;
use weft_transport::Handle;

use self::{
    host_guard::HostGuard,
    stored::{place, remember_sandbox},
};
use crate::dataplane::DataplaneSlot;

/// Maximum time that a new container waits for the first synchronisation of its network.
const SYNCED_WITHIN: Duration = Duration::from_secs(2);

/// The sandboxes of this node's endpoints.
#[doc(hidden)]
pub struct Sandboxes {
    context: Context,
    handle: Handle,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
    publisher: EntryPublisher,
    endpoints: Endpoints,
    features: NetworkFeatures,
    sandbox_dns: SandboxDns,
    host_guard: HostGuard,
    dataplane: DataplaneSlot,
    /// For each joined endpoint with two addresses, the task that compares them with those in its sandbox.
    address_checks: watch::Sender<BTreeMap<EndpointId, JoinSet<()>>>,
}

impl Sandboxes {
    pub(crate) fn new(
        cluster: &Cluster,
        sandbox_dns: &SandboxDns,
        host_guard: &HostGuard,
        dataplane: &DataplaneSlot,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: cluster.context.clone(),
            handle: cluster.parts.handle.clone(),
            store: cluster.store.clone(),
            locks: cluster.locks.clone(),
            publisher: cluster.publisher.clone(),
            endpoints: cluster.endpoints.clone(),
            features: cluster.features.clone(),
            sandbox_dns: sandbox_dns.clone(),
            host_guard: host_guard.clone(),
            dataplane: dataplane.clone(),
            address_checks: watch::Sender::default(),
        })
    }

    /// Joins an endpoint whose interface a container engine will move to this sandbox.
    pub(crate) async fn join_for_engine(
        &self,
        network: &NetworkRecord,
        endpoint: &str,
        sandbox: &Path,
    ) -> Result<EndpointView, ControllerError> {
        self.until_names_known(network.id).await;
        let _lock = self.locks.lock(network.id).await;
        let stored = self.endpoints.own_endpoint(network, endpoint).await?;
        let driver = self.endpoints.driver(network).await?;
        remember_sandbox(&self.store, stored.record.id, sandbox).await?;
        let (now, joined) = self.endpoints.join_on_driver(&*driver, stored).await?;
        driver.moved_by_engine(&now.record, &joined, sandbox).await;
        self.serve_sandbox(&now.record, sandbox, DnsServers::Engine)
            .await;
        tracing::info!(network = %network.name, endpoint = %now.record.name, "endpoint joined");
        Ok(self.context.view(&now, Some(joined)))
    }

    /// Joins an endpoint, and moves its interface into a sandbox. On failure, restores its previous state.
    pub(crate) async fn enter(
        &self,
        network: &NetworkRecord,
        endpoint: &str,
        request: SandboxRequest,
    ) -> Result<EndpointView, ControllerError> {
        let SandboxRequest {
            place: sandbox,
            has_default_route,
        } = request;
        self.until_names_known(network.id).await;
        let _lock = self.locks.lock(network.id).await;
        let before = self.endpoints.own_endpoint(network, endpoint).await?;
        let driver = self.endpoints.driver(network).await?;
        // A joined endpoint stays in its sandbox if it cannot be moved.
        if !before.joined {
            remember_sandbox(&self.store, before.record.id, &sandbox.path).await?;
        }
        let (now, mut joined) = self
            .endpoints
            .join_on_driver(&*driver, before.clone())
            .await?;
        if !has_default_route {
            joined.gateways.clear();
        }
        let path = sandbox.path.display();
        let moved = async {
            let is_member = hosts::is_host(self.context.node(), now.record.id);
            let _guarded = self
                .host_guard
                .protect(&sandbox, &joined, is_member)
                .await?;
            Ok(driver
                .move_to_sandbox(&now.record, &joined, &sandbox)
                .await?)
        };
        match moved.await {
            Ok(name) => {
                if before.joined {
                    self.release_tap(before.record.id).await?;
                    remember_sandbox(&self.store, before.record.id, &sandbox.path).await?;
                }
                self.serve_sandbox(&now.record, &sandbox.path, DnsServers::Any)
                    .await;
                tracing::info!(network = %network.name, endpoint = %now.record.name, sandbox = %path, %name, "endpoint joined in a sandbox");
                let mut view = self.context.view(&now, Some(joined));
                if let Some(sandbox) = &mut view.sandbox {
                    sandbox.name = Some(name);
                }
                Ok(view)
            }
            Err(error) => {
                if !before.joined {
                    let left = self.publisher.unpublish(now).await?;
                    driver.leave(network.id, left.record.id).await?;
                }
                Err(error)
            }
        }
    }

    /// Waits until this node has received the entries of a network, which the first query of a container needs.
    async fn until_names_known(&self, network: NetworkId) {
        let mut states = self.handle.synced();
        let synced = states.wait_for(|states| states.get(&network) != Some(&SyncState::Syncing));
        // Containers also start on a host that is alone.
        let _ = timeout(SYNCED_WITHIN, synced).await;
    }

    /// Answers DNS queries in the sandbox of a joined endpoint, and follows its addresses.
    async fn serve_sandbox(&self, record: &EndpointRecord, path: &Path, servers: DnsServers) {
        self.endpoints.keep_in_sandbox(record.id);
        self.check_addresses(record, path.to_owned());
        self.sandbox_dns.enter(place(record, path, servers)).await;
    }

    /// Publishes only those addresses of a joined endpoint that its sandbox has, until the endpoint is withdrawn.
    fn check_addresses(&self, record: &EndpointRecord, sandbox: PathBuf) {
        if record.second.is_some() {
            let check = missing_addresses::follow(self.publisher.clone(), record.clone(), sandbox);
            let task = self.context.monitor().spawn(check);
            self.address_checks
                .send_modify(|all| drop(all.insert(record.id, task)));
        }
    }

    /// Ends the DNS server and the checks of an endpoint.
    pub(crate) fn stop_serving(&self, endpoint: EndpointId) {
        self.sandbox_dns.leave(endpoint);
        self.address_checks
            .send_modify(|all| drop(all.remove(&endpoint)));
    }

    /// Ends all checks, because the node stops.
    pub(crate) fn stop_address_checks(&self) {
        self.address_checks.send_replace(BTreeMap::new());
    }
}
