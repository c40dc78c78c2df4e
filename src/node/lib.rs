//! Gossip membership and replicated tables in your own program.
//!
//! ```no_run
//! use tokio::signal::unix::{SignalKind, signal};
//! use weft_node::{Change, Node};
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
//! A [`Node`] is an ordinary member of a Weft cluster. It needs no root, no file and no daemon. All nodes with one
//! [secret](NodeBuilder::secret) form a cluster, and each has a copy of its [tables](Node::table). With
//! [an allocator](Node::start_allocator), it also has [networks](Network).
//! An entry belongs to the node that wrote it, and vanishes on all nodes when that one fails.
//!
//! The node runs on threads of its own, so its futures work with any executor, and a busy program is not reported as down. It logs
//! through `tracing`. The pages `docs/guides/library.md` and `docs/reference/tables.md` in the repository have the guarantees and the limits.

mod builder;
mod error;
mod members;
mod network;
mod node;
mod retries;
mod runtime;
mod table;
mod table_watch;
mod watch;

pub use weft_core::model::NodeId;

pub use self::{
    builder::NodeBuilder,
    error::{Error, ErrorKind},
    members::{Member, MemberState},
    network::{Endpoint, Network, NetworkOptions},
    node::Node,
    table::{Entry, Table},
    table_watch::Change,
    watch::Watch,
};

/// The traits and types for [`NodeBuilder::driver`]. They are those of the built-in drivers.
pub mod driver {
    pub use futures_util::future::BoxFuture;
    pub use weft_core::model::{
        EndpointId, EndpointRecord, Key, LimitError, Mac, Name, NetworkId, NetworkRecord, Prefix,
        Subnet, TableEntry, TableName, Value,
    };
    pub use weft_core::watch::EntryScope;
    pub use weft_driver::{
        AddressRequest, Agreed, Allocation, Capability, Decoded, Driver, DriverError, EventBatch,
        InterfaceName, IpamCapability, IpamDriver, IpamError, Joined, NetworkAllocator, NodePlace,
        ObjectType, Options, Pool, PoolRequest, Position, Progress, Route, SandboxPlace, Scope,
        Spaces, TableEvent, TableInterest,
    };
}
