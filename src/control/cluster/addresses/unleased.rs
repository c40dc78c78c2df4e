//! Gives addresses from the leases of nodes back to the leader, which reserves only addresses without a lease for services.

use std::net::IpAddr;

use weft_state::{
    allocator::{LeaseRequest, Transfer, WantedAddress},
    model::{Family, NetworkRecord},
};

use crate::{AddressLeases, ControllerError};

impl AddressLeases {
    /// Finds addresses as for an endpoint, and returns their leases. Another node may lease them again at any time.
    #[doc(hidden)]
    pub async fn unlease(
        &self,
        network: &NetworkRecord,
        wanted: &[IpAddr],
    ) -> Result<Vec<IpAddr>, ControllerError> {
        let attempt = || self.release_as_singles(network, wanted);
        let addresses = self.with_free_address(network, attempt).await?;
        self.return_leases_of(network.id).await?;
        Ok(addresses)
    }

    /// A node returns the lease of a single address when it is released. It gets such a lease by a transfer to itself.
    async fn release_as_singles(
        &self,
        network: &NetworkRecord,
        wanted: &[IpAddr],
    ) -> Result<Vec<IpAddr>, ControllerError> {
        let leases = &mut self.locks.lock(network.id).await;
        let taken = self.take_addresses(leases, network, wanted).await?;
        for address in &taken {
            self.release_address(leases, *address);
        }
        let addresses: Vec<IpAddr> = taken.iter().map(|it| it.0.addr()).collect();
        for address in &addresses {
            let transfer = LeaseRequest::Transfer(Transfer {
                to: self.context.node(),
                wanted: WantedAddress::Specific(*address),
                applied: self.context.now(),
            });
            self.execute_request(leases, network, transfer).await?;
            let single = self.take_address(leases, network, Family::of(*address), Some(*address));
            if let Some(single) = single.await? {
                self.release_address(leases, single);
            }
        }
        Ok(addresses)
    }
}
