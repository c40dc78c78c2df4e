//! Shared code of the benchmarks for speed and memory use.
//!
//! - `benches/*.rs`: Criterion benchmarks, one file per module: `wire`, `netdb`, `watch`, `allocator`, `reconcile`.
//! - `src/bin/counts.rs`: instructions and allocations of each operation in `work`, compared with the report in
//!   `counts.md`.
//! - `src/bin/latency.rs`: real processes: the time from a put on one node to the watch event on another, and the
//!   resource use of idle nodes.
//! - `src/bin/large-cluster`: up to 250 real daemons in network namespaces, beside Serf.
//!
//! `docs/reference/performance.md` contains the results that users need.

pub mod corpus;
pub mod process;
pub mod processor;
pub mod program;
pub mod work;
