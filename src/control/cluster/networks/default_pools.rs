//! Default address pools, for networks that are created without a subnet. All nodes use the same pools.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_state::{
    allocator::{Action, site_of},
    ipam::{AddressSpace, AddressSpaceName, DefaultPools, SubnetPool},
    model::{Family, Prefix},
    tables::POOLS,
};

use crate::{ControllerError, Networks, context::propose};

/// `GET /v1/ipam/pools`: one default pool in use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PoolInUse {
    /// Prefix that is divided into subnets.
    pub base: Prefix,
    /// Prefix length of the subnets.
    pub size: u8,
    /// Address space.
    pub space: AddressSpaceName,
    /// Whether the pool is configured; otherwise it is built in.
    pub configured: bool,
    /// Number of subnets in the pool, at most 2⁶⁴ - 1.
    pub subnets: u64,
    /// Number of these subnets that networks use.
    pub in_use: u64,
}

impl Networks {
    /// Lists the default pools in the order of their use. Works without a leader.
    pub async fn default_pools(&self) -> Result<Vec<PoolInUse>, ControllerError> {
        let configured = self.handle.record(POOLS, ()).await?.unwrap_or_default();
        let networks = self.context.network_list().await?;
        let subnets = networks.iter().flat_map(|network| &network.subnets);
        let subnets: Vec<Prefix> = subnets.map(|subnet| subnet.prefix).collect();
        let site = site_of(self.context.state_id());
        let of_space = |space| [false, true].map(|v6| (space, configured.of(space, v6, site)));
        let mut views = Vec::new();
        for (space, (pools, configured)) in AddressSpaceName::ALL.into_iter().flat_map(of_space) {
            views.extend(pools.into_iter().map(|SubnetPool { base, length }| {
                let inside = |subnet: &&Prefix| base.0.contains(&subnet.0);
                let bits = length.saturating_sub(base.0.prefix_len());
                PoolInUse {
                    base,
                    size: length,
                    space,
                    configured,
                    subnets: 1_u64.checked_shl(bits.into()).unwrap_or(u64::MAX),
                    in_use: subnets.iter().filter(inside).count() as u64,
                }
            }));
        }
        Ok(views)
    }

    /// Returns the first subnet of the global pools that overlaps no network, no route of a node, and none of `avoided`. It is not
    /// reserved.
    #[doc(hidden)]
    pub async fn free_subnet(
        &self,
        family: Family,
        avoided: &[Prefix],
    ) -> Result<Option<Prefix>, ControllerError> {
        let configured = self.handle.record(POOLS, ()).await?.unwrap_or_default();
        let site = site_of(self.context.state_id());
        let (pools, _) = configured.of(AddressSpaceName::Global, family == Family::V6, site);
        let networks = self.context.network_list().await?;
        let subnets = networks.iter().flat_map(|network| &network.subnets);
        let subnets = subnets.map(|subnet| subnet.prefix);
        let mut taken = AddressSpace::default();
        for prefix in subnets
            .chain(self.routed().await?)
            .chain(avoided.iter().copied())
        {
            taken.cover(prefix);
        }
        Ok(AddressSpace::default().take_from(&pools, None, &taken).ok())
    }

    /// Replaces the default pools of the cluster. An address space and family without an entry in `pools` uses the built-in pools
    /// again. Existing networks keep their subnets.
    pub async fn set_default_pools(&self, pools: DefaultPools) -> Result<(), ControllerError> {
        self.context.require_allocator().await?;
        pools.check_ranges()?;
        propose(&self.raft, Action::SetPools(pools)).await.map(drop)
    }
}
