//! The addresses of a node at both ends of a tunnel: inside it, and on the underlay.

use std::net::{IpAddr, Ipv6Addr};

use bincode::{Decode, Encode};
use ipnet::Ipv6Net;

use crate::model::{NodeId, Vtep};

/// The addresses of all WireGuard interfaces: a unique local prefix (RFC 4193), followed by the node id.
pub const WIREGUARD_PREFIX: Ipv6Net = Ipv6Net::new_assert(
    Ipv6Addr::new(0xfd77, 0x6566, 0x7477, 0x6700, 0, 0, 0, 0),
    64,
);

/// Key with which other nodes authenticate messages to a node.
pub type ProbeKey = [u8; 32];

/// The underlay of a node.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct UnderlayRecord {
    /// The tunnel endpoint.
    pub vtep: Vtep,
    /// The MTU of its interface.
    pub mtu: u32,
    /// Authenticates messages to this node. New at each start of the daemon.
    pub key: ProbeKey,
}

/// Returns the address of a node's WireGuard interface.
pub fn wireguard_address(node: NodeId) -> Ipv6Addr {
    Ipv6Addr::from_bits(WIREGUARD_PREFIX.network().to_bits() | u128::from(node.0))
}

/// Returns the node that has this VTEP in encrypted networks. `None` for an address of the underlay.
pub fn wireguard_node(vtep: Vtep) -> Option<NodeId> {
    match vtep.0 {
        IpAddr::V6(ip) if WIREGUARD_PREFIX.contains(&ip) => Some(NodeId(ip.to_bits() as u64)),
        IpAddr::V4(_) | IpAddr::V6(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_identifies_its_node() {
        let node = NodeId(u64::MAX - 7);

        assert_eq!(
            wireguard_node(Vtep(wireguard_address(node).into())),
            Some(node)
        );
        assert_eq!(wireguard_node(Vtep("fd77::1".parse().unwrap())), None);
    }
}
