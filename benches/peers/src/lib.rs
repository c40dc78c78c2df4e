//! Compares Weft with similar systems. The nodes of each system run in one process on loopback. Measures the time until a
//! write on one node reaches all others.
//!
//! - `systems`: a cluster of Weft, of chitchat and of memberlist, with a common trait.
//! - `arrivals`: the arrival times of a write; `payload`: the written value.
//! - `measure`: one sample of one system: wait for convergence, measure the idle traffic, write.
//! - `figures`: summary of the samples; `report`: output as a table.
//!
//! The systems run alternately, one at a time, so that they do not affect each other and other load on the machine
//! affects all of them.

pub mod arrivals;
pub mod figures;
pub mod measure;
pub mod payload;
pub mod report;
pub mod systems;
