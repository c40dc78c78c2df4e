//! Network drivers, IPAM drivers and allocators: their contracts, the registry, and the built-in and remote ones.
//!
//! The driver receives a network with [`Driver::create_network`] and returns the tables that it needs. From then on it
//! receives the entries of other nodes in these tables. The entries that it returns from [`Driver::join`] exist exactly
//! as long as the endpoint is joined: the caller publishes and removes them.

use weft_core as core;
use weft_dataplane as dataplane;
use weft_plugin as plugin;

mod allocator;
pub mod bridge_options;
mod contract;
mod former_names;
#[cfg(test)]
mod former_names_tests;
mod ipam;
mod null;
mod overlay;
mod registry;
mod remote;
mod sandbox;
mod view;

pub use allocator::{Agreed, Allocation, NetworkAllocator, Options};
pub use contract::{
    Capability, Decoded, Driver, DriverError, EventBatch, InterfaceName, Joined, NodePlace,
    ObjectType, ObjectTypeError, Position, Progress, Route, SandboxPlace, Scope, TableEvent,
    TableInterest,
};
pub use ipam::{
    AddressRequest, IpamCapability, IpamDriver, IpamError, Pool, PoolRequest, Spaces, pick_pool,
};
pub use null::Null;
pub use overlay::{EchoSender, Encryption, Overlay};
pub use registry::{
    DEFAULT_IPAM, DriverSource, NOT_FOUND_FOR, NULL_IPAM, Notify, Origin, Registry, RegistryError,
    RegistryKind, SOURCE_DEADLINE, SourceError, SourceLookup, Veto,
};
pub use remote::{Plugins, Remote, RemoteIpam};
pub use view::{
    DataplaneHealth, DataplaneView, DataplaneWarning, EncryptionView, ReconcileCause, Reconciled,
    TunnelRequest,
};

pub use crate::plugin::{PluginHealth, PluginListed, PluginOrigin};

/// Former name of [`SourceLookup`].
#[deprecated(note = "renamed to `SourceLookup`")]
pub type Found = SourceLookup;

/// Former name of [`RegistryKind`].
#[deprecated(note = "renamed to `RegistryKind`")]
pub type Kind = RegistryKind;

/// Former name of [`ReconcileCause`].
#[deprecated(note = "renamed to `ReconcileCause`")]
pub type Why = ReconcileCause;
#[doc(hidden)]
pub use remote::means_already_exists;
