//! What this node has received of the cluster's decisions. After a restore from a backup, the leader may lack them.

use std::collections::BTreeSet;

use redb::{ReadableTable, TableDefinition, WriteTransaction};

use super::{StorageFault, Store, StoreError};
use crate::core::{
    allocator::ReceivedLog,
    model::{NetworkId, NetworkRecord, NodeId},
    wire::codec,
};

/// The networks in which this node has had endpoints, by id. Its endpoints belong to these, and not to another network with the same id.
pub(super) const NETWORKS: TableDefinition<'_, u32, &[u8]> =
    TableDefinition::new("weft_bound_networks");

/// The nodes that were removed from the cluster.
const REMOVED: TableDefinition<'_, u64, ()> = TableDefinition::new("weft_removed_nodes");

/// How far this node has received the cluster log.
const RECEIVED: TableDefinition<'_, (), &[u8]> = TableDefinition::new("weft_received_log");

/// Creates the tables if they do not exist.
pub(super) fn create_tables(transaction: &WriteTransaction) -> Result<(), StorageFault> {
    transaction.open_table(NETWORKS)?;
    transaction.open_table(REMOVED)?;
    transaction.open_table(RECEIVED)?;
    Ok(())
}

impl Store {
    /// Returns the network that an id means on this node, with the options that it had when it was bound.
    pub fn bound_network(&self, id: NetworkId) -> Result<Option<NetworkRecord>, StoreError> {
        self.read(|transaction| {
            let bytes = transaction.open_table(NETWORKS)?.get(id.0)?;
            Ok(bytes.map(|it| codec::decode(it.value())).transpose()?)
        })
    }

    /// Returns all bound networks.
    pub fn bound_networks(&self) -> Result<Vec<NetworkRecord>, StoreError> {
        self.values(NETWORKS)
    }

    /// Binds an id to a network, unless it is bound. This is on disk with the endpoint that is stored next.
    pub fn bind_network(&self, network: &NetworkRecord) -> Result<(), StoreError> {
        if self.bound_network(network.id)?.is_some() {
            return Ok(());
        }
        self.write_lazily(|transaction| {
            let mut table = transaction.open_table(NETWORKS)?;
            table.insert(network.id.0, codec::encode(network).as_slice())?;
            Ok(())
        })
    }

    /// Removes the binding of a network that this node has deleted.
    pub fn unbind_network(&self, id: NetworkId) -> Result<(), StoreError> {
        self.write_lazily(|transaction| {
            transaction.open_table(NETWORKS)?.remove(id.0)?;
            Ok(())
        })
    }

    /// Returns the nodes that were removed from the cluster, as far as this node knows.
    pub fn removed_nodes(&self) -> Result<BTreeSet<NodeId>, StoreError> {
        self.read(|transaction| {
            let mut nodes = BTreeSet::new();
            for row in transaction.open_table(REMOVED)?.iter()? {
                nodes.insert(NodeId(row?.0.value()));
            }
            Ok(nodes)
        })
    }

    /// Adds nodes that were removed from the cluster.
    pub fn add_removed_nodes(&self, nodes: &[NodeId]) -> Result<(), StoreError> {
        self.write(|transaction| {
            let mut table = transaction.open_table(REMOVED)?;
            for node in nodes {
                table.insert(node.0, ())?;
            }
            Ok(())
        })
    }

    /// Returns how far this node has received the cluster log.
    pub fn received_log(&self) -> Result<ReceivedLog, StoreError> {
        Ok(self.values(RECEIVED)?.pop().unwrap_or_default())
    }

    /// Stores how far this node has received the cluster log.
    pub fn set_received_log(&self, received: ReceivedLog) -> Result<(), StoreError> {
        self.write(|transaction| {
            let mut table = transaction.open_table(RECEIVED)?;
            table.insert((), codec::encode(&received).as_slice())?;
            Ok(())
        })
    }
}
