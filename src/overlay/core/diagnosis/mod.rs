//! Finds the causes of faults: on one host, between nodes, and on the path of a connection.
//!
//! The nodes gather facts, and these modules decide what they mean.

#[doc(hidden)]
pub mod absence;
pub mod cluster;
#[doc(hidden)]
pub mod evidence;
#[doc(hidden)]
pub mod failures;
pub mod firewall;
pub mod host;
#[doc(hidden)]
pub mod packets;
pub mod replicas;
pub mod trace;

pub use weft_state::diagnosis::{
    Check, Diagnosis, Finding, Severity, SkippedCheck, label, list, quote,
};
#[doc(hidden)]
pub use weft_state::diagnosis::{DEPENDENT, fault};
