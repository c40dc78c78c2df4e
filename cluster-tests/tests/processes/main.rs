//! Tests with real `weft` processes: the operation of a cluster, its behaviour after failures, and its error messages.

mod aborts;
mod addresses;
mod agreement;
mod allocators;
mod authority;
mod certificates;
mod cost;
mod demo;
mod disks;
mod figures;
mod host_addresses;
mod host_faults;
mod ipams;
mod joining;
mod leaving;
mod lifecycle;
mod linear;
mod members;
mod name_lookup;
mod open_files;
mod plugins;
mod recover;
mod refusals;
mod released;
mod rollback;
mod settings;
mod trust;
mod versions;
mod waiting;

/// The daemon under test.
const WEFT: &str = env!("CARGO_BIN_EXE_weft-under-test");
