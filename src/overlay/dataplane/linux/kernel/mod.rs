//! Requests to the kernel, and its objects.

pub(super) mod address;
pub(super) mod fdb;
pub(super) mod link;
pub(super) mod namespace;
pub(super) mod neighbour;
pub(super) mod netlink;
pub(super) mod notifications;
pub(super) mod sockets;
pub(super) mod sysctls;
