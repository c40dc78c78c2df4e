//! Optional features of networks.
//!
//! A feature implements [`NetworkFeature`] and registers once. Networks, endpoints and restores call all features through
//! [`NetworkFeatures`], and know none by name.

use std::sync::{Arc, OnceLock, Weak};

use futures_util::future::BoxFuture;
use weft_contract::Options;
use weft_state::{
    model::{ContainerLabels, EndpointRecord, Name, NetworkId, NetworkRecord},
    overlay::ComparedItem,
};
use weft_store::StoredEndpoint;
use weft_transport::Stopped;

use crate::{
    ControllerError, UpdateNetwork,
    extension::{Extension, StepResult, done},
};

/// The steps in the life of a network at which a feature can act. It is called for each network, also if that does not use it.
pub trait NetworkFeature: Send + Sync {
    /// Checks the options of a new network.
    fn check<'a>(&'a self, driver: &'a Name, options: &'a Options) -> StepResult<'a>;

    /// Checks an update. `after` has the requested options; the feature may add its own.
    fn revise<'a>(
        &'a self,
        _request: &'a UpdateNetwork,
        _before: &'a NetworkRecord,
        _after: &'a mut NetworkRecord,
    ) -> StepResult<'a> {
        done()
    }

    /// Returns why an update is not in effect while a node is down. `None` if that node may apply it later.
    fn objection_to_down_node(
        &self,
        _request: &UpdateNetwork,
        _after: &NetworkRecord,
    ) -> Option<&'static str> {
        None
    }

    /// Applies a new or changed network. Called before its driver gets it, so that rules precede the first port.
    fn set_up<'a>(&'a self, _network: &'a NetworkRecord) -> StepResult<'a> {
        done()
    }

    /// Waits until these options are in effect on this node, which has set up the network with them.
    fn until_applied<'a>(
        &'a self,
        _network: NetworkId,
        _driver: &'a Name,
        _options: &'a Options,
    ) -> StepResult<'a> {
        done()
    }

    /// Derives its entries of an endpoint from all labels of the container. Called after the aliases have changed.
    fn apply_labels(
        &self,
        _network: &NetworkRecord,
        _endpoint: &mut StoredEndpoint,
        _labels: &ContainerLabels,
    ) {
    }

    /// Returns whether it needs the labels of an endpoint, even if the container has none.
    fn awaits_labels(&self, _endpoint: &StoredEndpoint) -> bool {
        false
    }

    /// Waits until an endpoint that was just published may be used. After an error, it is withdrawn.
    fn admit<'a>(&'a self, _endpoint: &'a EndpointRecord) -> StepResult<'a> {
        done()
    }

    /// Removes all state of a network.
    fn remove(&self, _network: NetworkId) -> StepResult<'_> {
        done()
    }

    /// Returns the networks with state on disk, which may have been removed while no daemon ran.
    fn stored_networks(&self) -> StepResult<'_, Vec<NetworkId>> {
        done()
    }

    /// Adds the options that this node has applied, and that the record from a backup lacks.
    fn after_restore<'a>(&'a self, _network: &'a mut NetworkRecord) -> StepResult<'a> {
        done()
    }

    /// Compares its state in the kernel with the desired one, and starts a repair if they differ.
    fn compare(&self, _network: NetworkId) -> BoxFuture<'_, Vec<ComparedItem>> {
        Box::pin(async { Vec::new() })
    }
}

/// Calls the method of the same name of each feature, in the order of their registration. All clones share them.
///
/// The references are weak, because a feature may use the networks and endpoints that call it.
#[derive(Clone, Default)]
pub struct NetworkFeatures(Arc<OnceLock<Registered>>);

struct Registered {
    extension: Weak<dyn Extension>,
    features: Vec<Weak<dyn NetworkFeature>>,
}

impl NetworkFeatures {
    /// Sets the extension and the features, once. They must be kept as long as the node runs.
    pub fn register(&self, extension: Arc<dyn Extension>, features: &[Arc<dyn NetworkFeature>]) {
        self.0.get_or_init(|| Registered {
            extension: Arc::downgrade(&extension),
            features: features.iter().map(Arc::downgrade).collect(),
        });
    }

    /// Fails after the extension was dropped, so that no operation skips it.
    pub(crate) fn extension(&self) -> Result<Arc<dyn Extension>, Stopped> {
        self.0
            .get()
            .ok_or(Stopped)?
            .extension
            .upgrade()
            .ok_or(Stopped)
    }

    pub(crate) async fn check(
        &self,
        driver: &Name,
        options: &Options,
    ) -> Result<(), ControllerError> {
        for feature in self.all()? {
            feature.check(driver, options).await?;
        }
        Ok(())
    }

    pub(crate) async fn revise(
        &self,
        request: &UpdateNetwork,
        before: &NetworkRecord,
        after: &mut NetworkRecord,
    ) -> Result<(), ControllerError> {
        for feature in self.all()? {
            feature.revise(request, before, after).await?;
        }
        Ok(())
    }

    pub(crate) async fn set_up(&self, network: &NetworkRecord) -> Result<(), ControllerError> {
        for feature in self.all()? {
            feature.set_up(network).await?;
        }
        Ok(())
    }

    pub(crate) async fn until_applied(
        &self,
        network: NetworkId,
        driver: &Name,
        options: &Options,
    ) -> Result<(), ControllerError> {
        for feature in self.all()? {
            feature.until_applied(network, driver, options).await?;
        }
        Ok(())
    }

    pub(crate) async fn admit(&self, endpoint: &EndpointRecord) -> Result<(), ControllerError> {
        for feature in self.all()? {
            feature.admit(endpoint).await?;
        }
        Ok(())
    }

    pub(crate) async fn remove(&self, network: NetworkId) -> Result<(), ControllerError> {
        for feature in self.all()? {
            feature.remove(network).await?;
        }
        Ok(())
    }

    pub(crate) async fn after_restore(
        &self,
        network: &mut NetworkRecord,
    ) -> Result<(), ControllerError> {
        for feature in self.all()? {
            feature.after_restore(network).await?;
        }
        Ok(())
    }

    pub(crate) fn objection_to_down_node(
        &self,
        request: &UpdateNetwork,
        after: &NetworkRecord,
    ) -> Result<Option<&'static str>, ControllerError> {
        let mut all = self.all()?.into_iter();
        Ok(all.find_map(|feature| feature.objection_to_down_node(request, after)))
    }

    pub(crate) async fn stored_networks(&self) -> Result<Vec<NetworkId>, ControllerError> {
        let mut networks = Vec::new();
        for feature in self.all()? {
            networks.extend(feature.stored_networks().await?);
        }
        Ok(networks)
    }

    pub async fn compare(&self, network: NetworkId) -> Result<Vec<ComparedItem>, ControllerError> {
        let mut items = Vec::new();
        for feature in self.all()? {
            items.extend(feature.compare(network).await);
        }
        Ok(items)
    }

    /// Fails after the features were dropped, so that no operation skips a feature.
    pub(crate) fn all(&self) -> Result<Vec<Arc<dyn NetworkFeature>>, ControllerError> {
        let features = &self.0.get().ok_or(Stopped)?.features;
        let all: Option<_> = features.iter().map(Weak::upgrade).collect();
        all.ok_or(ControllerError::Stopped)
    }
}
