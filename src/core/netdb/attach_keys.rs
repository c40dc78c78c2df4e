//! The keys of [`ATTACH_TABLE`](super::ATTACH_TABLE).

use crate::model::{Key, NetworkId, NodeId};

pub(super) fn attach_key(network: NetworkId, node: NodeId) -> Key {
    let mut key = network.0.to_be_bytes().to_vec();
    key.extend(node.0.to_be_bytes());
    Key::new(key).expect("twelve bytes are within the limits")
}

/// Returns the network in the key of an attachment, if the key belongs to that node.
pub(super) fn attached_network(key: &[u8], node: NodeId) -> Option<NetworkId> {
    let (network, owner) = key.split_first_chunk()?;
    (owner == node.0.to_be_bytes()).then_some(NetworkId(u32::from_be_bytes(*network)))
}
