//! Optional features of networks, such as services and the policy.
//!
//! A feature implements [`NetworkFeature`] and registers once. Networks, endpoints and restores call all features through
//! [`NetworkFeatures`], and know none by name. A feature with rules in the kernel lets a [`reconciler`] maintain them.

pub(super) mod entries;
pub(super) mod reconciler;

#[cfg(test)]
mod tests;

use std::sync::{Arc, Weak};

use futures_util::{
    FutureExt,
    future::{BoxFuture, ready},
};
use tokio::sync::watch;
use weft_core::model::{ContainerLabels, EndpointRecord, Name, NetworkId, NetworkRecord};
use weft_driver::Options;
use weft_rules::overlay::ComparedItem;
use weft_store::StoredEndpoint;

use crate::{ControllerError, UpdateNetwork};

/// The answer of a feature. An error ends the operation that has called it.
pub(crate) type FeatureResult<'a, T = ()> = BoxFuture<'a, Result<T, ControllerError>>;

/// The steps in the life of a network at which a feature can act. It is called for each network, also if that does not use it.
pub(crate) trait NetworkFeature: Send + Sync {
    /// Checks the options of a new network.
    fn check<'a>(&'a self, driver: &'a Name, options: &'a Options) -> FeatureResult<'a>;

    /// Checks an update. `after` has the requested options; the feature may add its own.
    fn revise<'a>(
        &'a self,
        request: &'a UpdateNetwork,
        before: &'a NetworkRecord,
        after: &'a mut NetworkRecord,
    ) -> FeatureResult<'a>;

    /// Returns why an update is not in effect while a node is down. `None` if that node may apply it later.
    fn objection_to_down_node(
        &self,
        _request: &UpdateNetwork,
        _after: &NetworkRecord,
    ) -> Option<&'static str> {
        None
    }

    /// Applies a new or changed network. Called before its driver gets it, so that rules precede the first port.
    fn set_up<'a>(&'a self, _network: &'a NetworkRecord) -> FeatureResult<'a> {
        done()
    }

    /// Waits until these options are in effect on this node, which has set up the network with them.
    fn until_applied<'a>(
        &'a self,
        _network: NetworkId,
        _driver: &'a Name,
        _options: &'a Options,
    ) -> FeatureResult<'a> {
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
    fn admit<'a>(&'a self, _endpoint: &'a EndpointRecord) -> FeatureResult<'a> {
        done()
    }

    /// Removes all state of a network.
    fn remove(&self, _network: NetworkId) -> FeatureResult<'_> {
        done()
    }

    /// Returns the networks with state on disk, which may have been removed while no daemon ran.
    fn stored_networks(&self) -> FeatureResult<'_, Vec<NetworkId>> {
        done()
    }

    /// Adds the options that this node has applied, and that the record from a backup lacks.
    fn after_restore<'a>(&'a self, _network: &'a mut NetworkRecord) -> FeatureResult<'a> {
        done()
    }

    /// Compares its state in the kernel with the desired one, and starts a repair if they differ.
    fn compare(&self, network: NetworkId) -> BoxFuture<'_, Vec<ComparedItem>>;
}

/// Calls the method of the same name of each feature, in the order of their registration. All clones share them.
///
/// The references are weak, because a feature may use the networks and endpoints that call it.
#[derive(Clone, Default)]
pub(crate) struct NetworkFeatures(watch::Sender<Vec<Weak<dyn NetworkFeature>>>);

impl NetworkFeatures {
    /// Adds features. They must be kept as long as the controller.
    pub(crate) fn register(&self, features: &[Arc<dyn NetworkFeature>]) {
        self.0
            .send_modify(|all| all.extend(features.iter().map(Arc::downgrade)));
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

    pub(crate) async fn compare(
        &self,
        network: NetworkId,
    ) -> Result<Vec<ComparedItem>, ControllerError> {
        let mut items = Vec::new();
        for feature in self.all()? {
            items.extend(feature.compare(network).await);
        }
        Ok(items)
    }

    /// Fails after the controller was dropped, so that no operation skips a feature.
    pub(crate) fn all(&self) -> Result<Vec<Arc<dyn NetworkFeature>>, ControllerError> {
        let all: Option<_> = self.0.borrow().iter().map(Weak::upgrade).collect();
        all.ok_or(ControllerError::Stopped)
    }
}

fn done<T: Default + Send + 'static>() -> FeatureResult<'static, T> {
    ready(Ok(T::default())).boxed()
}
