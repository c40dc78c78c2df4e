//! State that a container engine relies on: which of its networks corresponds to which Weft network, and the addresses it uses.
//!
//! An engine does not report either again after a restart of this node, so both are on disk before the engine receives the
//! answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use bincode::{Decode, Encode};
use redb::{ReadableTable, Table, TableDefinition, WriteTransaction};

use super::{StorageFault, Store, StoreError};
use crate::core::{
    model::{Boot, EndpointId, EndpointRecord, Name, NetworkId, Prefix, UnixMillis},
    wire::codec,
};

/// Weft's network id by the engine's network id.
const NETWORKS: TableDefinition<'_, &str, u32> = TableDefinition::new("weft_engine_networks");

/// Addresses that an engine uses, by (network, address).
const RESERVED: TableDefinition<'_, &[u8], ()> = TableDefinition::new("weft_held_addresses");

/// Addresses of removed endpoints that are still leased to this node, by (network, address). Limited by the leases.
const FORMER: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("weft_former_addresses");

/// Addresses of an engine that a user has chosen, by (network, address). They stay here after their release, for the next request.
const FIXED: TableDefinition<'_, &[u8], ()> = TableDefinition::new("weft_fixed_addresses");

/// Sandboxes by endpoint.
const SANDBOXES: TableDefinition<'_, u128, &[u8]> = TableDefinition::new("weft_sandboxes");

/// The only row has the [`EngineNotes`].
const NOTES: TableDefinition<'_, (), &[u8]> = TableDefinition::new("weft_engine_notes");

/// What the integration of an engine knows of this host, by a key of its choice. It outlasts the node's membership.
pub(super) const RECORDS: TableDefinition<'_, &str, &str> =
    TableDefinition::new("weft_engine_records");

/// The last start of a version that updates [`FORMER`].
const FORMER_AS_OF: &str = "former_as_of";

/// The address of a removed endpoint that is still leased to this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FormerAddress {
    /// The network.
    pub network: NetworkId,
    /// The address.
    pub address: IpAddr,
    /// The last name of the endpoint.
    pub endpoint: Name,
    /// When the endpoint was removed.
    pub removed: UnixMillis,
    /// Whether a user has chosen the address: its container will request it again.
    pub is_fixed: bool,
}

/// The sandbox of an endpoint. An engine creates it after the endpoint has joined.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct StoredSandbox {
    /// The boot id of the host (`/proc/sys/kernel/random/boot_id`): a sandbox does not survive a reboot.
    pub host_boot: String,
    /// The path of the network namespace.
    pub path: String,
}

/// What a node knows about its engine, and needs when the engine cannot show it.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
#[non_exhaustive]
pub struct EngineNotes {
    /// The directory of the engine's data.
    pub data_root: Option<String>,
    /// The networks of the Compose projects that have run on this host, each with whether the project has used it here.
    pub of_projects: BTreeMap<NetworkId, bool>,
    /// Pools that are no subnet of their Weft network, each with the engine's id of its network.
    pub other_pools: BTreeMap<Prefix, String>,
}

/// Creates the tables if they do not exist.
pub(super) fn create_tables(transaction: &WriteTransaction) -> Result<(), StorageFault> {
    transaction.open_table(NETWORKS)?;
    transaction.open_table(RESERVED)?;
    transaction.open_table(FORMER)?;
    transaction.open_table(FIXED)?;
    transaction.open_table(SANDBOXES)?;
    transaction.open_table(NOTES)?;
    transaction.open_table(RECORDS)?;
    Ok(())
}

/// Clears the former addresses if release 0.1.0 ran since the last start: it returns leases without updating the table.
pub(super) fn check_former(
    transaction: &WriteTransaction,
    meta: &mut Table<'_, &'static str, &'static [u8]>,
    last: Boot,
    now: Boot,
) -> Result<(), StorageFault> {
    let as_of = match meta.get(FORMER_AS_OF)? {
        Some(bytes) => Some(codec::decode::<Boot>(bytes.value())?),
        None => None,
    };
    if as_of != Some(last) {
        transaction.open_table(FORMER)?.retain(|_, _| false)?;
    }
    meta.insert(FORMER_AS_OF, codec::encode(&now).as_slice())?;
    Ok(())
}

/// Forgets the sandbox of an endpoint that is removed.
pub(super) fn forget_sandbox(
    transaction: &WriteTransaction,
    id: EndpointId,
) -> Result<(), StorageFault> {
    transaction.open_table(SANDBOXES)?.remove(id.0)?;
    Ok(())
}

/// Remembers the addresses of an endpoint that is removed.
pub(super) fn remember_former(
    transaction: &WriteTransaction,
    record: &EndpointRecord,
    now: UnixMillis,
) -> Result<(), StorageFault> {
    let mut table = transaction.open_table(FORMER)?;
    for address in record.addresses() {
        let key = codec::encode(&(record.network, address.0.addr()));
        let value = codec::encode(&(now, &record.name));
        table.insert(key.as_slice(), value.as_slice())?;
    }
    Ok(())
}

impl Store {
    /// Returns the notes about the engine.
    #[doc(hidden)]
    pub fn engine_notes(&self) -> Result<EngineNotes, StoreError> {
        self.read(|transaction| {
            let found = transaction.open_table(NOTES)?.get(())?;
            let found = found.map(|bytes| codec::decode(bytes.value()));
            Ok(found.transpose()?.unwrap_or_default())
        })
    }

    /// Replaces the notes about the engine.
    #[doc(hidden)]
    pub fn set_engine_notes(&self, notes: &EngineNotes) -> Result<(), StoreError> {
        self.write(|transaction| {
            let mut table = transaction.open_table(NOTES)?;
            table.insert((), codec::encode(notes).as_slice())?;
            Ok(())
        })
    }

    /// Returns a record about the engine.
    #[doc(hidden)]
    pub fn engine_record(&self, key: &str) -> Result<Option<String>, StoreError> {
        self.read(|transaction| {
            let found = transaction.open_table(RECORDS)?.get(key)?;
            Ok(found.map(|text| text.value().to_owned()))
        })
    }

    /// Replaces or removes a record about the engine.
    #[doc(hidden)]
    pub fn set_engine_record(&self, key: &str, text: Option<&str>) -> Result<(), StoreError> {
        self.write(|transaction| {
            let mut table = transaction.open_table(RECORDS)?;
            match text {
                Some(text) => table.insert(key, text)?,
                None => table.remove(key)?,
            };
            Ok(())
        })
    }

    /// Returns the Weft network of each engine network.
    pub fn engine_networks(&self) -> Result<BTreeMap<String, NetworkId>, StoreError> {
        self.read(|transaction| {
            let table = transaction.open_table(NETWORKS)?;
            let mut networks = BTreeMap::new();
            for row in table.iter()? {
                let (id, network) = row?;
                networks.insert(id.value().to_owned(), NetworkId(network.value()));
            }
            Ok(networks)
        })
    }

    /// Stores the Weft network of an engine network.
    pub fn put_engine_network(&self, id: &str, network: NetworkId) -> Result<(), StoreError> {
        self.write(|transaction| {
            transaction.open_table(NETWORKS)?.insert(id, network.0)?;
            Ok(())
        })
    }

    /// Removes an engine network, if it exists.
    pub fn remove_engine_network(&self, id: &str) -> Result<(), StoreError> {
        self.write(|transaction| {
            transaction.open_table(NETWORKS)?.remove(id)?;
            Ok(())
        })
    }

    /// Returns the addresses that an engine uses.
    pub fn engine_addresses(&self) -> Result<BTreeSet<(NetworkId, IpAddr)>, StoreError> {
        self.read(|transaction| {
            let table = transaction.open_table(RESERVED)?;
            let mut reserved = BTreeSet::new();
            for row in table.iter()? {
                reserved.insert(codec::decode(row?.0.value())?);
            }
            Ok(reserved)
        })
    }

    /// Returns whether an engine uses an address.
    pub fn is_engine_address(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Result<bool, StoreError> {
        self.read(|transaction| {
            let key = codec::encode(&(network, address));
            let found = transaction.open_table(RESERVED)?.get(key.as_slice())?;
            Ok(found.is_some())
        })
    }

    /// Stores an address that an engine uses, and whether a user has chosen it.
    pub fn put_engine_address(
        &self,
        network: NetworkId,
        address: IpAddr,
        is_fixed: bool,
    ) -> Result<(), StoreError> {
        self.write(|transaction| {
            let key = codec::encode(&(network, address));
            transaction
                .open_table(RESERVED)?
                .insert(key.as_slice(), ())?;
            let mut fixed = transaction.open_table(FIXED)?;
            match is_fixed {
                true => fixed.insert(key.as_slice(), ())?,
                false => fixed.remove(key.as_slice())?,
            };
            Ok(())
        })
    }

    /// Removes an address that an engine has released.
    pub fn remove_engine_address(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Result<(), StoreError> {
        self.write(|transaction| {
            let key = codec::encode(&(network, address));
            transaction.open_table(RESERVED)?.remove(key.as_slice())?;
            Ok(())
        })
    }

    /// Returns the addresses that removed endpoints had, those of the endpoint removed first at the beginning.
    pub fn former_addresses(&self) -> Result<Vec<FormerAddress>, StoreError> {
        self.read(|transaction| {
            let table = transaction.open_table(FORMER)?;
            let fixed = transaction.open_table(FIXED)?;
            let mut former = Vec::new();
            for row in table.iter()? {
                let (key, value) = row?;
                let (network, address) = codec::decode(key.value())?;
                let (removed, endpoint) = codec::decode(value.value())?;
                former.push(FormerAddress {
                    network,
                    address,
                    endpoint,
                    removed,
                    is_fixed: fixed.get(key.value())?.is_some(),
                });
            }
            former.sort_by_key(|former| former.removed);
            Ok(former)
        })
    }

    /// Forgets the former addresses of a network, or only those within a prefix. It must be called before their lease is returned.
    pub fn forget_former(
        &self,
        network: NetworkId,
        within: Option<Prefix>,
    ) -> Result<(), StoreError> {
        let former = self.former_addresses()?.into_iter();
        let is_within = |of: &IpAddr| within.is_none_or(|within| within.0.contains(of));
        let stale = former.filter(|of| of.network == network && is_within(&of.address));
        let stale: Vec<Vec<u8>> = stale
            .map(|of| codec::encode(&(network, of.address)))
            .collect();
        if stale.is_empty() {
            return Ok(());
        }
        self.write(|transaction| {
            let mut table = transaction.open_table(FORMER)?;
            let mut fixed = transaction.open_table(FIXED)?;
            for key in &stale {
                table.remove(key.as_slice())?;
                fixed.remove(key.as_slice())?;
            }
            Ok(())
        })
    }

    /// Stores the sandbox of an endpoint. It is on disk with the next durable write.
    pub fn put_sandbox(&self, id: EndpointId, sandbox: &StoredSandbox) -> Result<(), StoreError> {
        self.write_lazily(|transaction| {
            let mut table = transaction.open_table(SANDBOXES)?;
            table.insert(id.0, codec::encode(sandbox).as_slice())?;
            Ok(())
        })
    }

    /// Forgets the sandbox of an endpoint. It is on disk with the next durable write.
    #[doc(hidden)]
    pub fn remove_sandbox(&self, id: EndpointId) -> Result<(), StoreError> {
        self.write_lazily(|transaction| forget_sandbox(transaction, id))
    }

    /// Returns the sandbox of an endpoint.
    pub fn sandbox(&self, id: EndpointId) -> Result<Option<StoredSandbox>, StoreError> {
        self.read(|transaction| {
            let found = transaction.open_table(SANDBOXES)?.get(id.0)?;
            let found = found.map(|bytes| codec::decode(bytes.value()));
            Ok(found.transpose()?)
        })
    }

    /// Returns the sandboxes by endpoint.
    pub fn sandboxes(&self) -> Result<BTreeMap<EndpointId, StoredSandbox>, StoreError> {
        self.read(|transaction| {
            let table = transaction.open_table(SANDBOXES)?;
            let mut sandboxes = BTreeMap::new();
            for row in table.iter()? {
                let (id, sandbox) = row?;
                sandboxes.insert(EndpointId(id.value()), codec::decode(sandbox.value())?);
            }
            Ok(sandboxes)
        })
    }
}
