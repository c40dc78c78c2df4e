//! The declaration of a table, which converts between its rows and the entries of the network database.

use std::marker::PhantomData;

use bincode::{Decode, Encode};

use super::TableKey;
use crate::{
    model::{Key, NetworkId, NodeId, TableEntry, TableName, Value},
    netdb::EntryView,
    watch::WatchFilter,
    wire::codec::{self, CodecError},
};

/// Prefix of the names of built-in tables since release 0.3.0. Users and drivers cannot write such tables.
///
/// Older releases reserved no prefix, and reject names with other characters. The digits are random, so their data cannot contain it.
pub const RESERVED_PREFIX: &str = "weft-7c1e94b2.";

/// The record of a [`Table`]: any type that [`codec`] encodes and decodes.
pub trait TableRecord: Encode + Decode<()> {}

impl<V: Encode + Decode<()>> TableRecord for V {}

/// Where the entries of a table are, and which node writes them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TableScope {
    /// In the cluster scope. The entries are decisions of Raft.
    ClusterLog,
    /// In the cluster scope. Each node writes one entry about itself, with its id as the key.
    Nodes,
    /// In every network.
    Networks,
    /// In one network, see [`Table::of`].
    Network(NetworkId),
}

/// A table with keys of type `K` and records of type `V`.
#[derive(Debug)]
pub struct Table<K, V> {
    name: &'static str,
    scope: TableScope,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for Table<K, V> {}

/// A decoded entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row<K, V> {
    /// The network, or the cluster scope.
    pub network: NetworkId,
    /// The node that wrote the entry.
    pub owner: NodeId,
    /// The key.
    pub key: K,
    /// The value.
    pub record: V,
}

/// Why an entry is no row of its table. Readers ignore such an entry.
#[derive(Debug, thiserror::Error)]
pub enum RowError {
    /// The key has another format.
    #[error("invalid key")]
    Key,
    /// The [scope](TableScope) of the table does not allow this owner.
    #[error("its owner may not write this key")]
    Owner,
    /// The value has another format.
    #[error(transparent)]
    Record(#[from] CodecError),
}

impl<K, V> Table<K, V> {
    /// Declares a table.
    ///
    /// # Panics
    ///
    /// If the name does not begin with [`RESERVED_PREFIX`]. In a constant, that is an error of the compiler:
    ///
    /// ```compile_fail,E0080
    /// use weft_protocol::tables::{Table, TableScope};
    /// const SERVICES: Table<(), ()> = Table::new("weft.services", TableScope::Networks);
    /// let _ = SERVICES.name();
    /// ```
    pub const fn new(name: &'static str, scope: TableScope) -> Self {
        let mut at = 0;
        while at < RESERVED_PREFIX.len() {
            let is_same = at < name.len() && name.as_bytes()[at] == RESERVED_PREFIX.as_bytes()[at];
            assert!(
                is_same,
                "the name of a new table must begin with RESERVED_PREFIX"
            );
            at += 1;
        }
        Self::released(name, scope)
    }

    /// Declares a table of release 0.2.0.
    #[doc(hidden)]
    pub const fn released(name: &'static str, scope: TableScope) -> Self {
        Self {
            name,
            scope,
            types: PhantomData,
        }
    }

    /// Restricts a table of all networks to one network.
    #[must_use]
    pub const fn of(self, network: NetworkId) -> Self {
        debug_assert!(matches!(self.scope, TableScope::Networks));
        Self::released(self.name, TableScope::Network(network))
    }

    /// Returns the name as text.
    pub const fn as_str(self) -> &'static str {
        self.name
    }

    /// Returns the name.
    pub fn name(self) -> TableName {
        TableName::new(self.name).expect("a declared name is valid")
    }

    /// Returns whether this table has the name.
    pub fn is(self, name: &TableName) -> bool {
        name.as_str() == self.name
    }

    /// Returns the filter for the entries of this table.
    pub fn filter(self) -> WatchFilter {
        let network = match self.scope {
            TableScope::ClusterLog | TableScope::Nodes => Some(NetworkId::CLUSTER),
            TableScope::Networks => None,
            TableScope::Network(network) => Some(network),
        };
        WatchFilter {
            network,
            table: Some(self.name()),
            prefix: Vec::new(),
        }
    }
}

impl<K: TableKey, V> Table<K, V> {
    /// Encodes a key.
    pub fn key(self, key: &K) -> Key {
        Key::new(key.to_bytes()).expect("a table key is within the limits")
    }
}

impl<K: TableKey, V: TableRecord> Table<K, V> {
    /// Encodes a row.
    ///
    /// # Panics
    ///
    /// If the record has more than [`Value::LEN_MAX`] bytes. The caller must limit the lists in it.
    pub fn entry(self, key: &K, record: &V) -> TableEntry {
        TableEntry {
            table: self.name(),
            key: self.key(key),
            value: Value::new(codec::encode(record)).expect("the size of a record is limited"),
        }
    }

    /// Decodes a key, and checks that `owner` may write it.
    pub fn read_key(self, owner: NodeId, key: &Key) -> Result<K, RowError> {
        let is_allowed = match self.scope {
            TableScope::ClusterLog => owner == NodeId::CLUSTER,
            TableScope::Nodes => NodeId::from_bytes(key.as_bytes()) == Some(owner),
            TableScope::Networks | TableScope::Network(_) => true,
        };
        if !is_allowed {
            return Err(RowError::Owner);
        }
        K::from_bytes(key.as_bytes()).ok_or(RowError::Key)
    }

    /// Decodes a value.
    pub fn read_record(self, value: &Value) -> Result<V, RowError> {
        Ok(codec::decode(value.as_bytes())?)
    }

    /// Decodes an entry of this table.
    pub fn read(self, entry: &EntryView) -> Result<Row<K, V>, RowError> {
        Ok(Row {
            network: entry.network,
            owner: entry.owner,
            key: self.read_key(entry.owner, &entry.key)?,
            record: self.read_record(&entry.value)?,
        })
    }
}
