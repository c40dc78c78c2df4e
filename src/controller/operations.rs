//! The public methods of [`Controller`] that its private parts implement.

use weft_core::{model::NetworkId, overlay::ComparedItem};

use crate::{Controller, ControllerError, EndpointView};

impl Controller {
    /// Restores the state, the MAC address, the addresses and the routes of the interface of an endpoint of this node.
    pub async fn repair_endpoint(
        &self,
        network: &str,
        endpoint: &str,
    ) -> Result<EndpointView, ControllerError> {
        self.endpoints.repair(network, endpoint).await
    }

    /// Compares the rules of a network's features with the kernel, and starts a repair if they differ.
    #[doc(hidden)]
    pub async fn compare_features(
        &self,
        network: NetworkId,
    ) -> Result<Vec<ComparedItem>, ControllerError> {
        self.features.compare(network).await
    }
}
