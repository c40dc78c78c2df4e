//! The laboratory: experiments with clusters, and their reports.
//!
//! `local` starts clusters on this machine. `bench`, `chaos`, `compose`, `demo` and `sim` are the commands of these names,
//! without their command line. These modules are public only for the other packages of the workspace.

#[doc(hidden)]
pub mod bench;
#[doc(hidden)]
pub mod chaos;
#[doc(hidden)]
pub mod compose;
#[doc(hidden)]
pub mod demo;
mod error;
#[doc(hidden)]
pub mod local;
pub mod report;
#[doc(hidden)]
pub mod sim;

#[doc(hidden)]
pub use error::LabError;
