//! Lifecycle of one network on this node: setup, event feed, removal.

mod cluster_tables;
mod feed;
mod removed;
mod stale;
mod tasks;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::FutureExt;
use tokio::sync::{Mutex, oneshot, watch};
use tokio_util::sync::CancellationToken;
use weft_contract::{Driver, DriverError, NodePlace, Registry, RegistryKind, Scope, TableInterest};
use weft_state::{
    diagnosis::fault::{FaultCode, FaultSubject},
    model::{EndpointRecord, Name, NetworkId, NetworkRecord, Prefix},
    netdb::WriteError,
};
use weft_store::{NetworkIntent, StoredEndpoint};
use weft_transport::{Backoff, Handle, PutError, RetryLog, Stopped};

use super::{
    Context, ControllerError, Dependencies, Endpoints, EntryPublisher, IpamDrivers,
    NetworkAllocators, NetworkTables, Networks,
    attachments::feed::{Feed, FeedPositions},
    context::{
        faults::FaultReporter, local_store::LocalStore, network_locks::NetworkLocks,
        setup_state::SetupState,
    },
    error::ignore_refusal,
    feature::NetworkFeatures,
    ipam::{AddressOwner, NetworkIpam, for_driver, journal::ReleaseScope},
    networks::encryption,
};

/// First and maximum delay before a retry.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// Delay before the list of nodes is sent to a driver again.
const RESEND_NODES_AFTER: Duration = Duration::from_secs(5);

/// Locked during each step of a network's setup. The removal waits for it, because a plugin and the data file also execute a call that
/// was dropped.
type SetupStepLock = Mutex<()>;

/// Attaches this node to networks: creates them in their drivers, and sends the drivers the entries of other nodes.
#[derive(Clone)]
pub struct NetworkAttachments {
    context: Context,
    handle: Handle,
    registry: Arc<Registry>,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
    publisher: Arc<EntryPublisher>,
    ipam: Arc<IpamDrivers>,
    allocators: Arc<NetworkAllocators>,
    endpoints: Arc<Endpoints>,
    networks: Arc<Networks>,
    tables: Arc<NetworkTables>,
    features: NetworkFeatures,
    /// For each network, the events that its driver has received.
    feed_positions: FeedPositions,
    cluster_feeds: Arc<cluster_tables::PluginFeeds>,
}

impl NetworkAttachments {
    pub(super) fn new(
        parts: &Dependencies,
        context: &Context,
        locks: &Arc<NetworkLocks>,
        publisher: &EntryPublisher,
        ipam: &IpamDrivers,
        allocators: &NetworkAllocators,
        endpoints: &Endpoints,
        networks: &Networks,
        tables: &NetworkTables,
        features: &NetworkFeatures,
    ) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            registry: parts.registry.clone(),
            store: LocalStore::new(&parts.store),
            locks: locks.clone(),
            publisher: Arc::new(publisher.clone()),
            ipam: Arc::new(ipam.clone()),
            allocators: Arc::new(allocators.clone()),
            endpoints: Arc::new(endpoints.clone()),
            networks: Arc::new(networks.clone()),
            tables: Arc::new(tables.clone()),
            features: features.clone(),
            feed_positions: watch::Sender::default(),
            cluster_feeds: Arc::default(),
        }
    }

    /// Marks the stored endpoints whose sandbox does not exist as not joined. It takes no locks, so it must end before the
    /// controller runs and receives requests.
    pub async fn check_sandboxes(&self) -> Result<(), ControllerError> {
        self.features.extension()?.check_sandboxes().await
    }

    /// Sets up a network and keeps it until `removed`, then removes it. Both steps are retried until they succeed.
    #[doc(hidden)]
    pub async fn serve_network(
        self,
        record: watch::Receiver<NetworkRecord>,
        removed: CancellationToken,
    ) {
        loop {
            self.serve_until_removed(record.clone(), &removed).await;
            if removed.is_cancelled() {
                return;
            }
        }
    }

    /// A network also counts as removed when another one has its id, after a restore from a backup.
    async fn serve_until_removed(
        &self,
        record: watch::Receiver<NetworkRecord>,
        removed: &CancellationToken,
    ) {
        let (network, mut changes) = (record.borrow().clone(), record.clone());
        let id = network.id;
        let mut used = AcquiredDrivers::default();
        let replaced = changes
            .wait_for(|new| !new.is_same(&network))
            .map(|changed| changed.is_ok());
        let step = SetupStepLock::default();
        let ended = async {
            tokio::select! {
                () = removed.cancelled() => {}
                true = replaced => {}
            }
            self.context.set_setup(id, SetupState::Removing);
            drop(step.lock().await);
        };
        tokio::select! {
            biased;
            () = ended => {}
            () = self.serve(record, &mut used, &step) => {}
        }
        // The last step may have set another state.
        self.context.set_setup(id, SetupState::Removing);
        // Steps that end are boxed: otherwise the task of each network keeps their memory.
        Box::pin(self.tear_down_with_retries(&network)).await;
        used.release(&self.registry);
        // Fails only if the node has stopped.
        let _ = self.handle.set_checked_tables(id, None).await;
        self.context.remove_setup(id);
        self.feed_positions.send_modify(|feed_positions| {
            feed_positions.remove(&id);
        });
        self.tables.remove_driver_tables(id);
        self.networks.set_engine_problem(id, None);
        self.networks.set_applied_options(id, None);
        tracing::info!(network = %network.name, "network removed from this node");
    }

    /// Sets up the network and feeds its driver. Repeats this whenever the driver has lost its state or the record has changed.
    /// Ends only with the removal.
    async fn serve(
        &self,
        mut record: watch::Receiver<NetworkRecord>,
        used: &mut AcquiredDrivers,
        step: &SetupStepLock,
    ) {
        let mut feed = Feed::new(
            self.handle.clone(),
            record.borrow().id,
            self.feed_positions.clone(),
        );
        let mut outdated = None;
        loop {
            let mut has_changed = false;
            let (network, ready) =
                Box::pin(self.set_up_with_retries(&mut record, outdated.take(), step)).await;
            let network = &network;
            used.acquire(&self.registry, network).await;
            let tables = ready
                .interests
                .iter()
                .map(|interest| interest.table.clone());
            self.tables.set_driver_tables(network.id, tables.collect());
            let (initial_sync, all_delivered) = oneshot::channel();
            let feeding = async {
                if ready.interests.is_empty() {
                    drop(initial_sync);
                } else {
                    // Ends with the node.
                    let _ = feed
                        .run(&*ready.driver, &ready.interests, initial_sync)
                        .await;
                }
                std::future::pending::<()>().await;
            };
            let serving = async {
                tokio::select! { () = feeding => {}
                    () = ready.session.cancelled() => {}
                    () = ready.driver.watch_over() => {}
                    Ok(()) = record.changed() => {
                        has_changed = true;
                        ready.session.cancel();
                    }
                    // These end with the node.
                    _stopped = self.send_node_changes(&*ready.driver) => std::future::pending().await,
                    _stopped = self.check_stale_endpoints(network.id, &ready) => std::future::pending().await,
                    _stopped = self.feed_plugin(&network.driver, &ready.driver) => std::future::pending().await,
                }
            };
            let completed = Box::pin(self.complete_setup(&ready, network, all_delivered, step));
            let sandboxes = async {
                tokio::select! {
                    () = self.leave_with_sandboxes(&*ready.driver, network) => {}
                    () = self.expire_abandoned(network) => {}
                    () = ready.session.cancelled() => {}
                }
            };
            tokio::join!(serving, completed, sandboxes);
            self.networks.set_applied_options(network.id, None);
            if has_changed {
                tracing::info!(network = %network.name, "applying changed options of the network");
                outdated = Some(ready.driver.session());
                continue;
            }
            let reason = "its driver was restarted or has stopped".to_owned();
            self.context
                .set_setup(network.id, SetupState::Failed(reason));
            tracing::info!(network = %network.name, "setting up network again: its driver has lost its state");
        }
    }

    /// Sets up the network with its newest record, and returns that. `outdated` is the session of a driver that has the network with
    /// earlier options.
    async fn set_up_with_retries(
        &self,
        record: &mut watch::Receiver<NetworkRecord>,
        outdated: Option<CancellationToken>,
        step: &SetupStepLock,
    ) -> (NetworkRecord, ReadyDriver) {
        let mut backoff = Backoff::new(RETRY);
        let log = RetryLog::default();
        loop {
            let running = step.lock().await;
            let network = record.borrow_and_update().clone();
            let is_update = outdated
                .as_ref()
                .is_some_and(|session| !session.is_cancelled());
            match self.set_up(&network, is_update).await {
                Ok(ready) => return (network, ready),
                Err(error) => {
                    if log.is_new(&error) {
                        tracing::warn!(network = %network.name, %error, "network setup failed, retrying");
                    }
                    let state = SetupState::after_error(&network.driver, &error);
                    self.context.set_setup(network.id, state);
                }
            }
            drop(running);
            backoff.wait().await;
        }
    }

    async fn set_up(
        &self,
        network: &NetworkRecord,
        is_update: bool,
    ) -> Result<ReadyDriver, ControllerError> {
        self.bind(network).await?;
        self.handle.attach_listed(network.id).await?;
        self.features.set_up(network).await?;
        let driver = self
            .registry
            .get(&network.driver, self.context.now())
            .await?;
        // Read the session before the first call, so that a later loss of the driver's state is detected.
        let session = driver.session().child_token();
        if driver.outlives_daemon() {
            let (id, name) = (network.id, network.driver.clone());
            self.store
                .access(move |store| store.put_network_intent((NetworkIntent::SetUp, id), &name))
                .await?;
        }
        let record = encryption::pin(&self.store, network.clone()).await?;
        let record = for_driver(record, driver.address().is_some());
        if is_update {
            driver.update_network(&record).await?;
        }
        let interests = driver.create_network(&record).await?;
        let interests = match driver.capability().connectivity_scope {
            Scope::Global => interests,
            Scope::Local => Vec::new(),
        };
        Ok(ReadyDriver {
            driver,
            session,
            interests,
        })
    }

    /// Restores the stored endpoints in the driver. Notifies the driver when it also has all entries of other nodes. Ends at the
    /// latest with the driver's session.
    async fn complete_setup(
        &self,
        ready: &ReadyDriver,
        network: &NetworkRecord,
        all_delivered: oneshot::Receiver<()>,
        step: &SetupStepLock,
    ) {
        self.restore_with_retries(ready, network, step).await;
        let completed = async {
            // A driver without tables of interest receives no entries.
            let _ = all_delivered.await;
            report_initial_sync(&*ready.driver, network.id, network.name.as_str()).await;
        };
        tokio::select! {
            () = completed => {}
            () = ready.session.cancelled() => {}
        }
    }

    /// Restores the stored endpoints in the driver. The network is ready after the first attempt. Ends at the latest with the
    /// driver's session, but never within a step.
    async fn restore_with_retries(
        &self,
        ready: &ReadyDriver,
        network: &NetworkRecord,
        step: &SetupStepLock,
    ) {
        let mut backoff = Backoff::new(RETRY);
        let log = RetryLog::default();
        let faults = self.context.faults().reporter();
        let restore = || async {
            let _running = step.lock().await;
            self.restore_endpoints(&*ready.driver, network, &log, &faults)
                .await
        };
        let mut all = restore().await;
        if !ready.session.is_cancelled() {
            self.context.set_setup(network.id, SetupState::Ready);
            tracing::info!(network = %network.name, "network ready");
        }
        while !all {
            tokio::select! {
                () = backoff.wait() => {}
                () = ready.session.cancelled() => return,
            }
            all = restore().await;
        }
        self.networks
            .set_applied_options(network.id, Some(&network.options));
    }

    /// Restores each stored endpoint in the driver. Returns whether all succeeded; a failure does not affect the others.
    async fn restore_endpoints(
        &self,
        driver: &dyn Driver,
        network: &NetworkRecord,
        log: &RetryLog,
        faults: &FaultReporter,
    ) -> bool {
        let _lock = self.locks.lock(network.id).await;
        let endpoints = match self.store.own_endpoints(network.id).await {
            Ok(endpoints) => endpoints,
            Err(error) => {
                if log.is_new(&error) {
                    tracing::warn!(network = %network.name, %error, "cannot read the stored endpoints");
                }
                return false;
            }
        };
        let mut all = match self
            .delete_unfinished_endpoints(Some(driver), network)
            .await
        {
            Ok(()) => true,
            Err(error) => {
                if log.is_new(&error) {
                    tracing::warn!(network = %network.name, %error, "cannot revert the incomplete operations of an earlier run, retrying");
                }
                false
            }
        };
        let mut refusal = None;
        for endpoint in endpoints {
            let name = endpoint.record.name.clone();
            if let Err(error) = self.restore_endpoint(driver, endpoint).await {
                if log.is_new(format_args!("{name}: {error}")) {
                    tracing::warn!(network = %network.name, endpoint = %name, %error, "cannot restore the endpoint, retrying");
                }
                if let ControllerError::Driver(
                    DriverError::Refused { .. } | DriverError::Protocol { .. },
                ) = error
                {
                    let text = format!(
                        "cannot restore endpoint {name} of network {}: {error}",
                        network.name
                    );
                    refusal.get_or_insert(
                        FaultCode::PluginFailed.problem(FaultSubject::Network(network.id), text),
                    );
                }
                all = false;
            }
        }
        faults.report(refusal);
        all
    }

    async fn restore_endpoint(
        &self,
        driver: &dyn Driver,
        endpoint: StoredEndpoint,
    ) -> Result<(), ControllerError> {
        let EndpointRecord { id, network, .. } = endpoint.record;
        if !endpoint.joined && driver.outlives_daemon() {
            // An earlier daemon may have died during a join or leave.
            driver.forget_join(network, id).await?;
        }
        // An endpoint with an address from its driver keeps it: the driver receives the complete record.
        driver.create_endpoint(&endpoint.record).await?;
        if endpoint.joined {
            let (now, joined) = self.endpoints.join_on_driver(driver, endpoint).await?;
            (self.features.extension()?)
                .restore_interface(driver, &now.record, joined)
                .await?;
        }
        Ok(())
    }

    /// Deletes endpoints that an earlier daemon created in the driver but did not store.
    async fn delete_unfinished_endpoints(
        &self,
        driver: Option<&dyn Driver>,
        network: &NetworkRecord,
    ) -> Result<(), ControllerError> {
        let intended = self.store.access(|store| store.endpoint_intents()).await?;
        for record in intended.into_iter().filter(|of| of.network == network.id) {
            let id = record.id;
            if let Some(driver) = driver {
                ignore_refusal(driver.forget_endpoint(network.id, id).await)?;
            }
            self.store
                .access(move |store| store.remove_endpoint_intent(id))
                .await?;
            tracing::info!(network = %network.name, endpoint = %record.name, "deleted an incomplete endpoint of an earlier run");
        }
        self.ipam.release_intents(network, ReleaseScope::All).await
    }

    /// Disconnects endpoints when their sandbox is deleted. Does not end.
    async fn leave_with_sandboxes(&self, driver: &dyn Driver, network: &NetworkRecord) {
        loop {
            let endpoint = driver.next_lost_sandbox(network.id).await;
            Box::pin(self.endpoints.leave_lost_sandbox(network, endpoint)).await;
        }
    }

    /// Does not end.
    async fn expire_abandoned(&self, network: &NetworkRecord) {
        if let Ok(extension) = self.features.extension() {
            extension.expire_abandoned(network).await;
        }
        std::future::pending::<()>().await;
    }

    async fn tear_down_with_retries(&self, network: &NetworkRecord) {
        let mut backoff = Backoff::new(RETRY);
        let log = RetryLog::default();
        while let Err(error) = self.tear_down(network).await {
            if matches!(error, ControllerError::Stopped) {
                return;
            }
            if log.is_new(&error) {
                tracing::warn!(network = %network.name, %error, "cannot remove the network from this node, retrying");
            }
            backoff.wait().await;
        }
    }

    /// Removes the local endpoints of a removed network, then the network.
    ///
    /// The endpoints are withdrawn from other nodes even if the driver fails. An endpoint that the driver cannot delete does not
    /// affect the others.
    async fn tear_down(&self, network: &NetworkRecord) -> Result<(), ControllerError> {
        let leases = self.locks.lock(network.id).await;
        self.withdraw_endpoints(network.id).await?;
        // Until this node has detached, so that no write stores an entry again.
        let _entries = self.locks.lock_entries(network.id).await;
        self.forget_entries(network.id).await?;
        let driver = self.endpoints.installed_driver(network).await?;
        let mut failed = None;
        for StoredEndpoint { record, .. } in self.store.own_endpoints(network.id).await? {
            if let Some(driver) = &driver
                && let Err(error) =
                    ignore_refusal(driver.delete_endpoint(network.id, record.id).await)
            {
                failed = Some(error);
                continue;
            }
            if let Some(ipam) = NetworkIpam::of(network) {
                let leaving: Vec<Prefix> = record.addresses().collect();
                let address_owner = AddressOwner {
                    endpoint: record.id,
                    mac: Some(record.mac),
                };
                self.ipam
                    .store_release_intents(&ipam, network, address_owner, &leaving)
                    .await?;
            }
            self.store
                .access(move |store| store.remove_endpoint(record.id))
                .await?;
        }
        let intended = self
            .delete_unfinished_endpoints(driver.as_deref(), network)
            .await;
        if let Some(error) = failed {
            return Err(error.into());
        }
        intended?;
        if let Some(driver) = &driver {
            ignore_refusal(driver.delete_network(network.id).await)?;
        }
        self.unbind(network.id).await?;
        self.allocators.free_allocation(network.id).await?;
        self.detach(network.id).await?;
        drop(leases);
        self.locks.forget(network.id);
        Ok(())
    }

    /// Detaches this node from a network. Succeeds if the node was not attached.
    async fn detach(&self, network: NetworkId) -> Result<(), ControllerError> {
        match self.handle.detach(network).await {
            Ok(()) | Err(PutError::Write(WriteError::NotAttached(_))) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes a network's user entries and the addresses that an engine has reserved from disk. The caller has both its locks.
    async fn forget_entries(&self, network: NetworkId) -> Result<(), ControllerError> {
        self.context
            .agent()
            .temporary_entries
            .forget_network(network);
        self.store
            .access(move |store| {
                store.remove_entries(network)?;
                for (of, address) in store.engine_addresses()? {
                    if of == network {
                        store.remove_engine_address(network, address)?;
                    }
                }
                store.forget_former(network, None)
            })
            .await
    }

    /// For each network, follows the position in this node's history up to which its driver has received the entries of other
    /// nodes. Networks are missing if their driver has no tables of interest.
    pub fn feed_positions(&self) -> watch::Receiver<BTreeMap<NetworkId, u64>> {
        self.feed_positions.subscribe()
    }

    /// Notifies a driver with cluster-wide connectivity of each node that joins, leaves or fails. Ends only with the node.
    async fn send_node_changes(&self, driver: &dyn Driver) -> Result<(), Stopped> {
        if driver.capability().connectivity_scope == Scope::Local {
            std::future::pending::<()>().await;
        }
        let mut changed = self.handle.members_changed();
        let mut log = RetryLog::default();
        loop {
            // Changes after this line wake the loop again.
            changed.mark_unchanged();
            let members = self.handle.live_members().await?.into_iter();
            let nodes: Vec<NodePlace> = members
                .map(|(node, address)| NodePlace {
                    address: address.ip(),
                    is_self: node == self.context.node(),
                })
                .collect();
            if let Err(error) = driver.nodes(&nodes).await {
                if log.is_new(&error) {
                    tracing::warn!(%error, "cannot send the list of nodes to a driver, retrying");
                }
                tokio::time::sleep(RESEND_NODES_AFTER).await;
                continue;
            }
            log = RetryLog::default();
            changed.changed().await.map_err(|_gone| Stopped)?;
        }
    }
}

/// A driver that has created the network, and its session at that time.
struct ReadyDriver {
    driver: Arc<dyn Driver>,
    session: CancellationToken,
    interests: Vec<TableInterest>,
}

/// The drivers that are counted as used by a network.
#[derive(Default)]
struct AcquiredDrivers(Vec<(RegistryKind, Name)>);

impl AcquiredDrivers {
    /// Registers the network as a user of its driver and its IPAM driver, once each.
    async fn acquire(&mut self, registry: &Registry, network: &NetworkRecord) {
        let ipam = NetworkIpam::of(network).map(|ipam| (RegistryKind::Ipam, ipam.driver));
        let all = [Some((RegistryKind::Network, network.driver.clone())), ipam];
        for (kind, name) in all.into_iter().flatten() {
            if self.0.contains(&(kind, name.clone())) {
                continue;
            }
            match registry.acquire(kind, &name).await {
                Ok(()) => self.0.push((kind, name)),
                Err(error) => {
                    tracing::warn!(network = %network.name, driver = %name, %error, "cannot register the network as a user of its driver");
                }
            }
        }
    }

    fn release(self, registry: &Registry) {
        for (kind, name) in self.0 {
            registry.release(kind, &name);
        }
    }
}

/// Notifies a driver that it has received all existing entries.
async fn report_initial_sync(driver: &dyn Driver, network: NetworkId, name: &str) {
    let mut backoff = Backoff::new(RETRY);
    let log = RetryLog::default();
    while let Err(error) = driver.initial_sync_done(network).await {
        if log.is_new(&error) {
            tracing::warn!(network = name, %error, "cannot delete the driver's state of an earlier run, retrying");
        }
        backoff.wait().await;
    }
    tracing::debug!(network = name, "initial sync of the driver completed");
}
