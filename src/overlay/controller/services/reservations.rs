//! Turns unused services from labels into [reservations], and ends these.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use tokio::time::Instant;
use weft_cluster::ControllerError;
use weft_core::{
    model::{Name, NetworkRecord, ServiceRecord, ServiceSpec},
    services::{
        lower_case,
        reservations::{self, RESERVED_FOR, is_reservation, reservation},
    },
    tables::SERVICES,
};

use super::{ServiceKey, Services, define::change_of};

/// Interval at which the leader looks for expired reservations.
pub(super) const EXPIRE_EVERY: Duration = Duration::from_secs(600);

/// The reservations without a container, and since when this daemon has known each.
pub(super) type Reservations = BTreeMap<ServiceKey, Instant>;

impl Services {
    /// Returns the reservation with a name.
    pub(super) async fn reservation(
        &self,
        network: &NetworkRecord,
        name: &str,
    ) -> Result<Option<ServiceRecord>, ControllerError> {
        let Some(name) = lower_case(name) else {
            return Ok(None);
        };
        let record = self.handle.record(SERVICES, (network.id, name)).await?;
        Ok(record.filter(|record| is_reservation(&record.spec)))
    }

    /// Returns the previous properties for a new service. Ends a reservation that lacks one of the wanted addresses.
    pub(super) async fn take_over_reservation(
        &self,
        network: &NetworkRecord,
        name: &Name,
        wanted: &[IpAddr],
    ) -> Result<Option<ServiceSpec>, ControllerError> {
        let Some(reserved) = self.reservation(network, name.as_str()).await? else {
            return Ok(None);
        };
        if wanted
            .iter()
            .all(|address| reserved.addresses.contains(address))
        {
            return Ok(Some(reserved.spec));
        }
        self.end_reservation(network, name).await.map(|()| None)
    }

    /// Replaces a service by a reservation. At the limit of the network, the oldest one ends.
    pub(super) async fn reserve(
        &self,
        known: &mut Reservations,
        key: &ServiceKey,
        was: ServiceSpec,
    ) -> Result<(), ControllerError> {
        let network = self.context.network_by_id(key.0).await?;
        self.commit(
            &network,
            change_of(&network, &key.1, Some(was), Some(reservation())),
        )
        .await?;
        tracing::info!(network = %network.name, service = %key.1, "service of labels removed after its last container, address reserved");
        known.insert(key.clone(), Instant::now());
        let of_network = known.iter().filter(|((id, _), _)| *id == network.id);
        if of_network.clone().count() > reservations::limit(&network)
            && let Some((oldest, _)) = of_network.min_by_key(|(_, since)| **since)
        {
            let oldest = oldest.clone();
            self.end_reservation(&network, &oldest.1).await?;
            known.remove(&oldest);
        }
        Ok(())
    }

    /// Ends the expired reservations.
    pub(super) async fn expire_reservations(
        &self,
        known: &Reservations,
    ) -> Result<(), ControllerError> {
        for ((network, name), since) in known {
            if since.elapsed() >= RESERVED_FOR {
                self.end_reservation(&self.context.network_by_id(*network).await?, name)
                    .await?;
            }
        }
        Ok(())
    }

    async fn end_reservation(
        &self,
        network: &NetworkRecord,
        name: &Name,
    ) -> Result<(), ControllerError> {
        self.commit(network, change_of(network, name, Some(reservation()), None))
            .await?;
        tracing::info!(network = %network.name, service = %name, "reserved address of a former service released");
        Ok(())
    }
}
