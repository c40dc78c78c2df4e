//! Lets a driver check the [stale](weft_state::stale) endpoints of a network.

use std::{collections::BTreeSet, convert::Infallible};

use tokio::time::{Instant, sleep_until};
use weft_contract::DriverError;
use weft_state::{model::NetworkId, stale::CHECK_INTERVAL};
use weft_transport::{RetryLog, Stopped};

use super::{NetworkAttachments, ReadyDriver};

impl NetworkAttachments {
    /// Keeps the entries of the driver's tables while their endpoints answer, if it can check that. Ends only with the node.
    pub(super) async fn check_stale_endpoints(
        &self,
        network: NetworkId,
        ready: &ReadyDriver,
    ) -> Result<Infallible, Stopped> {
        let tables = ready
            .interests
            .iter()
            .map(|interest| interest.table.clone());
        let tables = ready
            .driver
            .checks_endpoints()
            .then(|| BTreeSet::from_iter(tables));
        self.handle.set_checked_tables(network, tables).await?;
        if !ready.driver.checks_endpoints() {
            return std::future::pending().await;
        }
        let log = RetryLog::default();
        loop {
            let endpoints = self.handle.endpoints_to_check(network).await?;
            let next = Instant::now() + CHECK_INTERVAL;
            if !endpoints.is_empty() {
                let checked = ready.driver.check_endpoints(network, &endpoints).await;
                if let Some(error) = checked.as_ref().err().filter(|error| log.is_new(error)) {
                    tracing::warn!(%network, %error, "a driver cannot check the endpoints of nodes that are down");
                }
                // A plugin that does not respond has no information about the endpoints.
                if !matches!(
                    checked,
                    Err(DriverError::Unreachable { .. } | DriverError::Restarted { .. })
                ) {
                    let alive = checked.unwrap_or_default();
                    let results = endpoints
                        .iter()
                        .map(|(_, record)| (record.id, alive.contains(&record.id)));
                    self.handle
                        .report_endpoint_check(network, results.collect())
                        .await?;
                }
            }
            sleep_until(next).await;
        }
    }
}
