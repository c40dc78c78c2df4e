//! Endpoints of a container engine. The engine first requests an address, then names and creates the endpoint. It releases both
//! separately, and does not repeat its requests after a restart.
//!
//! **Invariant:** a reserved address is stored on disk until the engine releases it, so no other endpoint can get it. Only a new
//! address block and a requested address need the leader.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
    sync::{Arc, PoisonError},
    time::Duration,
};

use tokio::{sync::watch, time::sleep};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_cluster::{
    AddressLeases, Cluster, Context, ControllerError, EndpointView, Endpoints, EntryPublisher,
    Networks,
    addresses::{needs_leader, with_length},
    context::{
        entropy,
        local_store::LocalStore,
        lookups::{address_requests, has_address},
        network_locks::NetworkLocks,
    },
    endpoints::mac_of,
    ipam::{AddressOwner, IpamDrivers, NetworkIpam, journal::ReleaseScope},
};
use weft_core::model::{
    EndpointId, EndpointRecord, Family, Instant, Name, NetworkId, NetworkRecord, Prefix,
};
use weft_raft::Raft;
use weft_store::{EngineNotes, StoredContainer, StoredEndpoint};

use crate::{
    EngineEndpoint, EngineView, ReservedAddress,
    sandboxes::{Sandboxes, stored::is_without_sandbox},
};

/// How long after its start a node expects other nodes to boot: until then an engine's request waits for a leader.
const BOOT_MAX: Duration = Duration::from_secs(120);
/// How long an engine's request waits for a leader later on.
const ELECTION_MAX: Duration = Duration::from_secs(10);
/// How often a waiting request is tried again.
const RETRY_EVERY: Duration = Duration::from_millis(250);

/// How long the stop of a container may wait until other nodes know of it, so that they send no packets to a removed address.
pub(crate) const APPLIED_WITHIN: Duration = Duration::from_millis(100);

/// A container of the engine that had an address, and does not use it now.
pub struct StoppedContainer {
    /// The engine's id.
    pub id: String,
    pub address: IpAddr,
    /// Whether it has a restart policy.
    pub restarts: bool,
}

/// The networks, addresses and endpoints of the container engine on this host.
#[derive(Clone)]
pub struct EngineEndpoints {
    context: Context,
    raft: Raft,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
    publisher: Arc<EntryPublisher>,
    ipam: Arc<IpamDrivers>,
    addresses: Arc<AddressLeases>,
    networks: Arc<Networks>,
    endpoints: Arc<Endpoints>,
    sandboxes: Arc<Sandboxes>,
    /// Addresses that the engine has requested since this daemon started.
    reserved_since_start: Arc<Mutex<BTreeSet<(NetworkId, IpAddr)>>>,
    /// Addresses that the engine has released while their endpoint exists. They are freed with it.
    released_early: Arc<Mutex<BTreeMap<EndpointId, IpAddr>>>,
    /// The state of the engine, after the first check.
    state: watch::Sender<Option<EngineView>>,
}

impl EngineEndpoints {
    pub(crate) fn new(cluster: &Cluster, sandboxes: &Arc<Sandboxes>) -> Self {
        Self {
            context: cluster.context.clone(),
            raft: cluster.parts.raft.clone(),
            store: cluster.store.clone(),
            locks: cluster.locks.clone(),
            publisher: Arc::new(cluster.publisher.clone()),
            ipam: Arc::new(cluster.ipam.clone()),
            addresses: Arc::new(cluster.addresses.clone()),
            networks: Arc::new(cluster.networks.clone()),
            endpoints: Arc::new(cluster.endpoints.clone()),
            sandboxes: sandboxes.clone(),
            reserved_since_start: Arc::default(),
            released_early: Arc::default(),
            state: watch::Sender::default(),
        }
    }

    /// Returns the Weft network for each network of the engine.
    pub async fn networks(&self) -> Result<BTreeMap<String, NetworkId>, ControllerError> {
        self.store.access(|store| store.engine_networks()).await
    }

    /// Stores which Weft network belongs to a network of the engine.
    pub async fn put_network(&self, id: &str, network: NetworkId) -> Result<(), ControllerError> {
        let id = id.to_owned();
        self.store
            .access(move |store| store.put_engine_network(&id, network))
            .await
    }

    /// Deletes the record of an engine's network.
    pub async fn remove_network(&self, id: &str) -> Result<(), ControllerError> {
        let id = id.to_owned();
        self.store
            .access(move |store| store.remove_engine_network(&id))
            .await
    }

    /// Returns the notes about the engine.
    #[doc(hidden)]
    pub async fn notes(&self) -> Result<EngineNotes, ControllerError> {
        self.store.access(|store| store.engine_notes()).await
    }

    /// Changes the notes about the engine. Only one task may call it.
    #[doc(hidden)]
    pub async fn change_notes(
        &self,
        change: impl FnOnce(&mut EngineNotes),
    ) -> Result<(), ControllerError> {
        let before = self.notes().await?;
        let mut notes = before.clone();
        change(&mut notes);
        if notes == before {
            return Ok(());
        }
        self.store
            .access(move |store| store.set_engine_notes(&notes))
            .await
    }

    /// Returns a record of the engine's integration.
    #[doc(hidden)]
    pub async fn record(&self, key: &'static str) -> Result<Option<String>, ControllerError> {
        self.store
            .access(move |store| store.engine_record(key))
            .await
    }

    /// Replaces or removes a record of the engine's integration.
    #[doc(hidden)]
    pub async fn set_record(
        &self,
        key: &'static str,
        text: Option<String>,
    ) -> Result<(), ControllerError> {
        self.store
            .access(move |store| store.set_engine_record(key, text.as_deref()))
            .await
    }

    /// Records why a network is missing in the engine; `None` if there is no problem.
    pub fn report_problem(&self, network: NetworkId, problem: Option<String>) {
        self.networks.set_engine_problem(network, problem);
    }

    /// Records the state of the engine.
    pub fn set_state(&self, engine: EngineView) {
        self.state.send_replace(Some(engine));
    }

    /// Records that this host has no Docker engine.
    #[doc(hidden)]
    pub fn clear_state(&self) {
        self.state.send_replace(None);
    }

    /// Returns whether the engine answers, as far as this node knows.
    #[doc(hidden)]
    pub fn is_running(&self) -> bool {
        let state = self.state.borrow();
        state.as_ref().is_some_and(|state| state.version.is_some())
    }

    /// Returns whether this node has started recently, and has no leader yet.
    #[doc(hidden)]
    pub fn is_booting_alone(&self) -> bool {
        self.raft.leader().is_none() && self.context.now().since_start() < BOOT_MAX
    }

    pub(crate) fn state(&self) -> Option<EngineView> {
        self.state.borrow().clone()
    }

    /// As [`Self::state`], with the problems of single networks.
    pub(crate) async fn full_state(&self) -> Result<Option<EngineView>, ControllerError> {
        let Some(mut state) = self.state() else {
            return Ok(None);
        };
        let problems = self.networks.engine_problems();
        let mut networks = self.context.network_list().await?;
        networks.sort_by(|one, other| one.name.cmp(&other.name));
        state.problems.extend(networks.iter().filter_map(|network| {
            let problem = problems.get(&network.id)?;
            Some(format!("network {}: {problem}", network.name))
        }));
        Ok(Some(state))
    }

    /// Reserves an address of a family for a later endpoint: the wanted one, or any.
    ///
    /// An engine does not repeat a request that failed, and a container that it restarts would stay stopped. So a request that only
    /// lacks a leader waits for one.
    pub async fn reserve_address(
        &self,
        network: NetworkId,
        wanted: (Family, Option<IpAddr>),
    ) -> Result<Prefix, ControllerError> {
        let (family, wanted) = wanted;
        self.reserve(network, family, wanted, wanted.is_some())
            .await
    }

    /// Reserves the address that a restarted container had before, although a user has not chosen it.
    pub async fn reserve_last_address(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Result<Prefix, ControllerError> {
        self.reserve(network, Family::of(address), Some(address), false)
            .await
    }

    async fn reserve(
        &self,
        network: NetworkId,
        family: Family,
        wanted: Option<IpAddr>,
        is_fixed: bool,
    ) -> Result<Prefix, ControllerError> {
        let network = self.ready_by_id(network).await?;
        self.context.until_registered().await?;
        if let Some(address) = wanted {
            self.free_if_abandoned(&network, address).await?;
        }
        let begun = self.context.now();
        let attempt = || {
            let (this, of) = (self.clone(), network.clone());
            self.context.run_to_completion(async move {
                this.reserve_now(&of, family, wanted, is_fixed).await
            })
        };
        loop {
            match self.addresses.with_free_address(&network, attempt).await {
                Err(error) if needs_leader(&error) && self.may_wait_since(begun) => {
                    tracing::debug!(network = %network.name, %error, "request for an address waits for a leader");
                }
                other => return other,
            }
            sleep(RETRY_EVERY).await;
        }
    }

    fn may_wait_since(&self, begun: Instant) -> bool {
        let now = self.context.now();
        now.saturating_duration_since(begun) < ELECTION_MAX || now.since_start() < BOOT_MAX
    }

    /// Returns the address that a removed endpoint of this node had last, for each name and the endpoint removed last first.
    pub async fn last_addresses(
        &self,
        network: NetworkId,
        family: Family,
    ) -> Result<Vec<(Name, IpAddr)>, ControllerError> {
        let (mut last, mut seen) = (Vec::new(), BTreeSet::new());
        let former = self.addresses.former_addresses(network, family).await?;
        for former in former.into_iter().rev() {
            if seen.insert(former.endpoint.clone()) {
                last.push((former.endpoint, former.address));
            }
        }
        Ok(last)
    }

    /// Returns the addresses of removed endpoints that a user had chosen. Their containers accept no other ones.
    #[doc(hidden)]
    pub async fn fixed_addresses(
        &self,
        network: NetworkId,
        family: Family,
    ) -> Result<BTreeSet<IpAddr>, ControllerError> {
        let former = self.addresses.former_addresses(network, family).await?;
        let fixed = former.into_iter().filter(|former| former.is_fixed);
        Ok(fixed.map(|former| former.address).collect())
    }

    /// Stores the addresses of a container's endpoints for its next start. Those in other networks remain.
    #[doc(hidden)]
    pub async fn remember_container(
        &self,
        id: &str,
        restarts: bool,
        endpoints: Vec<EndpointId>,
    ) -> Result<(), ControllerError> {
        let id = id.to_owned();
        self.store
            .access(move |store| {
                let mut addresses = store.container(&id)?.unwrap_or_default().addresses;
                for endpoint in endpoints {
                    if let Some(record) =
                        store.query_endpoints(|own| Some(own.get(endpoint)?.record.clone()))?
                    {
                        addresses.retain(|(network, _)| *network != record.network);
                        addresses.extend(
                            record
                                .addresses()
                                .map(|address| (record.network, address.0.addr())),
                        );
                    }
                }
                addresses.sort();
                store.set_container(
                    &id,
                    Some(&StoredContainer {
                        restarts,
                        addresses,
                    }),
                )
            })
            .await
    }

    /// Stores which labels are the own ones of these containers, until they are removed.
    #[doc(hidden)]
    pub async fn remember_own_label_keys(
        &self,
        containers: BTreeMap<String, BTreeSet<String>>,
    ) -> Result<(), ControllerError> {
        self.store
            .access(move |store| store.put_own_label_keys(&containers))
            .await
    }

    /// Returns the stored keys by the id of the container.
    #[doc(hidden)]
    pub async fn own_label_keys(
        &self,
    ) -> Result<BTreeMap<String, BTreeSet<String>>, ControllerError> {
        self.store.access(|store| store.own_label_keys()).await
    }

    /// Forgets the addresses and the label keys of a removed container.
    #[doc(hidden)]
    pub async fn forget_container(&self, id: &str) -> Result<(), ControllerError> {
        let id = id.to_owned();
        let forgotten = self.store.access(move |store| {
            store.remove_own_label_keys(&id)?;
            store.set_container(&id, None)
        });
        forgotten.await
    }

    /// Returns the ids of the containers with stored addresses or label keys.
    #[doc(hidden)]
    pub async fn remembered_containers(&self) -> Result<BTreeSet<String>, ControllerError> {
        let containers = self.store.access(|store| store.containers()).await?;
        let labelled = self.own_label_keys().await?;
        Ok(containers.into_keys().chain(labelled.into_keys()).collect())
    }

    /// Returns the containers with a last address in a network that is not in use on this node, the one that stopped last first.
    #[doc(hidden)]
    pub async fn stopped_containers(
        &self,
        network: NetworkId,
        family: Family,
    ) -> Result<Vec<StoppedContainer>, ControllerError> {
        let stopped = self.store.access(move |store| {
            let containers = store.containers()?;
            store.query_endpoints(|own| {
                let stopped = containers.iter().filter_map(|(id, container)| {
                    let mut addresses = container.addresses.iter();
                    let (_, address) = addresses
                        .find(|(of, address)| *of == network && Family::of(*address) == family)?;
                    own.at(network, *address)
                        .is_none()
                        .then(|| StoppedContainer {
                            id: id.clone(),
                            address: *address,
                            restarts: container.restarts,
                        })
                });
                stopped.collect::<Vec<_>>()
            })
        });
        let mut stopped = stopped.await?;
        if !stopped.is_empty() {
            let former = self.addresses.former_addresses(network, family).await?;
            let removed: BTreeMap<_, _> =
                former.iter().map(|of| (of.address, of.removed)).collect();
            // Other addresses may no longer be leased to this node, and the container would wait for a leader.
            if self.raft.leader().is_none() {
                stopped.retain(|container| removed.contains_key(&container.address));
            }
            stopped.sort_by_key(|container| Reverse(removed.get(&container.address).copied()));
        }
        Ok(stopped)
    }

    /// Frees an address that an engine held before this daemon started, if its container has ended since.
    ///
    /// The engine does not repeat the calls that it made while the daemon was stopped.
    pub(crate) async fn free_if_abandoned(
        &self,
        network: &NetworkRecord,
        address: IpAddr,
    ) -> Result<(), ControllerError> {
        let is_new = self.reserved_since_start().contains(&(network.id, address));
        if is_new || !self.store.is_reserved(network.id, address).await? {
            return Ok(());
        }
        // An address without an endpoint may be an auxiliary address of the engine's network.
        let holder = self.store.own_endpoint_at(network.id, address);
        let Some(holder) = holder.await? else {
            return Ok(());
        };
        if !is_without_sandbox(&self.store, &holder).await? {
            return Ok(());
        }
        self.remove(network.id, holder.record.id).await?;
        tracing::info!(network = %network.name, %address, "address freed: its container ended while this daemon was stopped");
        self.free_address(network.id, address).await
    }

    fn reserved_since_start(&self) -> MutexGuard<'_, BTreeSet<(NetworkId, IpAddr)>> {
        // Every change is one insert or remove.
        let reserved = self.reserved_since_start.lock();
        reserved.unwrap_or_else(PoisonError::into_inner)
    }

    fn released_early(&self) -> MutexGuard<'_, BTreeMap<EndpointId, IpAddr>> {
        // Every change is one insert or remove.
        let released = self.released_early.lock();
        released.unwrap_or_else(PoisonError::into_inner)
    }

    /// Releases a reserved address. Has no effect on other addresses. Rejects an address that an endpoint uses, except its second
    /// one: Docker 29 releases the IPv6 address of a container that has disabled IPv6.
    pub async fn free_address(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Result<(), ControllerError> {
        let this = self.clone();
        self.context
            .run_to_completion(async move { this.free_now(network, address).await })
            .await
    }

    /// Returns all reserved addresses, with the endpoints that use them.
    pub async fn reserved(&self) -> Result<Vec<ReservedAddress>, ControllerError> {
        self.store
            .access(|store| {
                let reserved = store
                    .engine_addresses()?
                    .into_iter()
                    .map(|(network, address)| {
                        let endpoint = store
                            .query_endpoints(|own| Some(own.at(network, address)?.record.id))?;
                        Ok(ReservedAddress {
                            network,
                            address,
                            endpoint,
                        })
                    });
                reserved.collect()
            })
            .await
    }

    /// Creates an endpoint with reserved addresses. Repeating the call returns the same result.
    pub async fn create(
        &self,
        network: NetworkId,
        requested: EngineEndpoint,
    ) -> Result<EndpointView, ControllerError> {
        let network = self.ready_by_id(network).await?;
        self.context.until_registered().await?;
        let this = self.clone();
        self.context
            .run_to_completion(async move { this.create_now(&network, requested).await })
            .await
    }

    /// Connects an endpoint and publishes its location. `sandbox` is the path to which the engine will move the interface, if
    /// known.
    pub async fn join(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
        sandbox: Option<PathBuf>,
    ) -> Result<EndpointView, ControllerError> {
        let network = self.ready_by_id(network).await?;
        let this = self.clone();
        self.context
            .run_to_completion(async move {
                let endpoint = endpoint.to_string();
                match sandbox {
                    Some(path) => {
                        this.sandboxes
                            .join_for_engine(&network, &endpoint, &path)
                            .await
                    }
                    None => this.endpoints.join_now(&network, &endpoint).await,
                }
            })
            .await
    }

    /// Returns the path of an endpoint's sandbox, and all endpoints in it.
    #[doc(hidden)]
    pub async fn sandbox_of(
        &self,
        endpoint: EndpointId,
    ) -> Result<Option<(String, Vec<EndpointId>)>, ControllerError> {
        let mut all = self.store.access(|store| store.sandboxes()).await?;
        let Some(own) = all.get(&endpoint).cloned() else {
            return Ok(None);
        };
        all.retain(|_, sandbox| *sandbox == own);
        Ok(Some((own.path, all.into_keys().collect())))
    }

    /// Returns the record of an endpoint, if it has joined.
    #[doc(hidden)]
    pub async fn joined(
        &self,
        endpoint: EndpointId,
    ) -> Result<Option<EndpointRecord>, ControllerError> {
        let found = self.store.query_endpoints(move |own| {
            Some(
                own.get(endpoint)
                    .filter(|stored| stored.joined)?
                    .record
                    .clone(),
            )
        });
        found.await
    }

    /// Withdraws an endpoint from the database after its container was killed. The driver keeps it connected until it leaves.
    pub async fn hide(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), ControllerError> {
        let this = self.clone();
        self.context
            .run_to_completion(async move {
                let _lock = this.locks.lock(network).await;
                match this.store.own_endpoint_by_id(network, endpoint).await? {
                    Some(stored) => this.publisher.unpublish(stored).await.map(drop),
                    None => Ok(()),
                }
            })
            .await
    }

    /// Disconnects an endpoint when all live members of its network know that it leaves, or after 100 ms. Succeeds if the endpoint
    /// or its network does not exist.
    pub async fn leave(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), ControllerError> {
        let Some(network) = self.network_of_own(network, endpoint).await? else {
            return Ok(());
        };
        let this = self.clone();
        let left = self.context.run_to_completion(async move {
            this.endpoints
                .leave_applied_now(&network, &endpoint.to_string(), APPLIED_WITHIN)
                .await
                .map(drop)
        });
        ignore_missing(left.await)
    }

    /// Disconnects and deletes an endpoint; its address remains reserved. Succeeds if the endpoint does not exist.
    pub async fn remove(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), ControllerError> {
        let Some(network) = self.network_of_own(network, endpoint).await? else {
            return Ok(());
        };
        let this = self.clone();
        let removed = self.context.run_to_completion(async move {
            this.endpoints
                .remove_now(&network, &endpoint.to_string())
                .await?;
            let released = this.released_early().remove(&endpoint);
            match released {
                Some(address) => this.free_now(network.id, address).await,
                None => Ok(()),
            }
        });
        ignore_missing(removed.await)
    }

    async fn reserve_now(
        &self,
        network: &NetworkRecord,
        family: Family,
        wanted: Option<IpAddr>,
        is_fixed: bool,
    ) -> Result<Prefix, ControllerError> {
        let mut leases = self.locks.lock(network.id).await;
        let ipam = NetworkIpam::of(network);
        let taken = match &ipam {
            Some(ipam) => {
                // The endpoint has no id yet, so use a random one.
                let address_owner = AddressOwner {
                    endpoint: EndpointId::random(&mut entropy()),
                    mac: None,
                };
                self.ipam
                    .ask_address(ipam, network, family, wanted, address_owner)
                    .await?
            }
            None => {
                self.addresses
                    .take_address(&mut leases, network, family, wanted)
                    .await?
            }
        };
        let Some(prefix) = taken else {
            return Err(ControllerError::NoAddresses(network.name.clone()));
        };
        let (id, address) = (network.id, prefix.0.addr());
        let written = self
            .store
            .access(move |store| store.put_engine_address(id, address, is_fixed));
        let written = written.await;
        if ipam.is_some() {
            // Reserved addresses are not released.
            self.ipam
                .release_intents(network, ReleaseScope::Given)
                .await?;
        } else if written.is_err() {
            self.addresses.release_address(&mut leases, prefix);
        }
        written?;
        self.reserved_since_start().insert((id, address));
        Ok(prefix)
    }

    async fn free_now(&self, network: NetworkId, address: IpAddr) -> Result<(), ControllerError> {
        let mut leases = self.locks.lock(network).await;
        if !self.store.is_reserved(network, address).await? {
            return Ok(());
        }
        let own = self.store.own_endpoint_at(network, address).await?;
        if let Some(StoredEndpoint { record, .. }) = own {
            if record
                .second
                .is_none_or(|second| second.0.addr() != address)
            {
                return Err(ControllerError::AddressInUse { address });
            }
            self.released_early().insert(record.id, address);
            return Ok(());
        }
        self.reserved_since_start().remove(&(network, address));
        if let Ok(record) = self.context.network_by_id(network).await
            && let Some(ipam) = NetworkIpam::of(&record)
        {
            let no_owner = AddressOwner {
                endpoint: EndpointId::random(&mut entropy()),
                mac: None,
            };
            if let Some(asked) = ipam.intent_for(&record, no_owner, address) {
                self.ipam.store_intent(asked).await?;
            }
            self.store
                .access(move |store| store.remove_engine_address(network, address))
                .await?;
            return self
                .ipam
                .release_intents(&record, ReleaseScope::Given)
                .await;
        }
        self.store
            .access(move |store| store.remove_engine_address(network, address))
            .await?;
        // The lease of a single address is returned to the leader in the background: the engine does not wait for it.
        self.addresses
            .release_address(&mut leases, Prefix(address.into()));
        Ok(())
    }

    async fn create_now(
        &self,
        network: &NetworkRecord,
        requested: EngineEndpoint,
    ) -> Result<EndpointView, ControllerError> {
        let _lock = self.locks.lock(network.id).await;
        let EngineEndpoint {
            id,
            name,
            addresses,
            mac,
        } = requested;
        let same_id = self.store.own_endpoint_by_id(network.id, id).await?;
        let same = |stored: &&StoredEndpoint| {
            let record = &stored.record;
            record.addresses().count() == addresses.len()
                && addresses
                    .iter()
                    .all(|ip| has_address(record, network.id, *ip))
                && mac.is_none_or(|mac| mac == record.mac)
        };
        if let Some(there) = same_id.as_ref().filter(same) {
            return Ok(self.context.view(there, None));
        }
        let same_name = self.store.own_endpoint_named(network.id, name.clone());
        if same_id.is_some() || same_name.await?.is_some() {
            let network = network.name.clone();
            return Err(ControllerError::EndpointExists { network, name });
        }
        let mut prefixes = Vec::new();
        for (_, address) in address_requests(network, &addresses)? {
            let Some(address) = address else { continue };
            let own = self.store.own_endpoint_at(network.id, address).await?;
            if own.is_some() {
                return Err(ControllerError::AddressInUse { address });
            }
            match with_length(network, address) {
                Some(prefix) if self.store.is_reserved(network.id, address).await? => {
                    prefixes.push(prefix);
                }
                Some(_) | None => return Err(ControllerError::NotReserved { address }),
            }
        }
        let is_mac_fixed = mac.is_some();
        let mac = mac.unwrap_or_else(|| mac_of(prefixes.first()));
        let mut prefixes = prefixes.into_iter();
        let record = EndpointRecord {
            id,
            network: network.id,
            name,
            address: prefixes.next(),
            second: prefixes.next(),
            mac,
        };
        let mut endpoint = StoredEndpoint {
            record,
            joined: false,
            entries: Vec::new(),
        };
        self.endpoints.mark_pending(network, &mut endpoint)?;
        self.endpoints
            .create_on_driver(network, endpoint, is_mac_fixed)
            .await
    }

    /// Returns the network of a local endpoint; `None` if the endpoint does not exist.
    async fn network_of_own(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<Option<NetworkRecord>, ControllerError> {
        let own = self.store.own_endpoint_by_id(network, endpoint).await?;
        if own.is_none() {
            return Ok(None);
        }
        self.ready_by_id(network).await.map(Some)
    }

    /// Returns a network once it is set up on this node. A node that does not vote learns its networks from other nodes, so after a
    /// start it waits for these.
    pub async fn ready_by_id(&self, network: NetworkId) -> Result<NetworkRecord, ControllerError> {
        loop {
            self.context.until_ready(network).await;
            let found = match self.context.network_by_id(network).await {
                Ok(record) => self.context.ready(record).await,
                Err(error) => Err(error),
            };
            let is_alone = self.is_booting_alone();
            match found {
                Err(
                    ControllerError::NoSuchNetwork(_) | ControllerError::NetworkNotReady { .. },
                ) if is_alone => sleep(RETRY_EVERY).await,
                other => return other,
            }
        }
    }
}

fn ignore_missing(outcome: Result<(), ControllerError>) -> Result<(), ControllerError> {
    match outcome {
        Err(ControllerError::NoSuchEndpoint { .. }) => Ok(()),
        other => other,
    }
}
