//! Endpoints in sandboxes. The [extension](crate::extension::Extension) puts them there, and the driver reports when one is gone.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, PoisonError},
    time::Duration,
};

use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_state::model::{EndpointId, NetworkRecord};
use weft_transport::{Backoff, RetryLog};

use super::Endpoints;
use crate::{ControllerError, EndpointView, SandboxRequest};

/// First and maximum delay before a leave is repeated.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// The endpoints that must leave because their sandbox is gone. All clones share them.
#[derive(Clone, Default)]
pub(super) struct LostSandboxes(Arc<Mutex<BTreeSet<EndpointId>>>);

impl LostSandboxes {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<EndpointId>> {
        // Each change is a single insert or remove.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Endpoints {
    /// As [`Self::join`], and moves the endpoint's interface into a sandbox.
    ///
    /// On failure, restores the previous state of the endpoint.
    pub async fn enter(
        &self,
        network: &str,
        endpoint: &str,
        sandbox: SandboxRequest,
    ) -> Result<EndpointView, ControllerError> {
        let network = self.context.ready_network(network).await?;
        let extension = self.features.extension()?;
        let endpoint = endpoint.to_owned();
        self.context
            .run_to_completion(async move { extension.enter(&network, &endpoint, sandbox).await })
            .await
    }

    /// As [`Self::join`], and connects the endpoint to a TAP device, which is created unless it exists.
    ///
    /// On failure, restores the previous state of the endpoint.
    pub async fn join_tap(
        &self,
        network: &str,
        endpoint: &str,
        tap: String,
    ) -> Result<EndpointView, ControllerError> {
        let network = self.context.ready_network(network).await?;
        let extension = self.features.extension()?;
        let endpoint = endpoint.to_owned();
        self.context
            .run_to_completion(async move { extension.join_tap(&network, &endpoint, tap).await })
            .await
    }

    /// Disconnects an endpoint after its sandbox was deleted, unless it enters another one first. Retries until that succeeds.
    #[doc(hidden)]
    pub async fn leave_lost_sandbox(&self, network: &NetworkRecord, endpoint: EndpointId) {
        self.lost.lock().insert(endpoint);
        let (mut backoff, log) = (Backoff::new(RETRY), RetryLog::default());
        loop {
            let (this, record) = (self.clone(), network.clone());
            let left = self.context.run_to_completion(async move {
                let lock = this.locks.lock(record.id).await;
                if this.lost.lock().contains(&endpoint) {
                    this.leave_locked(&record, &endpoint.to_string()).await?;
                }
                drop(lock);
                this.features
                    .extension()?
                    .after_lost_sandbox(&record, endpoint)
                    .await
            });
            match left.await {
                Ok(()) | Err(ControllerError::NoSuchEndpoint { .. } | ControllerError::Stopped) => {
                    break;
                }
                Err(error) if log.is_new(&error) => {
                    tracing::warn!(network = %network.name, %endpoint, %error, "cannot disconnect an endpoint without sandbox, retrying");
                }
                Err(_same) => {}
            }
            backoff.wait().await;
        }
        self.lost.lock().remove(&endpoint);
    }

    /// Called when an endpoint has entered a sandbox, so that it does not leave because of its former one.
    #[doc(hidden)]
    pub fn keep_in_sandbox(&self, endpoint: EndpointId) {
        self.lost.lock().remove(&endpoint);
    }

    /// Returns the stored path of an endpoint's network namespace. A TAP device has none.
    #[doc(hidden)]
    pub async fn sandbox_path(&self, id: EndpointId) -> Result<Option<PathBuf>, ControllerError> {
        let stored = self.store.access(move |store| store.sandbox(id)).await?;
        let path = stored.map(|stored| PathBuf::from(stored.path));
        Ok(path.filter(|path| path.is_absolute()))
    }
}
