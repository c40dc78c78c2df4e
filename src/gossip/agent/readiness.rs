//! Lets requests wait until this node has the entries of a network, so that it never denies one that it has not received yet.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use weft_protocol::{
    fault::{FaultCode, FaultSubject, NodeFault},
    front_end::FrontEnd,
    model::NetworkId,
};
use weft_transport::{Handle, Stopped};

use crate::AgentError;

/// How long a request waits. If all nodes start at once, each waits up to 3 s for a leader, and then 4 s for a peer that is synced.
pub const WAIT_MAX: Duration = Duration::from_secs(8);

pub struct TableReadiness {
    handle: Handle,
    started: Instant,
    /// Cancelled when the stored entries are in the database.
    restored: CancellationToken,
    front_end: Arc<OnceLock<&'static FrontEnd>>,
}

impl TableReadiness {
    pub(crate) fn new(handle: Handle, front_end: Arc<OnceLock<&'static FrontEnd>>) -> Self {
        Self {
            handle,
            started: Instant::now(),
            restored: CancellationToken::new(),
            front_end,
        }
    }

    /// Called when the stored entries are in the database again.
    pub(crate) fn mark_restored(&self) {
        self.restored.cancel();
    }

    /// Waits until the stored entries are in the database again.
    pub async fn until_restored(&self) {
        self.restored.cancelled().await;
    }

    /// Returns the end of the first seconds after the start.
    pub(crate) fn end_of_start(&self) -> Instant {
        self.started + WAIT_MAX
    }

    /// Called after a write of a user, which must not wait for the end of a long start.
    pub(crate) async fn send_early_write(&self) -> Result<(), Stopped> {
        if !self.restored.is_cancelled() {
            self.handle.end_hold().await?;
        }
        Ok(())
    }

    /// Returns whether this node has published its own entries, and has synced a network.
    pub async fn is_complete(&self, network: NetworkId) -> Result<bool, Stopped> {
        Ok(self.restored.is_cancelled() && self.handle.is_complete(network).await?)
    }

    /// Waits until this node has synced a network, and fails after the time limit.
    pub async fn require(&self, network: NetworkId, name: &str) -> Result<(), AgentError> {
        if self.wait(network, Instant::now() + WAIT_MAX).await? {
            return Ok(());
        }
        Err(self.not_synced(network, &format!("network {name}")))
    }

    /// Waits until this node has attached to a network and has published its own entries, and fails after the time limit.
    pub(crate) async fn require_restored(
        &self,
        network: NetworkId,
        name: &str,
    ) -> Result<(), AgentError> {
        if self.restored.is_cancelled() && self.handle.synced().borrow().contains_key(&network) {
            return Ok(self.wait_during_start(network).await?);
        }
        self.require(network, name).await
    }

    /// For requests that also work without the entries of other nodes: waits for them only in the first seconds after the start.
    pub async fn wait_during_start(&self, network: NetworkId) -> Result<(), Stopped> {
        self.wait(network, self.end_of_start()).await.map(drop)
    }

    /// Returns whether this node has synced a network before the deadline.
    async fn wait(&self, network: NetworkId, deadline: Instant) -> Result<bool, Stopped> {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        let synced = async {
            self.until_restored().await;
            self.handle.until_complete(network).await
        };
        match timeout_at(deadline, synced).await {
            Ok(synced) => synced.map(|()| true),
            // The timer may have expired during a pause of the process.
            Err(_elapsed) => self.is_complete(network).await,
        }
    }

    pub(crate) async fn fault(&self) -> Result<Option<NodeFault>, Stopped> {
        if !self.handle.is_sync_overdue(WAIT_MAX).await? {
            return Ok(None);
        }
        let message =
            "this node has not received the entries of live members, and refuses to read tables";
        let remedy = "check that the TCP port of Weft is open between the nodes";
        let fault = FaultCode::NotSynced.problem(FaultSubject::ThisNode, message);
        Ok(Some(fault.with_remedy(": ", remedy)))
    }

    /// Returns the error of a request that has waited in vain.
    pub fn not_synced(&self, network: NetworkId, subject: &str) -> AgentError {
        let front = self.front_end.get().unwrap_or(&FrontEnd::PROGRAM);
        let hint = front.for_daemon("; `weft doctor` checks the connections to other nodes");
        AgentError::Named {
            text: format!(
                "this node has not synced {subject} yet: try again, or use another node{hint}"
            ),
            error: Box::new(AgentError::NotAttached(network)),
        }
    }
}
