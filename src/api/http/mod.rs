//! The control API: HTTP and JSON on a Unix socket, for root and the group `weft`.
//!
//! **Invariant:** connections, body lengths, watches, and the time for which a client may leave a response unread are limited.

pub mod authority;
mod blob;
mod body;
pub mod cluster;
mod counters;
pub mod dataplane;
mod drivers;
mod error;
pub(super) mod extract;
pub mod ipam;
pub mod members;
mod metric_help;
mod metrics;
pub mod pools;
mod problems;
mod progress;
mod refusal;
mod routes;
pub mod sse;
mod stream;
pub mod transitions;
pub mod trust;
pub mod types;
mod unix_server;
mod views;

pub use blob::NotBase64;
pub use error::Exit;
pub use routes::routes;
pub(crate) use unix_server::serve_as_is;
pub use unix_server::{Purpose, UnixServer, UnixServerError, serve};
