//! Network drivers, IPAM drivers and allocators: their contracts, the registry, and the drivers that need no kernel.
//!
//! The driver receives a network with [`Driver::create_network`] and returns the tables that it needs. From then on it
//! receives the entries of other nodes in these tables. The entries that it returns from [`Driver::join`] exist exactly
//! as long as the endpoint is joined: the caller publishes and removes them.

use weft_state as core;

mod allocator;
pub mod basic_overlay;
pub mod bridge_options;
mod contract;
mod dataplane_error;
#[doc(hidden)]
pub mod defects;
mod ipam;
mod null;
mod registry;
mod view;

#[doc(hidden)]
pub use allocator::ALLOCATED;
pub use allocator::{Agreed, Allocation, NetworkAllocator, Options};
pub use contract::{
    Capability, Decoded, Driver, DriverError, EventBatch, InterfaceName, Joined, NodePlace,
    ObjectType, ObjectTypeError, Position, Progress, Route, SandboxPlace, Scope, TableEvent,
    TableInterest,
};
#[doc(hidden)]
pub use contract::{NO_UPDATES, cannot_update, reject_change};
pub use dataplane_error::DataplaneError;
pub use ipam::{
    AddressRequest, IpamCapability, IpamDriver, IpamError, Pool, PoolRequest, Spaces, pick_pool,
};
pub use null::Null;
pub use registry::{
    DEFAULT_IPAM, DriverSource, NOT_FOUND_FOR, NULL_IPAM, Notify, Origin, PluginHealth,
    PluginListed, PluginOrigin, Registry, RegistryError, RegistryKind, SOURCE_DEADLINE,
    SourceError, SourceLookup, Veto,
};
pub use view::{
    DataplaneHealth, DataplaneView, DataplaneWarning, EncryptionView, ReconcileCause, Reconciled,
    TunnelRequest, WIREGUARD_INTERFACE, WireguardKind,
};

/// Former name of [`SourceLookup`].
#[deprecated(note = "renamed to `SourceLookup`")]
pub type Found = SourceLookup;

/// Former name of [`RegistryKind`].
#[deprecated(note = "renamed to `RegistryKind`")]
pub type Kind = RegistryKind;

/// Former name of [`ReconcileCause`].
#[deprecated(note = "renamed to `ReconcileCause`")]
pub type Why = ReconcileCause;
