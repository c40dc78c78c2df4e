//! Compares Weft with similar libraries. The nodes of a cluster run in one process, with real sockets on the loopback device of a
//! network namespace of its own.
//!
//! - `systems`: a node of Weft, of chitchat and of memberlist, with a common trait.
//! - `arrivals`: the arrival times of a write; `payload`: the written value.
//! - `measure`: one run of one system: the start, the idle cost, writes, and a crash.
//! - `usage`: what the process has used.
//!
//! The systems run alternately, one at a time, so that they do not affect each other and other load on the machine
//! affects all of them.

pub mod arrivals;
pub mod measure;
pub mod payload;
pub mod systems;
mod usage;
