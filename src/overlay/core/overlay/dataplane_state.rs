//! The data plane state of one network: links, forwarding entries, neighbours, allowed sources. The type is used for the
//! desired and the actual state.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::model::{EndpointId, Mac, Prefix, Vni, Vtep};

/// Id of a link; the data plane derives the interface name from it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LinkId {
    /// The bridge of a network, identified by the network's first VNI.
    Bridge(Vni),
    /// The VXLAN interface of a subnet, a port of the network's bridge.
    Vxlan(Vni),
    /// The veth pair of an endpoint; one side is a port of the network's bridge.
    Endpoint(EndpointId),
}

/// The properties of a link.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Link {
    /// A bridge with the gateway addresses of all subnets, which are the same on every node.
    Bridge {
        /// The gateways' addresses with their subnets' prefix lengths.
        gateways: BTreeSet<Prefix>,
        /// Its MTU.
        mtu: u32,
    },
    /// A VXLAN interface without learning: all forwarding entries and neighbours are static.
    Vxlan {
        /// The bridge that it is a port of.
        bridge: Vni,
        /// The UDP port on the underlay.
        port: u16,
        /// The source address of its packets; if unspecified, the kernel chooses one of that family.
        source: IpAddr,
        /// Its MTU.
        mtu: u32,
    },
    /// A veth pair with one side in a sandbox.
    Endpoint {
        /// The bridge that it is a port of.
        bridge: Vni,
        /// The MAC address inside the sandbox.
        mac: Mac,
        /// The addresses inside the sandbox with their subnets' prefix lengths.
        addresses: Vec<Prefix>,
        /// Its MTU.
        mtu: u32,
    },
}

impl Link {
    /// Returns its MTU.
    pub fn mtu(&self) -> u32 {
        match self {
            Self::Bridge { mtu, .. } | Self::Vxlan { mtu, .. } | Self::Endpoint { mtu, .. } => *mtu,
        }
    }

    /// Returns the same link with another MTU.
    #[must_use]
    pub fn with_mtu(mut self, wanted: u32) -> Self {
        match &mut self {
            Self::Bridge { mtu, .. } | Self::Vxlan { mtu, .. } | Self::Endpoint { mtu, .. } => {
                *mtu = wanted;
            }
        }
        self
    }

    /// Returns whether it can be changed to `other` without creating it again, which would remove it from its sandbox.
    pub fn can_become(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Bridge { .. }, Self::Bridge { .. }) => true,
            (
                Self::Vxlan { port, source, .. },
                Self::Vxlan {
                    port: to,
                    source: from,
                    ..
                },
            ) => (port, source) == (to, from),
            (
                Self::Endpoint { mac, addresses, .. },
                Self::Endpoint {
                    mac: as_mac,
                    addresses: at,
                    ..
                },
            ) => (mac, addresses) == (as_mac, at),
            (Self::Bridge { .. } | Self::Vxlan { .. } | Self::Endpoint { .. }, _) => false,
        }
    }

    /// Returns the bridge that it belongs to.
    pub fn port_of(&self) -> Option<Vni> {
        match self {
            Self::Endpoint { bridge, .. } | Self::Vxlan { bridge, .. } => Some(*bridge),
            Self::Bridge { .. } => None,
        }
    }
}

/// The nodes that may send packets through a tunnel. Packets from other sources are dropped before decapsulation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VtepAllowlist {
    /// The UDP port on the underlay.
    pub port: u16,
    /// The VTEPs of nodes with endpoints in the network.
    pub members: BTreeSet<Vtep>,
    /// Whether the packets may only arrive and leave through WireGuard.
    pub is_encrypted: bool,
}

/// The data plane state of one network on one node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DataplaneState {
    /// The links.
    pub links: BTreeMap<LinkId, Link>,
    /// Existing links that were changed: down, in no bridge, or without their address. Empty in the desired state.
    pub degraded: BTreeSet<LinkId>,
    /// The forwarding database: the node of each MAC address.
    pub fdb: BTreeMap<(Vni, Mac), Vtep>,
    /// The neighbour table: the MAC address of each IP address.
    pub neighbours: BTreeMap<(Vni, IpAddr), Mac>,
    /// Allowed source VTEPs per VNI.
    pub allowlists: BTreeMap<Vni, VtepAllowlist>,
}
