//! A member of a Weft cluster in your own program: the node of [`weft_gossip`] with data directories, join tokens, networks and drivers.
//!
//! ```no_run
//! # async fn example(secret: &str) -> Result<(), weft_node::Error> {
//! use weft_node::Node;
//!
//! let builder = Node::builder().secret(secret).seed("workers.internal");
//! let node = builder.data_dir("/var/lib/worker").start().await?;
//! node.table("workers")?.put(node.name(), "idle").await?;
//!
//! node.start_allocator().await?;
//! let endpoint = node.network("app").await?.join("web").await?;
//! println!("web has {:?}", endpoint.addresses);
//! # Ok(()) }
//! ```
//!
//! Tables, entries, members, watches and errors are the types of [`weft_gossip`], which also has their guarantees. A [`Node`] has all
//! methods of the light one, and dereferences to it. This package needs Linux. Its default feature `control-socket`
//! contains most of the daemon.
//!
//! The page `docs/guides/library.md` in the repository has the limits.
#![warn(clippy::missing_errors_doc)]

mod builder;
mod calls;
mod network;
mod node;

#[doc(inline)]
pub use weft_gossip::{
    Change, Entry, Error, ErrorKind, Member, MemberList, MemberState, NodeId, RemovalCause, Table,
    Timing, Watch,
};

pub use self::{
    builder::NodeBuilder,
    network::{Endpoint, Network, NetworkOptions},
    node::Node,
};

/// The traits and types for [`NodeBuilder::driver`]. They are those of the built-in drivers.
///
/// - A driver runs on the node's thread, and must not block it. While a call for an endpoint is pending, the other
///   endpoints of that network wait, but not its tables. After two minutes, `problems()` reports that.
/// - A node restarts internally when its address changes or when it must join again. The same driver object then receives
///   its networks and endpoints again.
/// - `stop()` does not delete a driver's networks or endpoints. First let the endpoints leave if the driver must clean up.
/// - If a driver panics during a call that your program made, that call fails. A panic in the background, as in
///   `event_notify`, ends the node.
pub mod driver {
    pub use futures_util::future::BoxFuture;
    pub use weft_contract::{
        AddressRequest, Agreed, Allocation, Capability, Decoded, Driver, DriverError, EventBatch,
        InterfaceName, IpamCapability, IpamDriver, IpamError, Joined, NetworkAllocator, NodePlace,
        ObjectType, Options, Pool, PoolRequest, Position, Progress, Route, SandboxPlace, Scope,
        Spaces, TableEvent, TableInterest,
    };
    pub use weft_state::model::{
        EndpointId, EndpointRecord, Key, LimitError, Mac, Name, NetworkId, NetworkRecord, Prefix,
        Subnet, TableEntry, TableName, Value,
    };
    pub use weft_state::watch::EntryScope;
}
