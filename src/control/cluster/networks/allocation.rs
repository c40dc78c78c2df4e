//! Cluster-wide allocation by the network driver's own allocator, in addition to the leader's allocator.
//!
//! A network that needs it is created with the option `weft.allocation=wanted`, and no node sets it up yet. The Raft leader's node
//! then calls its local allocator, one network at a time. Before that, it reports earlier allocations with
//! [`NetworkAllocator::restore`], so a plugin that keeps its state in memory does not allocate a resource twice. The answer is
//! added to the network's options by compare-and-set: if two nodes consider themselves leader for a moment, one of them wins, and
//! all nodes use the same options. Each node stores its calls on disk and releases the allocation when the network is removed, even
//! if another node leads by then.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio_util::sync::CancellationToken;
use weft_contract::{DriverError, NetworkAllocator, Registry, RegistryError};
use weft_raft::Raft;
use weft_state::{
    allocator::Action,
    keys::{ALLOCATION_REASON, ALLOCATION_STAGE},
    model::{Name, NetworkId, NetworkRecord, driver_name},
};
use weft_store::NetworkIntent;
use weft_transport::{Backoff, Handle, RetryLog};

use crate::{
    Context, ControllerError, Dependencies,
    context::{
        local_store::LocalStore, network_locks::NetworkLocks, propose, setup_state::SetupState,
    },
    error::ignore_refusal,
    ipam::for_driver,
};

const STAGE_PENDING: &str = "wanted";
const STAGE_ALLOCATED: &str = "made";

/// Time limit for an allocation before the creation of the network fails. Longer than the limit of an allocator call.
const ALLOCATED_WITHIN: Duration = Duration::from_secs(20);
/// First and maximum delay before a retry.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// Maximum length of an error text that is stored in the network's options, in bytes.
const REASON_MAX: usize = 1_000;

/// Marks a network as waiting for its allocator.
pub(super) fn mark_awaiting_allocator(options: &mut BTreeMap<String, String>) {
    options.insert(ALLOCATION_STAGE.to_owned(), STAGE_PENDING.to_owned());
}

/// Returns whether a network waits for its allocator.
pub(crate) fn awaits_allocator(network: &NetworkRecord) -> bool {
    network
        .options
        .get(ALLOCATION_STAGE)
        .is_some_and(|at| at == STAGE_PENDING)
}

fn is_allocated(network: &NetworkRecord) -> bool {
    network
        .options
        .get(ALLOCATION_STAGE)
        .is_some_and(|at| at == STAGE_ALLOCATED)
}

fn reason(network: &NetworkRecord) -> Option<&String> {
    network.options.get(ALLOCATION_REASON)
}

/// Requests the options of new networks from the allocators of their drivers.
#[derive(Clone)]
pub(crate) struct NetworkAllocators {
    context: Context,
    handle: Handle,
    raft: Raft,
    registry: Arc<Registry>,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
}

impl NetworkAllocators {
    pub(crate) fn new(parts: &Dependencies, context: &Context, locks: &Arc<NetworkLocks>) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            registry: parts.registry.clone(),
            store: LocalStore::new(&parts.store),
            locks: locks.clone(),
        }
    }

    /// Waits for the answer of the network's allocator. A failed allocator has allocated no resources.
    pub(super) async fn until_allocated(
        &self,
        network: NetworkRecord,
    ) -> Result<NetworkRecord, ControllerError> {
        let mut revision = self.handle.revision();
        let answered = async {
            loop {
                revision.borrow_and_update();
                match self.context.network_by_id(network.id).await {
                    Ok(now) if is_allocated(&now) => return Ok(now),
                    Ok(now) => {
                        if let Some(reason) = reason(&now) {
                            return Err(not_allocated(&network, reason.clone()));
                        }
                    }
                    // The network record has not reached this node yet.
                    Err(ControllerError::NoSuchNetwork(_)) => {}
                    Err(error) => return Err(error),
                }
                if revision.changed().await.is_err() {
                    return Err(ControllerError::Stopped);
                }
            }
        };
        let late = || {
            let driver = driver_name::text(&network.driver);
            let reason = format!(
                "no answer of driver {driver} to AllocateNetwork on the leader's node within {ALLOCATED_WITHIN:?}"
            );
            Err(not_allocated(&network, reason))
        };
        let answered = tokio::time::timeout(ALLOCATED_WITHIN, answered).await;
        answered.unwrap_or_else(|_elapsed| late())
    }

    /// Calls the allocator for a network whenever this node leads, until the network record changes.
    pub(crate) async fn allocate_with_retries(
        self: Arc<Self>,
        network: NetworkRecord,
        changed: CancellationToken,
    ) {
        let reason = reason(&network).cloned();
        let state = reason.map_or(SetupState::AwaitingAllocator, SetupState::Failed);
        self.context.set_setup(network.id, state);
        let mut backoff = Backoff::new(RETRY);
        let log = RetryLog::default();
        loop {
            tokio::select! {
                () = changed.cancelled() => return,
                () = self.until_leader() => {}
            }
            {
                // The release of the allocation waits for the same lock.
                let _lock = self.locks.lock(network.id).await;
                if changed.is_cancelled() {
                    return;
                }
                match self.allocate(&network).await {
                    Ok(()) => tracing::info!(network = %network.name, "network is allocated"),
                    Err(ControllerError::Stopped) => return,
                    // The registry already has the restarted driver.
                    Err(ControllerError::Driver(DriverError::Restarted { .. })) => {}
                    Err(error) => {
                        if log.is_new(&error) {
                            tracing::warn!(network = %network.name, %error, "network not allocated, retrying");
                        }
                        self.publish_error(&network, &error).await;
                    }
                }
            }
            // The result arrives as a changed network record, which cancels `changed`.
            tokio::select! {
                () = changed.cancelled() => return,
                () = backoff.wait() => {}
            }
        }
    }

    async fn until_leader(&self) {
        let mut leadership = self.raft.leadership();
        let us = Some(self.context.node());
        if leadership.wait_for(|now| now.leader == us).await.is_err() {
            // The node is stopping.
            std::future::pending::<()>().await;
        }
    }

    /// Calls the allocator of this node, and commits its answer.
    async fn allocate(&self, network: &NetworkRecord) -> Result<(), ControllerError> {
        let allocator = self.allocator(&network.driver).await?;
        let answered = match &allocator {
            Some(allocator) => self.ask_allocator(&**allocator, network).await?,
            // The driver had an allocator when the network was created, and has none now.
            None => BTreeMap::new(),
        };
        let mut options = network.options.clone();
        options.extend(answered);
        options.insert(ALLOCATION_STAGE.to_owned(), STAGE_ALLOCATED.to_owned());
        options.remove(ALLOCATION_REASON);
        self.replace_options(network, options).await
    }

    async fn ask_allocator(
        &self,
        allocator: &dyn NetworkAllocator,
        network: &NetworkRecord,
    ) -> Result<BTreeMap<String, String>, ControllerError> {
        let is_plugin = allocator.address().is_some();
        let raft = &self.raft;
        let others: Vec<NetworkRecord> = raft.read(|state| {
            let all = state.networks().values();
            let of_it = all.filter(|other| other.driver == network.driver && is_allocated(other));
            of_it.cloned().collect()
        });
        for other in others
            .into_iter()
            .filter(|other| !allocator.holds(other.id))
        {
            self.store_allocation_intent(&other).await?;
            allocator.restore(&for_driver(other, is_plugin)).await?;
        }
        self.store_allocation_intent(network).await?;
        let network = for_driver(network.clone(), is_plugin);
        Ok(allocator.allocate(&network).await?)
    }

    async fn store_allocation_intent(
        &self,
        network: &NetworkRecord,
    ) -> Result<(), ControllerError> {
        let (id, driver) = (network.id, network.driver.clone());
        self.store
            .access(move |store| store.put_network_intent((NetworkIntent::Allocate, id), &driver))
            .await
    }

    /// Commits the first error, so that every node can show it. Later ones are only logged.
    async fn publish_error(&self, network: &NetworkRecord, error: &ControllerError) {
        if reason(network).is_some() {
            return;
        }
        let mut text = format!("on the leader {}: {error}", self.context.own_name());
        let end = text.floor_char_boundary(REASON_MAX);
        text.truncate(end);
        let mut options = network.options.clone();
        options.insert(ALLOCATION_REASON.to_owned(), text);
        if let Err(error) = self.replace_options(network, options).await {
            tracing::debug!(network = %network.name, %error, "cannot publish why the network is not allocated");
        }
    }

    async fn replace_options(
        &self,
        network: &NetworkRecord,
        options: BTreeMap<String, String>,
    ) -> Result<(), ControllerError> {
        let (id, was) = (network.id, network.options.clone());
        let action = Action::ReplaceOptions { id, was, options };
        propose(&self.raft, action).await.map(drop)
    }

    /// Releases what this node's allocator has allocated for a removed network. Retries until it succeeds.
    pub(crate) async fn release_with_retries(self: Arc<Self>, network: NetworkId) {
        let mut backoff = Backoff::new(RETRY);
        let log = RetryLog::default();
        loop {
            let leases = self.locks.lock(network).await;
            let freed = self.free_allocation(network).await;
            drop(leases);
            match freed {
                Ok(()) | Err(ControllerError::Stopped) => break,
                Err(error) => {
                    if log.is_new(&error) {
                        tracing::warn!(%network, %error, "cannot release the allocation of a removed network, retrying");
                    }
                }
            }
            backoff.wait().await;
        }
        self.locks.forget(network);
        self.context.remove_setup(network);
    }

    /// Releases what this node's allocator has allocated for a network, if it was called.
    pub(crate) async fn free_allocation(&self, network: NetworkId) -> Result<(), ControllerError> {
        let asked = self
            .intended_driver(NetworkIntent::Allocate, network)
            .await?;
        let Some(driver) = asked else {
            return Ok(());
        };
        match self.allocator(&driver).await {
            Ok(Some(allocator)) => ignore_refusal(allocator.free(network).await)?,
            // The driver is not installed any more, and its allocations are gone with it.
            Ok(None) | Err(ControllerError::Registry(RegistryError::NotFound(_))) => {}
            Err(error) => return Err(error),
        }
        self.store
            .access(move |store| store.remove_network_intent(NetworkIntent::Allocate, network))
            .await
    }

    /// Returns the driver that this node called with an intent for a network.
    pub(crate) async fn intended_driver(
        &self,
        asked: NetworkIntent,
        network: NetworkId,
    ) -> Result<Option<Name>, ControllerError> {
        let all = self
            .store
            .access(move |store| store.network_intents(asked))
            .await?;
        let mut of_it = all.into_iter().filter(|(of, _)| *of == network);
        Ok(of_it.next().map(|(_, driver)| driver))
    }

    async fn allocator(
        &self,
        driver: &Name,
    ) -> Result<Option<Arc<dyn NetworkAllocator>>, ControllerError> {
        let registry = &self.registry;
        Ok(registry.get_allocator(driver, self.context.now()).await?)
    }
}

fn not_allocated(network: &NetworkRecord, reason: String) -> ControllerError {
    ControllerError::NotAllocated {
        network: network.name.clone(),
        reason,
    }
}
