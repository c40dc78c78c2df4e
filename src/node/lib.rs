//! Gossip membership and replicated tables in your own program.
//!
//! ```no_run
//! use weft_node::{Change, Error, Node};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Error> {
//!     let mut builder = Node::builder().listen("127.0.0.1:0");
//!     if let [_, seed, token] = &Vec::from_iter(std::env::args())[..] {
//!         builder = builder.join(seed, token);
//!     }
//!     let node = builder.start().await?;
//!     println!("join with: {} {}", node.address(), node.token().await?);
//!
//!     let workers = node.network("app").await?.table("workers")?;
//!     workers.put(node.name(), "idle").await?;
//!     let mut changes = workers.watch();
//!     while let Some(change) = changes.next().await {
//!         match change {
//!             Change::Put(entry) => println!("+ {entry}"),
//!             Change::Removed(entry) => println!("- {entry}"),
//!             Change::Synced => println!("the list is complete"),
//!         }
//!     }
//!     node.stop().await
//! }
//! ```
//!
//! A [`Node`] is an ordinary member of a Weft cluster. It needs no root, no file and no daemon. Each [`Network`] has [tables](Table),
//! of which every node has a copy. An entry belongs to the node that wrote it, and vanishes on all nodes when that one fails.
//!
//! The node runs on threads of its own, so its futures work with any executor, and a busy program is not reported as down. It logs
//! through `tracing`. The pages `docs/guides/library.md` and `docs/reference/tables.md` in the repository have the guarantees and the limits.

mod builder;
mod error;
mod members;
mod network;
mod node;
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
