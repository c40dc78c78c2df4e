//! Publishes and withdraws endpoints: on disk first, then in the network database.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::PathBuf,
    sync::{Arc, PoisonError},
};

use tokio::task::JoinSet;
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_core::{
    model::{EndpointId, EndpointRecord, TableEntry},
    tables::{ENDPOINTS, READINESS, describes_endpoints, has_reserved_prefix},
};
use weft_dataplane::defects;
use weft_dns::SandboxDns;
use weft_store::StoredEndpoint;
use weft_transport::{Backoff, Handle, Stopped};

use crate::{
    ControllerError, Dependencies,
    context::{
        local_store::LocalStore,
        network_locks::NetworkLocks,
        pending_removals::{FIRST_RETRY, LAST_RETRY, PendingRemovals, Place, remove_entry},
    },
    endpoints::missing_addresses,
};

/// Publishes the table entries of this node, and removes them.
#[derive(Clone)]
pub struct EntryPublisher {
    handle: Handle,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
    removals: Arc<PendingRemovals>,
    sandbox_dns: SandboxDns,
    address_checks: Arc<Mutex<BTreeMap<EndpointId, AddressCheck>>>,
}

/// The comparison of a joined endpoint's two addresses with those in its sandbox.
struct AddressCheck {
    /// The address that is not published.
    missing: Option<IpAddr>,
    _task: JoinSet<()>,
}

impl EntryPublisher {
    pub(crate) fn new(
        parts: &Dependencies,
        locks: &Arc<NetworkLocks>,
        removals: &Arc<PendingRemovals>,
        sandbox_dns: &SandboxDns,
    ) -> Self {
        Self {
            handle: parts.handle.clone(),
            store: LocalStore::new(&parts.store),
            locks: locks.clone(),
            removals: removals.clone(),
            sandbox_dns: sandbox_dns.clone(),
            address_checks: Arc::default(),
        }
    }

    /// Publishes only those addresses of a joined endpoint that its sandbox has, until the endpoint is withdrawn.
    pub(super) fn check_addresses(&self, record: &EndpointRecord, sandbox: PathBuf) {
        if record.second.is_some() {
            let mut task = JoinSet::new();
            let missing = self.missing_address(record.id);
            task.spawn(missing_addresses::follow(
                self.clone(),
                record.clone(),
                sandbox,
            ));
            self.address_checks().insert(
                record.id,
                AddressCheck {
                    missing,
                    _task: task,
                },
            );
        }
    }

    /// Ends these comparisons, because the node stops.
    pub(crate) fn stop_address_checks(&self) {
        self.address_checks().clear();
    }

    pub(crate) fn missing_address(&self, endpoint: EndpointId) -> Option<IpAddr> {
        self.address_checks().get(&endpoint)?.missing
    }

    /// Publishes an endpoint without one of its two addresses, or with both again.
    pub(super) async fn omit_address(
        &self,
        record: &EndpointRecord,
        missing: Option<IpAddr>,
    ) -> Result<(), ControllerError> {
        let (network, endpoint) = (record.network, record.id);
        let _lock = self.locks.lock(network).await;
        let Some(stored) = self.store.own_endpoint_by_id(network, endpoint).await? else {
            return Ok(());
        };
        if let Some(check) = self.address_checks().get_mut(&endpoint) {
            check.missing = missing;
        }
        self.write(&stored).await?;
        if let Some(address) = missing {
            tracing::info!(%network, %endpoint, %address, "address not published: the container does not have it");
        }
        Ok(())
    }

    fn address_checks(&self) -> MutexGuard<'_, BTreeMap<EndpointId, AddressCheck>> {
        // Each change is a single assignment, insert or remove.
        let checks = self.address_checks.lock();
        checks.unwrap_or_else(PoisonError::into_inner)
    }

    /// Withdraws an endpoint: first on disk, so that a restart does not publish it again, then in the database.
    pub(crate) async fn unpublish(
        &self,
        stored: StoredEndpoint,
    ) -> Result<StoredEndpoint, ControllerError> {
        if !stored.joined {
            return Ok(stored);
        }
        let now = created(stored.clone());
        let written = now.clone();
        self.store
            .access(move |store| store.put_endpoint(&written))
            .await?;
        self.sandbox_dns.leave(stored.record.id);
        self.address_checks().remove(&stored.record.id);
        self.retract(&stored).await;
        Ok(now)
    }

    /// Stores an endpoint that has joined, then writes its entries to the database and removes its outdated ones.
    ///
    /// If an entry is rejected, all are removed again, and the endpoint is stored as not joined.
    pub(crate) async fn publish(
        &self,
        before: &StoredEndpoint,
        now: StoredEndpoint,
    ) -> Result<(), ControllerError> {
        check_tables(&now)?;
        let record = now.clone();
        self.store
            .access(move |store| store.put_endpoint(&record))
            .await?;
        if let Err(error) = self.write(&now).await {
            self.retract(before).await;
            self.retract(&now).await;
            let created = created(now);
            self.store
                .access(move |store| store.put_endpoint(&created))
                .await?;
            return Err(error);
        }
        self.remove_stale(before, &now).await;
        Ok(())
    }

    /// Removes the outdated entries of an endpoint from the database.
    async fn remove_stale(&self, before: &StoredEndpoint, now: &StoredEndpoint) {
        let wanted = entry_keys(now);
        let stale = entry_keys(before)
            .into_iter()
            .filter(|place| !wanted.contains(place));
        self.remove_all(stale.collect()).await;
    }

    /// Writes an endpoint with new names or properties. If they are rejected, it keeps the previous ones.
    pub(super) async fn publish_names(
        &self,
        before: &StoredEndpoint,
        now: StoredEndpoint,
    ) -> Result<(), ControllerError> {
        let record = now.clone();
        self.store
            .access(move |store| store.put_endpoint(&record))
            .await?;
        if let Err(error) = self.write(&now).await {
            let record = before.clone();
            self.store
                .access(move |store| store.put_endpoint(&record))
                .await?;
            return Err(error);
        }
        self.remove_stale(before, &now).await;
        Ok(())
    }

    /// Writes the entries of a joined endpoint to the database.
    pub(crate) async fn write(&self, endpoint: &StoredEndpoint) -> Result<(), ControllerError> {
        let network = endpoint.record.network;
        let entries = entries(endpoint, self.missing_address(endpoint.record.id));
        for entry in &entries {
            let place = (network, entry.table.clone(), entry.key.clone());
            self.removals.cancel(&place);
        }
        let more_follow = self.locks.has_waiters(network);
        let handle = &self.handle;
        Ok(handle.put_all(network, entries, more_follow).await?)
    }

    /// Removes the entries of an endpoint from the database. Failed removals are retried in the background.
    pub(super) async fn retract(&self, endpoint: &StoredEndpoint) {
        if !defects::is_active("keep-left-entries") {
            self.remove_all(entry_keys(endpoint)).await;
        }
    }

    /// Removes each of these entries. A failure does not affect the others.
    async fn remove_all(&self, places: Vec<Place>) {
        let mut failed = Vec::new();
        for place in places {
            if !remove_entry(&self.handle, &place).await {
                failed.push(place);
            }
        }
        self.removals.add(failed);
    }

    /// Retries failed removals with increasing delays.
    pub(crate) async fn retry_removals(self) -> Result<(), Stopped> {
        let removals = &self.removals;
        loop {
            removals.until_pending().await;
            let mut backoff = Backoff::new((FIRST_RETRY, LAST_RETRY));
            while removals.len() > 0 {
                backoff.wait().await;
                for place in removals.pending() {
                    let _lock = self.locks.lock(place.0).await;
                    // A join may have written the entry again while this task waited for the lock.
                    if removals.contains(&place) && remove_entry(&self.handle, &place).await {
                        removals.cancel(&place);
                    }
                }
            }
        }
    }
}

/// Returns the same endpoint in the state before the join. It keeps its names and labels.
pub(crate) fn created(mut endpoint: StoredEndpoint) -> StoredEndpoint {
    endpoint
        .entries
        .retain(|entry| describes_endpoints(&entry.table) && !READINESS.is(&entry.table));
    StoredEndpoint {
        joined: false,
        ..endpoint
    }
}

/// Returns the database entries of a joined endpoint: its record without the `missing` address, and the entries of its driver.
fn entries(endpoint: &StoredEndpoint, missing: Option<IpAddr>) -> Vec<TableEntry> {
    if !endpoint.joined {
        return Vec::new();
    }
    let mut record = endpoint.record.clone();
    let all = endpoint.record.addresses();
    let mut present = all.filter(|prefix| Some(prefix.0.addr()) != missing);
    (record.address, record.second) = (present.next(), present.next());
    let record = ENDPOINTS.entry(&record.id, &record);
    // Publish the record with the name last: a node that resolves the name then has the forwarding entry.
    let others = endpoint.entries.iter().cloned();
    others.chain([record]).collect()
}

/// Returns the keys of an endpoint's entries in the order of their removal: the record with the name first.
pub(crate) fn entry_keys(endpoint: &StoredEndpoint) -> Vec<Place> {
    let network = endpoint.record.network;
    let entries = entries(endpoint, None).into_iter().rev();
    entries
        .map(|entry| (network, entry.table, entry.key))
        .collect()
}

fn check_tables(endpoint: &StoredEndpoint) -> Result<(), ControllerError> {
    let reserved = |entry: &&TableEntry| {
        ENDPOINTS.is(&entry.table)
            || (has_reserved_prefix(&entry.table) && !describes_endpoints(&entry.table))
    };
    match endpoint.entries.iter().find(reserved) {
        Some(entry) => Err(ControllerError::ReservedTable(entry.table.to_string())),
        None => Ok(()),
    }
}
