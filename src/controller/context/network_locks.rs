//! One lock for each network. Its holder may change the network's endpoints on this node, and the address leases.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
};

use tokio::sync::OwnedMutexGuard;
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_core::{
    allocator::LeaseClient,
    model::{NetworkId, Prefix},
};

type Leases = Arc<tokio::sync::Mutex<LeaseClient>>;

/// The address leases of this node in each network, each behind a lock.
#[derive(Debug, Default)]
pub(crate) struct NetworkLocks {
    leases: Mutex<BTreeMap<NetworkId, Leases>>,
}

impl NetworkLocks {
    /// Locks a network: no other task changes its endpoints on this node until the guard is dropped.
    pub(crate) async fn lock(&self, network: NetworkId) -> OwnedMutexGuard<LeaseClient> {
        let leases = self.leases().entry(network).or_default().clone();
        leases.lock_owned().await
    }

    /// As [`Self::lock`], but only for a network with earlier changes of its endpoints.
    pub(crate) async fn lock_known(
        &self,
        network: NetworkId,
    ) -> Option<OwnedMutexGuard<LeaseClient>> {
        let leases = self.leases().get(&network)?.clone();
        Some(leases.lock_owned().await)
    }

    /// Returns whether other operations wait for the lock that the caller holds.
    pub(crate) fn has_waiters(&self, network: NetworkId) -> bool {
        // The map, the holder and each waiting task have one reference.
        self.leases()
            .get(&network)
            .is_some_and(|leases| Arc::strong_count(leases) > 2)
    }

    /// Deletes the state of a removed network.
    pub(crate) fn forget(&self, network: NetworkId) {
        self.leases().remove(&network);
    }

    /// Returns the blocks of this node in a network.
    pub(crate) async fn blocks(&self, network: NetworkId) -> Vec<Prefix> {
        let leases = self.lock_known(network).await;
        leases.iter().flat_map(|leases| leases.blocks()).collect()
    }

    pub(crate) fn networks(&self) -> Vec<NetworkId> {
        self.leases().keys().copied().collect()
    }

    fn leases(&self) -> MutexGuard<'_, BTreeMap<NetworkId, Leases>> {
        // A change is one insert or remove, so a panic cannot leave it half done.
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
