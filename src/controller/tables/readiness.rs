//! Lets requests wait until this node has the entries of a network, so that it never denies one that it has not received yet.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tokio::time::{Instant, sleep};
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject},
    model::{NetworkId, NetworkRecord},
};
use weft_store::Store;
use weft_transport::{Handle, Stopped};

use crate::{
    Context, ControllerError, Dependencies,
    context::{
        faults::{FaultInputs, FaultSource, FoundFaults},
        local_store::LocalStore,
        lookups::select_network,
    },
};

/// How long a request waits. If all nodes start at once, each waits up to 3 s for a leader, and then 4 s for a peer that is synced.
const WAIT_MAX: Duration = Duration::from_secs(8);
/// Interval of the check while a request waits.
const CHECK_EVERY: Duration = Duration::from_millis(20);

pub(super) struct TableReadiness {
    context: Context,
    handle: Handle,
    store: LocalStore,
    started: Instant,
    /// Whether the stored entries are in the database.
    is_restored: AtomicBool,
}

impl TableReadiness {
    pub(super) fn new(parts: &Dependencies, context: &Context) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            store: LocalStore::new(&parts.store),
            started: Instant::now(),
            is_restored: AtomicBool::new(false),
        }
    }

    pub(super) fn mark_restored(&self) {
        self.is_restored.store(true, Ordering::Release);
    }

    fn is_restored(&self) -> bool {
        self.is_restored.load(Ordering::Acquire)
    }

    /// Finds a network by name or id. Reports that it does not exist only if this node has the list of networks.
    pub(super) async fn find_network(
        &self,
        wanted: &str,
    ) -> Result<NetworkRecord, ControllerError> {
        let deadline = Instant::now() + WAIT_MAX;
        let mut is_complete = false;
        loop {
            let missing = match self.context.network(wanted).await {
                Err(missing @ ControllerError::NoSuchNetwork(_)) => missing,
                found => return found,
            };
            if is_complete {
                return Err(missing);
            }
            if self.handle.is_complete(NetworkId::CLUSTER).await? {
                is_complete = self.handle.cluster_log_position().await? > 0;
                if is_complete {
                    // The list may have arrived after the lookup.
                    continue;
                }
                if let Some(stored) = self.stored_network(wanted).await? {
                    return Ok(stored);
                }
            }
            if Instant::now() >= deadline {
                return Err(not_synced(NetworkId::CLUSTER, "the list of networks"));
            }
            sleep(CHECK_EVERY).await;
        }
    }

    /// Finds a network in which this node has entries. Only voters store the list of all networks.
    async fn stored_network(&self, wanted: &str) -> Result<Option<NetworkRecord>, ControllerError> {
        let bound = self.store.access(Store::bound_networks).await?;
        Ok(select_network(&bound, wanted).cloned())
    }

    /// Waits until this node has all entries of a network, and fails after the time limit.
    pub(super) async fn require(
        &self,
        network: NetworkId,
        name: &str,
    ) -> Result<(), ControllerError> {
        if self.wait(network, Instant::now() + WAIT_MAX).await? {
            return Ok(());
        }
        Err(not_synced(network, &format!("network {name}")))
    }

    /// Waits until this node has attached to a network and has published its own entries, and fails after the time limit.
    pub(super) async fn require_restored(
        &self,
        network: NetworkId,
        name: &str,
    ) -> Result<(), ControllerError> {
        if self.is_restored() && self.handle.synced().borrow().contains_key(&network) {
            return Ok(self.wait_during_start(network).await?);
        }
        self.require(network, name).await
    }

    /// For requests that also work without the entries of other nodes: waits for them only in the first seconds after the start.
    pub(super) async fn wait_during_start(&self, network: NetworkId) -> Result<(), Stopped> {
        self.wait(network, self.started + WAIT_MAX).await.map(drop)
    }

    /// Returns whether this node has all entries of a network before the deadline.
    async fn wait(&self, network: NetworkId, deadline: Instant) -> Result<bool, Stopped> {
        while Instant::now() < deadline {
            if self.is_restored() && self.handle.is_complete(network).await? {
                return Ok(true);
            }
            sleep(CHECK_EVERY).await;
        }
        Ok(false)
    }
}

impl FaultSource for TableReadiness {
    fn faults<'a>(&'a self, _: FaultInputs<'a>) -> FoundFaults<'a> {
        Box::pin(async {
            if !self.handle.is_sync_overdue(WAIT_MAX).await? {
                return Ok(Vec::new());
            }
            let message = "this node has not received the entries of live members, and refuses to read tables";
            let remedy = "check that the TCP port of Weft is open between the nodes";
            let fault = FaultCode::NotSynced.problem(FaultSubject::ThisNode, message);
            Ok(vec![fault.with_remedy(": ", remedy)])
        })
    }
}

fn not_synced(network: NetworkId, subject: &str) -> ControllerError {
    ControllerError::Named {
        text: format!(
            "this node has not synced {subject} yet: try again, or use another node; `weft status` shows the progress"
        ),
        error: Box::new(ControllerError::NotAttached(network)),
    }
}
