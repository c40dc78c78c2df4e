//! Encrypted networks: their VXLAN packets pass through WireGuard.
//!
//! Each node has one WireGuard interface. Its address follows from the node id, and is the node's VTEP in all encrypted networks.
//!
//! Encryption cannot be turned off, so that outdated state cannot make a node send plain text.

use std::{collections::BTreeMap, net::IpAddr};

pub use weft_protocol::paths::{
    PeerChange, PeerConfig, PeerStatus, WIREGUARD_PREFIX, WireguardKeys, WireguardPeers,
    WireguardPublicKey, WireguardRecord, WireguardSecret, wireguard_address, wireguard_node,
};

use super::{TunnelSettings, Underlay};
use crate::model::{NodeId, Vtep};

/// The network option that turns encryption on.
pub const ENCRYPTED_OPTION: &str = "encrypted";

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
}
