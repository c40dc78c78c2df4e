//! Publishes and withdraws endpoints: on disk first, then in the network database.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use tokio::sync::watch;
use weft_agent::tables::{
    pending_removals::{PendingRemovals, Place, remove_entry},
    temporary_entries::TemporaryEntries,
};
use weft_contract::defects;
use weft_state::{
    model::{EndpointId, EndpointRecord, Hlc, NetworkId, TableEntry, TableName},
    netdb::{PutMode, WriteError},
    tables::{
        ENDPOINTS, OVERLAY_PEERS, READINESS, describes_endpoints, has_reserved_prefix, is_reserved,
    },
};
use weft_store::{StoredEndpoint, WriteTimes};
use weft_transport::{Handle, PutError, Stopped};

use crate::{
    Context, ControllerError, Dependencies,
    context::{local_store::LocalStore, network_locks::NetworkLocks},
    feature::NetworkFeatures,
};

/// Publishes the table entries of this node, and removes them.
#[derive(Clone)]
pub struct EntryPublisher {
    handle: Handle,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
    removals: Arc<PendingRemovals>,
    features: NetworkFeatures,
    temporary_entries: Arc<TemporaryEntries>,
    /// For each joined endpoint whose sandbox lacks one of its two addresses, that address. It is not published.
    missing_addresses: watch::Sender<BTreeMap<EndpointId, IpAddr>>,
}

impl EntryPublisher {
    pub(crate) fn new(
        parts: &Dependencies,
        context: &Context,
        locks: &Arc<NetworkLocks>,
        features: &NetworkFeatures,
    ) -> Self {
        Self {
            handle: parts.handle.clone(),
            store: LocalStore::new(&parts.store),
            locks: locks.clone(),
            removals: context.agent().removals.clone(),
            features: features.clone(),
            missing_addresses: watch::Sender::default(),
            temporary_entries: context.agent().temporary_entries.clone(),
        }
    }

    #[doc(hidden)]
    pub fn missing_address(&self, endpoint: EndpointId) -> Option<IpAddr> {
        self.missing_addresses.borrow().get(&endpoint).copied()
    }

    /// Publishes an endpoint without one of its two addresses, or with both again.
    #[doc(hidden)]
    pub async fn omit_address(
        &self,
        record: &EndpointRecord,
        missing: Option<IpAddr>,
    ) -> Result<(), ControllerError> {
        let (network, endpoint) = (record.network, record.id);
        let _lock = self.locks.lock(network).await;
        let Some(stored) = self.store.own_endpoint_by_id(network, endpoint).await? else {
            return Ok(());
        };
        if stored.joined {
            self.set_missing_address(endpoint, missing);
            let entry = record_entry(&stored.record, missing);
            self.handle.put_entry(network, entry).await?;
        }
        if let Some(address) = missing {
            tracing::info!(%network, %endpoint, %address, "address not published: the container does not have it");
        }
        Ok(())
    }

    fn set_missing_address(&self, endpoint: EndpointId, missing: Option<IpAddr>) {
        self.missing_addresses.send_modify(|all| {
            all.remove(&endpoint);
            all.extend(missing.map(|address| (endpoint, address)));
        });
    }

    /// Withdraws an endpoint: first on disk, so that a restart does not publish it again, then in the database.
    #[doc(hidden)]
    pub async fn unpublish(
        &self,
        stored: StoredEndpoint,
    ) -> Result<StoredEndpoint, ControllerError> {
        if !stored.joined {
            return Ok(stored);
        }
        let _entries = self.locks.lock_entries(stored.record.network).await;
        let now = created(stored.clone());
        self.store_endpoint(now.clone(), WriteTimes::default())
            .await?;
        if let Ok(extension) = self.features.extension() {
            extension.after_withdrawal(stored.record.id);
        }
        self.set_missing_address(stored.record.id, None);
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
        let updated = self.update(before, &now).await;
        if updated.is_err() && before.joined {
            let _entries = self.locks.lock_entries(now.record.network).await;
            self.store_endpoint(created(now), WriteTimes::default())
                .await?;
            self.retract(before).await;
        }
        updated
    }

    /// Replaces an endpoint on disk, then in the database. After an error, both have the previous version.
    pub(super) async fn update(
        &self,
        before: &StoredEndpoint,
        now: &StoredEndpoint,
    ) -> Result<(), ControllerError> {
        let _entries = self.locks.lock_entries(now.record.network).await;
        let former_times = self.times(before).await?;
        let times = self.assign_times(before, &former_times, now).await?;
        self.store_endpoint(now.clone(), times.clone()).await?;
        let written = self.write_difference(before, now, &times).await;
        if written.is_err() {
            self.store_endpoint(before.clone(), former_times.clone())
                .await?;
            self.write_difference(now, before, &former_times).await?;
        }
        written
    }

    async fn store_endpoint(
        &self,
        endpoint: StoredEndpoint,
        times: WriteTimes,
    ) -> Result<(), ControllerError> {
        self.store
            .access(move |store| store.put_timed_endpoint(&endpoint, &times))
            .await
    }

    async fn times(&self, endpoint: &StoredEndpoint) -> Result<WriteTimes, ControllerError> {
        if !endpoint.joined {
            return Ok(WriteTimes::default());
        }
        let id = endpoint.record.id;
        self.store
            .access(move |store| store.endpoint_times(id))
            .await
    }

    /// Returns the times for the entries of a changed endpoint. Fails if another node has the key of a new one.
    ///
    /// A shared key keeps the time of the join also with a new value: a driver may return another one after each restart.
    async fn assign_times(
        &self,
        before: &StoredEndpoint,
        former_times: &WriteTimes,
        now: &StoredEndpoint,
    ) -> Result<WriteTimes, ControllerError> {
        let former_entries = entries(before, None);
        let mut times = WriteTimes::default();
        let mut new = Vec::new();
        for entry in entries(now, None) {
            let kept = former_entries.iter().find(|former| {
                (&former.table, &former.key) == (&entry.table, &entry.key)
                    && (former.value == entry.value || may_share_keys(&entry.table))
            });
            match kept {
                Some(former) => times.insert(&entry, former_times.of(former)),
                None => new.push(entry),
            }
        }
        if !new.is_empty() {
            let network = now.record.network;
            let prepared = self
                .handle
                .prepare_put(network, new.clone(), Some(PutMode::Upsert))
                .await;
            if let Err(PutError::Write(WriteError::NotOwner { .. })) = prepared {
                self.log_refused_keys(&now.record, &new).await;
            }
            let written = prepared?;
            for entry in &new {
                times.insert(entry, written);
            }
        }
        Ok(times)
    }

    /// Logs the keys of an endpoint that belong to other nodes. The error has no field for them.
    async fn log_refused_keys(&self, endpoint: &EndpointRecord, entries: &[TableEntry]) {
        let network = endpoint.network;
        for entry in entries {
            let prepared =
                self.handle
                    .prepare_put(network, vec![entry.clone()], Some(PutMode::Upsert));
            if let Err(PutError::Write(WriteError::NotOwner { owner })) = prepared.await {
                let key = String::from_utf8_lossy(entry.key.as_bytes());
                tracing::warn!(%network, endpoint = %endpoint.name, table = %entry.table, ?key, %owner, "key of an endpoint belongs to another node, refused");
            }
        }
    }

    /// Writes the new and the changed entries of an endpoint to the database, and removes its outdated ones.
    async fn write_difference(
        &self,
        before: &StoredEndpoint,
        now: &StoredEndpoint,
        times: &WriteTimes,
    ) -> Result<(), ControllerError> {
        let network = now.record.network;
        let missing = self.missing_address(now.record.id);
        let published = entries(before, missing);
        let mut changed = timed_entries(now, missing, times);
        changed.retain(|(entry, _)| !published.contains(entry));
        for (entry, written) in &mut changed {
            let place = (network, entry.table.clone(), entry.key.clone());
            self.removals.cancel(&place);
            // An endpoint that has joined later keeps the key.
            if before.joined
                && let Some(newest) = self.newest_stored(&place).await?
            {
                (*entry, *written) = newest;
            }
        }
        let more_follow = self.locks.has_waiters(network);
        self.handle.put_timed(network, changed, more_follow).await?;

        let wanted = entry_keys(now);
        let mut outdated = entry_keys(before);
        outdated.retain(|place| !wanted.contains(place));
        self.remove_all(outdated).await;
        Ok(())
    }

    /// Returns the entries of all joined endpoints of a network with their times, in the order of their publication.
    pub(crate) async fn stored_entries(
        &self,
        network: NetworkId,
    ) -> Result<Vec<(TableEntry, Hlc)>, ControllerError> {
        let mut all = Vec::new();
        for endpoint in self.store.own_endpoints(network).await? {
            let missing = self.missing_address(endpoint.record.id);
            all.extend(timed_entries(
                &endpoint,
                missing,
                &self.times(&endpoint).await?,
            ));
        }
        Ok(all)
    }

    /// Returns the newest entry that the joined endpoints and the users of this node have for a key which they may share.
    async fn newest_stored(
        &self,
        place: &Place,
    ) -> Result<Option<(TableEntry, Hlc)>, ControllerError> {
        let (network, table, key) = place.clone();
        if !may_share_keys(&table) {
            return Ok(None);
        }
        let of_user = self
            .store
            .access(move |store| store.timed_entry(network, &table, &key));
        let mut timed = Vec::from_iter(of_user.await?);
        let (_, table, key) = place.clone();
        let found = self.store.query_endpoints(move |own| {
            let joined = own.of_network(network).filter(|endpoint| endpoint.joined);
            let found = joined.filter_map(|endpoint| {
                let mut entries = endpoint.entries.iter();
                let entry = entries.rfind(|entry| entry.key == key && entry.table == table)?;
                Some((endpoint.clone(), entry.clone()))
            });
            found.collect::<Vec<_>>()
        });
        for (endpoint, entry) in found.await? {
            let written = self.times(&endpoint).await?.of(&entry);
            timed.push((entry, written));
        }
        Ok(timed.into_iter().max_by_key(|(_, written)| *written))
    }

    /// Removes an entry, or replaces it by another stored one with the same key. Returns `false` if it must be retried.
    async fn remove(&self, place: &Place) -> bool {
        let replaced = match self.newest_stored(place).await {
            Ok(None) => return remove_entry(&self.handle, place).await,
            Ok(Some(other)) => {
                let put = self.handle.put_timed(place.0, vec![other], false);
                put.await.map_err(ControllerError::from)
            }
            Err(error) => Err(error),
        };
        if let Err(error) = &replaced {
            tracing::warn!(?place, %error, "cannot remove a table entry, retrying");
        }
        replaced.is_ok()
    }

    /// Removes the entries of an endpoint from the database. Failed removals are retried in the background.
    async fn retract(&self, endpoint: &StoredEndpoint) {
        if !defects::is_active("keep-left-entries") {
            let of_users = self.temporary_entries.take_of_endpoint(endpoint.record.id);
            self.remove_all(of_users).await;
            self.remove_all(entry_keys(endpoint)).await;
        }
    }

    /// Removes each of these entries. A failure does not affect the others.
    async fn remove_all(&self, places: Vec<Place>) {
        let mut failed = Vec::new();
        for place in places {
            if !self.remove(&place).await {
                failed.push(place);
            }
        }
        self.removals.add(failed);
    }

    /// Retries failed removals with increasing delays.
    pub(crate) async fn retry_removals(self) -> Result<(), Stopped> {
        let attempt = async |place: Place| {
            let _lock = self.locks.lock(place.0).await;
            let _entries = self.locks.lock_entries(place.0).await;
            // A join may have written the entry again while this task waited for the lock.
            if self.removals.contains(&place) && self.remove(&place).await {
                self.removals.cancel(&place);
            }
        };
        self.removals.retry(|place| Box::pin(attempt(place))).await;
        Ok(())
    }
}

/// Returns the same endpoint in the state before the join. It keeps its names and labels.
pub fn created(mut endpoint: StoredEndpoint) -> StoredEndpoint {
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
    // Publish the record with the name last: a node that resolves the name then has the forwarding entry.
    let others = endpoint.entries.iter().cloned();
    others
        .chain([record_entry(&endpoint.record, missing)])
        .collect()
}

fn record_entry(complete: &EndpointRecord, missing: Option<IpAddr>) -> TableEntry {
    let mut record = complete.clone();
    let all = complete.addresses();
    let mut present = all.filter(|prefix| Some(prefix.0.addr()) != missing);
    (record.address, record.second) = (present.next(), present.next());
    ENDPOINTS.entry(&record.id, &record)
}

/// As [`entries`], with the time of each one. The stored times are those of the complete entries.
fn timed_entries(
    endpoint: &StoredEndpoint,
    missing: Option<IpAddr>,
    times: &WriteTimes,
) -> Vec<(TableEntry, Hlc)> {
    let complete = entries(endpoint, None);
    let times = complete.iter().map(|entry| times.of(entry));
    entries(endpoint, missing).into_iter().zip(times).collect()
}

/// Returns whether two endpoints may have the same key in a table. In the built-in ones, the key is the id of the endpoint.
fn may_share_keys(table: &TableName) -> bool {
    !is_reserved(table) && !OVERLAY_PEERS.is(table)
}

/// Returns the keys of an endpoint's entries in the order of their removal: the record with the name first.
pub(super) fn entry_keys(endpoint: &StoredEndpoint) -> Vec<Place> {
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
