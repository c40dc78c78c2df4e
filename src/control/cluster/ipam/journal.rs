//! Journal of addresses that were requested from IPAM drivers. Addresses without an endpoint are released.
//!
//! The plugin protocol cannot list allocated addresses, and a plugin outlives this daemon. Therefore the request is stored on disk
//! before the call, and the answer after it. Both records are deleted when the endpoint with the address is stored. A record
//! without a running endpoint creation belongs to a daemon that died, or to a failed release.
//!
//! **Invariant:** an address is released only if the driver allocated it to this node and no local endpoint has it.

use std::net::IpAddr;

use weft_contract::{AddressRequest, DriverError, IpamDriver, IpamError, Pool};
use weft_state::model::{NetworkId, NetworkRecord, Prefix};
use weft_store::AddressIntent;

use crate::{
    ControllerError, IpamDrivers,
    ipam::{AddressOwner, NetworkIpam},
};

/// Selects the addresses to release.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReleaseScope {
    /// Addresses that the driver has returned: it is responsive.
    Given,
    /// Also requests without a stored answer. They must be repeated, and the driver may hang again.
    All,
}

impl ReleaseScope {
    fn has(self, asked: &AddressIntent) -> bool {
        match self {
            Self::Given => asked.given.is_some(),
            Self::All => true,
        }
    }
}

impl IpamDrivers {
    /// Requests an address from a driver. Stores the request and the answer.
    pub(super) async fn request_address_logged(
        &self,
        driver: &dyn IpamDriver,
        pool: &Pool,
        mut asked: AddressIntent,
    ) -> Result<IpAddr, ControllerError> {
        self.store_intent(asked.clone()).await?;
        match driver.request_address(pool, request(&asked)).await {
            Ok(given) => {
                asked.given = Some(given);
                self.store_intent(asked).await?;
                Ok(given)
            }
            Err(error) => {
                if needs_no_release(&error) {
                    self.remove_intent(asked).await?;
                }
                Err(error.into())
            }
        }
    }

    /// Stores that an endpoint's addresses will be released, so that they are even if this daemon dies.
    pub(crate) async fn store_release_intents(
        &self,
        ipam: &NetworkIpam,
        network: &NetworkRecord,
        address_owner: AddressOwner,
        addresses: &[Prefix],
    ) -> Result<(), ControllerError> {
        for address in addresses {
            let address = address.0.addr();
            if let Some(asked) = ipam.intent_for(network, address_owner, address) {
                self.store_intent(asked).await?;
            }
        }
        Ok(())
    }

    /// Releases the addresses of a network that were requested and have no endpoint. Failed releases are retried later.
    ///
    /// The caller must prevent concurrent creation of endpoints in the network.
    pub async fn release_intents(
        &self,
        network: &NetworkRecord,
        which: ReleaseScope,
    ) -> Result<(), ControllerError> {
        let mut all = self.store.access(|store| store.address_intents()).await?;
        all.retain(|asked| asked.network == network.id && which.has(asked));
        for asked in all {
            match self.release_intent(network, &asked).await {
                Ok(()) => self.remove_intent(asked).await?,
                Err(error) => {
                    let address = asked.given.or(asked.wanted);
                    let reason = format_args!("{} {address:?} {error}", network.id);
                    if self.unreturned.is_new(reason) {
                        tracing::warn!(network = %network.name, ?address, %error, "cannot release an unused address, retrying");
                    }
                }
            }
        }
        Ok(())
    }

    /// As [`Self::release_intents`], for all networks.
    pub(crate) async fn release_all_intents(&self) -> Result<(), ControllerError> {
        let asked = self.store.access(|store| store.address_intents()).await?;
        let mut networks: Vec<NetworkId> = asked.iter().map(|asked| asked.network).collect();
        networks.dedup();
        for network in networks {
            // Records of removed networks are deleted with the network.
            if let Ok(network) = self.context.network_by_id(network).await {
                let _lock = self.locks.lock(network.id).await;
                self.release_intents(&network, ReleaseScope::All).await?;
            }
        }
        Ok(())
    }

    async fn release_intent(
        &self,
        network: &NetworkRecord,
        asked: &AddressIntent,
    ) -> Result<(), ControllerError> {
        let Some(ipam) = NetworkIpam::of(network) else {
            return Ok(());
        };
        let Some(pool) = ipam.pool_of(network, &asked.pool) else {
            return Ok(());
        };
        if let Some(given) = asked.given
            && self.is_ours(network.id, given).await?
        {
            return Ok(());
        }
        let driver = self.ipam_driver(&ipam.driver).await?;
        self.replay(&*driver, &ipam, network).await?;
        let given = match asked.given {
            Some(given) => given,
            None => match self.repeat_request(&*driver, &pool, network, asked).await? {
                Some(given) => given,
                None => return Ok(()),
            },
        };
        driver.release_address(&pool.id, given).await?;
        tracing::info!(network = %network.name, address = %given, "released an address without an endpoint");
        Ok(())
    }

    /// Repeats a request without a stored answer: a driver that allocates by MAC address returns the same address. Returns `None`
    /// if there is no address to release.
    async fn repeat_request(
        &self,
        driver: &dyn IpamDriver,
        pool: &Pool,
        network: &NetworkRecord,
        asked: &AddressIntent,
    ) -> Result<Option<IpAddr>, ControllerError> {
        let capability = driver.capability();
        if !capability.requires_mac {
            tracing::warn!(
                network = %network.name, pool = pool.id, address = ?asked.wanted,
                "the daemon stopped during an address request: the IPAM driver may have reserved an unused address and cannot list it"
            );
        }
        match driver.request_address(pool, request(asked)).await {
            Ok(given) if self.is_ours(network.id, given).await? => Ok(None),
            Ok(given) => Ok(Some(given)),
            Err(error) if needs_no_release(&error) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether an endpoint of this node has the address, or an engine has reserved it.
    async fn is_ours(&self, network: NetworkId, address: IpAddr) -> Result<bool, ControllerError> {
        let own = self.store.own_endpoint_at(network, address).await?;
        Ok(own.is_some() || self.store.is_reserved(network, address).await?)
    }

    pub async fn store_intent(&self, asked: AddressIntent) -> Result<(), ControllerError> {
        self.store
            .access(move |store| store.put_address_intent(&asked))
            .await
    }

    pub(crate) async fn remove_intent(&self, asked: AddressIntent) -> Result<(), ControllerError> {
        self.store
            .access(move |store| store.remove_address_intent(&asked))
            .await
    }
}

fn request(asked: &AddressIntent) -> AddressRequest {
    AddressRequest {
        address: asked.wanted,
        is_gateway: false,
        mac: asked.mac,
    }
}

/// Returns whether no address has to be released: the driver allocated none, or its answer is invalid and would be again.
fn needs_no_release(error: &IpamError) -> bool {
    match error {
        IpamError::NoAddress { .. } | IpamError::Overlap { .. } => true,
        IpamError::Driver(error) => matches!(
            error,
            DriverError::Refused { .. } | DriverError::Protocol { .. }
        ),
    }
}
