//! Gossip membership and replicated tables in your own program.
//!
//! ```no_run
//! use tokio::signal::unix::{SignalKind, signal};
//! use weft_gossip::{Change, Node};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let mut terminate = signal(SignalKind::terminate())?;
//!     let secret = std::env::var("WEFT_SECRET").or(Err("set WEFT_SECRET"))?;
//!     let mut builder = Node::builder().secret(secret).listen("127.0.0.1:0");
//!     for seed in std::env::args().skip(1) {
//!         builder = builder.seed(seed);
//!     }
//!     let node = builder.start().await?;
//!     println!("listening at {}", node.address());
//!
//!     let workers = node.table("workers")?;
//!     workers.put(node.name(), "idle").await?;
//!     let mut changes = workers.watch();
//!     loop {
//!         tokio::select! {
//!             change = changes.next() => match change {
//!                 Some(Change::Put(entry)) => println!("+ {entry}"),
//!                 Some(Change::Removed(entry)) => println!("- {entry}"),
//!                 Some(Change::Synced) => println!("the list is complete"),
//!                 None => break,
//!             },
//!             _ = terminate.recv() => break,
//!         }
//!     }
//!     Ok(node.stop().await?)
//! }
//! ```
//!
//! All nodes with one [secret](NodeBuilder::secret) form a cluster, in any order and without a leader. Each sees the
//! [members](Node::members), and has a copy of all [tables](Node::table). An entry belongs to the node that wrote it, and vanishes on
//! all nodes when that one fails. All traffic is encrypted. The page [`guarantees`] states what a program can rely on.
//!
//! To share work among the members, a [`MemberList`] selects the owners of each key, and a [claim](Table::claim) hands a key over. With the
//! feature `simulation`, the type `Simulation` runs your program on many nodes in `cargo test`, in virtual time and under faults.
//!
//! A node needs no root, no file and no daemon. It runs on three threads of the library, so its futures work with any executor, and a busy
//! program is not reported as down. If a process has more nodes than cores, they share these threads. A node logs through `tracing`.
//!
//! The package `weft-node` has the same types and methods, and adds data directories, join tokens, networks and drivers. To use it
//! without a change of your code, give it the name of this one in the manifest: `weft-gossip = { package = "weft-node", … }`.
#![warn(clippy::missing_errors_doc)]

mod builder;
mod entry;
mod error;
mod member_list;
mod members;
mod node;
mod retries;
mod runtime;
mod shared_threads;
#[cfg(feature = "simulation")]
mod simulation;
mod system_host;
mod table;
mod table_watch;
#[cfg(test)]
mod tests;
mod timing;
mod watch;

pub use weft_protocol::model::NodeId;

#[cfg(feature = "simulation")]
pub use self::simulation::{SimulatedCluster, Simulation};
pub use self::{
    builder::NodeBuilder,
    entry::{Entry, RemovalCause},
    error::{Error, ErrorKind},
    member_list::MemberList,
    members::{Member, MemberState},
    node::Node,
    table::Table,
    table_watch::Change,
    timing::Timing,
    watch::Watch,
};

#[cfg(doc)]
#[doc = include_str!("guarantees.md")]
pub mod guarantees {}

/// What a package needs that runs another kind of node behind these types. It may change in any release.
#[doc(hidden)]
pub mod extension {
    pub use crate::{
        builder::{NodeSettings, unique_name},
        error::ConvertError,
        runtime::{Call, NodeRuntime, RunNode, StateSender},
        system_host::LIBRARY,
        table::replicated,
    };
}
