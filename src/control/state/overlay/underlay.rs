//! The interface that carries the tunnels of a node, and the settings of a tunnel on it.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
};

use crate::model::{NetworkRecord, Vtep};

/// Settings of a network's tunnels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TunnelSettings {
    /// The UDP port of VXLAN on the underlay.
    pub port: u16,
    /// The MTU of every link inside the network.
    pub mtu: u32,
    /// The source address of tunnelled packets; if unspecified, the kernel chooses it.
    pub source: IpAddr,
}

impl TunnelSettings {
    /// The IANA port of VXLAN.
    pub const PORT: u16 = 4789;
    /// Overhead of VXLAN over IPv4: inner Ethernet, IP, UDP and VXLAN headers (RFC 7348 §5).
    pub const OVERHEAD: u32 = 50;
    /// Overhead of VXLAN over IPv6, whose header is 20 bytes longer.
    pub const OVERHEAD_V6: u32 = 70;
    /// Minimum MTU of an IPv6 link (RFC 8200 §5).
    pub const MTU_MIN: u32 = 1280;
    /// Maximum MTU of an Ethernet-like link.
    pub const MTU_MAX: u32 = 65_535 - Self::OVERHEAD;
    /// The option of a network with its port.
    pub const PORT_OPTION: &str = "vxlan_port";
    /// Ports that a user can choose: neither privileged nor ephemeral ports (RFC 6335 §6).
    const PORTS: RangeInclusive<u16> = 1_024..=49_151;

    /// Parses the VXLAN port from a user, like Docker: 0 means the IANA port. `None` if it is invalid.
    pub fn read_port(text: &str) -> Option<u16> {
        match text.parse().ok()? {
            0 => Some(Self::PORT),
            port => Self::PORTS.contains(&port).then_some(port),
        }
    }

    /// Returns the VXLAN port of a network.
    pub fn port_of(network: &NetworkRecord) -> u16 {
        let option = network.options.get(Self::PORT_OPTION);
        (option.and_then(|port| Self::read_port(port))).unwrap_or(Self::PORT)
    }
}

impl Default for TunnelSettings {
    /// IANA's VXLAN port, and an underlay of 1,500 bytes.
    fn default() -> Self {
        Self {
            port: Self::PORT,
            mtu: Underlay::MTU - Self::OVERHEAD,
            source: Ipv4Addr::UNSPECIFIED.into(),
        }
    }
}

/// The underlay network: this node's address for tunnels, and the interface that has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Underlay {
    /// The tunnel endpoint of this node.
    pub vtep: Vtep,
    /// Whether an interface of this node has that address. Behind NAT it does not.
    pub is_own: bool,
    /// The MTU of that interface.
    pub mtu: u32,
}

impl Underlay {
    /// Ethernet's MTU.
    pub const MTU: u32 = 1500;

    /// Returns an underlay with a known address and default properties.
    pub fn assumed(vtep: Vtep) -> Self {
        Self {
            vtep,
            is_own: false,
            mtu: Self::MTU,
        }
    }

    /// Returns the tunnel settings for this underlay.
    pub fn settings(&self) -> TunnelSettings {
        let (overhead, any) = match self.vtep.0 {
            IpAddr::V4(_) => (TunnelSettings::OVERHEAD, Ipv4Addr::UNSPECIFIED.into()),
            IpAddr::V6(_) => (TunnelSettings::OVERHEAD_V6, Ipv6Addr::UNSPECIFIED.into()),
        };
        TunnelSettings {
            port: TunnelSettings::PORT,
            mtu: self
                .mtu
                .saturating_sub(overhead)
                .min(TunnelSettings::MTU_MAX),
            source: if self.is_own { self.vtep.0 } else { any },
        }
    }
}
