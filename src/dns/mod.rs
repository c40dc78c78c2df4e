//! DNS server for endpoints: A and AAAA records of `<endpoint>.<network>` and `<endpoint>`, PTR records of their addresses.
//!
//! A container resolves names of its own networks only ([`DnsClients`]). The host resolves `<endpoint>.<network>` of every network.
//! If several endpoints have the same name, the order of their addresses rotates. There are no SRV records, because an endpoint does
//! not announce ports.
//!
//! **Invariant:** only names of existing endpoints are answered here. All other queries are forwarded to the host's resolvers,
//! with a limit on their number and duration. Exceptions are single-label names and addresses of Weft's subnets, which a public
//! resolver cannot know. Without a resolver a query is refused, so that the client tries its next server.

mod answer;
mod client;
mod follower;
mod rotation;
mod server;
mod table;
mod upstream;

use std::collections::BTreeMap;

pub use answer::{QueryContext, QueryOutcome, TTL, Transport, answer};
pub use client::{Bridge, DnsClient, DnsClients};
pub use follower::run;
pub use rotation::Rotation;
pub use server::{DnsService, serve};
pub use table::NameTable;
pub use upstream::{Resolvers, Upstream};

use crate::core::model::NetworkId;

/// For each network, the revision of this node's history up to which the driver has installed routes to other hosts' endpoints. Networks
/// whose drivers install no routes are missing.
pub type InstalledRoutes = BTreeMap<NetworkId, u64>;
