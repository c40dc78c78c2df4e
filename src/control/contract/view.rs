//! The state of a driver's data plane, for users: desired and actual.

use std::{collections::BTreeMap, time::Duration};

use crate::core::{
    model::{NetworkId, NodeId},
    overlay::{ComparedItem, PeerStatus, ProbeDepth, Tunnel, TunnelFault},
};

/// The name of the WireGuard interface.
pub const WIREGUARD_INTERFACE: &str = "weft-wg";

/// An implementation of WireGuard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WireguardKind {
    /// That of the kernel.
    Kernel,
    /// A process of this program.
    Userspace,
}

/// Whether a driver's data plane carries the packets of this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DataplaneHealth {
    /// The kernel carries packets. For each network whose last reconciliation failed, the reason.
    Active {
        /// The failed networks.
        failures: BTreeMap<NetworkId, String>,
        /// Faults that affect only some containers.
        warnings: Vec<DataplaneWarning>,
        /// Whether no other node responds to probes through the tunnels.
        is_isolated: bool,
    },
    /// The configuration turns it off.
    Disabled,
    /// This host, or the rights of this process, do not suffice.
    Unavailable {
        /// What is missing.
        missing: Vec<String>,
    },
}

/// A fault that affects some containers of this node, although its data plane works.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DataplaneWarning {
    /// The kernel does not route packets between the subnets of the network, because `/proc/sys` is read-only.
    NotRouted(NetworkId),
    /// A fault of the tunnels to another node.
    Tunnel(Tunnel, TunnelFault),
}

/// The tunnels to measure.
#[derive(Clone, Copy, Debug)]
pub struct TunnelRequest {
    /// Only those to this node.
    pub node: Option<NodeId>,
    /// Their maximum number.
    pub limit: usize,
    /// What a healthy one must show.
    pub depth: ProbeDepth,
    /// The factor for waiting times while this node is overloaded.
    pub slowdown: u32,
}

/// The encryption of container traffic on this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EncryptionView {
    /// The implementation of WireGuard, or why this node cannot encrypt.
    pub implementation: Result<WireguardKind, String>,
    /// Whether the interface should exist: the host supports it, and the cluster has an encrypted network.
    pub is_needed: bool,
    /// The peers of the interface.
    pub peers: Vec<PeerStatus>,
}

/// The data plane of one network on this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataplaneView {
    /// Whether it is the kernel's data plane. Otherwise it exists only in memory and transports no packets.
    pub carries_packets: bool,
    /// All desired and actual items.
    pub compared: Vec<ComparedItem>,
    /// Why the actual state could not be read. It is then shown as empty.
    pub problem: Option<String>,
    /// The last reconciliation.
    pub last: Option<Reconciled>,
    /// Number of reconciliations since the start of the daemon.
    pub reconciliations: u64,
    /// Number of executed steps.
    pub steps: u64,
    /// Number of failed reconciliations.
    pub failures: u64,
}

impl DataplaneView {
    /// Returns whether the actual state is known and equals the desired one.
    pub fn is_as_desired(&self) -> bool {
        self.problem.is_none() && !self.compared.iter().any(ComparedItem::differs)
    }
}

/// The result of a reconciliation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reconciled {
    /// Time since its start.
    pub ago: Duration,
    /// Its duration.
    pub took: Duration,
    /// Its cause.
    pub why: ReconcileCause,
    /// The number of executed steps, or the error.
    pub outcome: Result<usize, String>,
}

/// The cause of a reconciliation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReconcileCause {
    /// An endpoint of this node joined.
    Join,
    /// An endpoint of this node left.
    Leave,
    /// Endpoints of other nodes joined, left or moved.
    Event,
    /// The initial state is complete.
    Settled,
    /// Another program has probably changed the kernel state.
    Changed,
    /// The underlay or an option of the network has changed.
    Underlay,
    /// Periodic check.
    Clock,
    /// The network is being removed.
    Removal,
}

impl ReconcileCause {
    /// Returns the name of the cause.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Join => "join",
            Self::Leave => "leave",
            Self::Event => "event",
            Self::Settled => "settled",
            Self::Changed => "changed",
            Self::Underlay => "underlay",
            Self::Clock => "clock",
            Self::Removal => "removal",
        }
    }
}
