//! Tests with real `weft` processes: the operation of a cluster, its behaviour after failures, and its error messages.

mod aborts;
mod addresses;
mod agreement;
mod allocators;
mod authority;
mod bench;
mod certificates;
mod chaos;
mod commands;
mod config_files;
mod cost;
mod demo;
mod disks;
mod documented;
mod driver_check;
mod embedded;
mod entry_lifetimes;
mod experiments;
mod figures;
mod host_addresses;
mod host_faults;
mod ipams;
mod joining;
mod keys;
mod lab;
mod large_tables;
mod leaving;
mod lifecycle;
mod members;
mod name_lookup;
mod open_files;
mod packages;
#[cfg(debug_assertions)]
mod panics;
mod plugin_faults;
mod plugins;
mod podman;
mod policy;
mod recover;
mod refusals;
mod released;
mod restore;
mod rollback;
mod secret;
mod secret_allocator;
mod secret_files;
mod settings;
mod stalls;
mod standard_clients;
mod tables;
mod trust;
mod versions;
mod waiting;
mod watchdog;

/// The daemon under test.
const WEFT: &str = env!("CARGO_BIN_EXE_weft-under-test");
