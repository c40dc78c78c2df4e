//! Random faults in the simulator, and the properties that must hold.
//!
//! A run in [`weft_sim`] has two phases. In the chaos phase the actions of its [`Schedule`] disturb the working nodes.
//! The length of the recovery phase is computed from the configuration of the nodes; after it every property in [`check`]
//! must hold. Properties that must always hold are checked during the run. A schedule that violates a property is
//! [shortened](shrink) before it is printed.
//!
//! [`measure`] measures speed and network traffic without checkers.

pub mod addresses;
pub mod allocators;
pub mod bursts;
pub mod chaos;
pub mod check;
pub mod clock;
pub mod fault;
#[cfg(any(debug_assertions, feature = "mutations"))]
pub mod measure;
pub mod nat;
pub mod recovery;
pub mod schedule;
pub mod shrink;

pub use chaos::{Chaos, EventCounts, Report};
pub use check::{Checkers, Violation};
pub use fault::{Fault, Faults};
pub use schedule::{Action, Schedule};
pub use weft_sim::{Links, SimulationCounters, Trace, link, trace, world};

use weft_core::model::NetworkId;
use weft_sim::{Observer, SyncedCluster};

/// A simulated cluster with checkers.
pub type Simulation = weft_sim::Simulation<Checkers>;

/// Creates a synchronised cluster without entries, whose nodes attach implicitly, as daemons do.
pub fn settled<O: Observer>(
    seed: u64,
    machines: usize,
    network: NetworkId,
    observer: O,
) -> weft_sim::Simulation<O> {
    SyncedCluster::new(machines, network).world_with_listed_networks(seed, observer)
}
