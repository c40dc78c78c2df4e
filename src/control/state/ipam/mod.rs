//! Address management without IO: free prefixes in an address space, free addresses in a block.
//!
//! **Invariants:** the prefixes of a [`AddressSpace`] never overlap. An address is allocated once until it is released. A returned
//! block is used again only with a newer lease. Source: libnetwork's default IPAM driver and its test vectors, with these
//! differences:
//!
//! - a pool of length 0 is rejected; libnetwork accepts `::/0` as a request of that size. No other pool would fit beside it;
//! - a subnet belongs to one network, and has at most one range for automatic allocation. Libnetwork lets several networks
//!   share a subnet with different ranges. Here each network has its own gateway and VNI, so a sandbox could not route to two
//!   networks with the same subnet;
//! - overlapping default pools are rejected; libnetwork silently ignores one of them;
//! - a released address has a cool-down; libnetwork may allocate it again immediately.

mod address_space;
mod block;
mod default_pools;
mod node_pool;
mod offsets;
mod pools;
mod quarantine;

pub use address_space::{AddressSpace, Overlap, PrefixSearchError, SubnetPool};
pub use block::{AddressBlock, AddressError, COOL_DOWN};
pub use default_pools::{
    AddressSpaceName, DefaultPools, POOLS_MAX, ReservedRange, check_range, unique_local_pool,
};
pub use node_pool::{Lease, LeaseOrigin, LeaseSplit, NoAddressReason, NodeAddressPool};
pub use pools::{NEARLY_FULL_PERCENT, PoolError, Utilisation, checked};
pub use quarantine::{QUARANTINE_MAX, Quarantine, cool_down_ended};

use std::net::IpAddr;

use ipnet::IpNet;

use super::model::Prefix;

/// Returns whether an endpoint or a gateway can have `address` in `subnet`.
///
/// The first address of a subnet (network, or subnet-router anycast: RFC 4291 §2.6.1) and the last address of an IPv4 subnet
/// (broadcast) are not usable. A /31 has neither (RFC 3021), and a prefix of one address has neither.
pub fn is_usable(subnet: Prefix, address: IpAddr) -> bool {
    let net = subnet.0;
    if !net.contains(&address) {
        return false;
    }
    match net {
        IpNet::V4(v4) => {
            v4.prefix_len() >= 31 || (address != v4.network() && address != v4.broadcast())
        }
        IpNet::V6(v6) => v6.prefix_len() == 128 || address != v6.network(),
    }
}

/// Returns the first usable address of `subnet`. It is the default gateway.
pub fn first_usable(subnet: Prefix) -> IpAddr {
    let net = subnet.0.trunc();
    let first = net.network();
    if is_usable(subnet, first) {
        first
    } else {
        add(first, 1).unwrap_or(first)
    }
}

/// Returns the address `step` after `address`, in its family.
fn add(address: IpAddr, step: u128) -> Option<IpAddr> {
    match address {
        IpAddr::V4(v4) => {
            let step = u32::try_from(step).ok()?;
            Some(IpAddr::V4(v4.to_bits().checked_add(step)?.into()))
        }
        IpAddr::V6(v6) => Some(IpAddr::V6(v6.to_bits().checked_add(step)?.into())),
    }
}

/// Returns the distance from `base` to `address`; `None` if they have different families or `address` comes first.
fn offset(base: IpAddr, address: IpAddr) -> Option<u128> {
    match (base, address) {
        (IpAddr::V4(base), IpAddr::V4(address)) => {
            Some(u128::from(address.to_bits().checked_sub(base.to_bits())?))
        }
        (IpAddr::V6(base), IpAddr::V6(address)) => address.to_bits().checked_sub(base.to_bits()),
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => None,
    }
}
