//! The state of the tunnels to other nodes, which a driver reports.

use std::{net::IpAddr, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{TunnelSettings, Underlay};
use crate::model::{NodeId, Vtep};

/// Path MTUs to try if packets of full size are lost: Ethernet, PPPoE, GRE, VXLAN, WireGuard, cloud networks, IPsec, IPv6's minimum.
#[doc(hidden)]
pub const PATH_MTUS: [u32; 8] = [1_500, 1_492, 1_476, 1_450, 1_420, 1_400, 1_350, 1_280];

/// The tunnels to a node that use the same UDP port.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Tunnel {
    /// The other node.
    pub node: NodeId,
    /// The UDP port on the underlay.
    pub port: u16,
    /// The port of WireGuard, if the tunnels are encrypted.
    pub wireguard_port: Option<u16>,
}

/// Sizes of packets in a tunnel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PacketSize {
    /// The MTU inside the network.
    pub mtu: u32,
    /// Overhead of the tunnel.
    pub overhead: u32,
}

/// A fault of a tunnel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TunnelFault {
    /// Packets of this node do not arrive, although packets of the other node arrive here.
    NotDelivered,
    /// The other node does not respond. Packets are lost in one direction or in both.
    NoResponse,
    /// Some packets are lost.
    Loss {
        /// Lost requests and responses, in percent.
        percent: u8,
    },
    /// Only small packets arrive.
    PathMtu {
        /// The size on the underlay of the largest packet that arrived.
        path: u32,
        /// The MTU that a network could have on this path.
        network: u32,
    },
}

/// What a healthy tunnel must show.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProbeDepth {
    /// One response. There is one more attempt, because the result fails health checks.
    Reachability,
    /// The responses to one small probe and to one of full size.
    Quick,
    /// The responses to all small probes of an attempt, and to one of full size.
    Thorough,
}

/// The last measurement of the tunnel from one node to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TunnelResult {
    /// The other node.
    pub node: NodeId,
    /// The UDP port of VXLAN.
    pub port: u16,
    /// The UDP port of WireGuard; missing if the tunnel is not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wireguard_port: Option<u16>,
    /// The shortest round-trip time, in microseconds; `null` without a response.
    pub rtt_us: Option<u64>,
    /// The percentage of small probes without a response. A single lost one is not counted.
    pub loss_percent: u8,
    /// The MTU of the network.
    pub mtu: u32,
    /// The smaller MTU that a network needs on this path; missing if packets of full size arrive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_mtu: Option<u32>,
    /// Whether probes of the other node arrived, although the own ones got no response.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_one_way: bool,
    /// Time since the measurement, in seconds.
    pub age_s: u64,
}

impl TunnelResult {
    #[doc(hidden)]
    pub fn new(
        tunnel: Tunnel,
        size: PacketSize,
        rtt: Option<Duration>,
        fault: Option<TunnelFault>,
    ) -> Self {
        let (loss_percent, path_mtu) = match fault {
            Some(TunnelFault::NoResponse | TunnelFault::NotDelivered) => (100, None),
            Some(TunnelFault::Loss { percent }) => (percent, None),
            Some(TunnelFault::PathMtu { network, .. }) => (0, Some(network)),
            None => (0, None),
        };
        Self {
            node: tunnel.node,
            port: tunnel.port,
            wireguard_port: tunnel.wireguard_port,
            rtt_us: rtt.map(|rtt| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX)),
            loss_percent,
            mtu: size.mtu,
            path_mtu,
            is_one_way: fault == Some(TunnelFault::NotDelivered),
            age_s: 0,
        }
    }

    /// Returns whether no probe was answered.
    pub fn is_blocked(&self) -> bool {
        self.loss_percent == 100
    }

    /// Returns whether all packets arrive.
    pub fn is_healthy(&self) -> bool {
        self.loss_percent == 0 && self.path_mtu.is_none()
    }

    /// Returns the MTU of a host's interface with which the packets of its networks fit the path. `None` without `path_mtu`, and if
    /// that interface or the one of WireGuard would be too small for IPv6.
    #[doc(hidden)]
    pub fn interface_mtu(&self) -> Option<u32> {
        let network = self.path_mtu?;
        let families = [IpAddr::from([0_u8; 4]), IpAddr::from([0_u8; 16])];
        // The result lacks the family, but only certain sizes are probed. If both families match, the smaller size is safe.
        families.into_iter().find_map(|address| {
            let underlay = Underlay::assumed(Vtep(address));
            let (vxlan, wireguard) = match self.wireguard_port {
                Some(_) => (TunnelSettings::OVERHEAD_V6, underlay.wireguard_overhead()),
                None => (underlay.mtu - underlay.settings().mtu, 0),
            };
            let inner = network.saturating_add(vxlan);
            let outer = inner.saturating_add(wireguard);
            (inner >= TunnelSettings::MTU_MIN && PATH_MTUS.contains(&outer)).then_some(outer)
        })
    }
}
