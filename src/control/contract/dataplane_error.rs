//! The errors of a driver that programs the kernel.

use std::path::PathBuf;

use crate::core::model::{Name, NetworkId, Vni};

/// Error of a data plane operation. The next reconciliation starts by listing the actual state.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DataplaneError {
    /// The link for a forwarding entry, a neighbour entry or a bridge port does not exist, because another program
    /// removed it.
    #[error("a link of network {0} is missing: another program removed it")]
    LinkGone(NetworkId),
    /// The kernel rejected the operation. The operator must act if the error persists.
    #[error("cannot {what}: {reason}")]
    Refused {
        /// The operation.
        what: String,
        /// The error.
        reason: String,
    },
    /// Another VXLAN interface on this host uses the same VNI and port. The operator must remove it or choose another
    /// port for the network.
    #[error(
        "VXLAN id {vni} on UDP port {port} is in use on this host by {by}: remove it, or create the network with -o vxlan_port=…"
    )]
    Taken {
        /// The VNI.
        vni: Vni,
        /// The UDP port on the underlay.
        port: u16,
        /// Description of the interface or program, as far as it is known.
        by: String,
    },
    /// The bridge of the network has no port for another endpoint.
    #[error(
        "this host has {endpoints} endpoints in network {network}, the maximum of a Linux bridge: start the container on another host, or in another network"
    )]
    PortsExhausted {
        /// The name of the network.
        network: Name,
        /// Number of its endpoints on this host.
        endpoints: usize,
    },
    /// The path of a sandbox does not lead to a network namespace. The caller must give another path.
    #[error("{path} is not a network namespace: {reason}")]
    Sandbox {
        /// The path.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// This node has no data plane, so there is no link to move into a sandbox.
    #[error("this node runs without a data plane: see its log for the reason")]
    NoLinks,
}
