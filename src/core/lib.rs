//! DECIDES: pure state machines. No socket, clock, entropy, file, task, lock or `async`.
//!
//! Bytes, `now` and a seed come in as arguments; datagrams, stream messages, events and one deadline come out of polls.
//! After any `handle_*`, drain the polls.

pub mod allocator;
pub mod diagnosis;
pub mod ipam;
#[doc(hidden)]
pub mod keys;
pub mod membership;
pub mod model;
pub mod netdb;
pub mod node;
pub mod overlay;
#[doc(hidden)]
pub mod paths;
#[doc(hidden)]
pub mod policy;
pub mod prevote;
pub mod services;
pub mod stale;
pub mod tables;
pub mod watch;
pub mod wire;
