//! Intent log of plugin calls. Plugins outlive the daemon: if it crashes between a call and storing the result, it finds the
//! call here at the next start and reverts it.

use std::net::IpAddr;

use bincode::{Decode, Encode};
use redb::{TableDefinition, WriteTransaction};

use super::{StorageFault, Store, StoreError};
use crate::core::{
    model::{EndpointId, EndpointRecord, Family, Mac, Name, NetworkId},
    wire::codec,
};

/// Endpoints that a driver is creating, by id.
const ENDPOINTS: TableDefinition<'_, u128, &[u8]> = TableDefinition::new("weft_intended_endpoints");

/// Drivers that were called for a network, by kind of call and network.
const NETWORKS: TableDefinition<'_, (u8, u32), &[u8]> =
    TableDefinition::new("weft_intended_networks");

/// Addresses that are being requested from an IPAM driver, by endpoint and family.
const ADDRESSES: TableDefinition<'_, (u128, u8), &[u8]> =
    TableDefinition::new("weft_intended_addresses");

/// An address that is being requested from an IPAM driver, or released.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct AddressIntent {
    /// The network.
    pub network: NetworkId,
    /// The endpoint that it is for.
    pub endpoint: EndpointId,
    /// Its address family.
    pub family: Family,
    /// The driver's id of the pool.
    pub pool: String,
    /// The requested address; `None` if the driver chooses.
    pub wanted: Option<IpAddr>,
    /// The MAC address in the request.
    pub mac: Option<Mac>,
    /// The allocated address; `None` if the driver's answer is unknown.
    pub given: Option<IpAddr>,
}

impl AddressIntent {
    fn key(&self) -> (u128, u8) {
        let family = match self.family {
            Family::V4 => 4,
            Family::V6 => 6,
        };
        (self.endpoint.0, family)
    }
}

/// Kind of a driver call for a network.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum NetworkIntent {
    /// Set up the network on this node.
    SetUp = 1,
    /// Allocate the network's resources, for the complete cluster.
    Allocate = 2,
    /// Encrypt the network on this node.
    Encrypt = 3,
}

/// Creates the tables if they do not exist.
pub(super) fn create_tables(transaction: &WriteTransaction) -> Result<(), StorageFault> {
    transaction.open_table(ENDPOINTS)?;
    transaction.open_table(NETWORKS)?;
    transaction.open_table(ADDRESSES)?;
    Ok(())
}

/// Removes the intents of an endpoint and its addresses: the endpoint was created and stored.
pub(super) fn remove_intents(
    transaction: &WriteTransaction,
    id: EndpointId,
) -> Result<(), StorageFault> {
    transaction.open_table(ENDPOINTS)?.remove(id.0)?;
    let mut addresses = transaction.open_table(ADDRESSES)?;
    addresses.retain_in((id.0, 0)..=(id.0, u8::MAX), |_, _| false)?;
    Ok(())
}

impl Store {
    /// Records that a driver is about to create an endpoint. [`Self::put_endpoint`] removes the record.
    pub fn put_endpoint_intent(&self, endpoint: &EndpointRecord) -> Result<(), StoreError> {
        self.change(|transaction| {
            let mut table = transaction.open_table(ENDPOINTS)?;
            table.insert(endpoint.id.0, codec::encode(endpoint).as_slice())?;
            Ok(())
        })
    }

    /// Returns the endpoints whose creation was started and not completed.
    pub fn endpoint_intents(&self) -> Result<Vec<EndpointRecord>, StoreError> {
        self.values(ENDPOINTS)
    }

    /// Removes the record of an endpoint that is not created.
    pub fn remove_endpoint_intent(&self, id: EndpointId) -> Result<(), StoreError> {
        self.change(|transaction| {
            transaction.open_table(ENDPOINTS)?.remove(id.0)?;
            Ok(())
        })
    }

    /// Returns whether a driver was called for a network.
    pub fn has_network_intent(
        &self,
        (intent, network): (NetworkIntent, NetworkId),
    ) -> Result<bool, StoreError> {
        self.read(|transaction| {
            let table = transaction.open_table(NETWORKS)?;
            Ok(table.get((intent as u8, network.0))?.is_some())
        })
    }

    /// Records a request for an address, the driver's answer, or that the address is about to be released.
    /// [`Self::put_endpoint`] removes the record.
    pub fn put_address_intent(&self, asked: &AddressIntent) -> Result<(), StoreError> {
        self.change(|transaction| {
            let mut table = transaction.open_table(ADDRESSES)?;
            table.insert(asked.key(), codec::encode(asked).as_slice())?;
            Ok(())
        })
    }

    /// Returns the addresses that an IPAM driver may have allocated for endpoints that were not stored.
    pub fn address_intents(&self) -> Result<Vec<AddressIntent>, StoreError> {
        self.values(ADDRESSES)
    }

    /// Removes the record of an address that was released, or that the driver keeps permanently.
    pub fn remove_address_intent(&self, asked: &AddressIntent) -> Result<(), StoreError> {
        self.change(|transaction| {
            transaction.open_table(ADDRESSES)?.remove(asked.key())?;
            Ok(())
        })
    }

    /// Records that a driver is about to be called for a network.
    pub fn put_network_intent(
        &self,
        (asked, network): (NetworkIntent, NetworkId),
        driver: &Name,
    ) -> Result<(), StoreError> {
        self.write(|transaction| {
            let mut table = transaction.open_table(NETWORKS)?;
            let driver = codec::encode(driver);
            table.insert((asked as u8, network.0), driver.as_slice())?;
            Ok(())
        })
    }

    /// Returns the networks with a recorded call of this kind, each with the driver.
    pub fn network_intents(
        &self,
        asked: NetworkIntent,
    ) -> Result<Vec<(NetworkId, Name)>, StoreError> {
        self.read(|transaction| {
            let table = transaction.open_table(NETWORKS)?;
            let mut networks = Vec::new();
            for row in table.range((asked as u8, 0)..=(asked as u8, u32::MAX))? {
                let (key, driver) = row?;
                let driver = codec::decode(driver.value())?;
                networks.push((NetworkId(key.value().1), driver));
            }
            Ok(networks)
        })
    }

    /// Removes the record of a driver call that was reverted.
    pub fn remove_network_intent(
        &self,
        asked: NetworkIntent,
        network: NetworkId,
    ) -> Result<(), StoreError> {
        self.write(|transaction| {
            let mut table = transaction.open_table(NETWORKS)?;
            table.remove((asked as u8, network.0))?;
            Ok(())
        })
    }
}
