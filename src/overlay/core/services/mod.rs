//! Services: one address for all endpoints with a name, and ports that every node publishes for it.
//!
//! ```text
//! records of services (Raft) ─────────────┐
//! endpoints: names, labels, readiness ────┴─► Balancer ─► entries of the kernel's maps
//! ```
//!
//! Each node balances the connections of its own clients. A new connection selects a slot of its service, and each slot belongs to a
//! ready backend.
//!
//! **Invariant:** the slots of a sticky service depend only on the current records, not on their history. So all nodes that use the same
//! backends send a client to the same one.

mod balancer;
#[doc(hidden)]
pub mod choice;
pub mod claims;
pub mod discovery;
#[doc(hidden)]
pub mod flows;
pub mod hosts;
pub mod labels;
#[doc(hidden)]
pub mod names;
pub mod ports;
#[doc(hidden)]
pub mod reservations;
mod slots;

#[cfg(test)]
mod tests;

pub use self::{
    balancer::{Backend, Balancer, BalancerChange, BalancerEntry, lower_case},
    slots::SlotRange,
};
