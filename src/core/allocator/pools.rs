//! Configuration of the default address pools.

use super::{POOLS_TABLE, log::LogWriter};
use crate::{
    ipam::{DefaultPools, SubnetPool, unique_local_pool},
    model::{ClusterId, Key, TableName, Value},
    wire::codec,
};

/// Publishes the configured default pools.
pub(super) fn publish_pools(log: &mut LogWriter<'_>, pools: &DefaultPools) {
    log.put(table(), key(), value(pools));
}

/// Returns the cluster's own /48, derived from the first bits of its id. IPv6 subnets come from it unless IPv6 pools are
/// configured.
pub fn site_of(cluster: ClusterId) -> SubnetPool {
    unique_local_pool((cluster.0 >> 88) as u64)
}

fn value(pools: &DefaultPools) -> Value {
    Value::new(codec::encode(pools)).expect("the maximum number of pools fits into a value")
}

fn table() -> TableName {
    TableName::new(POOLS_TABLE).expect("a constant within the limits")
}

fn key() -> Key {
    Key::new(b"default").expect("a constant within the limits")
}
