//! The default pools, which provide subnets without a requested prefix. Unless configured, they are those of libnetwork.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use bincode::{Decode, Encode};
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AddressSpace, Overlap, PoolError, SubnetPool, checked};
use crate::model::Prefix;

/// Maximum number of configured default pools per address space.
pub const POOLS_MAX: usize = 64;

/// Address ranges that no network can use: hosts do not route them (RFC 6890), or they are not unicast.
const RESERVED: [(&str, IpNet); 8] = [
    ("unspecified", reserved_v4([0, 0, 0, 0], 8)),
    ("loopback", reserved_v4([127, 0, 0, 0], 8)),
    ("link-local", reserved_v4([169, 254, 0, 0], 16)),
    ("multicast", reserved_v4([224, 0, 0, 0], 4)),
    ("unspecified", reserved_v6(0, 128)),
    ("loopback", reserved_v6(1, 128)),
    ("link-local", reserved_v6(0xfe80 << 112, 10)),
    ("multicast", reserved_v6(0xff << 120, 8)),
];

const fn reserved_v4([a, b, c, d]: [u8; 4], length: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(a, b, c, d)), length)
}

const fn reserved_v6(bits: u128, length: u8) -> IpNet {
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::from_bits(bits)), length)
}

/// A prefix that overlaps a reserved range.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "{prefix} contains {kind} addresses, which containers cannot use: choose a private prefix, for example 10.7.0.0/16 or fd00:7::/64"
)]
pub struct ReservedRange {
    /// The prefix.
    pub prefix: Prefix,
    /// The kind of the addresses.
    pub kind: &'static str,
}

/// Rejects a prefix that overlaps a reserved range. Checked before a request reaches the leader: the allocator accepts such prefixes,
/// because all voters must apply a command with the same result as release 0.1.0.
pub fn check_range(prefix: Prefix) -> Result<(), ReservedRange> {
    let overlaps = |range: &IpNet| range.contains(&prefix.0) || prefix.0.contains(range);
    match RESERVED.iter().find(|(_, range)| overlaps(range)) {
        Some((kind, _)) => Err(ReservedRange { prefix, kind }),
        None => Ok(()),
    }
}

/// The address space that a default pool belongs to.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Debug,
    Default,
    Encode,
    Decode,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum AddressSpaceName {
    /// Networks with local scope: their driver does not connect nodes.
    Local,
    /// Networks with global scope, which connect all nodes.
    #[default]
    Global,
}

impl AddressSpaceName {
    /// Both address spaces.
    pub const ALL: [Self; 2] = [Self::Local, Self::Global];

    /// Returns its name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Global => "global",
        }
    }
}

impl fmt::Display for AddressSpaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for AddressSpaceName {
    type Err = PoolError;

    fn from_str(text: &str) -> Result<Self, PoolError> {
        let named = Self::ALL.into_iter().find(|space| space.as_str() == text);
        named.ok_or_else(|| PoolError::NoSuchSpace(text.chars().take(64).collect()))
    }
}

/// The configured default pools. Without a configured pool for an address space and family, the built-in pools apply.
///
/// **Invariant:** after `check`, each pool is a valid prefix that can be divided as configured, and the pools of an address
/// space do not overlap.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct DefaultPools {
    /// Pools for networks with local scope.
    pub local: Vec<SubnetPool>,
    /// Pools for networks with global scope.
    pub global: Vec<SubnetPool>,
}

impl DefaultPools {
    /// Checks the pools. Invalid ones are rejected, not corrected.
    pub fn check(&self) -> Result<(), PoolError> {
        for space in AddressSpaceName::ALL {
            check(self.configured(space))?;
        }
        Ok(())
    }

    /// Rejects pools that overlap a reserved range, as [`check_range`].
    pub fn check_ranges(&self) -> Result<(), ReservedRange> {
        let mut pools = self.local.iter().chain(&self.global);
        pools.try_for_each(|pool| check_range(pool.base))
    }

    /// Returns the configured pools of an address space, of both families.
    pub fn configured(&self, space: AddressSpaceName) -> &[SubnetPool] {
        match space {
            AddressSpaceName::Local => &self.local,
            AddressSpaceName::Global => &self.global,
        }
    }

    /// Adds a pool after the existing ones.
    pub fn add(&mut self, space: AddressSpaceName, pool: SubnetPool) {
        match space {
            AddressSpaceName::Local => self.local.push(pool),
            AddressSpaceName::Global => self.global.push(pool),
        }
    }

    /// Returns the pools of an address space and family in their order, and whether they were configured.
    pub fn of(
        &self,
        space: AddressSpaceName,
        v6: bool,
        site: SubnetPool,
    ) -> (Vec<SubnetPool>, bool) {
        let of_family = |pool: &&SubnetPool| pool.base.0.addr().is_ipv6() == v6;
        let configured = self.configured(space).iter().filter(of_family);
        let configured: Vec<SubnetPool> = configured.copied().collect();
        if !configured.is_empty() {
            return (configured, true);
        }
        let built_in = match (v6, space) {
            (true, _) => vec![site],
            (false, AddressSpaceName::Local) => local_pools(),
            (false, AddressSpaceName::Global) => vec![global_pool()],
        };
        (built_in, false)
    }
}

fn check(pools: &[SubnetPool]) -> Result<(), PoolError> {
    if pools.len() > POOLS_MAX {
        return Err(PoolError::TooManyPools {
            asked: pools.len() as u64,
            limit: POOLS_MAX as u64,
        });
    }
    let mut space = AddressSpace::default();
    for SubnetPool { base, length } in pools.iter().copied() {
        checked(base)?;
        // A subnet needs addresses for a gateway and an endpoint.
        let longest = base.0.max_prefix_len() - 1;
        if !(base.0.prefix_len()..=longest).contains(&length) {
            return Err(PoolError::BadPieces {
                base,
                length,
                longest,
            });
        }
        let taken = space.take(base);
        taken.map_err(|Overlap { existing }| PoolError::Overlap {
            requested: base,
            existing,
        })?;
    }
    Ok(())
}

/// Returns the built-in local pools: 31 subnets, 15 of length 16 and 16 of length 20.
fn local_pools() -> Vec<SubnetPool> {
    vec![
        v4([172, 17, 0, 0], 16, 16),
        v4([172, 18, 0, 0], 16, 16),
        v4([172, 19, 0, 0], 16, 16),
        v4([172, 20, 0, 0], 14, 16),
        v4([172, 24, 0, 0], 14, 16),
        v4([172, 28, 0, 0], 14, 16),
        v4([192, 168, 0, 0], 16, 20),
    ]
}

/// Returns the built-in global pool: 65,536 subnets of length 24.
fn global_pool() -> SubnetPool {
    v4([10, 0, 0, 0], 8, 24)
}

/// Returns the pool of unique local IPv6 addresses of a site, divided into /64s: fd and 40 random bits (RFC 4193 §3.2.1).
pub fn unique_local_pool(bits: u64) -> SubnetPool {
    let site = (0xfd << 120) | (u128::from(bits & 0x00ff_ffff_ffff) << 80);
    pool(Ipv6Addr::from_bits(site).into(), 48, 64)
}

fn v4(octets: [u8; 4], base: u8, length: u8) -> SubnetPool {
    pool(Ipv4Addr::from(octets).into(), base, length)
}

fn pool(address: IpAddr, base: u8, length: u8) -> SubnetPool {
    let net = IpNet::new(address, base).expect("a constant within the family's length");
    SubnetPool {
        base: Prefix(net),
        length,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(text: &str, length: u8) -> SubnetPool {
        SubnetPool {
            base: Prefix(text.parse().unwrap()),
            length,
        }
    }

    fn count(pools: &[SubnetPool]) -> u64 {
        pools
            .iter()
            .map(|pool| 1 << (pool.length - pool.base.0.prefix_len()))
            .sum()
    }

    #[test]
    fn built_in_pools_have_31_local_and_65536_global_subnets() {
        let (pools, site) = (DefaultPools::default(), unique_local_pool(1));

        let (local, global) = (
            pools.of(AddressSpaceName::Local, false, site),
            pools.of(AddressSpaceName::Global, false, site),
        );

        assert_eq!((count(&local.0), local.1), (31, false));
        assert_eq!((count(&global.0), global.1), (65_536, false));
        let all = DefaultPools {
            local: local.0,
            global: global.0,
        };
        assert_eq!(all.check(), Ok(()));
    }

    #[test]
    fn configured_pools_replace_the_built_in_ones_of_the_same_space_and_family() {
        let site = unique_local_pool(1);
        let mut pools = DefaultPools::default();
        pools.add(AddressSpaceName::Global, named("10.10.0.0/16", 25));

        assert_eq!(
            pools.of(AddressSpaceName::Global, false, site),
            (vec![named("10.10.0.0/16", 25)], true)
        );
        assert_eq!(
            pools.of(AddressSpaceName::Global, true, site),
            (vec![site], false)
        );
        let local = pools.of(AddressSpaceName::Local, false, site);
        assert_eq!((count(&local.0), local.1), (31, false));
    }

    #[test]
    fn invalid_pool_is_rejected_with_its_reason() {
        let prefix = |text: &str| Prefix(text.parse().unwrap());
        let pieces = |base: &str, length, longest| PoolError::BadPieces {
            base: prefix(base),
            length,
            longest,
        };
        let one = |base: &str, length| vec![named(base, length)];
        let cases = [
            (one("10.0.0.0/16", 15), pieces("10.0.0.0/16", 15, 31)),
            (one("10.0.0.0/16", 32), pieces("10.0.0.0/16", 32, 31)),
            (one("fd00::/48", 128), pieces("fd00::/48", 128, 127)),
            (
                one("10.0.0.1/16", 24),
                PoolError::HostBits {
                    asked: prefix("10.0.0.1/16"),
                    meant: prefix("10.0.0.0/16"),
                },
            ),
            (
                one("0.0.0.0/0", 24),
                PoolError::ZeroLength(prefix("0.0.0.0/0")),
            ),
            (
                one("::ffff:10.0.0.0/112", 120),
                PoolError::Mapped(prefix("::ffff:10.0.0.0/112")),
            ),
            (
                vec![
                    named("192.168.0.0/16", 24),
                    named("10.0.0.0/8", 24),
                    named("10.9.0.0/16", 24),
                ],
                PoolError::Overlap {
                    requested: prefix("10.9.0.0/16"),
                    existing: prefix("10.0.0.0/8"),
                },
            ),
            (
                vec![named("10.0.0.0/8", 24); POOLS_MAX + 1],
                PoolError::TooManyPools {
                    asked: 65,
                    limit: 64,
                },
            ),
        ];
        for (pools, wanted) in cases {
            let mut both = DefaultPools::default();
            both.local.clone_from(&pools);
            assert_eq!(both.check(), Err(wanted.clone()), "{pools:?}");
            both.global = std::mem::take(&mut both.local);
            assert_eq!(both.check(), Err(wanted), "{pools:?}");
        }
        let spaces_apart = DefaultPools {
            local: one("10.0.0.0/8", 16),
            global: one("10.9.0.0/16", 31),
        };
        assert_eq!(spaces_apart.check(), Ok(()));
    }

    #[test]
    fn prefix_in_a_reserved_range_is_rejected() {
        let check = |text: &str| check_range(Prefix(text.parse().unwrap()));

        for (reserved, kind) in [
            ("127.0.0.0/24", "loopback"),
            ("64.0.0.0/2", "loopback"),
            ("169.254.7.0/24", "link-local"),
            ("239.0.0.0/16", "multicast"),
            ("0.1.0.0/16", "unspecified"),
            ("::1/128", "loopback"),
            ("fe80:1::/64", "link-local"),
            ("ff02::/64", "multicast"),
        ] {
            assert_eq!(check(reserved).map_err(|error| error.kind), Err(kind));
        }
        for usable in [
            "10.0.0.0/8",
            "100.64.0.0/10",
            "198.18.0.0/15",
            "fd00::/8",
            "2001:db8::/32",
        ] {
            assert_eq!(check(usable), Ok(()), "{usable}");
        }
    }

    #[test]
    fn space_name_survives_formatting_and_parsing() {
        for space in AddressSpaceName::ALL {
            assert_eq!(space.to_string().parse(), Ok(space));
        }
        let refused = "default".parse::<AddressSpaceName>();
        assert_eq!(refused, Err(PoolError::NoSuchSpace("default".to_owned())));
    }

    #[test]
    fn site_pool_contains_its_40_bits() {
        let pool = unique_local_pool(0xff01_2345_6789);

        assert_eq!(pool.base.to_string(), "fd01:2345:6789::/48");
        assert_eq!(pool.length, 64);
    }
}
