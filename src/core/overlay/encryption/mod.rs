//! Encrypted networks: their VXLAN packets pass through WireGuard.
//!
//! Each node has one WireGuard interface. Its address follows from the node id, and is the node's VTEP in all encrypted networks.
//!
//! Encryption cannot be turned off, so that outdated state cannot make a node send plain text.

mod keys;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
};

use ipnet::Ipv6Net;
pub use keys::{WireguardKeys, WireguardPublicKey, WireguardRecord, WireguardSecret};

pub use crate::paths::wireguard_peers::{PeerChange, PeerConfig, PeerStatus, WireguardPeers};

use super::{TunnelSettings, Underlay};
use crate::model::{NodeId, Vtep};

/// The network option that turns encryption on.
pub const ENCRYPTED_OPTION: &str = "encrypted";

/// The addresses of all WireGuard interfaces: a unique local prefix (RFC 4193), followed by the node id.
pub const WIREGUARD_PREFIX: Ipv6Net = Ipv6Net::new_assert(
    Ipv6Addr::new(0xfd77, 0x6566, 0x7477, 0x6700, 0, 0, 0, 0),
    64,
);

/// WireGuard pads packets to a multiple of this length.
const PADDING: u32 = 16;

/// Returns whether the options of a network request encryption. As in Docker, the option needs no value.
pub fn is_encrypted(options: &BTreeMap<String, String>) -> bool {
    let value = options.get(ENCRYPTED_OPTION);
    value.is_some_and(|value| value != "false")
}

/// Adds the request for encryption to the options of a network.
pub fn set_encrypted(options: &mut BTreeMap<String, String>) {
    options.insert(ENCRYPTED_OPTION.to_owned(), "true".to_owned());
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

impl Underlay {
    /// Returns the length of the IP, UDP and WireGuard headers and the authentication tag.
    pub fn wireguard_overhead(&self) -> u32 {
        match self.vtep.0 {
            IpAddr::V4(_) => 60,
            IpAddr::V6(_) => 80,
        }
    }

    /// Returns the WireGuard interface of a node on this underlay, which is the underlay of its encrypted networks.
    ///
    /// Packets of full size need no padding, so they also fit if their sender has a larger MTU. The interface needs the minimum MTU
    /// of IPv6; a smaller underlay transports its packets in fragments.
    #[must_use]
    pub fn encrypted(&self, node: NodeId) -> Self {
        let payload = self.mtu.saturating_sub(self.wireguard_overhead());
        Self {
            vtep: Vtep(wireguard_address(node).into()),
            is_own: true,
            mtu: (payload - payload % PADDING).max(TunnelSettings::MTU_MIN),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mtu_leaves_room_for_headers_and_padding() {
        let mtu = |address: &str, mtu| {
            let underlay = Underlay::assumed(Vtep(address.parse().unwrap()));
            let underlay = Underlay { mtu, ..underlay };
            underlay.encrypted(NodeId(1)).settings().mtu
        };

        assert_eq!(mtu("192.0.2.1", 1_500), 1_370);
        assert_eq!(mtu("2001:db8::1", 1_500), 1_338);
        assert_eq!(mtu("192.0.2.1", 1_450), 1_306);
        assert_eq!(mtu("192.0.2.1", 576), 1_210);
    }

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
