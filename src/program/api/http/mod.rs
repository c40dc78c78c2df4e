//! The control API: HTTP and JSON on a Unix socket, for root and the group `weft`, and optionally on TCP with mutual TLS.
//!
//! **Invariant:** connections, body lengths, watches, and the time for which a client may leave a response unread are limited.

pub mod authority;
pub mod bench;
mod blob;
mod body;
pub mod cluster;
pub mod cluster_events;
mod counters;
pub mod dataplane;
pub mod diagnosis;
mod drivers;
pub mod encryption;
mod endpoints;
mod event_source;
pub(super) mod extract;
mod health;
mod integers;
pub mod ipam;
mod light;
mod lingering;
pub mod members;
mod metric_help;
mod metrics;
mod openapi;
mod parameters;
pub mod paths;
pub mod policy;
pub mod pools;
mod progress;
mod reports;
mod responses;
mod route_help;
mod route_table;
mod routes;
mod schema_forms;
pub mod services;
pub mod sse;
mod stream;
mod tables;
mod tcp_server;
pub mod transitions;
pub mod trust;
pub mod types;
mod unix_server;
mod views;

pub use blob::Base64Error;
#[doc(hidden)]
pub use extract::with_fallbacks;
#[doc(hidden)]
pub use light::light_routes;
#[doc(hidden)]
pub use reports::NodeReports;
pub use routes::{metrics_routes, routes};
#[doc(hidden)]
pub use tcp_server::TcpServer;
#[doc(hidden)]
pub use unix_server::serve_without_fallbacks;
pub use unix_server::{SocketPolicy, UnixServer, UnixServerError, serve};
pub use weft_cluster::Exit;
