//! The part of services and hosts in the operations on networks.

use futures_util::{FutureExt, future::BoxFuture};
use weft_core::{
    model::{Labels, Name, NetworkId, NetworkRecord, Port, PortProtocol},
    tables::SERVICES,
};
use weft_driver::{DriverError, Options};
use weft_rules::{
    overlay::{ComparedItem, TunnelSettings},
    services::{
        hosts::{self, HOSTS_OPTION},
        labels::LABELS_OPTION,
    },
};

use super::Services;
use crate::{
    ControllerError, ServiceError, UpdateNetwork,
    context::OVERLAY,
    feature::{FeatureResult, NetworkFeature},
};

/// The version of actions of the first release with the options of hosts and labels. Older nodes would ignore them.
const HOSTS_SINCE: u8 = 8;

impl NetworkFeature for Services {
    fn check<'a>(&'a self, driver: &'a Name, options: &'a Options) -> FeatureResult<'a> {
        Box::pin(async {
            self.check_tunnel_port(options).await?;
            self.check_host_options(driver, options).await
        })
    }

    fn revise<'a>(
        &'a self,
        _: &'a UpdateNetwork,
        before: &'a NetworkRecord,
        after: &'a mut NetworkRecord,
    ) -> FeatureResult<'a> {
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
    /// Rejects a VXLAN port that a service publishes.
    async fn check_tunnel_port(&self, options: &Options) -> Result<(), ControllerError> {
        let option = options.get(TunnelSettings::PORT_OPTION);
        let Some(number) = option.and_then(|port| TunnelSettings::read_port(port)) else {
            return Ok(());
        };
        let protocol = PortProtocol::Udp;
        let port = Port { protocol, number };
        for row in self.handle.rows(SERVICES).await? {
            if row
                .record
                .spec
                .publish
                .iter()
                .any(|mapping| mapping.port == port)
            {
                let by = format!("service {}", row.record.name);
                return Err(ServiceError::PortInUse { port, by }.into());
            }
        }
        Ok(())
    }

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
