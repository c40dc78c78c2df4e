//! The decisions of a gossip node: pure state machines. No socket, clock, entropy, file, task, lock or `async`.
//!
//! Bytes, `now` and a seed come in as arguments; datagrams, stream messages, events and one deadline come out of polls.
//! After any `handle_*`, drain the polls. Programs use the package `weft-gossip` instead.

#[doc(hidden)]
pub mod fault;
pub mod front_end;
#[cfg(feature = "simulation")]
pub mod link;
pub mod membership;
pub mod model;
pub mod netdb;
pub mod node;
#[doc(hidden)]
pub mod paths;
pub mod stale;
pub mod tables;
pub mod watch;
pub mod wire;
