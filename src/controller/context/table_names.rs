//! Tables and keys of the network database that several services use.

use crate::core::{
    allocator::{BLOCKS_TABLE, NETWORKS_TABLE},
    model::{Key, NetworkId, NodeId, TableName},
    watch::WatchFilter,
};

pub(crate) fn networks_table() -> TableName {
    TableName::new(NETWORKS_TABLE).expect("letters are a table name")
}

pub(crate) fn blocks_table() -> TableName {
    TableName::new(BLOCKS_TABLE).expect("letters are a table name")
}

pub(crate) fn nodes_table() -> TableName {
    TableName::new("nodes").expect("letters are a table name")
}

pub(crate) fn endpoints_table() -> TableName {
    TableName::new("endpoints").expect("letters are a table name")
}

pub(crate) fn node_key(node: NodeId) -> Key {
    Key::new(node.0.to_be_bytes()).expect("8 bytes are a key")
}

pub(crate) fn cluster_table(table: TableName) -> WatchFilter {
    WatchFilter {
        network: Some(NetworkId::CLUSTER),
        table: Some(table),
        ..WatchFilter::default()
    }
}
