//! The owner for which a query counts at the limits of a server on the host.

use std::net::{IpAddr, Ipv4Addr};

/// Senders that have one share together. A sender that uses many addresses therefore takes slots only from its own group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum SenderGroup {
    /// One container with an address from the engine or a network.
    Container(IpAddr),
    /// The other addresses on the bridges of runtimes.
    Bridges,
    /// The host's loopback addresses.
    Loopback,
    /// All other addresses.
    Other,
}

/// A source address in its group.
pub(super) type SenderOwner = (SenderGroup, IpAddr);

/// The owner of all loopback addresses, because each user of the host can send from any of them.
pub(super) const LOOPBACK: SenderOwner = (SenderGroup::Loopback, IpAddr::V4(Ipv4Addr::LOCALHOST));
