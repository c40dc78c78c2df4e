//! Simulator that runs complete nodes, including encryption, in virtual time.
//!
//! It uses one thread, one event queue and one random generator, so the same seed gives exactly the same trace. Tests
//! and measurements follow a run through an [`Observer`].

pub mod arrivals;
pub mod delay_histogram;
mod faults;
pub mod load;
pub mod machine;
mod nat;
pub mod observer;
mod path_io;
mod processor;
mod reachability;
pub mod settings;
mod synced_cluster;
mod topology;
pub mod trace;
pub mod traffic;
mod tunnels;
mod underlay;
pub mod world;
mod writes;

pub use arrivals::ArrivalObserver;
pub use delay_histogram::DelayHistogram;
pub use link::Links;
pub use load::{LoadReport, LoadSimulation};
pub use machine::{Machine, MachineDisk, SimulationCounters};
pub use observer::{EntryAddress, NoObserver, Observer};
pub use processor::ProcessorCosts;
pub use settings::SimulationSettings;
pub use synced_cluster::SyncedCluster;
pub use topology::{NatTopology, PortChoice};
pub use trace::Trace;
pub use traffic::TrafficCounters;
pub use weft_protocol::link;
pub use world::Simulation;
