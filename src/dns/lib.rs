//! DNS server for endpoints: A and AAAA records of `<endpoint>.<network>` and `<endpoint>`, PTR records of their addresses.
//!
//! A container resolves names of its own networks only. The host resolves `<endpoint>.<network>` of every network. If several
//! endpoints have the same name, the order of their addresses rotates. There are no SRV records, because an endpoint does not
//! announce ports.
//!
//! Queries arrive inside the network namespace of each container (`sandbox`, `process`), or at an optional server on an address of the host
//! ([`serve`]), which has to find the container by its address ([`DnsClients`]).
//!
//! **Invariant:** only names of existing endpoints are answered here. All other queries are forwarded, with a limit on their number
//! and duration. The server on the host's address makes exceptions for single-label names and addresses of Weft's subnets, which a
//! public resolver cannot know. Without a resolver it refuses a query, so that the client tries its next server.

mod access;
mod answer;
mod client;
mod follower;
mod gateway;
pub(crate) mod process;
pub(crate) mod query;
mod rotation;
mod run;
mod sandbox;
mod server;
mod table;
mod upstream;

use std::{collections::BTreeMap, sync::PoisonError};

use tracing_mutex::stdsync::{Mutex, MutexGuard};

pub use answer::{QueryContext, QueryOutcome, TTL, Transport, answer};
pub use client::{Bridge, DnsClient, DnsClients};
pub(crate) use follower::{NameChange, NameFollower};
pub(crate) use gateway::{GatewayDns, resolved};
pub(crate) use process::protocol::{ProcessConfig, SandboxedPlace};
pub use rotation::Rotation;
pub use run::run;
pub(crate) use run::{HostServer, run_all};
pub use sandbox::{NameMethod, NamesStatus};
pub(crate) use sandbox::{SandboxDns, SandboxSettings};
pub use server::{DnsService, serve};
pub use table::NameTable;
pub(crate) use upstream::second_resolver;
pub use upstream::{Resolvers, Upstream};

use crate::core::model::NetworkId;

/// For each network, the revision of this node's history up to which the driver has installed routes to other hosts' endpoints. Networks
/// whose drivers install no routes are missing.
pub type InstalledRoutes = BTreeMap<NetworkId, u64>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each change is a single insert or remove.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
