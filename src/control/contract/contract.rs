//! The contract between Weft and a network driver.
//!
//! Every call can be repeated and must then succeed: create what already exists as requested, delete what does not
//! exist, join or leave again. A restarted node repeats all its calls.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::{self, BoxFuture};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use weft_state::phrases::BEFORE_OPTION;

use super::{DataplaneError, DataplaneHealth, DataplaneView, EncryptionView, TunnelRequest};
use crate::core::{
    model::{
        EndpointId, EndpointRecord, Key, Mac, NetworkId, NetworkRecord, NodeId, Prefix, Subnet,
        TableEntry, TableName, Value,
    },
    overlay::TunnelResult,
    watch::EntryScope,
};

/// The scope of resources or connectivity.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// One node.
    Local,
    /// All nodes of the cluster.
    Global,
}

impl Scope {
    /// Returns the value in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Global => "global",
        }
    }
}

/// The capabilities of a driver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Capability {
    /// The scope in which the resources of its networks are allocated.
    pub data_scope: Scope,
    /// The scope in which its endpoints can communicate. Only drivers with global connectivity use tables.
    pub connectivity_scope: Scope,
}

/// The subject of the entries of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectType {
    /// An endpoint.
    Endpoint = 1,
    /// A network.
    Network = 2,
    /// Data that only the driver understands.
    Opaque = 3,
}

/// The driver returned an invalid object type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0} is not a valid object type: use 1 (endpoint), 2 (network) or 3 (opaque)")]
pub struct ObjectTypeError(u32);

impl TryFrom<u32> for ObjectType {
    type Error = ObjectTypeError;

    fn try_from(number: u32) -> Result<Self, ObjectTypeError> {
        match number {
            1 => Ok(Self::Endpoint),
            2 => Ok(Self::Network),
            3 => Ok(Self::Opaque),
            other => Err(ObjectTypeError(other)),
        }
    }
}

/// A table whose entries a driver wants to receive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct TableInterest {
    /// The table.
    pub table: TableName,
    /// The subject of its entries.
    pub object: ObjectType,
}

/// A change of an entry of another node.
///
/// A created entry has no previous value, and a deleted one no current value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableEvent {
    /// The network.
    pub network: NetworkId,
    /// The table.
    pub table: TableName,
    /// The key.
    pub key: Key,
    /// The value that the driver received before.
    pub previous: Option<Value>,
    /// The current value.
    pub value: Option<Value>,
    /// The node that has or had the entry.
    pub owner: NodeId,
}

/// The position of a driver in the events of a network.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Position {
    /// The id of the event stream, a random number. A new stream starts with all existing entries.
    pub stream: u64,
    /// The revision of the last processed event, starting with 1, or 0 if there is none.
    pub revision: u64,
}

/// Events of one network, in order and without gaps. The revision of the first one follows `after.revision`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EventBatch<'a> {
    /// The network.
    pub network: NetworkId,
    /// The position before the first event. If the revision is 0, the driver must discard all entries of this network.
    pub after: Position,
    /// The events.
    pub events: &'a [TableEvent],
}

impl EventBatch<'_> {
    /// Returns the revision of the last event.
    pub fn last(&self) -> u64 {
        self.after.revision + self.events.len() as u64
    }
}

/// The result of an event batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// The revision of the last processed event. If it is less than the last one of the batch, the remaining events are
    /// sent again. If it is less than the position before the batch, the driver has lost events, and they are sent
    /// again too.
    pub through: u64,
    /// How long to wait before the next batch.
    pub pause: Option<Duration>,
}

/// The meaning of an entry, for users.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Decoded {
    /// The endpoint of the entry, if it has one.
    pub endpoint: Option<EndpointId>,
    /// The contents of the entry by name.
    pub says: BTreeMap<String, String>,
}

/// How to create the interface in a sandbox: the driver's link is moved there and named `prefix` plus a number.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct InterfaceName {
    /// The name of the link that the driver created.
    pub source: String,
    /// The prefix of the interface name in the sandbox, for example `eth`.
    pub prefix: String,
}

/// A route for the sandbox.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Route {
    /// The destination.
    pub destination: Prefix,
    /// The gateway, or `None` if the destination is on the link.
    pub via: Option<IpAddr>,
}

/// The result of a join.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Joined {
    /// The interface, or `None` if the driver creates none.
    pub interface: Option<InterfaceName>,
    /// The default gateways: at most one for each address family.
    pub gateways: Vec<IpAddr>,
    /// Additional routes.
    pub routes: Vec<Route>,
    /// Table entries that exist as long as the endpoint is joined.
    pub entries: Vec<TableEntry>,
}

/// The address of a cluster node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct NodePlace {
    /// The address at which other nodes reach it.
    pub address: IpAddr,
    /// Whether it is this node.
    pub is_self: bool,
}

/// A sandbox that a user has specified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SandboxPlace {
    /// The path of its network namespace.
    pub path: PathBuf,
    /// The name of the interface in the sandbox. `None` selects the first free name.
    pub name: Option<String>,
}

/// Returns whether a network option belongs to another program: its name has a prefix, as `com.docker.network.driver.mtu`. Docker adds
/// such options to every network, and a driver ignores those that it does not know.
pub(super) fn is_foreign_option(name: &str) -> bool {
    name.contains('.')
}

/// Error of a driver call. No resources remain allocated, so the call can be repeated.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// The driver has not received the network.
    #[error("the driver does not know network {0}")]
    NoNetwork(NetworkId),
    /// A network with this id and other properties exists.
    #[error("the driver has a different network with id {0}")]
    NetworkExists(NetworkId),
    /// The driver has not received the endpoint.
    #[error("the driver does not know endpoint {0}")]
    NoEndpoint(EndpointId),
    /// An endpoint with this id and other properties exists.
    #[error("the driver has a different endpoint with id {0}")]
    EndpointExists(EndpointId),
    /// Invalid value of a network option.
    #[error("{BEFORE_OPTION}{option}={value}: {expected}")]
    Option {
        /// The name of the option.
        option: String,
        /// The value.
        value: String,
        /// The valid values.
        expected: &'static str,
    },
    /// The driver does not support a subnet.
    #[error("subnet {prefix}: {expected}")]
    Subnet {
        /// The subnet.
        prefix: Prefix,
        /// The requirement.
        expected: &'static str,
    },
    /// The endpoint has no address, or its address is not in a subnet of the network.
    #[error("endpoint {endpoint} has no address in a subnet of network {network}")]
    Address {
        /// The endpoint.
        endpoint: EndpointId,
        /// The network.
        network: NetworkId,
    },
    /// The driver of the network creates no interface that could be moved into a sandbox.
    #[error("the driver of network {0} creates no interfaces for endpoints")]
    NoInterface(NetworkId),
    /// The endpoint cannot be moved into this sandbox. The caller must choose another one.
    #[error("{0}")]
    Sandbox(DataplaneError),
    /// Conflict with a resource on this host that Weft does not manage. The operator must act.
    #[error("{0}")]
    Taken(DataplaneError),
    /// The kernel rejected the operation.
    #[error("data plane: {0}")]
    Dataplane(#[from] DataplaneError),
    /// The process of a remote driver is not reachable. Temporary, until it runs again.
    #[error("driver {driver} does not respond: {reason}")]
    Unreachable {
        /// The driver.
        driver: String,
        /// The transport error.
        reason: String,
    },
    /// The process of a remote driver was restarted and has no state. Temporary, until its networks are restored.
    #[error("driver {driver} was restarted, and its networks are being restored")]
    Restarted {
        /// The driver.
        driver: String,
    },
    /// A remote driver rejected the call.
    #[error("driver {driver}: {reason}")]
    Refused {
        /// The driver.
        driver: String,
        /// The error message of the driver.
        reason: String,
    },
    /// The response of a remote driver violates the protocol. The driver must be corrected.
    #[error("driver {driver} broke the protocol: {reason}")]
    Protocol {
        /// The driver.
        driver: String,
        /// The reason why the response is invalid.
        reason: String,
    },
}

/// A network driver.
///
/// **Invariant:** the events of one network are delivered in order and exactly once, unless a call fails: then the same
/// batch is sent again. Calls for the same endpoint never overlap; all others may.
pub trait Driver: Send + Sync {
    /// Returns the capabilities of the driver.
    fn capability(&self) -> Capability;

    /// Validates the options of a new network before the leader creates it. `create_network` validates them again.
    fn check_options(&self, options: &BTreeMap<String, String>) -> Result<(), DriverError>;

    /// Creates a network and returns the tables whose entries the driver wants to receive.
    fn create_network<'a>(
        &'a self,
        network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<Vec<TableInterest>, DriverError>>;

    /// Validates new options of an existing network before the leader commits them. Called on one node. By default, no option can
    /// change. A driver that accepts a change must implement [`Self::update_network`].
    fn check_update<'a>(
        &'a self,
        network: &'a NetworkRecord,
        options: &'a BTreeMap<String, String>,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(future::ready(reject_change(
            network,
            options,
            |_| true,
            NO_UPDATES,
        )))
    }

    /// Applies the changed options of a network that the driver has created, also to its endpoints. Called on every node, and
    /// repeated after an error. Then [`Self::create_network`], [`Self::create_endpoint`] and [`Self::join`] are repeated as after a
    /// restart, so the driver can return other tables and entries.
    fn update_network<'a>(
        &'a self,
        network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(future::ready(Err(cannot_update(network))))
    }

    /// Deletes a network with all its endpoints.
    fn delete_network(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>>;

    /// Creates an endpoint of this node. Returns the addresses that the driver assigns, which most drivers do not. At
    /// most one for each address family in which the endpoint has none.
    fn create_endpoint<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Vec<Prefix>, DriverError>>;

    /// Deletes an endpoint. A joined endpoint leaves first.
    fn delete_endpoint(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>>;

    /// Connects an endpoint and returns the table entries that describe it to other nodes.
    fn join<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Joined, DriverError>>;

    /// Like [`Self::join`], for an endpoint whose sandbox has this path. If `is_repeated`, its link may already be there.
    #[doc(hidden)]
    fn join_for_sandbox<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
        _sandbox: &'a Path,
        _is_repeated: bool,
    ) -> BoxFuture<'a, Result<Joined, DriverError>> {
        self.join(endpoint)
    }

    /// Returns the MAC address with which [`Self::create_endpoint`] has replaced the given one.
    #[doc(hidden)]
    fn chosen_mac(&self, _endpoint: EndpointId) -> Option<Mac> {
        None
    }

    /// Disconnects an endpoint.
    fn leave(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>>;

    /// Enables external connectivity for a joined endpoint, through the gateway that the driver returned. Leaving
    /// disables it.
    fn connect_outside<'a>(
        &'a self,
        _endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(future::ready(Ok(())))
    }

    /// Reverts a join that a crashed daemon may have requested without storing the response. Only called if
    /// [`Self::outlives_daemon`] returns true.
    fn forget_join(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        self.leave(network, endpoint)
    }

    /// Like [`Self::forget_join`], for the creation of an endpoint.
    fn forget_endpoint(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        self.delete_endpoint(network, endpoint)
    }

    /// Deletes a network that was removed from the cluster while this daemon was not running.
    fn forget_network(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        self.delete_network(network)
    }

    /// Moves a joined endpoint into a sandbox and returns the name of its interface there.
    #[expect(deprecated, reason = "a driver may implement the former name")]
    fn move_to_sandbox<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
        joined: &'a Joined,
        sandbox: &'a SandboxPlace,
    ) -> BoxFuture<'a, Result<String, DriverError>> {
        self.enter(endpoint, joined, sandbox)
    }

    /// Called when a container engine moves a joined endpoint into a sandbox, so that a deleted link can be restored.
    /// The sandbox may not exist yet. The engine reports when the endpoint leaves.
    fn moved_by_engine<'a>(
        &'a self,
        _endpoint: &'a EndpointRecord,
        _joined: &'a Joined,
        _sandbox: &'a Path,
    ) -> BoxFuture<'a, ()> {
        Box::pin(future::ready(()))
    }

    /// Waits until the sandbox of a joined endpoint has been deleted. Returns the endpoint, which then leaves.
    #[expect(deprecated, reason = "a driver may implement the former name")]
    fn next_lost_sandbox(&self, network: NetworkId) -> BoxFuture<'_, EndpointId> {
        self.vanished(network)
    }

    /// Called with the current list of nodes, including this one, and again after each change. Only for drivers with
    /// global connectivity.
    fn nodes<'a>(&'a self, _nodes: &'a [NodePlace]) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(future::ready(Ok(())))
    }

    /// Called when the driver has received the complete initial state: all joined endpoints of this node and all
    /// entries of other nodes. Any other state from an earlier run is stale.
    #[expect(deprecated, reason = "a driver may implement the former name")]
    fn initial_sync_done(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        self.settled(network)
    }

    /// Handles changes of other nodes' entries in the requested tables, in order.
    fn event_notify<'a>(
        &'a self,
        events: &'a [TableEvent],
    ) -> BoxFuture<'a, Result<(), DriverError>>;

    /// Returns the [tables](crate::core::tables) of the cluster scope whose entries the driver wants to receive, with or without
    /// networks. Called once at the start of the node. A plugin receives them only while it has a network.
    ///
    /// The entries of other nodes and of the leader arrive like those of a network, with the id [`NetworkId::CLUSTER`]: in
    /// [`Self::event_batch`], followed by [`Self::initial_sync_done`].
    fn cluster_tables(&self) -> Vec<TableInterest> {
        Vec::new()
    }

    /// Returns the endpoint and the contents of an entry, for users.
    fn decode_table_entry(
        &self,
        table: &TableName,
        key: &Key,
        value: &Value,
    ) -> Option<(EndpointId, BTreeMap<String, String>)>;

    /// Returns the driver's state of a network, for users.
    fn inspect(&self, network: NetworkId) -> BoxFuture<'_, serde_json::Value>;

    /// Returns the address of the plugin, or `None` for a built-in driver.
    fn address(&self) -> Option<String> {
        None
    }

    /// Returns the kernel state of a network. `None` if the driver has none or does not report it.
    fn dataplane(&self, _network: NetworkId) -> BoxFuture<'_, Option<DataplaneView>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns the state of the driver's data plane on this node; `None` for a driver that has none.
    fn dataplane_health(&self) -> Option<DataplaneHealth> {
        None
    }

    /// Measures the paths to the nodes that have endpoints in the same networks as this one. The result includes earlier healthy
    /// measurements of the other paths.
    fn measure_tunnels(&self, _request: TunnelRequest) -> BoxFuture<'_, Vec<TunnelResult>> {
        Box::pin(future::ready(Vec::new()))
    }

    /// Returns the state of the driver's encryption on this node; `None` for a driver that has none.
    fn encryption_view(&self) -> BoxFuture<'_, Option<EncryptionView>> {
        Box::pin(future::ready(None))
    }

    /// Returns general information about the driver, for users.
    fn describe(&self) -> serde_json::Value {
        serde_json::Value::Null
    }

    /// Handles numbered events. A driver that stores revisions may process a part of the batch, or resume at an earlier
    /// one. Other drivers process the complete batch or return an error.
    fn event_batch<'a>(
        &'a self,
        batch: EventBatch<'a>,
    ) -> BoxFuture<'a, Result<Progress, DriverError>> {
        Box::pin(async move {
            self.event_notify(batch.events).await?;
            let through = batch.last();
            Ok(Progress {
                through,
                pause: None,
            })
        })
    }

    /// Returns the position in the events of a network, if the driver has stored it.
    fn position(&self, _network: NetworkId) -> Option<Position> {
        None
    }

    /// Returns which entries of other nodes the driver receives. By default, those of a node that is down are removed.
    fn entry_scope(&self) -> EntryScope {
        EntryScope::Visible
    }

    /// Returns whether the driver implements [`Self::check_endpoints`]. The entries of its tables then become
    /// [stale](crate::core::stale) when their node is down, and its [`Self::entry_scope`] should include them.
    fn checks_endpoints(&self) -> bool {
        false
    }

    /// Returns which of the stale endpoints of a network still answer. Each comes with its node. Called about once a second, while
    /// there are any.
    fn check_endpoints<'a>(
        &'a self,
        _network: NetworkId,
        _endpoints: &'a [(NodeId, EndpointRecord)],
    ) -> BoxFuture<'a, Result<BTreeSet<EndpointId>, DriverError>> {
        Box::pin(future::ready(Ok(BTreeSet::new())))
    }

    /// Returns whether the driver keeps its state across a restart of this daemon.
    #[expect(deprecated, reason = "a driver may implement the former name")]
    fn outlives_daemon(&self) -> bool {
        self.is_older_than_us()
    }

    /// Like [`Self::decode_table_entry`], for drivers that need an asynchronous call.
    fn decode<'a>(
        &'a self,
        entry: &'a TableEntry,
    ) -> BoxFuture<'a, Result<Option<Decoded>, DriverError>> {
        let TableEntry { table, key, value } = entry;
        let decoded = self.decode_table_entry(table, key, value);
        let decoded = decoded.map(|(endpoint, says)| Decoded {
            endpoint: Some(endpoint),
            says,
        });
        Box::pin(future::ready(Ok(decoded)))
    }

    /// Returns a token that is cancelled when the plugin has ended or restarted, so that its state is lost. The
    /// registry then provides a new instance.
    #[expect(deprecated, reason = "a driver may implement the former name")]
    fn session(&self) -> CancellationToken {
        self.life()
    }

    /// Returns when the plugin's process has ended or was restarted. Runs while a network uses the driver.
    fn watch_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(future::pending())
    }

    /// Checks the driver's plugin, and returns why it does not work. Called every few seconds while a network uses the driver.
    fn check_health(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(future::ready(None))
    }

    /// Former name of [`Self::move_to_sandbox`]. An implementation may still use it; callers use the new one.
    #[deprecated(note = "renamed to `move_to_sandbox`")]
    fn enter<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
        _joined: &'a Joined,
        _sandbox: &'a SandboxPlace,
    ) -> BoxFuture<'a, Result<String, DriverError>> {
        let refused = DriverError::NoInterface(endpoint.network);
        Box::pin(future::ready(Err(refused)))
    }

    /// Former name of [`Self::next_lost_sandbox`]. An implementation may still use it; callers use the new one.
    #[deprecated(note = "renamed to `next_lost_sandbox`")]
    fn vanished(&self, _network: NetworkId) -> BoxFuture<'_, EndpointId> {
        Box::pin(future::pending())
    }

    /// Former name of [`Self::initial_sync_done`]. An implementation may still use it; callers use the new one.
    #[deprecated(note = "renamed to `initial_sync_done`")]
    fn settled(&self, _network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(future::ready(Ok(())))
    }

    /// Former name of [`Self::outlives_daemon`]. An implementation may still use it; callers use the new one.
    #[deprecated(note = "renamed to `outlives_daemon`")]
    fn is_older_than_us(&self) -> bool {
        false
    }

    /// Former name of [`Self::session`]. An implementation may still use it; callers use the new one.
    #[deprecated(note = "renamed to `session`")]
    fn life(&self) -> CancellationToken {
        CancellationToken::new()
    }
}

/// Why a driver rejects each change of options.
#[doc(hidden)]
pub const NO_UPDATES: &str =
    "this driver cannot change the options of a network: create another network";

/// Returns the error of such a driver, if that of another node has accepted a change.
#[doc(hidden)]
pub fn cannot_update(network: &NetworkRecord) -> DriverError {
    DriverError::Refused {
        driver: crate::core::model::driver_name::text(&network.driver).into_owned(),
        reason: "it cannot change the options of a network: upgrade it, or create another network"
            .to_owned(),
    }
}

/// Returns an error if `options` adds, changes or removes an option of the network for which `is_fixed` returns true.
#[doc(hidden)]
pub fn reject_change(
    network: &NetworkRecord,
    options: &BTreeMap<String, String>,
    is_fixed: impl Fn(&str) -> bool,
    reason: &'static str,
) -> Result<(), DriverError> {
    let differs = |name: &String| options.get(name) != network.options.get(name);
    let mut all = options.iter().chain(&network.options);
    match all.find(|(name, _)| differs(name) && is_fixed(name)) {
        Some((option, value)) => Err(DriverError::Option {
            option: option.clone(),
            value: value.clone(),
            expected: reason,
        }),
        None => Ok(()),
    }
}

/// Checks that the gateway is an address in the subnet.
pub(super) fn check_subnet(subnet: &Subnet) -> Result<(), DriverError> {
    if subnet.prefix.0.contains(&subnet.gateway) {
        return Ok(());
    }
    Err(DriverError::Subnet {
        prefix: subnet.prefix,
        expected: "its gateway must be an address inside it",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_object_type_is_rejected() {
        assert_eq!(ObjectType::try_from(3), Ok(ObjectType::Opaque));
        assert_eq!(ObjectType::try_from(0), Err(ObjectTypeError(0)));
        assert_eq!(ObjectType::try_from(4), Err(ObjectTypeError(4)));
    }

    #[test]
    fn gateway_outside_its_subnet_is_rejected() {
        let subnet = |gateway: &str| Subnet {
            prefix: Prefix("10.0.0.0/24".parse().unwrap()),
            gateway: gateway.parse().unwrap(),
            vni: None,
        };

        assert!(check_subnet(&subnet("10.0.0.1")).is_ok());
        assert!(check_subnet(&subnet("10.0.1.1")).is_err());
        assert!(check_subnet(&subnet("fd00::1")).is_err());
    }
}
