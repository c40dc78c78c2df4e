//! The endpoint with which a host itself is in a network. It does not keep that network from being removed.

use crate::model::{EndpointId, NetworkId, NodeId, mix};

/// Returns the id of a host's endpoint. Its second half is derived from the first, so that every node can recognise it.
pub fn endpoint(node: NodeId, network: NetworkId) -> EndpointId {
    let first = mix(mix(node.0) ^ u64::from(network.0));
    EndpointId(u128::from(first) << 64 | u128::from(mix(first ^ node.0)))
}

/// Returns whether an endpoint of a node is that of its host.
pub fn is_host(node: NodeId, endpoint: EndpointId) -> bool {
    endpoint.0 as u64 == mix((endpoint.0 >> 64) as u64 ^ node.0)
}
