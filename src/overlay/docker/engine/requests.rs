//! Requests of the plugin to the loop that follows the engine. The engine waits for the plugin meanwhile.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{
    sync::{Mutex, mpsc, oneshot},
    time::timeout,
};
use weft_core::model::Prefix;

/// Maximum number of waiting requests. Further ones are dropped; a later reconciliation does their work.
const REQUESTS_MAX: usize = 64;

#[derive(Debug)]
pub(crate) enum FollowerRequest {
    /// Give a sandbox its uplink for IPv6, if it needs one, so that its first packet has a route.
    Uplink {
        /// The engine's id.
        network: String,
        sandbox: String,
    },
    /// Create the operator's [gateway bridge](super::gateway_bridge) again.
    GatewayBridge,
    /// Correct the [pools](super::other_pools) of these Compose projects.
    Pools(BTreeSet<String>),
    /// Move the new networks of Compose out of these automatic subnets.
    Move(Vec<Prefix>),
}

/// The plugin waits until this value is dropped.
#[derive(Debug)]
pub(super) struct WaitingRequest {
    pub(super) request: FollowerRequest,
    pub(super) plugin: oneshot::Sender<()>,
}

/// All clones share the requests.
#[derive(Clone, Debug)]
pub(crate) struct FollowerRequests {
    sender: mpsc::Sender<WaitingRequest>,
    receiver: Arc<Mutex<mpsc::Receiver<WaitingRequest>>>,
}

impl Default for FollowerRequests {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
        Self {
            sender,
            receiver: Arc::new(Mutex::new(receiver)),
        }
    }
}

impl FollowerRequests {
    /// Waits until the loop has handled a request, or for `limit`.
    pub(crate) async fn send(&self, request: FollowerRequest, limit: Duration) {
        let (plugin, done) = oneshot::channel();
        if self
            .sender
            .try_send(WaitingRequest { request, plugin })
            .is_ok()
        {
            // The engine's call succeeds in any case.
            let _ = timeout(limit, done).await;
        }
    }

    /// Returns the next request for which the plugin still waits. Cancel-safe.
    pub(super) async fn next(&self) -> Option<WaitingRequest> {
        let mut receiver = self.receiver.lock().await;
        loop {
            let waiting = receiver.recv().await?;
            if !waiting.plugin.is_closed() {
                return Some(waiting);
            }
        }
    }
}
