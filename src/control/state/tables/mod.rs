//! Weft's own tables in the network database, each with its name, scope, key and record.
//!
//! All nodes replicate them, so `weft-protocol` declares most of them, and has the rules for new ones.

pub(crate) mod former_names;

#[cfg(test)]
mod tests;

pub use weft_protocol::tables::*;

use crate::ipam::DefaultPools;

/// The configured default pools. There is no entry before the first change.
pub const POOLS: Table<(), DefaultPools> = Table::released("pools", TableScope::ClusterLog);
