//! Errors of services, published ports and hosts as members of a network.

use std::io;

use weft_state::{
    model::{Name, Port, PortError, Prefix},
    phrases::{IN_USE_BY, NEEDS_KERNEL},
};

/// Error of an operation on a service or a host.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ServiceError {
    /// The network has no service with this name.
    #[error("network {network} has no service {name}; `weft service ls` shows the services")]
    NotFound {
        /// The network.
        network: Name,
        /// The name in the request.
        name: String,
    },
    /// Choose another name.
    #[error("network {network} has a service {name} already; choose another name, or remove it")]
    Exists {
        /// The network.
        network: Name,
        /// The name.
        name: Name,
    },
    /// The ports are invalid.
    #[error(transparent)]
    Ports(#[from] PortError),
    /// Choose another port.
    #[error("port {port} is{IN_USE_BY}{by}; choose another port")]
    PortInUse {
        /// The port.
        port: Port,
        /// A service, a program, or Weft itself.
        by: String,
    },
    /// The network has another driver, or an IPAM plugin.
    #[error("network {network} {reason}")]
    Unsupported {
        /// The network.
        network: Name,
        /// What it lacks, and the remedy.
        reason: &'static str,
    },
    /// The host would lose a route by joining the network.
    #[error(
        "this host cannot join network {network}: its subnet {subnet} overlaps the host's route to {route}; remove the route, or use a network with another subnet"
    )]
    Overlap {
        /// The network.
        network: Name,
        /// Its subnet.
        subnet: Prefix,
        /// The destination of the route.
        route: Prefix,
    },
    /// The kernel lacks a feature.
    #[error("cannot {what}: {reason}; {NEEDS_KERNEL} with {features}")]
    Kernel {
        /// The operation.
        what: String,
        /// The error of the kernel.
        reason: String,
        /// The features of nftables that it needs.
        features: &'static str,
    },
    /// A node cannot apply the change.
    #[error("{outcome}: on node {node}, {reason}")]
    NotInEffect {
        /// The state after the request.
        outcome: String,
        /// The node.
        node: Name,
        /// What has failed there, and the remedy.
        reason: String,
    },
    /// The host's membership does not allow the request.
    #[error("this host {0}")]
    Membership(String),
}

impl ServiceError {
    /// Describes a failed change of a network's namespace. `features` is what it needs, unless the error shows another cause.
    #[doc(hidden)]
    pub fn kernel(what: String, error: &io::Error, features: &'static str) -> Self {
        // The data plane replaces the kernel's error if a user namespace is its cause.
        let features =
            if error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_none() {
                "no such restriction, or a daemon in a privileged container or a virtual machine"
            } else if error.kind() == io::ErrorKind::ReadOnlyFilesystem {
                "a writable /proc/sys (in a container: --privileged)"
            } else {
                features
            };
        let reason = error.to_string();
        Self::Kernel {
            what,
            reason,
            features,
        }
    }
}
