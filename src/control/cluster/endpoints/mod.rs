//! Endpoints: created, joined, left and removed on their node; visible on all nodes after the join.

mod duplicate_macs;
pub mod inspect;
pub mod names;
pub mod properties;
pub mod publish;
mod sandboxes;

use std::{net::IpAddr, sync::Arc, time::Duration};

use weft_contract::{Driver, DriverError, Joined, Registry, RegistryError, Scope};
use weft_state::{
    allocator::LeaseClient,
    model::{EndpointId, EndpointRecord, Mac, Name, NetworkRecord, Prefix, TableEntry},
    tables::describes_endpoints,
};
use weft_store::StoredEndpoint;
use weft_transport::Handle;

use super::{
    AddressLeases, Applied, Context, ControllerError, Dependencies, EndpointRequest, EndpointView,
    EntryPublisher, IpamDrivers,
    context::{entropy, local_store::LocalStore, network_locks::NetworkLocks},
    endpoints::names::with_aliases,
    feature::NetworkFeatures,
    ipam::{AddressOwner, NetworkIpam, journal::ReleaseScope},
    networks::{encryption::check_plain_join, mtu},
};

/// Creates endpoints, and joins them to sandboxes.
#[derive(Clone)]
pub struct Endpoints {
    context: Context,
    handle: Handle,
    registry: Arc<Registry>,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
    publisher: Arc<EntryPublisher>,
    ipam: Arc<IpamDrivers>,
    addresses: Arc<AddressLeases>,
    features: NetworkFeatures,
    lost: sandboxes::LostSandboxes,
    _duplicate_macs: Arc<duplicate_macs::DuplicateMacs>,
}

impl Endpoints {
    pub(super) fn new(
        parts: &Dependencies,
        context: &Context,
        locks: &Arc<NetworkLocks>,
        publisher: &EntryPublisher,
        ipam: &IpamDrivers,
        addresses: &AddressLeases,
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
            addresses: Arc::new(addresses.clone()),
            features: features.clone(),
            lost: sandboxes::LostSandboxes::default(),
            _duplicate_macs: context.faults().register(duplicate_macs::DuplicateMacs {
                context: context.clone(),
                handle: parts.handle.clone(),
            }),
        }
    }

    /// Creates an endpoint with one address for each family of the network, including the addresses in `wanted`. Other nodes do not
    /// see it before it joins.
    pub async fn create(
        &self,
        network: &str,
        name: Name,
        wanted: impl IntoIterator<Item = IpAddr>,
    ) -> Result<EndpointView, ControllerError> {
        let request = EndpointRequest {
            name,
            aliases: Vec::new(),
            addresses: wanted.into_iter().collect(),
            mac: None,
            id: None,
        };
        self.create_with(network, request).await
    }

    /// As [`Self::create`], with all properties that a caller can choose.
    pub async fn create_with(
        &self,
        network: &str,
        request: EndpointRequest,
    ) -> Result<EndpointView, ControllerError> {
        let network = self.context.ready_network(network).await?;
        self.context.until_registered().await?;
        // The plugins of container runtimes choose the id.
        if request.id.is_some() {
            self.features
                .extension()?
                .make_room_for(&network, &request)
                .await?;
        }
        let attempt = || {
            let (this, of, request) = (self.clone(), network.clone(), request.clone());
            self.context
                .run_to_completion(async move { this.create_now(&of, request).await })
        };
        self.addresses.with_free_address(&network, attempt).await
    }

    /// Connects an endpoint and publishes its location. Repeating the call returns the same result.
    pub async fn join(
        &self,
        network: &str,
        endpoint: &str,
    ) -> Result<EndpointView, ControllerError> {
        let network = self.context.ready_network(network).await?;
        let (this, endpoint) = (self.clone(), endpoint.to_owned());
        self.context
            .run_to_completion(async move { this.join_now(&network, &endpoint).await })
            .await
    }

    /// Disconnects an endpoint, which keeps its address. Has no effect on an endpoint that has not joined.
    pub async fn leave(
        &self,
        network: &str,
        endpoint: &str,
    ) -> Result<EndpointView, ControllerError> {
        let network = self.context.network(network).await?;
        let (this, endpoint) = (self.clone(), endpoint.to_owned());
        self.context
            .run_to_completion(async move { this.leave_now(&network, &endpoint).await })
            .await
    }

    /// As [`Self::leave`], but the driver keeps the endpoint connected until all live members of the network know that it
    /// leaves, at most for `limit`.
    pub async fn leave_applied(
        &self,
        network: &str,
        endpoint: &str,
        limit: Duration,
    ) -> Result<(EndpointView, Applied), ControllerError> {
        let network = self.context.network(network).await?;
        let (this, endpoint) = (self.clone(), endpoint.to_owned());
        self.context
            .run_to_completion(
                async move { this.leave_applied_now(&network, &endpoint, limit).await },
            )
            .await
    }

    /// Disconnects and deletes an endpoint, and releases its address.
    pub async fn remove(&self, network: &str, endpoint: &str) -> Result<(), ControllerError> {
        let network = self.context.network(network).await?;
        let (this, endpoint) = (self.clone(), endpoint.to_owned());
        self.context
            .run_to_completion(async move { this.remove_now(&network, &endpoint).await })
            .await
    }

    /// Lists the endpoints of one network or of all: joined endpoints of all nodes, and all endpoints of this node.
    pub async fn list(&self, network: Option<&str>) -> Result<Vec<EndpointView>, ControllerError> {
        let networks = self.context.one_network_or_all(network).await?;
        let mut endpoints = Vec::new();
        for network in networks {
            endpoints.extend(self.context.endpoints_of(network.id).await?);
        }
        Ok(endpoints)
    }

    async fn create_now(
        &self,
        network: &NetworkRecord,
        request: EndpointRequest,
    ) -> Result<EndpointView, ControllerError> {
        let mut leases = self.locks.lock(network.id).await;
        let name = request.name.clone();
        let same_name = self.store.own_endpoint_named(network.id, name).await?;
        let exists = match request.id {
            // An id belongs to one endpoint in all networks.
            Some(id) => {
                let same_id = self.store.query_endpoints(move |own| own.get(id).is_some());
                same_id.await?
            }
            None => same_name.is_some(),
        };
        if exists {
            return Err(ControllerError::EndpointExists {
                network: network.name.clone(),
                name: request.name,
            });
        }
        let wanted = &request.addresses[..];
        let id = request.id;
        let id = id.unwrap_or_else(|| EndpointId::random(&mut entropy()));
        let mut mac = request.mac;
        let taken = match NetworkIpam::of(network) {
            Some(ipam) => {
                let driver = self.ipam.ipam_driver(&ipam.driver).await?;
                if driver.capability().requires_mac {
                    mac = mac.or_else(|| Some(Mac::random(&mut entropy())));
                }
                let owner = AddressOwner { endpoint: id, mac };
                self.ipam
                    .request_addresses(&ipam, network, wanted, owner)
                    .await?
            }
            None => {
                self.addresses
                    .take_addresses(&mut leases, network, wanted)
                    .await?
            }
        };
        let mut addresses = taken.iter().copied();
        let record = EndpointRecord {
            id,
            network: network.id,
            name: request.name,
            mac: mac.unwrap_or_else(|| mac_of(taken.first())),
            address: addresses.next(),
            second: addresses.next(),
        };
        let named = with_aliases(record, request.aliases, same_name.is_some());
        let outcome = self.create_on_driver(network, named, mac.is_some()).await;
        if outcome.is_err() {
            self.release_addresses(&mut leases, network, taken).await?;
        }
        outcome
    }

    /// Creates an endpoint, which has no entries but those with its names, in the driver and on disk. The driver may replace its MAC
    /// address, unless the user or an IPAM driver depends on it.
    #[doc(hidden)]
    pub async fn create_on_driver(
        &self,
        network: &NetworkRecord,
        endpoint: StoredEndpoint,
        is_mac_fixed: bool,
    ) -> Result<EndpointView, ControllerError> {
        let StoredEndpoint {
            record, entries, ..
        } = endpoint;
        let driver = self.driver(network).await?;
        let bound = network.clone();
        self.store
            .access(move |store| store.bind_network(&bound))
            .await?;
        let outlives_daemon = driver.outlives_daemon();
        if outlives_daemon {
            // The driver outlives this daemon. The intent lets the next daemon delete the endpoint if this one dies now.
            let intended = record.clone();
            self.store
                .access(move |store| store.put_endpoint_intent(&intended))
                .await?;
        }
        let id = record.id;
        let created = async {
            let given = driver.create_endpoint(&record).await?;
            let chosen = driver.chosen_mac(id);
            if chosen.is_some() && is_mac_fixed {
                driver.delete_endpoint(network.id, id).await?;
                return Err(DriverError::Protocol {
                    driver: network.driver.to_string(),
                    reason:
                        "NetworkDriver.CreateEndpoint: it changed an assigned IP or MAC address"
                            .to_owned(),
                });
            }
            Ok((given, chosen.unwrap_or(record.mac)))
        };
        let (given, mac) = match created.await {
            Ok(assigned) => assigned,
            Err(error) => {
                if outlives_daemon {
                    self.finish_intent(&*driver, record, &error).await?;
                }
                return Err(error.into());
            }
        };
        let stored = StoredEndpoint {
            record: EndpointRecord {
                mac,
                ..record.with(&given)
            },
            joined: false,
            entries,
        };
        let written = stored.clone();
        if let Err(error) = self
            .store
            .access(move |store| store.put_endpoint(&written))
            .await
        {
            // If this write fails too, the next start deletes the endpoint.
            if forget(&*driver, &stored.record).await && outlives_daemon {
                let _ = self
                    .store
                    .access(move |store| store.remove_endpoint_intent(id))
                    .await;
            }
            return Err(error);
        }
        tracing::info!(network = %network.name, endpoint = %stored.record.name, "endpoint created");
        Ok(self.context.view(&stored, None))
    }

    /// Handles a failed creation of an endpoint. If the driver may have created it and cannot delete it now, the intent is kept
    /// without the address, which is released immediately.
    async fn finish_intent(
        &self,
        driver: &dyn Driver,
        record: EndpointRecord,
        error: &DriverError,
    ) -> Result<(), ControllerError> {
        let EndpointRecord { id, network, .. } = record;
        let is_clear = matches!(
            error,
            DriverError::Refused { .. } | DriverError::Protocol { .. }
        );
        let is_undone = is_clear || driver.forget_endpoint(network, id).await.is_ok();
        self.store
            .access(move |store| match is_undone {
                true => store.remove_endpoint_intent(id),
                false => store.put_endpoint_intent(&EndpointRecord {
                    address: None,
                    ..record
                }),
            })
            .await
    }

    #[doc(hidden)]
    pub async fn join_now(
        &self,
        network: &NetworkRecord,
        endpoint: &str,
    ) -> Result<EndpointView, ControllerError> {
        let _lock = self.locks.lock(network.id).await;
        let stored = self.own_endpoint(network, endpoint).await?;
        let driver = self.driver(network).await?;
        let (now, joined) = self.join_on_driver(&*driver, stored).await?;
        tracing::info!(network = %network.name, endpoint = %now.record.name, "endpoint joined");
        Ok(self.context.view(&now, Some(joined)))
    }

    /// Connects the endpoint in its driver, and publishes it. On failure, reverts both.
    #[doc(hidden)]
    pub async fn join_on_driver(
        &self,
        driver: &dyn Driver,
        before: StoredEndpoint,
    ) -> Result<(StoredEndpoint, Joined), ControllerError> {
        if !before.joined && before.record.addresses().any(|it| it.0.addr().is_ipv6()) {
            let network = self.context.network_by_id(before.record.network).await?;
            mtu::check_join(&self.context, &self.handle, &network).await?;
        }
        if !before.joined {
            check_plain_join(
                &self.context,
                &self.handle,
                &self.store,
                before.record.network,
            )
            .await?;
        }
        let joined = match self.sandbox_path(before.record.id).await? {
            Some(path) => {
                driver
                    .join_for_sandbox(&before.record, &path, before.joined)
                    .await?
            }
            None => driver.join(&before.record).await?,
        };
        if !joined.gateways.is_empty()
            && let Err(failure) = driver.connect_outside(&before.record).await
        {
            if !before.joined {
                driver
                    .leave(before.record.network, before.record.id)
                    .await?;
            }
            return Err(failure.into());
        }
        let now = StoredEndpoint {
            record: before.record.clone(),
            joined: true,
            entries: published(driver, &joined)
                .into_iter()
                .chain(names_of(&before))
                .collect(),
        };
        if before == now {
            return Ok((now, joined));
        }
        let admitted = async {
            self.publisher.publish(&before, now.clone()).await?;
            if !before.joined
                && let Err(failure) = self.features.admit(&now.record).await
            {
                self.publisher.unpublish(now.clone()).await?;
                return Err(failure);
            }
            Ok(())
        };
        if let Err(failure) = admitted.await {
            let EndpointRecord { id, network, .. } = now.record;
            if let Err(error) = driver.leave(network, id).await {
                tracing::warn!(%network, endpoint = %id, %error, "a driver failed to revert a failed join");
            }
            return Err(failure);
        }
        Ok((now, joined))
    }

    pub(super) async fn leave_now(
        &self,
        network: &NetworkRecord,
        endpoint: &str,
    ) -> Result<EndpointView, ControllerError> {
        let _lock = self.locks.lock(network.id).await;
        self.leave_locked(network, endpoint).await
    }

    /// The caller must hold the lock of the network.
    async fn leave_locked(
        &self,
        network: &NetworkRecord,
        endpoint: &str,
    ) -> Result<EndpointView, ControllerError> {
        let stored = self.own_endpoint(network, endpoint).await?;
        let stored = self.publisher.unpublish(stored).await?;
        self.features
            .extension()?
            .before_leave(stored.record.id)
            .await?;
        if let Some(driver) = self.installed_driver(network).await? {
            driver.leave(network.id, stored.record.id).await?;
        }
        tracing::info!(network = %network.name, endpoint = %stored.record.name, "endpoint left");
        Ok(self.context.view(&stored, None))
    }

    #[doc(hidden)]
    pub async fn leave_applied_now(
        &self,
        network: &NetworkRecord,
        endpoint: &str,
        limit: Duration,
    ) -> Result<(EndpointView, Applied), ControllerError> {
        let stored = {
            let _lock = self.locks.lock(network.id).await;
            let stored = self.own_endpoint(network, endpoint).await?;
            self.publisher.unpublish(stored).await?
        };
        // Other endpoints of the network can change during the wait. Afterwards, the driver disconnects the endpoint in any case.
        let applied = self.context.barrier(network.id, limit).await;
        let left = self.disconnect(network, stored).await?;
        Ok((left, applied?))
    }

    /// Disconnects an endpoint in its driver after its leave, unless it was joined again or removed in the meantime.
    async fn disconnect(
        &self,
        network: &NetworkRecord,
        left: StoredEndpoint,
    ) -> Result<EndpointView, ControllerError> {
        let _lock = self.locks.lock(network.id).await;
        let id = left.record.id;
        match self.store.own_endpoint_by_id(network.id, id).await? {
            Some(again) if again.joined => return Ok(self.context.view(&again, None)),
            None => return Ok(self.context.view(&left, None)),
            Some(_) => {}
        }
        self.features.extension()?.before_leave(id).await?;
        if let Some(driver) = self.installed_driver(network).await? {
            driver.leave(network.id, left.record.id).await?;
        }
        tracing::info!(network = %network.name, endpoint = %left.record.name, "endpoint left");
        Ok(self.context.view(&left, None))
    }

    #[doc(hidden)]
    pub async fn remove_now(
        &self,
        network: &NetworkRecord,
        endpoint: &str,
    ) -> Result<(), ControllerError> {
        let mut leases = self.locks.lock(network.id).await;
        self.remove_locked(&mut leases, network, endpoint).await
    }

    #[doc(hidden)]
    pub async fn remove_locked(
        &self,
        leases: &mut LeaseClient,
        network: &NetworkRecord,
        endpoint: &str,
    ) -> Result<(), ControllerError> {
        let stored = self.own_endpoint(network, endpoint).await?;
        let stored = self.publisher.unpublish(stored).await?;
        let driver = self.installed_driver(network).await?;
        let mut leaving = Vec::new();
        for address in stored.record.addresses() {
            if !self.store.is_reserved(network.id, address.0.addr()).await? {
                leaving.push(address);
            }
        }
        if let Some(ipam) = NetworkIpam::of(network) {
            let address_owner = AddressOwner {
                endpoint: stored.record.id,
                mac: Some(stored.record.mac),
            };
            self.ipam
                .store_release_intents(&ipam, network, address_owner, &leaving)
                .await?;
        }
        self.erase(driver.as_deref(), network, &stored.record)
            .await?;
        self.release_addresses(leases, network, leaving).await?;
        tracing::info!(network = %network.name, endpoint = %stored.record.name, "endpoint removed");
        Ok(())
    }

    /// Deletes an unpublished endpoint from its driver, if it has one, and then from disk.
    async fn erase(
        &self,
        driver: Option<&dyn Driver>,
        network: &NetworkRecord,
        record: &EndpointRecord,
    ) -> Result<(), ControllerError> {
        let id = record.id;
        self.features.extension()?.before_leave(id).await?;
        if let Some(driver) = driver {
            driver.leave(network.id, id).await?;
            driver.delete_endpoint(network.id, id).await?;
        }
        if NetworkIpam::of(network).is_some() {
            return self
                .store
                .access(move |store| store.remove_endpoint(id))
                .await;
        }
        let (record, now) = (record.clone(), self.context.time().wall);
        self.store
            .access(move |store| store.retire_endpoint(&record, now))
            .await
    }

    /// Releases addresses without an endpoint. An external IPAM driver gets back all addresses that were requested from it.
    async fn release_addresses(
        &self,
        leases: &mut LeaseClient,
        network: &NetworkRecord,
        addresses: Vec<Prefix>,
    ) -> Result<(), ControllerError> {
        if NetworkIpam::of(network).is_some() {
            return self
                .ipam
                .release_intents(network, ReleaseScope::Given)
                .await;
        }
        for address in addresses {
            self.addresses.release_address(leases, address);
        }
        Ok(())
    }

    /// Returns the error of a join with a text for users. For an endpoint of this node, [`ControllerError::NotOwner`] concerns one of its
    /// keys. The join itself returns the plain variant, which programs match.
    #[doc(hidden)]
    pub async fn explain_failed_join(
        &self,
        network: &str,
        endpoint: &str,
        error: ControllerError,
    ) -> ControllerError {
        if let ControllerError::NotOwner { owner } = &error
            && let Ok(network) = self.context.known_network(network).await
            && let Ok(own) = self.own_endpoint(&network, endpoint).await
        {
            let text = format!(
                "endpoint {} has a table entry with a key that belongs to node {owner}: remove that entry or its endpoint there; the log of this node names the key",
                own.record.name
            );
            let error = Box::new(error);
            return ControllerError::Named { text, error };
        }
        error
    }

    /// Finds an endpoint of this node by name, or else by id.
    #[doc(hidden)]
    pub async fn own_endpoint(
        &self,
        network: &NetworkRecord,
        wanted: &str,
    ) -> Result<StoredEndpoint, ControllerError> {
        let (id, name) = (wanted.parse().ok(), Name::new(wanted).ok());
        if let Some(name) = name
            && let Some(found) = self.store.own_endpoint_named(network.id, name).await?
        {
            return Ok(found);
        }
        if let Some(id) = id
            && let Some(found) = self.store.own_endpoint_by_id(network.id, id).await?
        {
            return Ok(found);
        }
        let all = self.context.endpoints_of(network.id).await?;
        let elsewhere = all.iter().find(|other| {
            other.record.name.as_str() == wanted || other.record.id.to_string() == wanted
        });
        Err(match elsewhere {
            Some(other) => ControllerError::NotOwner {
                owner: other.node.into(),
            },
            None => ControllerError::NoSuchEndpoint {
                network: network.name.clone(),
                endpoint: wanted.to_owned(),
            },
        })
    }

    /// Returns the driver of a network. `None` if its plugin was uninstalled: then its state is gone too.
    pub(crate) async fn installed_driver(
        &self,
        network: &NetworkRecord,
    ) -> Result<Option<Arc<dyn Driver>>, ControllerError> {
        match self.driver(network).await {
            Ok(driver) => Ok(Some(driver)),
            Err(ControllerError::Registry(RegistryError::NotFound(_))) => Ok(None),
            Err(error) => Err(error),
        }
    }

    #[doc(hidden)]
    pub async fn driver(
        &self,
        network: &NetworkRecord,
    ) -> Result<Arc<dyn Driver>, ControllerError> {
        Ok(self
            .registry
            .get(&network.driver, self.context.now())
            .await?)
    }
}

/// Returns the MAC address of an endpoint whose first address this is. An endpoint without an address gets a random one.
pub fn mac_of(first: Option<&Prefix>) -> Mac {
    first.map_or_else(
        || Mac::random(&mut entropy()),
        |address| Mac::from_ip(address.0.addr()),
    )
}

/// Returns the entries to publish for an endpoint. A driver with local scope publishes none.
fn published(driver: &dyn Driver, joined: &Joined) -> Vec<TableEntry> {
    match driver.capability().connectivity_scope {
        Scope::Global => joined.entries.clone(),
        Scope::Local => Vec::new(),
    }
}

/// Returns the entries with the endpoint's names and properties. They do not belong to its driver, and survive a join.
fn names_of(stored: &StoredEndpoint) -> impl Iterator<Item = TableEntry> {
    let names = stored.entries.iter();
    names
        .filter(|entry| describes_endpoints(&entry.table))
        .cloned()
}

/// Deletes an endpoint from a driver. Returns whether it succeeded.
async fn forget(driver: &dyn Driver, record: &EndpointRecord) -> bool {
    let EndpointRecord { id, network, .. } = *record;
    let forgotten = driver.delete_endpoint(network, id).await;
    if let Err(error) = &forgotten {
        tracing::warn!(%network, endpoint = %id, %error, "a driver failed to delete an endpoint after its creation failed");
    }
    forgotten.is_ok()
}
