//! The laboratory: experiments with clusters, and their reports.
//!
//! `local` starts clusters on this machine. `cluster` controls such a cluster or that of Compose, and `faults` disturbs it. `bench`,
//! `chaos`, `compose`, `conformance`, `demo`, `experiment` and `sim` are commands, without their command line. These modules are public
//! only for the other packages of the workspace.

#[doc(hidden)]
pub mod bench;
#[doc(hidden)]
pub mod chaos;
mod cluster;
mod comparison;
#[doc(hidden)]
pub mod compose;
mod conditions;
#[doc(hidden)]
pub mod conformance;
mod delays;
#[doc(hidden)]
pub mod demo;
mod error;
#[doc(hidden)]
pub mod experiment;
mod faults;
mod files;
#[doc(hidden)]
pub mod local;
mod memory;
mod nat;
mod plugin_socket;
pub mod report;
mod signals;
#[doc(hidden)]
pub mod sim;
mod threshold;
mod units;

#[doc(hidden)]
pub use self::{
    error::LabError,
    threshold::Threshold,
    units::{parse_millis, parse_time},
};
