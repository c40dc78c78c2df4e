//! Measurements in virtual time: how fast a change reaches all nodes, and its network traffic. One file for each measure.
//!
//! A [`Cell`] is one measure with one cluster size and packet loss. Each of its seeds gives a sample, and a [`Row`]
//! summarises them. The same seeds give the same row.

mod burst;
mod cell;
mod change;
mod churn;
mod conflict;
mod crash;
mod falsedown;
mod idle;
mod joining;
mod limits;
mod observe;
mod repeated_faults;
mod returning;
mod row;
mod starved;
mod unnoticed;

pub use cell::{Cell, Measure};
pub use row::Row;

use std::time::Duration;

use weft_core::model::NetworkId;
use weft_sim::{ArrivalObserver, Simulation};

/// The network that all machines are attached to.
const NETWORK: NetworkId = NetworkId(1);

/// A simulated cluster that records the arrival of writes.
type Watched = Simulation<ArrivalObserver>;

/// The result of one seed.
#[derive(Clone, Copy, Default, Debug)]
struct Sample {
    /// The operation, if a measure has several.
    case: &'static str,
    /// Time until all nodes showed the change.
    took: Option<Duration>,
    /// Average bytes that a node sent for the change.
    bytes_per_node: Option<f64>,
    /// Total bytes sent, as a multiple of the keys and values that each node needed once.
    times_content: Option<f64>,
    /// Whether nodes that should have the same data differ.
    diverged: Option<bool>,
    /// Average bytes that a node sent per second without any changes.
    bytes_per_node_s: Option<f64>,
    /// Time until the first node showed the change.
    first: Option<Duration>,
    /// How often a healthy node was marked as down.
    false_downs: Option<u64>,
    /// Number of late changes and violated properties.
    violations: u64,
}
