//! The specification of a new network: everything that `weft network create` accepts.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
};

use bincode::{Decode, Encode};
use ipnet::IpNet;

use super::{AllocatorError, RequestedSubnet};
use crate::{
    ipam::{PoolError, checked, is_usable},
    model::{Name, Prefix, Subnet},
};

/// Maximum number of routed prefixes in a proposal. With more, for example in a cluster of over a thousand nodes, the proposer
/// sends the largest ones.
pub const AVOIDED_PREFIXES_MAX: usize = 4_096;

/// Maximum number of reserved addresses per subnet.
pub const RESERVED_ADDRESSES_MAX: usize = 256;

/// Specification of a new network.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct NetworkSpec {
    /// Its name, unique in the cluster.
    pub name: Name,
    /// Its driver.
    pub driver: Name,
    /// Options, passed to the driver unchanged; [`VXLANID_LIST`](super::VXLANID_LIST) is also evaluated here.
    pub options: BTreeMap<String, String>,
    /// The requested subnets. If empty: one subnet from the default pools with `vxlan`, otherwise a network without addresses.
    pub subnets: Vec<SubnetSpec>,
    /// Whether each subnet needs a VNI.
    pub vxlan: bool,
    /// Whether the network needs an IPv6 subnet.
    pub v6: bool,
    /// Prefixes that nodes have routes for. A subnet without a requested prefix avoids them; a requested prefix may overlap
    /// them.
    pub avoid: Vec<Prefix>,
}

/// Specification of a subnet.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct SubnetSpec {
    /// Prefix and gateway.
    pub subnet: RequestedSubnet,
    /// The range for automatic allocation; a requested address may be outside it. `None` for the complete subnet.
    pub range: Option<Prefix>,
    /// Addresses that external devices use.
    pub reserved: Vec<IpAddr>,
}

impl From<RequestedSubnet> for SubnetSpec {
    fn from(subnet: RequestedSubnet) -> Self {
        Self {
            subnet,
            ..Self::default()
        }
    }
}

impl NetworkSpec {
    /// Returns all subnets to allocate: the requested ones, and the implied ones. An implied IPv6 subnet has the prefix length
    /// `usual`.
    pub(super) fn all_subnets(&self, usual: u8) -> Vec<SubnetSpec> {
        let mut subnets = self.subnets.clone();
        if subnets.is_empty() && self.vxlan {
            subnets.push(SubnetSpec::default());
        }
        let is_v6 = |spec: &SubnetSpec| {
            let prefix = spec.subnet.prefix;
            prefix.is_some_and(|prefix| prefix.0.addr().is_ipv6())
        };
        if self.v6 && !subnets.iter().any(is_v6) {
            let any = IpNet::new(Ipv6Addr::UNSPECIFIED.into(), usual);
            subnets.push(SubnetSpec::from(RequestedSubnet {
                prefix: any.map(Prefix).ok(),
                gateway: None,
            }));
        }
        subnets
    }
}

impl SubnetSpec {
    /// Returns whether a specific prefix is requested, not only a size.
    pub(super) fn is_named(&self) -> bool {
        let prefix = self.subnet.prefix;
        prefix.is_some_and(|prefix| !prefix.0.addr().is_unspecified())
    }

    /// Checks that the range and the reserved addresses belong to the allocated subnet.
    pub(super) fn check(&self, found: &Subnet) -> Result<(), AllocatorError> {
        let pool = found.prefix;
        if let Some(range) = self.range {
            checked(range)?;
            if !pool.0.contains(&range.0) {
                return Err(PoolError::RangeOutside { range, pool }.into());
            }
        }
        if self.reserved.len() > RESERVED_ADDRESSES_MAX {
            return Err(AllocatorError::TooLarge {
                len: self.reserved.len() as u64,
                limit: RESERVED_ADDRESSES_MAX as u64,
            });
        }
        let mut seen = vec![found.gateway];
        for address in self.reserved.iter().copied() {
            if !is_usable(pool, address) {
                return Err(PoolError::AddressOutside { address, pool }.into());
            }
            if seen.contains(&address) {
                return Err(PoolError::AddressInUse(address).into());
            }
            seen.push(address);
        }
        Ok(())
    }
}
