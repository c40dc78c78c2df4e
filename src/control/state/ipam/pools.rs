//! Validation of address pools, its errors, and the utilisation of a pool.

use std::net::IpAddr;

use bincode::{Decode, Encode};

use crate::model::Prefix;

/// Reason for rejecting a pool or an address. No state was changed. Stored replies contain the position of a variant, so unused
/// variants stay.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, thiserror::Error)]
pub enum PoolError {
    /// There is no address space with this name.
    #[error("{0:?} is not an address space: use `local` or `global`")]
    NoSuchSpace(String),
    /// The pool id is invalid. No longer used.
    #[error("{0:?} is not a pool id, such as `global/10.0.0.0/16`")]
    BadId(String),
    /// There is no such pool. No longer used.
    #[error("there is no pool {0}")]
    NoSuchPool(String),
    /// The prefix has length 0.
    #[error("{0} contains every address of its family: specify a prefix of length 1 or more")]
    ZeroLength(Prefix),
    /// The prefix has host bits.
    #[error("{asked} has host bits set; did you mean {meant}?")]
    HostBits {
        /// The requested prefix.
        asked: Prefix,
        /// The prefix without host bits.
        meant: Prefix,
    },
    /// An IPv4-mapped IPv6 prefix.
    #[error("{0} is an IPv4-mapped IPv6 prefix: write it as IPv4")]
    Mapped(Prefix),
    /// The prefix overlaps another one.
    #[error("{requested} overlaps {existing}")]
    Overlap {
        /// The requested value.
        requested: Prefix,
        /// The existing prefix.
        existing: Prefix,
    },
    /// A range was requested without its pool.
    #[error("range {0} has no subnet: specify the subnet, too")]
    RangeAlone(Prefix),
    /// The range is outside its pool.
    #[error("range {range} is not inside {pool}")]
    RangeOutside {
        /// The requested value.
        range: Prefix,
        /// The pool.
        pool: Prefix,
    },
    /// No pool can provide a subnet of this length.
    #[error(
        "no address pool has a subnet of length /{0}: choose another length, or name a subnet such as 10.7.0.0/16"
    )]
    BadLength(u8),
    /// Every pool is in use. No longer used.
    #[error("there is no free prefix of length {0}: specify a prefix, or configure more pools")]
    NoMorePools(u8),
    /// The address is not a usable address of the pool.
    #[error("address {address} is not a usable address of {pool}")]
    AddressOutside {
        /// The requested value.
        address: IpAddr,
        /// The pool.
        pool: Prefix,
    },
    /// The address is in use.
    #[error("address {0} is in use")]
    AddressInUse(IpAddr),
    /// Every address is in use. No longer used.
    #[error("{0} has no free address")]
    NoMoreAddresses(Prefix),
    /// The pool cannot be divided into subnets of this length.
    #[error("pool {base} cannot be divided into prefixes of length {length}: specify a length from {} to {longest}", base.0.prefix_len())]
    BadPieces {
        /// The pool.
        base: Prefix,
        /// The requested prefix length.
        length: u8,
        /// The maximum prefix length.
        longest: u8,
    },
    /// Too many default pools.
    #[error("too many default pools: {asked}, at most {limit} are allowed")]
    TooManyPools {
        /// The requested number.
        asked: u64,
        /// The limit.
        limit: u64,
    },
}

/// Returns the prefix if it is a valid pool: not empty, without host bits, and not IPv4-mapped IPv6.
pub fn checked(prefix: Prefix) -> Result<Prefix, PoolError> {
    let net = prefix.0;
    if net.prefix_len() == 0 {
        return Err(PoolError::ZeroLength(prefix));
    }
    if let IpAddr::V6(address) = net.addr()
        && address.to_ipv4_mapped().is_some()
    {
        return Err(PoolError::Mapped(prefix));
    }
    let meant = Prefix(net.trunc());
    if meant != prefix {
        let asked = prefix;
        return Err(PoolError::HostBits { asked, meant });
    }
    Ok(prefix)
}

/// Utilisation of a pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Utilisation {
    /// Number of addresses in use.
    pub in_use: u128,
    /// Number of usable addresses.
    pub capacity: u128,
}

/// Utilisation in percent from which a subnet is reported as nearly full.
pub const NEARLY_FULL_PERCENT: u8 = 80;

impl Utilisation {
    /// Returns whether the pool is nearly full, so that an operator should act.
    pub fn is_low(self) -> bool {
        self.percent() >= NEARLY_FULL_PERCENT
    }

    /// Returns the utilisation in percent, rounded up.
    pub fn percent(self) -> u8 {
        let share = self.in_use.min(self.capacity) as f64 / self.capacity.max(1) as f64;
        (share * 100.0).ceil() as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_is_nearly_full_from_80_percent() {
        let of = |in_use, capacity| Utilisation { in_use, capacity };

        assert_eq!(of(203, 254).percent(), 80);
        assert!(of(203, 254).is_low());
        assert_eq!(of(200, 254).percent(), 79);
        assert!(!of(200, 254).is_low());
        assert_eq!(of(0, 0).percent(), 0);
    }
}
