//! Moves the links of plugins into sandboxes that users have specified. As in libnetwork, the plugin creates and
//! deletes the link in the host's namespace, and the caller moves it.

use std::path::Path;

use weft_contract::{DriverError, Joined, SandboxPlace};
use weft_core::model::{EndpointId, EndpointRecord, Mac, NetworkId};
use weft_dataplane::{OpenSandbox, SandboxAttachment, sandbox_exists};

use super::{CHECK_INTERVAL, Remote};
use crate::sandbox;

impl Remote {
    pub(super) async fn enter_now(
        &self,
        endpoint: &EndpointRecord,
        joined: &Joined,
        place: &SandboxPlace,
    ) -> Result<String, DriverError> {
        let made = joined.interface.as_ref();
        let link = made.filter(|made| !made.source.is_empty());
        let link = link.ok_or(DriverError::NoInterface(endpoint.network))?;
        let entered = sandbox::enter(&*self.links, endpoint, joined, &link.source, place);
        let (name, placed) = entered.await?;
        if let Some(placed) = placed
            && let Err(error) = self.links.remember(endpoint.network, &placed)
        {
            tracing::warn!(network = %endpoint.network, %error, "cannot store the sandbox of an endpoint: the endpoint will not leave when the sandbox is deleted");
        }
        Ok(name)
    }

    /// Moves an endpoint's link back to the host's namespace. An error is logged and does not prevent the endpoint from
    /// leaving.
    pub(super) async fn withdraw(&self, network: NetworkId, endpoint: EndpointId) {
        let Some(placed) = self.placed(network, endpoint) else {
            return;
        };
        if let Err(error) = self.links.withdraw(&placed).await {
            tracing::warn!(%network, %endpoint, %error, "cannot move a plugin's link out of the sandbox");
        }
    }

    /// Deletes the link that a repeated Join has named, if it is in the host's namespace: the endpoint's own link is in its sandbox.
    ///
    /// Docker never repeats Join, so its plugins may create a link in each call, and give it the addresses of the endpoint.
    pub(super) async fn remove_second_link(&self, endpoint: &EndpointRecord, link: &str) {
        let EndpointRecord { id, network, .. } = *endpoint;
        if link.is_empty() {
            return;
        }
        match OpenSandbox::remove_host_link(link).await {
            Ok(false) => {}
            Ok(true) => {
                tracing::info!(%network, endpoint = %id, link, "deleted the second link that a plugin has created for an endpoint");
                // After Leave, the plugin looks for this name.
                if let Some(mut placed) = self.placed(network, id) {
                    link.clone_into(&mut placed.link);
                    let _ = self.links.remember(network, &placed);
                }
            }
            Err(error) => {
                tracing::warn!(%network, endpoint = %id, link, %error, "cannot delete the second link that a plugin has created for an endpoint");
            }
        }
    }

    pub(super) fn placed(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Option<SandboxAttachment> {
        let mut all = self.links.remembered(network).into_iter();
        all.find(|placed| placed.placement.endpoint == endpoint)
    }

    /// Waits until the sandbox of an endpoint has been deleted.
    pub(super) async fn next_lost(&self, network: NetworkId) -> EndpointId {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let all = self.links.remembered(network);
            let mut gone = all
                .iter()
                .filter(|placed| !sandbox_exists(&*self.links, placed));
            if let Some(placed) = gone.next() {
                let endpoint = placed.placement.endpoint;
                tracing::info!(%network, %endpoint, "the sandbox of an endpoint was deleted");
                return endpoint;
            }
        }
    }
}

/// Returns whether a sandbox other than the host has an interface with this MAC address.
pub(super) async fn has_link(sandbox: Option<&Path>, mac: Mac) -> bool {
    match sandbox.and_then(|path| OpenSandbox::at(path).ok()?) {
        Some(sandbox) => !sandbox.is_host() && sandbox.has_link(mac).await,
        None => false,
    }
}
