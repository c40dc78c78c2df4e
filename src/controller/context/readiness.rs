//! Lets requests wait until this node has the entries of a network, so that it never denies one that it has not received yet.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tokio::time::{Instant, sleep};
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject},
    model::{NetworkId, NetworkRecord},
    tables::NETWORKS,
};
use weft_store::Store;
use weft_transport::{Handle, Stopped};

use super::{
    faults::{FaultInputs, FaultSource, FoundFaults},
    lookups::select_network,
};
use crate::{Context, ControllerError};

/// How long a request waits. If all nodes start at once, each waits up to 3 s for a leader, and then 4 s for a peer that is synced.
const WAIT_MAX: Duration = Duration::from_secs(8);
/// Interval of the check while a request waits.
const CHECK_EVERY: Duration = Duration::from_millis(20);

impl Context {
    /// Finds a network by name, or else by id. Reports that it does not exist only if this node has the list of networks.
    pub async fn network(&self, wanted: &str) -> Result<NetworkRecord, ControllerError> {
        self.find_network(wanted, WithoutList::Fail).await
    }

    /// As [`Self::network`]. A node that cannot get the list also finds the networks in which it has entries.
    #[doc(hidden)]
    pub async fn network_or_stored(&self, wanted: &str) -> Result<NetworkRecord, ControllerError> {
        self.find_network(wanted, WithoutList::UseStored).await
    }

    async fn find_network(
        &self,
        wanted: &str,
        without_list: WithoutList,
    ) -> Result<NetworkRecord, ControllerError> {
        self.check_has_networks(wanted).await?;
        let deadline = Instant::now() + WAIT_MAX;
        let mut is_complete = false;
        loop {
            match self.known_network(wanted).await {
                Err(ControllerError::NoSuchNetwork(_)) if !is_complete => {}
                found => return found,
            }
            if self.handle.is_complete(NetworkId::CLUSTER).await? {
                is_complete = self.has_network_list().await?;
                if is_complete {
                    // The list may have arrived after the lookup.
                    continue;
                }
                if without_list == WithoutList::UseStored {
                    let bound = self.store.access(Store::bound_networks).await?;
                    if let Some(stored) = select_network(&bound, wanted) {
                        return Ok(stored.clone());
                    }
                }
            }
            wait_for_list(deadline).await?;
        }
    }

    async fn has_network_list(&self) -> Result<bool, Stopped> {
        Ok(!self.finds_allocator().await? || self.handle.cluster_log_position().await? > 0)
    }

    /// Waits until this node has the list of networks, and fails after the time limit.
    #[doc(hidden)]
    pub async fn require_network_list(&self) -> Result<(), ControllerError> {
        let deadline = Instant::now() + WAIT_MAX;
        while !self.has_network_list().await? {
            wait_for_list(deadline).await?;
        }
        Ok(())
    }

    /// Waits until the list of networks has these ids, or is synced without them.
    pub(crate) async fn until_listed(&self, ids: &BTreeSet<NetworkId>) -> Result<(), Stopped> {
        for id in ids {
            while self.handle.record(NETWORKS, *id).await?.is_none()
                && !self.handle.is_complete(NetworkId::CLUSTER).await?
            {
                sleep(CHECK_EVERY).await;
            }
        }
        Ok(())
    }

    /// Waits until this node has the entries of one network, or of all, and fails after the time limit.
    #[doc(hidden)]
    pub async fn require_entries(&self, wanted: Option<&str>) -> Result<(), ControllerError> {
        let deadline = Instant::now() + WAIT_MAX;
        self.require_network_list().await?;
        // Each round selects again, because a network may be removed meanwhile.
        'round: loop {
            let networks = self.one_network_or_all(wanted).await?;
            for network in &networks {
                if self.readiness.is_complete(network.id).await? {
                    continue;
                }
                if Instant::now() >= deadline {
                    return Err(not_synced(network.id, &format!("network {}", network.name)));
                }
                sleep(CHECK_EVERY).await;
                continue 'round;
            }
            let only = wanted.and(networks.first()).map(|network| network.id);
            return Ok(self.handle.until_caught_up(only).await?);
        }
    }
}

/// What a lookup does on a node that has neither a peer nor the list of networks. Only voters and learners store that list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WithoutList {
    Fail,
    UseStored,
}

/// Waits for the next check of the list of networks, or fails after the deadline.
async fn wait_for_list(deadline: Instant) -> Result<(), ControllerError> {
    if Instant::now() >= deadline {
        return Err(not_synced(NetworkId::CLUSTER, "the list of networks"));
    }
    sleep(CHECK_EVERY).await;
    Ok(())
}

pub(crate) struct TableReadiness {
    handle: Handle,
    started: Instant,
    /// Whether the stored entries are in the database.
    is_restored: AtomicBool,
}

impl TableReadiness {
    pub(super) fn new(handle: Handle) -> Self {
        Self {
            handle,
            started: Instant::now(),
            is_restored: AtomicBool::new(false),
        }
    }

    /// Called when the stored entries are in the database again.
    pub(crate) fn mark_restored(&self) {
        self.is_restored.store(true, Ordering::Release);
    }

    /// Returns whether the node is in the first seconds after its start, and has not synced a network yet.
    pub(crate) async fn is_starting(&self, network: NetworkId) -> Result<bool, Stopped> {
        Ok(self.started.elapsed() < WAIT_MAX && !self.handle.is_complete(network).await?)
    }

    /// Called after a write of a user, which must not wait for the end of a long start.
    pub(crate) async fn send_early_write(&self) -> Result<(), Stopped> {
        if !self.is_restored() {
            self.handle.end_hold().await?;
        }
        Ok(())
    }

    fn is_restored(&self) -> bool {
        self.is_restored.load(Ordering::Acquire)
    }

    async fn is_complete(&self, network: NetworkId) -> Result<bool, Stopped> {
        Ok(self.is_restored() && self.handle.is_complete(network).await?)
    }

    /// Waits until this node has synced a network, and fails after the time limit.
    pub(crate) async fn require(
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
    pub(crate) async fn require_restored(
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
    pub(crate) async fn wait_during_start(&self, network: NetworkId) -> Result<(), Stopped> {
        self.wait(network, self.started + WAIT_MAX).await.map(drop)
    }

    /// Returns whether this node has synced a network before the deadline.
    async fn wait(&self, network: NetworkId, deadline: Instant) -> Result<bool, Stopped> {
        while Instant::now() < deadline {
            if self.is_complete(network).await? {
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

pub(crate) fn not_synced(network: NetworkId, subject: &str) -> ControllerError {
    ControllerError::Named {
        text: format!(
            "this node has not synced {subject} yet: try again, or use another node; `weft doctor` checks the connections to other nodes"
        ),
        error: Box::new(ControllerError::NotAttached(network)),
    }
}
