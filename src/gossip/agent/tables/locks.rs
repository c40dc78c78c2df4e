//! One lock for each network. It keeps this node's entries equal in the store and in the database.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
};

use tokio::sync::OwnedMutexGuard;
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_protocol::model::NetworkId;

type NetworkLock = Arc<tokio::sync::Mutex<()>>;

#[derive(Debug, Default)]
pub struct EntryLocks(Mutex<BTreeMap<NetworkId, NetworkLock>>);

impl EntryLocks {
    /// Locks the entries of this node in a network.
    pub async fn lock(&self, network: NetworkId) -> OwnedMutexGuard<()> {
        let entries = self.locks().entry(network).or_default().clone();
        entries.lock_owned().await
    }

    /// Deletes the lock of a removed network.
    pub fn forget(&self, network: NetworkId) {
        self.locks().remove(&network);
    }

    fn locks(&self) -> MutexGuard<'_, BTreeMap<NetworkId, NetworkLock>> {
        // A change is one insert or remove, so a panic cannot leave it half done.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
