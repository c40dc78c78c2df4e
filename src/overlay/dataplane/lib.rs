//! The data plane: applies the desired state of an overlay network to the kernel.
//!
//! [`reconcile`] lists the actual state, computes the steps to the desired one, and executes them. If a step fails, it
//! lists the actual state again. So a restarted daemon keeps existing links and removes stale ones.

use weft_core as core;

use crate::core::model::Vni;

mod features;
mod linux;
mod memory;
mod steps;

use std::{
    borrow::Borrow,
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use futures_util::future::{self, BoxFuture};
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use features::{NamespaceFeature, NamespaceFeatures};
pub use linux::{
    BalancerLayout, DnsRedirect, DnsServers, EchoListener, HostLink, HostRoute, HostRules,
    Inspector, Kernel, KernelBalancer, LinkEffect, LinkFault, Missing, MountChanges, OpenSandbox,
    Pinger, RedirectRules, TunnelGuard, VirtualHost, WIREGUARD_INTERFACE, WireguardInterface,
    WireguardKind, connect_tcp, connect_udp, echo_packet, host_routes, isolate_if_bridged,
    listen_for_addresses, nft, route_replies, run_in_namespace, sandboxes_with_processes,
};
#[doc(hidden)]
pub use linux::{
    DivertedReplies, DnsProxy, GatewayLimits, GatewayUplink, HostPort, InheritedProxy, Ipv6Uplink,
    KernelPolicy, OpenConnection, PacketTrace, PathPorts, PathRules, PolicyLayout, PortChanges,
    QueryFlow, ReplyRoutes, SandboxInterface, SandboxInterfaces, TransferServer, UplinkFilter,
    connect_from, ends_in_weft, masquerade_tunnels, send_syn, transfer,
};
pub use memory::Memory;
pub use steps::{Step, steps};
pub use weft_contract::DataplaneError;
#[doc(hidden)]
pub use weft_contract::defects;

use weft_core::overlay::{DataplaneState, Underlay};

use crate::core::model::{EndpointId, Mac, NetworkId, Prefix, Vtep};

/// The configuration of an endpoint's interface in its sandbox.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Placement {
    /// The endpoint. Its link exists.
    pub endpoint: EndpointId,
    /// Its MAC address, which identifies the interface in the sandbox.
    pub mac: Mac,
    /// Its addresses with the prefix lengths of their subnets.
    pub addresses: Vec<Prefix>,
    /// The name of the interface. `None` selects the first free name that consists of `prefix` and a number.
    pub name: Option<String>,
    /// The prefix of an automatic interface name.
    #[serde(default = "usual_prefix")]
    pub prefix: String,
    /// Routes: the destination and the gateway, or `None` if the destination is on the link. The prefix of length 0 is
    /// the default route.
    pub routes: Vec<(Prefix, Option<std::net::IpAddr>)>,
}

fn usual_prefix() -> String {
    "eth".to_owned()
}

/// An endpoint whose link was moved into a sandbox. Stored until the host reboots, so that a restarted daemon continues
/// to manage it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SandboxAttachment {
    /// The path of the sandbox.
    pub path: PathBuf,
    /// The namespace at that path when the link was moved. Later the path may lead to another one. `None` if a
    /// container engine creates the sandbox after the join, moves the link itself, and reports when the endpoint
    /// leaves.
    pub sandbox: Option<SandboxId>,
    /// The name of its link in the host's namespace.
    #[serde(default)]
    pub link: String,
    /// The configuration of its interface.
    pub placement: Placement,
}

/// The inode number of a network namespace, as shown by `/proc/PID/ns/net`. The kernel may reuse it after the namespace
/// was deleted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SandboxId(pub u64);

/// The way of a tunnel probe to another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProbePath {
    /// The source address on the underlay; if unspecified, the kernel chooses it.
    pub source: std::net::IpAddr,
    /// The other node.
    pub vtep: Vtep,
    /// The UDP port on the underlay.
    pub port: u16,
    /// The lowest VNI of a network that both nodes have.
    pub vni: Vni,
}

/// A data plane: the kernel, or an in-memory implementation.
pub trait Dataplane: Send + Sync {
    /// Returns the actual state of a network.
    fn list(&self, network: NetworkId) -> BoxFuture<'_, Result<DataplaneState, DataplaneError>>;

    /// Executes steps. The order may differ from the given one if the result is the same.
    fn apply(
        &self,
        network: NetworkId,
        steps: Vec<Step>,
    ) -> BoxFuture<'_, Result<(), DataplaneError>>;

    /// Removes the state of all networks except these, including state that a former daemon left.
    fn keep_only<'a>(
        &'a self,
        _networks: &'a BTreeSet<NetworkId>,
    ) -> BoxFuture<'a, Result<(), DataplaneError>> {
        Box::pin(future::ready(Ok(())))
    }

    /// Removes all state, because this host is no member any more.
    fn clear(&self) -> BoxFuture<'_, Result<(), DataplaneError>> {
        Box::pin(async { self.keep_only(&BTreeSet::new()).await })
    }

    /// Returns the rules that let only the host itself send to a tunnel, if this data plane has any.
    fn tunnel_guard(&self) -> Option<&TunnelGuard> {
        None
    }

    /// Returns the features in the namespaces of networks, if this data plane has namespaces.
    #[doc(hidden)]
    fn features(&self) -> Option<&NamespaceFeatures> {
        None
    }

    /// Returns whether this data plane transports packets, so that a link can be moved into a sandbox.
    fn has_links(&self) -> bool {
        false
    }

    /// Returns whether packets of this address family are routed between the subnets of a network.
    fn can_route(&self, _is_v6: bool) -> bool {
        true
    }

    /// Returns the actual name of an endpoint's link in the host's namespace.
    fn link_name(&self, _network: NetworkId, endpoint: EndpointId) -> String {
        link_name(endpoint)
    }

    /// Waits until another program has probably changed the state of a network. Returns the network.
    fn changed(&self) -> BoxFuture<'_, NetworkId> {
        Box::pin(future::pending())
    }

    /// Waits until the bridge of a network was created, or removed with its namespace. Returns the network.
    fn changed_bridge(&self) -> BoxFuture<'_, NetworkId> {
        Box::pin(future::pending())
    }

    /// Opens the namespace of a network. Returns `None` if this host has no endpoint in it.
    fn namespace(&self, _network: NetworkId) -> std::io::Result<Option<OpenSandbox>> {
        Ok(None)
    }

    /// Returns the path at which that namespace is mounted.
    #[doc(hidden)]
    fn namespace_path(&self, _network: NetworkId) -> Option<PathBuf> {
        None
    }

    /// Leaves the kernel in a state that every release can continue from. Called last before the daemon ends.
    #[doc(hidden)]
    fn hand_over(&self) -> BoxFuture<'_, Result<(), DataplaneError>> {
        Box::pin(future::ready(Ok(())))
    }

    /// Invalidates the cache, because another program may have changed the kernel state without a notification.
    fn invalidate_cache(&self) -> BoxFuture<'_, ()> {
        Box::pin(future::ready(()))
    }

    /// Returns the interface that transports the tunnels of this VTEP, or `None` if it is not known.
    fn underlay(&self, _vtep: Vtep) -> BoxFuture<'_, Result<Option<Underlay>, DataplaneError>> {
        Box::pin(future::ready(Ok(None)))
    }

    /// Returns the MTU of the route from this VTEP to another one, or `None` if it is not known.
    #[doc(hidden)]
    fn route_mtu(&self, _from: Vtep, _to: Vtep) -> BoxFuture<'_, Option<u32>> {
        Box::pin(future::ready(None))
    }

    /// Returns the WireGuard process if it runs another program file than this process.
    #[doc(hidden)]
    fn former_wireguard(&self) -> BoxFuture<'_, Option<i32>> {
        Box::pin(future::ready(None))
    }

    /// Waits until the underlay may have changed.
    fn underlay_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(future::pending())
    }

    /// Sends the payload of a probe through a tunnel, in an IP packet of `size` bytes or of the minimum size.
    fn send_probe(&self, _path: &ProbePath, _payload: &[u8], _size: u32) -> std::io::Result<()> {
        Ok(())
    }

    /// Waits for the payload of a probe from another node. Returns its network, too.
    fn next_probe(&self) -> BoxFuture<'_, (NetworkId, Vec<u8>)> {
        Box::pin(future::pending())
    }

    /// Starts to receive the replies to [echoes](echo_packet) in a network.
    fn echo_listener(&self, _network: NetworkId) -> BoxFuture<'_, std::io::Result<EchoListener>> {
        Box::pin(future::ready(Err(std::io::ErrorKind::Unsupported.into())))
    }

    /// Returns the network namespace at a path, or `None` if there is none.
    fn sandbox(&self, _path: &Path) -> Result<Option<SandboxId>, DataplaneError> {
        Ok(None)
    }

    /// Returns the stored endpoints of a network that were moved into sandboxes and have not left.
    fn remembered(&self, _network: NetworkId) -> Vec<SandboxAttachment> {
        Vec::new()
    }

    /// Stores that an endpoint was moved into a sandbox. The record survives a restart of the daemon.
    fn remember(
        &self,
        _network: NetworkId,
        _placed: &SandboxAttachment,
    ) -> Result<(), DataplaneError> {
        Ok(())
    }

    /// Deletes the record of an endpoint that has left.
    fn forget(&self, _network: NetworkId, _endpoint: EndpointId) {}

    /// Moves a link from the host's namespace into a sandbox and configures it. Returns its name there. Idempotent.
    fn place<'a>(
        &'a self,
        _link: &'a str,
        _sandbox: &'a Path,
        _placement: &'a Placement,
    ) -> BoxFuture<'a, Result<String, DataplaneError>> {
        Box::pin(future::ready(Err(DataplaneError::NoLinks)))
    }

    /// Moves a link from its sandbox back to the host's namespace and restores its name. Idempotent. Succeeds if the
    /// sandbox no longer exists.
    fn withdraw<'a>(
        &'a self,
        _placed: &'a SandboxAttachment,
    ) -> BoxFuture<'a, Result<(), DataplaneError>> {
        Box::pin(future::ready(Ok(())))
    }
}

/// Returns whether the sandbox of an endpoint exists. If it cannot be checked, it is assumed to exist, except for a
/// sandbox that a container engine creates.
pub fn sandbox_exists(dataplane: &dyn Dataplane, placed: &SandboxAttachment) -> bool {
    let found = dataplane.sandbox(&placed.path);
    match placed.sandbox {
        Some(sandbox) => found.map_or(true, |found| found == Some(sandbox)),
        None => matches!(found, Ok(Some(_))),
    }
}

/// Maximum number of attempts of [`reconcile`] before it returns the error.
const ATTEMPTS: usize = 3;

/// Changes the actual state of a network to `desired` and returns the number of executed steps. Can be called again
/// after any error.
pub async fn reconcile(
    dataplane: &dyn Dataplane,
    network: NetworkId,
    desired: &DataplaneState,
) -> Result<usize, DataplaneError> {
    reconcile_with(dataplane, network, |_| desired).await
}

/// Like [`reconcile`], but calls `desired` with the actual state to compute the desired one.
pub async fn reconcile_with<P: Borrow<DataplaneState>>(
    dataplane: &dyn Dataplane,
    network: NetworkId,
    mut desired: impl FnMut(&DataplaneState) -> P,
) -> Result<usize, DataplaneError> {
    let (mut outcome, mut count) = (Ok(()), 0);
    for _ in 0..ATTEMPTS {
        let actual = dataplane.list(network).await?;
        let steps = steps(&actual, desired(&actual).borrow());
        if steps.is_empty() {
            return Ok(count);
        }
        tracing::trace!(%network, ?steps, "changing the data plane");
        count += steps.len();
        outcome = dataplane.apply(network, steps).await;
        if outcome.is_ok() {
            break;
        }
    }
    outcome.map(|()| count)
}

/// Returns the default name of an endpoint's link. Another name is used if the ids of two endpoints have the same
/// prefix. Linux allows at most 15 bytes (`IFNAMSIZ`).
pub fn link_name(endpoint: EndpointId) -> String {
    let id = endpoint.to_string();
    format!("weft{}", id.get(..11).unwrap_or(&id))
}

#[cfg(test)]
mod tests;
