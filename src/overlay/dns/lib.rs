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
mod datagrams;
mod follower;
mod gateway;
mod limits;
mod owner;
#[doc(hidden)]
pub mod process;
#[doc(hidden)]
pub mod query;
mod rotation;
mod run;
mod sandbox;
mod search;
mod server;
mod table;
mod upstream;

use std::{collections::BTreeMap, sync::PoisonError};

use tracing_mutex::stdsync::{Mutex, MutexGuard};

#[doc(hidden)]
pub use access::has_guests;
pub use answer::{QueryContext, QueryOutcome, TTL, Transport, answer};
pub use client::{Bridge, DnsClient, DnsClients};
#[doc(hidden)]
pub use follower::{NameChange, NameFollower};
#[doc(hidden)]
pub use gateway::{GatewayDns, resolved};
#[doc(hidden)]
pub use limits::DnsLimit;
#[doc(hidden)]
pub use process::protocol::{ProcessConfig, SandboxedPlace};
pub use rotation::Rotation;
pub use run::run;
#[doc(hidden)]
pub use run::{HostServer, run_all};
pub use sandbox::{NameMethod, NamesStatus};
#[doc(hidden)]
pub use sandbox::{SandboxDns, SandboxSettings};
#[doc(hidden)]
pub use search::{NameSource, PODMAN_DOMAIN, SearchedNetwork};
pub use server::{DnsService, serve};
pub use table::NameTable;
#[doc(hidden)]
pub use upstream::second_resolver;
pub use upstream::{Resolvers, Upstream};

use weft_core::model::NetworkId;

/// For each network, the revision of this node's history up to which the driver has installed routes to other hosts' endpoints. Networks
/// whose drivers install no routes are missing.
pub type InstalledRoutes = BTreeMap<NetworkId, u64>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each change is a single insert or remove.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
