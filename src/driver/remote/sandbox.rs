//! Moves the links of plugins into sandboxes that users have specified. As in libnetwork, the plugin creates and
//! deletes the link in the host's namespace, and the caller moves it.

use super::{CHECK_INTERVAL, Remote};
use crate::{
    DriverError, Joined, SandboxPlace,
    core::model::{EndpointId, EndpointRecord, NetworkId},
    dataplane::{SandboxAttachment, sandbox_exists},
    sandbox,
};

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
