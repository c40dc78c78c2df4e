//! The decisions of the container network: pure state machines, as in `weft-core`. No socket, clock, entropy, file, task, lock or
//! `async`.
//!
//! Each module re-exports the part of its subject that all members need, which is in `weft-core`.

pub mod diagnosis;
pub mod overlay;
#[doc(hidden)]
pub mod policy;
pub mod services;

use weft_core::{keys, model, netdb, paths, tables};
