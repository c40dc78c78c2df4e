//! Weft's own tables in the network database, each with its name, scope, key and record.
//!
//! All nodes replicate them, so `weft-protocol` declares most of them, and has the rules for new ones.
//!
//! # Add a table
//!
//! Declare it here, and add a row to the test of this module. The name must begin with the reserved prefix:
//!
//! ```text
//! pub const HEALTH: Table<EndpointId, HealthRecord> = Table::new("weft-7c1e94b2.health", Networks);
//! ```
//!
//! The last argument is the scope: `Networks` for entries within a network, `Nodes` for entries that each node writes about itself,
//! or `ClusterLog` for results of Raft.

pub(crate) mod former_names;

#[cfg(test)]
mod tests;

pub use weft_protocol::tables::*;

use crate::ipam::DefaultPools;

/// The configured default pools. There is no entry before the first change.
pub const POOLS: Table<(), DefaultPools> = Table::released("pools", TableScope::ClusterLog);
