//! Tests with real processes, kernels and container engines: [`cluster`] starts them, [`chaos`] injects faults, [`soak`]
//! executes everyday operations, [`manual`] reads the examples of the documentation.

pub mod chaos;
pub mod cluster;
pub mod manual;
pub mod seeds;
pub mod soak;
