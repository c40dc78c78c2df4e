//! What tables need from the packages above: durability, networks and endpoints.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use weft_protocol::{
    model::{EndpointId, Key, NetworkId, NetworkRecord, TableName},
    tables::{EntryWrite, StoredValue},
};

use crate::AgentError;

/// The result of a call to a package above.
pub type Reply<'a, T> = BoxFuture<'a, Result<T, AgentError>>;

/// A network in which users can write.
#[derive(Clone)]
pub enum WrittenNetwork {
    BuiltIn,
    Listed(NetworkRecord),
}

impl WrittenNetwork {
    pub fn id(&self) -> NetworkId {
        match self {
            Self::BuiltIn => NetworkId::BUILT_IN,
            Self::Listed(record) => record.id,
        }
    }
}

/// Keeps the entries that users have written on this node, for its next start.
pub trait EntryStore: Send + Sync {
    /// Returns all entries of a network, also expired ones.
    fn entries(&self, network: NetworkId) -> Reply<'_, Vec<(TableName, Key, StoredValue)>>;

    fn contains(&self, network: NetworkId, table: TableName, key: Key) -> Reply<'_, bool>;

    /// Applies all writes or none, and returns those that undo them. `record` is that of a network in which this may be the first write.
    fn write(
        &self,
        network: NetworkId,
        record: Option<NetworkRecord>,
        writes: Vec<EntryWrite>,
    ) -> Reply<'_, Vec<EntryWrite>>;
}

/// The networks besides the built-in one, with their drivers and endpoints.
pub trait Networks: Send + Sync {
    /// Finds a network by name or id, for a read.
    fn find_readable<'a>(&'a self, wanted: &'a str) -> Reply<'a, NetworkId>;

    /// Finds a network by name or id, and waits until this node can write these keys in it.
    fn find_writable<'a>(
        &'a self,
        wanted: &'a str,
        keys: Vec<(TableName, Key)>,
    ) -> Reply<'a, NetworkRecord>;

    /// Finds a network by name or id, for a removal or a barrier.
    fn find_written<'a>(&'a self, wanted: &'a str) -> Reply<'a, NetworkRecord>;

    /// Returns whether the driver of a network writes a table.
    fn is_driver_table(&self, network: NetworkId, table: &TableName) -> bool;

    /// Returns those of the keys that a driver has published for an endpoint of this node.
    fn keys_of_driver(
        &self,
        network: NetworkId,
        keys: Vec<(TableName, Key)>,
    ) -> Reply<'_, BTreeSet<Key>>;

    /// Finds a joined endpoint of this node by name or id. The caller has the lock of the network's entries.
    fn joined_endpoint<'a>(
        &'a self,
        network: &'a NetworkRecord,
        wanted: &'a str,
    ) -> Reply<'a, EndpointId>;
}
