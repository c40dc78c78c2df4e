//! Publishes and withdraws endpoints: on disk first, then in the network database.

use std::sync::Arc;

use crate::{
    controller::{
        ControllerError, Dependencies,
        context::{
            local_store::LocalStore,
            network_locks::NetworkLocks,
            pending_removals::{FIRST_RETRY, LAST_RETRY, PendingRemovals, Place, remove_entry},
        },
    },
    core::{
        model::{TableEntry, TableName},
        tables::{DNS_NAMES, ENDPOINTS, NAMES, has_reserved_prefix},
    },
    runtime::{Backoff, Handle, Stopped},
    store::StoredEndpoint,
};

/// Publishes the table entries of this node, and removes them.
#[derive(Clone)]
pub struct EntryPublisher {
    handle: Handle,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
    removals: Arc<PendingRemovals>,
}

impl EntryPublisher {
    pub(crate) fn new(
        parts: &Dependencies,
        locks: &Arc<NetworkLocks>,
        removals: &Arc<PendingRemovals>,
    ) -> Self {
        Self {
            handle: parts.handle.clone(),
            store: LocalStore::new(&parts.store),
            locks: locks.clone(),
            removals: removals.clone(),
        }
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

    /// Writes an endpoint with new names. If they are rejected, it keeps the previous ones.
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
        let entries = entries(endpoint);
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
        self.remove_all(entry_keys(endpoint)).await;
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

/// Returns the same endpoint in the state before the join. It keeps its names.
pub(crate) fn created(mut endpoint: StoredEndpoint) -> StoredEndpoint {
    endpoint
        .entries
        .retain(|entry| is_names_table(&entry.table));
    StoredEndpoint {
        joined: false,
        ..endpoint
    }
}

/// Returns the database entries of a joined endpoint: its record and the entries of its driver.
fn entries(endpoint: &StoredEndpoint) -> Vec<TableEntry> {
    if !endpoint.joined {
        return Vec::new();
    }
    let record = ENDPOINTS.entry(&endpoint.record.id, &endpoint.record);
    // Publish the record with the name last: a node that resolves the name then has the forwarding entry.
    let others = endpoint.entries.iter().cloned();
    others.chain([record]).collect()
}

/// Returns the keys of an endpoint's entries in the order of their removal: the record with the name first.
pub(crate) fn entry_keys(endpoint: &StoredEndpoint) -> Vec<Place> {
    let network = endpoint.record.network;
    let entries = entries(endpoint).into_iter().rev();
    entries
        .map(|entry| (network, entry.table, entry.key))
        .collect()
}

fn check_tables(endpoint: &StoredEndpoint) -> Result<(), ControllerError> {
    let reserved =
        |entry: &&TableEntry| ENDPOINTS.is(&entry.table) || has_reserved_prefix(&entry.table);
    match endpoint.entries.iter().find(reserved) {
        Some(entry) => Err(ControllerError::ReservedTable(entry.table.to_string())),
        None => Ok(()),
    }
}

/// Returns whether a table has names of endpoints.
pub(crate) fn is_names_table(table: &TableName) -> bool {
    NAMES.is(table) || DNS_NAMES.is(table)
}
