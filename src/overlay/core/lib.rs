//! The decisions of the container network: pure state machines. No socket, clock, entropy, file, task, lock or `async`.
//!
//! This package re-exports the decisions of the floors below, so the packages above it need only one path. Its own modules include
//! the part of their subject that all members need, which is in `weft-state`.

pub mod diagnosis;
pub mod overlay;
#[doc(hidden)]
pub mod policy;
pub mod services;

pub use weft_state::{
    allocator, ipam, membership, model, netdb, node, prevote, stale, tables, watch, wire,
};
#[doc(hidden)]
pub use weft_state::{front_end, keys, paths, phrases};
