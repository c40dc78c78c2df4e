//! Finds addresses that the engine no longer uses. It does not repeat calls that it made while this node was down.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use tokio::time::Instant;
use weft_controller::{Controller, ControllerError, ReservedAddress};
use weft_core::model::{EndpointId, NetworkId};

use super::{
    endpoint_id,
    listing::{EngineNetwork, IpamConfig},
};

/// Time for which an address must be missing in the engine's lists. A call in progress takes milliseconds.
const UNUSED_MIN: Duration = Duration::from_secs(5);

/// The endpoints and addresses in the engine's lists.
#[derive(Debug, Default)]
pub(super) struct EngineUsage {
    pub(super) endpoints: BTreeSet<EndpointId>,
    pub(super) addresses: BTreeSet<(NetworkId, IpAddr)>,
}

impl EngineUsage {
    /// Adds the endpoints and addresses of an inspected network.
    pub(super) fn record(&mut self, listed: &EngineNetwork, network: NetworkId) {
        let mut addresses: Vec<_> = listed
            .ipam
            .config
            .iter()
            .flat_map(IpamConfig::auxiliary)
            .collect();
        for endpoint in listed.containers.values() {
            self.endpoints.extend(endpoint_id(&endpoint.id).ok());
            addresses.extend(endpoint.addresses());
        }
        let addresses = addresses.into_iter().map(|address| (network, address));
        self.addresses.extend(addresses);
    }

    fn has(&self, reserved: &ReservedAddress) -> bool {
        let endpoint = reserved
            .endpoint
            .is_some_and(|id| self.endpoints.contains(&id));
        endpoint
            || self
                .addresses
                .contains(&(reserved.network, reserved.address))
    }
}

/// Held addresses that are not in use, and since when. Their number is limited by the held addresses.
#[derive(Debug, Default)]
pub(super) struct UnusedAddresses {
    since: BTreeMap<ReservedAddress, Instant>,
}

impl UnusedAddresses {
    /// Releases addresses and endpoints that the engine no longer has, and returns their number.
    pub(super) async fn release(
        &mut self,
        controller: &Controller,
        in_use: &EngineUsage,
    ) -> Result<usize, ControllerError> {
        let reserved = controller.engine.reserved().await?;
        let released = self.update(reserved, in_use, Instant::now());
        for unused in &released {
            if let Some(endpoint) = unused.endpoint {
                controller.engine.remove(unused.network, endpoint).await?;
            }
            controller
                .engine
                .free_address(unused.network, unused.address)
                .await?;
            let network = unused.network;
            let address = unused.address;
            tracing::info!(%network, %address, "address released: no container has it");
        }
        Ok(released.len())
    }

    /// Compares held addresses with those in use, and returns the ones to release.
    fn update(
        &mut self,
        reserved: Vec<ReservedAddress>,
        in_use: &EngineUsage,
        now: Instant,
    ) -> Vec<ReservedAddress> {
        let unused: BTreeSet<ReservedAddress> = reserved
            .into_iter()
            .filter(|reserved| !in_use.has(reserved))
            .collect();
        self.since.retain(|reserved, _| unused.contains(reserved));
        for reserved in unused {
            self.since.entry(reserved).or_insert(now);
        }
        let leaked = self.since.iter();
        let leaked = leaked.filter(|(_, since)| now.duration_since(**since) >= UNUSED_MIN);
        leaked.map(|(reserved, _)| *reserved).collect()
    }

    /// Returns the time at which the first address can be released.
    pub(super) fn next_release(&self) -> Option<Instant> {
        let first = self.since.values().min();
        first.map(|since| *since + UNUSED_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn address_is_released_after_it_was_unused_for_some_seconds() {
        let reserved = |last: u8, endpoint: Option<u128>| ReservedAddress {
            network: NetworkId(1),
            address: [10, 0, 0, last].into(),
            endpoint: endpoint.map(EndpointId),
        };
        let all = vec![
            reserved(2, Some(2)),
            reserved(3, None),
            reserved(4, Some(4)),
            reserved(5, None),
        ];
        let mut in_use = EngineUsage::default();
        in_use.endpoints.insert(EndpointId(2));
        in_use
            .addresses
            .insert((NetworkId(1), [10, 0, 0, 3].into()));
        let mut unused_addresses = UnusedAddresses::default();

        let started = Instant::now();
        let at_once = unused_addresses.update(all.clone(), &in_use, started);
        let due = unused_addresses.next_release();
        tokio::time::advance(UNUSED_MIN / 2).await;
        unused_addresses.update(all.clone(), &in_use, Instant::now());
        let still_due = unused_addresses.next_release();
        tokio::time::advance(UNUSED_MIN / 2).await;
        in_use
            .addresses
            .insert((NetworkId(1), [10, 0, 0, 5].into()));
        let later = unused_addresses.update(all, &in_use, Instant::now());

        assert_eq!(at_once, []);
        assert_eq!(
            (due, still_due),
            (Some(started + UNUSED_MIN), Some(started + UNUSED_MIN))
        );
        assert_eq!(later, [reserved(4, Some(4))]);
    }
}
