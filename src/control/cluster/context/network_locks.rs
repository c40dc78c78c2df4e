//! Two locks for each network.
//!
//! The holder of the first may change the network's endpoints on this node, and the address leases. It may wait for a driver or the leader.
//! The second, taken after it, keeps this node's entries equal on the disk and in the database. So tables do not wait for a driver.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
    time::Duration,
};

use tokio::{sync::OwnedMutexGuard, time::Instant};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_agent::tables::EntryLocks;
use weft_state::{
    allocator::LeaseClient,
    diagnosis::fault::{FaultCode, FaultSubject},
    model::{NetworkId, Prefix},
};

use super::faults::{FaultInputs, FaultSource, FoundFaults};

/// An operation that has a network for this long is reported. The call of a plugin ends much earlier.
const STUCK_AFTER: Duration = Duration::from_mins(2);

/// The locks of all networks.
#[derive(Debug, Default)]
pub struct NetworkLocks {
    leases: Mutex<BTreeMap<NetworkId, LeaseLock>>,
    entries: Arc<EntryLocks>,
}

#[derive(Debug, Default)]
struct LeaseLock {
    leases: Arc<tokio::sync::Mutex<LeaseClient>>,
    /// When it was last acquired, or requested while it was free.
    since: Option<Instant>,
}

impl NetworkLocks {
    pub(crate) fn new(entries: Arc<EntryLocks>) -> Self {
        Self {
            leases: Mutex::default(),
            entries,
        }
    }

    /// Locks a network: no other task changes its endpoints on this node until the guard is dropped.
    pub async fn lock(&self, network: NetworkId) -> OwnedMutexGuard<LeaseClient> {
        let leases = self.leases().entry(network).or_default().request();
        self.acquired(network, leases.lock_owned().await)
    }

    /// As [`Self::lock`], but only for a network with earlier changes of its endpoints.
    pub(crate) async fn lock_known(
        &self,
        network: NetworkId,
    ) -> Option<OwnedMutexGuard<LeaseClient>> {
        let leases = self.leases().get_mut(&network)?.request();
        Some(self.acquired(network, leases.lock_owned().await))
    }

    fn acquired<T>(&self, network: NetworkId, guard: T) -> T {
        if let Some(lock) = self.leases().get_mut(&network) {
            lock.since = Some(Instant::now());
        }
        guard
    }

    /// Locks the entries of this node in a network.
    pub(crate) async fn lock_entries(&self, network: NetworkId) -> OwnedMutexGuard<()> {
        self.entries.lock(network).await
    }

    fn is_stuck(&self, network: NetworkId) -> bool {
        let since = self
            .leases()
            .get(&network)
            .filter(|lock| lock.users() > 0)
            .and_then(|lock| lock.since);
        since.is_some_and(|since| since.elapsed() >= STUCK_AFTER)
    }

    /// Returns whether other operations wait for the lock that the caller holds.
    pub fn has_waiters(&self, network: NetworkId) -> bool {
        self.leases()
            .get(&network)
            .is_some_and(|lock| lock.users() > 1)
    }

    /// Deletes the state of a removed network.
    pub(crate) fn forget(&self, network: NetworkId) {
        self.leases().remove(&network);
        self.entries.forget(network);
    }

    /// Returns the blocks of this node in a network.
    pub(crate) async fn blocks(&self, network: NetworkId) -> Vec<Prefix> {
        let leases = self.lock_known(network).await;
        leases.iter().flat_map(|leases| leases.blocks()).collect()
    }

    pub(crate) fn networks(&self) -> Vec<NetworkId> {
        self.leases().keys().copied().collect()
    }

    fn leases(&self) -> MutexGuard<'_, BTreeMap<NetworkId, LeaseLock>> {
        // A change is one insert or remove, so a panic cannot leave it half done.
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LeaseLock {
    /// Counts the holder and the waiting tasks. Like the map, each has one reference.
    fn users(&self) -> usize {
        Arc::strong_count(&self.leases) - 1
    }

    fn request(&mut self) -> Arc<tokio::sync::Mutex<LeaseClient>> {
        if self.users() == 0 {
            self.since = Some(Instant::now());
        }
        self.leases.clone()
    }
}

impl FaultSource for NetworkLocks {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        let stuck = inputs
            .networks
            .iter()
            .filter(|network| self.is_stuck(network.id));
        let faults = Vec::from_iter(stuck.map(|network| {
            let message = format!("an operation in network {} has run for more than {} s, and blocks its endpoints on this node", network.name, STUCK_AFTER.as_secs());
            let fault = FaultCode::PluginFailed.problem(FaultSubject::Network(network.id), message);
            fault.with_remedy(": ", "check that its drivers answer, or restart the node")
        }));
        Box::pin(async { Ok(faults) })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_long_holder_is_stuck() {
        let locks = NetworkLocks::default();
        let network = NetworkId(1);
        let guard = locks.lock(network).await;
        sleep(STUCK_AFTER / 2).await;
        assert!(!locks.is_stuck(network));

        timeout(STUCK_AFTER / 2, locks.lock(network))
            .await
            .unwrap_err();

        assert!(locks.is_stuck(network));
        drop(guard);
        assert!(!locks.is_stuck(network));
    }
}
