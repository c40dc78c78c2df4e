//! Removes the endpoints of Podman containers that ended without a teardown: after a power failure, or while this daemon was stopped.
//!
//! Podman has no garbage collection, and does not pass the list of its containers to plugins. Its endpoints are recognised by the path
//! of their sandbox, which earlier releases have stored too.

use std::{path::Path, sync::Arc, time::Duration};

use weft_cluster::{ControllerError, EndpointRequest};
use weft_core::model::{EndpointId, EndpointRecord, NetworkRecord};
use weft_store::{Store, StoreError};
use weft_transport::{Backoff, RetryLog};

use super::PodmanEndpoints;
use crate::sandboxes::stored::is_sandbox_gone;

/// Time in which containers can start again with their endpoints, which needs no leader.
const KEPT_FOR: Duration = Duration::from_secs(30);
/// First and maximum delay before a removal is repeated.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

impl PodmanEndpoints {
    /// Removes the abandoned endpoints that have the name or an address of a new one.
    pub(crate) async fn make_room_for(
        self: &Arc<Self>,
        network: &NetworkRecord,
        new: &EndpointRequest,
    ) -> Result<(), ControllerError> {
        let conflicts = |old: &EndpointRecord| {
            let mut addresses = old.addresses();
            Some(old.id) != new.id
                && (old.name == new.name
                    || addresses.any(|it| new.addresses.contains(&it.0.addr())))
        };
        self.remove_abandoned(network, conflicts).await
    }

    /// Removes the abandoned endpoints of an earlier run after some time. Does not end.
    pub(crate) async fn expire_abandoned(self: &Arc<Self>, network: &NetworkRecord) {
        let own = self.store.own_endpoints(network.id).await;
        if own.is_ok_and(|own| own.iter().any(|endpoint| !endpoint.joined)) {
            tokio::time::sleep(KEPT_FOR).await;
            let (mut backoff, log) = (Backoff::new(RETRY), RetryLog::default());
            while let Err(error) = self.remove_abandoned(network, |_| true).await {
                if log.is_new(&error) {
                    tracing::warn!(network = %network.name, %error, "cannot remove the endpoints of former Podman containers, retrying");
                }
                backoff.wait().await;
            }
        }
        std::future::pending::<()>().await;
    }

    async fn remove_abandoned(
        self: &Arc<Self>,
        network: &NetworkRecord,
        select: impl Fn(&EndpointRecord) -> bool,
    ) -> Result<(), ControllerError> {
        for endpoint in self.store.own_endpoints(network.id).await? {
            if select(&endpoint.record) {
                let (this, network) = (self.clone(), network.clone());
                let removal =
                    async move { this.remove_if_abandoned(&network, endpoint.record.id).await };
                self.context.run_to_completion(removal).await?;
            }
        }
        Ok(())
    }

    /// Removes an endpoint if Podman has created its sandbox, and that is gone.
    pub(crate) async fn remove_if_abandoned(
        &self,
        network: &NetworkRecord,
        endpoint: EndpointId,
    ) -> Result<(), ControllerError> {
        let mut leases = self.locks.lock(network.id).await;
        if !self
            .store
            .access(move |store| is_abandoned(store, endpoint))
            .await?
        {
            return Ok(());
        }
        match self
            .endpoints
            .remove_locked(&mut leases, network, &endpoint.to_string())
            .await
        {
            Err(ControllerError::NoSuchEndpoint { .. }) => Ok(()),
            removed => removed,
        }
    }
}

fn is_abandoned(store: &Store, endpoint: EndpointId) -> Result<bool, StoreError> {
    let sandbox = store.sandbox(endpoint)?;
    Ok(sandbox
        .is_some_and(|sandbox| is_of_podman(Path::new(&sandbox.path)) && is_sandbox_gone(&sandbox)))
}

/// Podman names a network namespace `netns-` and a UUID.
pub(super) fn is_of_podman(sandbox: &Path) -> bool {
    let id = sandbox
        .file_name()
        .and_then(|name| name.to_str()?.strip_prefix("netns-"));
    id.is_some_and(|id| id.split('-').map(str::len).eq([8, 4, 4, 4, 12]))
}
