//! The tasks of a member of Weft's gossip: it writes and reads tables, publishes its name and labels, and searches its seeds.
//!
//! The light node, the full library and the daemon all run on them. Programs use the package `weft-gossip` instead: the items here
//! may change in any release.
//!
//! What a light node lacks comes from above, through traits:
//!
//! | trait | provides | a light node has |
//! |---|---|---|
//! | [`tables::EntryStore`], [`members::MemberStore`], [`search::KnownMembers`] | durability | memory |
//! | [`tables::Networks`] | networks besides the built-in one, and the lifetime of endpoints | none |
//! | [`host::Host`] | sockets, clocks, randomness and the lookup of names | those of the system, or a simulation |
#![expect(missing_docs, reason = "only Weft's own packages use these items")]

pub mod address;
mod agent;
pub mod calls;
mod error;
pub mod faults;
pub mod host;
pub mod light;
pub mod members;
pub mod metrics;
pub mod operations;
pub mod reachability;
pub mod readiness;
mod running;
pub mod search;
pub mod tables;
pub mod threads;

pub use self::{
    agent::{Agent, Defects, VERSION},
    error::{AgentError, OwnerNode},
    running::{NodeExtension, NodeState, RunningNode},
};
