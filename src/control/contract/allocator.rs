//! The contract between Weft and a network allocator. It allocates the resources that the networks of a driver need
//! once in the cluster, before any node creates them. It is separate from the driver: every node has the driver, but
//! only the leader's node calls the allocator.

use std::collections::BTreeMap;

use futures_util::future::{self, BoxFuture};
use tokio_util::sync::CancellationToken;

use super::{DriverError, contract::reject_change};
use crate::core::{
    allocator::{VXLANID_LIST, VXLANID_LIST_DOCKER},
    model::{NetworkId, NetworkRecord},
};

/// Why an option that an allocator may have used is fixed.
#[doc(hidden)]
pub const ALLOCATED: &str = "this option cannot change, because the resources of the network are allocated: create another network";

/// Resources that the cluster's allocator (`core::allocator`) assigns to a network together with its id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Allocation {
    /// Subnets from the cluster's address pools.
    pub subnets: bool,
    /// A VXLAN id for each subnet.
    pub vxlan: bool,
}

/// Options of a network by name.
pub type Options = BTreeMap<String, String>;

/// A network allocator.
///
/// **Invariant:** only the leader's node calls it. Before a new allocation, it has called [`Self::restore`] for all
/// existing networks of the driver. So an allocator can keep its state in memory, and need not share it with other
/// nodes.
pub trait NetworkAllocator: Send + Sync {
    /// Returns the resources that its networks get from the cluster's allocator.
    fn needs(&self) -> Allocation;

    /// Returns the address of the plugin, or `None` for a built-in allocator.
    fn address(&self) -> Option<String> {
        None
    }

    /// Returns whether [`Self::allocate`] must be called for each network.
    fn is_asked(&self) -> bool {
        false
    }

    /// Allocates further resources for a network that has its id and subnets, and returns them as options. The options
    /// are committed with Raft, replace options of the network with the same name, and are passed to the driver on
    /// every node.
    ///
    /// A repeated call for the same network must return the same options. On an error, no resources may remain
    /// allocated.
    fn allocate<'a>(
        &'a self,
        _network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<Options, DriverError>> {
        Box::pin(future::ready(Ok(Options::new())))
    }

    /// Validates new options of an existing network. Unlike the other methods it is called on any node, and allocates no resources.
    /// By default it rejects other VXLAN ids, and any change if [`Self::allocate`] may have used the options.
    fn check_update(&self, network: &NetworkRecord, options: &Options) -> Result<(), DriverError> {
        let is_fixed = |name: &str| {
            let requests_vnis = [VXLANID_LIST, VXLANID_LIST_DOCKER].contains(&name);
            self.is_asked() || (requests_vnis && self.needs().vxlan)
        };
        reject_change(network, options, is_fixed, ALLOCATED)
    }

    /// Called for each existing network after a change of the leader or a restart of the allocator.
    fn restore<'a>(
        &'a self,
        _network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(future::ready(Ok(())))
    }

    /// Releases the resources of a network. Must succeed if it has none.
    fn free(&self, _network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(future::ready(Ok(())))
    }

    /// Returns whether this instance has allocated or restored the resources of a network.
    fn holds(&self, _network: NetworkId) -> bool {
        true
    }

    /// Returns a token that is cancelled when the plugin has ended or restarted, so that its state is lost. The
    /// registry then provides a new instance.
    #[expect(deprecated, reason = "an allocator may implement the former name")]
    fn session(&self) -> CancellationToken {
        self.life()
    }

    /// Former name of [`Self::session`]. An implementation may still use it; callers use the new one.
    #[deprecated(note = "renamed to `session`")]
    fn life(&self) -> CancellationToken {
        CancellationToken::new()
    }
}

/// The built-in allocator for drivers whose networks need only resources from the cluster's allocator, such as the
/// VXLAN ids of the overlay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Agreed(pub Allocation);

impl Agreed {
    /// The resources of overlay networks: subnets with a VXLAN id each.
    pub const OVERLAY: Self = Self(Allocation {
        subnets: true,
        vxlan: true,
    });
}

impl NetworkAllocator for Agreed {
    fn needs(&self) -> Allocation {
        self.0
    }
}
