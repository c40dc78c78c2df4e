//! The decisions of the allocator: pure state machines, as in `weft-protocol`. No socket, clock, entropy, file, task, lock or
//! `async`.
//!
//! Each member can create networks, become the leader, or be asked for its state. So [`overlay`], [`hosts`], [`policy`] and
//! [`diagnosis`] have the options and the answers that it must understand without a container network.
//!
//! This package re-exports the modules of `weft-protocol`, so the packages above it need only one path.

pub mod allocator;
pub mod diagnosis;
pub mod hosts;
pub mod ipam;
#[doc(hidden)]
pub mod keys;
pub mod model;
pub mod overlay;
pub mod phrases;
pub mod policy;
pub mod prevote;
pub mod tables;

#[doc(hidden)]
pub use weft_protocol::paths;
pub use weft_protocol::{front_end, membership, netdb, node, stale, watch, wire};
