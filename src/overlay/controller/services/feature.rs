//! The part of services and hosts in the operations on networks.

use futures_util::{FutureExt, future::BoxFuture};
use weft_cluster::{
    ControllerError, UpdateNetwork, context::OVERLAY, extension::StepResult,
    feature::NetworkFeature,
};
use weft_core::{
    model::{Labels, Name, NetworkId, NetworkRecord},
    overlay::ComparedItem,
    services::{
        hosts::{self, HOSTS_OPTION},
        labels::LABELS_OPTION,
    },
};
use weft_driver::{DriverError, Options};

use super::Services;

/// The version of actions of the first release with the options of hosts and labels. Older nodes would ignore them.
const HOSTS_SINCE: u8 = 8;

impl NetworkFeature for Services {
    fn check<'a>(&'a self, driver: &'a Name, options: &'a Options) -> StepResult<'a> {
        Box::pin(self.check_host_options(driver, options))
    }

    fn revise<'a>(
        &'a self,
        _: &'a UpdateNetwork,
        before: &'a NetworkRecord,
        after: &'a mut NetworkRecord,
    ) -> StepResult<'a> {
        Box::pin(async move {
            if after == before {
                return Ok(());
            }
            self.check_host_options(&after.driver, &after.options).await
        })
    }

    fn compare(&self, network: NetworkId) -> BoxFuture<'_, Vec<ComparedItem>> {
        Self::compare(self, network).boxed()
    }
}

impl Services {
    /// Checks the options for hosts and labels.
    async fn check_host_options(
        &self,
        driver: &Name,
        options: &Options,
    ) -> Result<(), ControllerError> {
        if let Some(value) = options.get(HOSTS_OPTION)
            && (driver.as_str() != OVERLAY
                || hosts::is_selected(options, &Labels::default()).is_err())
        {
            return Err(ControllerError::Driver(DriverError::Option {
                option: HOSTS_OPTION.to_owned(),
                value: value.clone(),
                expected: "expected all, or a label of nodes such as zone=a, for a network with the driver overlay",
            }));
        }
        if (options.contains_key(HOSTS_OPTION) || options.contains_key(LABELS_OPTION))
            && let Err(older) = self.members.check_versions(HOSTS_SINCE).await
        {
            return Err(self.context.with_names(older).await);
        }
        Ok(())
    }
}
