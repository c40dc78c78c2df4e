//! Configuration of the default address pools.

use super::log::LogWriter;
use crate::{
    ipam::{DefaultPools, SubnetPool, unique_local_pool},
    model::ClusterId,
    tables::POOLS,
};

/// Publishes the configured default pools.
pub(super) fn publish_pools(log: &mut LogWriter<'_>, pools: &DefaultPools) {
    log.put(POOLS.entry(&(), pools));
}

/// Returns the cluster's own /48, derived from the first bits of its id. IPv6 subnets come from it unless IPv6 pools are
/// configured.
pub fn site_of(cluster: ClusterId) -> SubnetPool {
    unique_local_pool((cluster.0 >> 88) as u64)
}
