//! Whether a network fits the underlay of a node.

use std::collections::BTreeMap;

use super::{TunnelSettings, Underlay, is_encrypted};
use crate::model::NodeId;

/// The options that set the MTU. The first has priority.
pub const MTU_OPTIONS: [&str; 2] = ["mtu", "com.docker.network.driver.mtu"];

/// Returns the value of the option that sets the MTU of the network.
pub fn mtu_option(options: &BTreeMap<String, String>) -> Option<&String> {
    MTU_OPTIONS.iter().find_map(|name| options.get(*name))
}

/// The MTU of a network on one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MtuFit {
    /// The largest MTU with which the tunnelled packets fit the underlay.
    pub limit: u32,
    /// The MTU in the options, if it is larger.
    pub too_large: Option<u32>,
    /// Whether the network has IPv6, and its MTU is too small for that.
    pub lacks_ipv6: bool,
}

impl MtuFit {
    /// Compares the options of a network with an underlay.
    pub fn of(options: &BTreeMap<String, String>, has_ipv6: bool, underlay: Underlay) -> Self {
        let limit = match is_encrypted(options) {
            // The node only determines the address.
            true => underlay.encrypted(NodeId::CLUSTER).settings().mtu,
            false => underlay.settings().mtu,
        };
        let requested = mtu_option(options).and_then(|mtu| mtu.parse().ok());
        // Only a plain network can exceed the limit.
        let mtu = requested
            .filter(|_| !is_encrypted(options))
            .unwrap_or(limit);
        Self {
            limit,
            too_large: requested.filter(|requested| *requested > limit),
            lacks_ipv6: has_ipv6 && mtu < TunnelSettings::MTU_MIN,
        }
    }

    /// Describes why the network does not fit; `None` if it does.
    pub fn problem(&self) -> Option<String> {
        let ipv6 = || format!("IPv6 needs an MTU of {}", TunnelSettings::MTU_MIN);
        let too_large = self.too_large.map(|mtu| format!("MTU {mtu} is too large"));
        too_large.or_else(|| self.lacks_ipv6.then(ipv6))
    }
}
