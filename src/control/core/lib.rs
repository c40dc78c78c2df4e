//! The decisions of the allocator and of the container network: pure state machines, as in `weft-protocol`. No socket, clock,
//! entropy, file, task, lock or `async`.
//!
//! It re-exports the modules of that package, so the packages above it need only one path.

pub mod allocator;
pub mod diagnosis;
pub mod ipam;
#[doc(hidden)]
pub mod keys;
pub mod model;
pub mod overlay;
#[doc(hidden)]
pub mod policy;
pub mod prevote;
pub mod services;
pub mod tables;

#[doc(hidden)]
pub use weft_protocol::paths;
pub use weft_protocol::{membership, netdb, node, stale, watch, wire};
