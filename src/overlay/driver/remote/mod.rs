//! Remote drivers: plugins with libnetwork's network driver protocol (JSON over HTTP), and optionally Weft's
//! table-driver protocol.
//!
//! libnetwork's protocol does not support repeated calls: a plugin may refuse to create an existing object. So this
//! module stores which calls the plugin has executed since the start of the daemon, and does not repeat them. If it is
//! not known whether a call was executed, it is reverted, either immediately or before the next call of the same kind.
//!
//! **Invariant:** a [`Remote`] is used until the plugin's process ends or restarts, because a restarted plugin has lost
//! its state. The registry then creates a new instance.

mod allocator;
mod cluster_tables;
mod health;
mod ipam;
mod link;
mod message;
mod nodes;
mod plugins;
mod reply_error;
mod sandbox;
mod stale;
mod steps;
mod tables;
mod update;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use serde::{Serialize, de::DeserializeOwned};
use tokio_util::sync::CancellationToken;
use tracing_mutex::stdsync::{Mutex, MutexGuard};

pub use ipam::RemoteIpam;
pub use link::means_already_exists;
pub use plugins::Plugins;

use weft_contract::{
    Capability, Decoded, Driver, DriverError, EventBatch, Joined, NetworkAllocator, NodePlace,
    Position, Progress, SandboxPlace, Scope, SourceLookup, TableEvent, TableInterest,
};
use weft_core::{
    model::{
        EndpointId, EndpointRecord, Key, Mac, Name, NetworkId, NetworkRecord, NodeId, Prefix,
        TableEntry, TableName, Value,
    },
    watch::EntryScope,
};
use weft_dataplane::{Dataplane, Memory};
use weft_plugin::{CallError, Client};

use self::{
    allocator::RemoteAllocator,
    link::PluginSession,
    message::{CapabilitiesReply, DecodeReply, EndpointCall, EventReply, NetworkCall},
    tables::Interests,
};
use crate::former_names::former_names;

/// Interval of the checks whether the plugin's process and the sandboxes still exist.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The objects that a plugin has created in this instance.
#[derive(Default)]
struct CreatedObjects {
    networks: BTreeMap<NetworkId, (NetworkRecord, Interests)>,
    /// With the addresses that the plugin has assigned.
    endpoints: BTreeMap<EndpointId, (EndpointRecord, Vec<Prefix>)>,
    /// The MAC addresses that the plugin has chosen instead of the given ones.
    macs: BTreeMap<EndpointId, Mac>,
    joined: BTreeMap<EndpointId, Joined>,
    /// The joined endpoints with external connectivity.
    outside: BTreeSet<EndpointId>,
    /// The networks and joins that are requested again, because options have changed.
    updated_networks: BTreeSet<NetworkId>,
    updated_joins: BTreeSet<EndpointId>,
}

/// What to do if the plugin reports that the object already exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum IfExists {
    /// Keep the object. The response is not needed.
    Keep,
    /// Revert the call and repeat it, because the response is needed.
    Recreate,
}

/// A driver in another process.
pub struct Remote {
    link: Arc<PluginSession>,
    capability: Capability,
    has_tables: bool,
    /// Whether the plugin supports `GwAllocCheck`.
    checks_gateways: bool,
    /// The optional parts of the table-driver protocol.
    checks_endpoints: bool,
    updates_networks: bool,
    cluster_tables: Vec<TableInterest>,
    done: Mutex<CreatedObjects>,
    /// The nodes that were reported to the plugin. Locked during the calls.
    notified: tokio::sync::Mutex<BTreeSet<NodePlace>>,
    /// Moves the links that the plugin creates into sandboxes.
    links: Arc<dyn Dataplane>,
}

impl Remote {
    /// Requests the capabilities of a plugin. Fails if the response contains no valid scope.
    pub async fn connect(
        name: &Name,
        client: Client,
        has_tables: bool,
    ) -> Result<Self, DriverError> {
        let link = PluginSession::new(name, "NetworkDriver", client).await;
        let response: CapabilitiesReply = link.call("GetCapabilities", &()).await?;
        let scope = |text: &str| match text {
            "local" => Ok(Scope::Local),
            "global" => Ok(Scope::Global),
            other => {
                let wrong = format!("invalid scope {other:?}: expected local or global");
                Err(link.protocol_error("GetCapabilities", &wrong))
            }
        };
        let data_scope = scope(&response.scope)?;
        let connectivity_scope = match response.connectivity_scope.as_str() {
            "" => data_scope,
            other => scope(other)?,
        };
        let receives_entries = has_tables && connectivity_scope == Scope::Global;
        let requested = if receives_entries {
            &response.cluster_tables[..]
        } else {
            &[]
        };
        let cluster_tables = cluster_tables::read_interests(requested)
            .map_err(|error| link.protocol_error("GetCapabilities", error))?;
        Ok(Self {
            checks_endpoints: receives_entries && response.stale_entries,
            updates_networks: has_tables && response.update_network,
            cluster_tables,
            capability: Capability {
                data_scope,
                connectivity_scope,
            },
            link: Arc::new(link),
            has_tables,
            checks_gateways: response.gw_alloc_checker,
            done: Mutex::default(),
            notified: tokio::sync::Mutex::default(),
            links: Arc::new(Memory::default()),
        })
    }

    /// Sets the data plane that moves the plugin's links. Without it, endpoints cannot be moved into sandboxes.
    pub(super) fn with_dataplane(self, links: Arc<dyn Dataplane>) -> Self {
        Self { links, ..self }
    }

    /// Returns the driver, and also an allocator if the data scope is global.
    fn found(self) -> SourceLookup {
        let allocator: Option<Arc<dyn NetworkAllocator>> = match self.capability.data_scope {
            Scope::Global => Some(Arc::new(RemoteAllocator::new(
                self.link.clone(),
                self.updates_networks,
            ))),
            Scope::Local => None,
        };
        SourceLookup {
            driver: Arc::new(self),
            allocator,
        }
    }

    /// Calls a method that creates an object. If it is not known whether the object was created, the call is reverted.
    async fn call_create<T: DeserializeOwned>(
        &self,
        method: &str,
        request: &impl Serialize,
        undo_method: &'static str,
        undo_request: &impl Serialize,
        existing: IfExists,
    ) -> Result<T, DriverError> {
        self.link.revert_pending(undo_method, undo_request).await?;
        let undo = (undo_method, undo_request);
        match self.link.ask_to_create((method, request), undo).await? {
            Ok(answer) => Ok(answer),
            Err(CallError::Failed { message, .. })
                if !self.has_tables && means_already_exists(&message) =>
            {
                // It was created before this daemon was restarted.
                let driver = self.link.name();
                tracing::info!(
                    driver,
                    method,
                    response = message,
                    "the object already exists in the plugin"
                );
                match existing {
                    IfExists::Keep => serde_json::from_value(serde_json::json!({}))
                        .map_err(|error| self.link.protocol_error(method, error)),
                    IfExists::Recreate => {
                        self.link.undo(undo_method, undo_request).await;
                        self.link.call(method, request).await
                    }
                }
            }
            Err(error) => {
                let failure = self.link.failure(&error);
                if error.may_have_succeeded() {
                    self.link.undo(undo_method, undo_request).await;
                }
                Err(failure)
            }
        }
    }

    fn done(&self) -> MutexGuard<'_, CreatedObjects> {
        // Each change is a single insert or remove, so the state of a poisoned lock is valid.
        self.done.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn send_batch(&self, batch: EventBatch<'_>) -> Result<Progress, DriverError> {
        let notice = if batch.network == NetworkId::CLUSTER {
            let events = &Vec::from_iter(batch.events.iter().map(cluster_tables::as_json));
            tables::event_notify_request(&EventBatch { events, ..batch })
        } else {
            tables::event_notify_request(&batch)
        };
        let reply: Result<EventReply, _> = self.link.call("EventNotify", &notice).await;
        let progress = reply.and_then(|reply| {
            tables::read_progress(&reply, &batch)
                .map_err(|wrong| self.link.protocol_error("EventNotify", &wrong))
        });
        let reason = progress.as_ref().err().map(ToString::to_string);
        self.link.health.set_undelivered(batch.network, reason);
        progress
    }

    /// Returns whether the plugin receives this table or has entries in it.
    fn is_own_table(&self, table: &TableName) -> bool {
        let done = self.done();
        let mut received = done
            .networks
            .values()
            .flat_map(|(_, interests)| &interests.tables);
        let mut written = done.joined.values().flat_map(|joined| &joined.entries);
        received.any(|interest| interest.table == *table)
            || written.any(|entry| entry.table == *table)
    }

    async fn ask(&self, entry: &TableEntry) -> Result<Option<Decoded>, DriverError> {
        if !self.is_own_table(&entry.table) {
            return Ok(None);
        }
        let method = "DecodeTableEntry";
        let reply: DecodeReply = match self
            .link
            .ask(method, &tables::decode_request(entry))
            .await?
        {
            Ok(reply) => reply,
            Err(CallError::NotImplemented { .. }) => return Ok(None),
            Err(error) => return Err(self.link.failure(&error)),
        };
        tables::read_decoded(reply).map_err(|wrong| self.link.protocol_error(method, &wrong))
    }
}

impl Driver for Remote {
    former_names!(enter, vanished, is_older_than_us, life);

    fn capability(&self) -> Capability {
        self.capability
    }

    /// The plugin validates the options when it receives the network, because the protocol has no separate call.
    fn check_options(&self, _options: &BTreeMap<String, String>) -> Result<(), DriverError> {
        Ok(())
    }

    fn create_network<'a>(
        &'a self,
        network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<Vec<TableInterest>, DriverError>> {
        Box::pin(self.create_network_now(network))
    }

    fn check_update<'a>(
        &'a self,
        network: &'a NetworkRecord,
        options: &'a BTreeMap<String, String>,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(self.check_update_now(network, options))
    }

    fn update_network<'a>(
        &'a self,
        network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(self.update_network_now(network))
    }

    fn delete_network(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(self.delete_network_now(network))
    }

    fn create_endpoint<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Vec<Prefix>, DriverError>> {
        Box::pin(self.create_endpoint_now(endpoint))
    }

    fn delete_endpoint(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(self.delete_endpoint_now(network, endpoint))
    }

    fn join<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Joined, DriverError>> {
        Box::pin(self.join_now(endpoint, None, false))
    }

    fn join_for_sandbox<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
        sandbox: &'a Path,
        is_repeated: bool,
    ) -> BoxFuture<'a, Result<Joined, DriverError>> {
        Box::pin(self.join_now(endpoint, Some(sandbox), is_repeated))
    }

    fn chosen_mac(&self, endpoint: EndpointId) -> Option<Mac> {
        self.done().macs.get(&endpoint).copied()
    }

    fn leave(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(self.leave_now(network, endpoint))
    }

    fn forget_join(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(async move {
            let request = EndpointCall::of(network, endpoint);
            self.link.undo_confirmed("Leave", &request).await
        })
    }

    fn forget_endpoint(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(async move {
            let request = EndpointCall::of(network, endpoint);
            self.link.undo_confirmed("DeleteEndpoint", &request).await
        })
    }

    fn forget_network(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(async move {
            let request = NetworkCall::of(network);
            self.link.undo_confirmed("DeleteNetwork", &request).await
        })
    }

    fn connect_outside<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(self.connect_outside_now(endpoint))
    }

    fn move_to_sandbox<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
        joined: &'a Joined,
        sandbox: &'a SandboxPlace,
    ) -> BoxFuture<'a, Result<String, DriverError>> {
        Box::pin(self.enter_now(endpoint, joined, sandbox))
    }

    fn next_lost_sandbox(&self, network: NetworkId) -> BoxFuture<'_, EndpointId> {
        Box::pin(self.next_lost(network))
    }

    fn nodes<'a>(&'a self, nodes: &'a [NodePlace]) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(self.send_node_changes(nodes))
    }

    /// Not used: drivers with tables get numbered events with [`Driver::event_batch`], and other drivers get no events.
    fn event_notify<'a>(
        &'a self,
        _events: &'a [TableEvent],
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn event_batch<'a>(
        &'a self,
        batch: EventBatch<'a>,
    ) -> BoxFuture<'a, Result<Progress, DriverError>> {
        Box::pin(self.send_batch(batch))
    }

    fn position(&self, network: NetworkId) -> Option<Position> {
        self.done().networks.get(&network)?.1.position
    }

    fn cluster_tables(&self) -> Vec<TableInterest> {
        self.cluster_tables.clone()
    }

    fn entry_scope(&self) -> EntryScope {
        if self.checks_endpoints {
            EntryScope::WithStale
        } else {
            EntryScope::Visible
        }
    }

    fn checks_endpoints(&self) -> bool {
        self.checks_endpoints
    }

    fn check_endpoints<'a>(
        &'a self,
        network: NetworkId,
        endpoints: &'a [(NodeId, EndpointRecord)],
    ) -> BoxFuture<'a, Result<BTreeSet<EndpointId>, DriverError>> {
        Box::pin(self.check_endpoints_now(network, endpoints))
    }

    fn outlives_daemon(&self) -> bool {
        true
    }

    fn decode<'a>(
        &'a self,
        entry: &'a TableEntry,
    ) -> BoxFuture<'a, Result<Option<Decoded>, DriverError>> {
        Box::pin(self.ask(entry))
    }

    fn session(&self) -> CancellationToken {
        self.link.session()
    }

    fn watch_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            while self.link.check_session().await.is_ok() {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        })
    }

    fn check_health(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(self.link.check_health())
    }

    fn address(&self) -> Option<String> {
        Some(self.link.address())
    }

    fn describe(&self) -> serde_json::Value {
        let done = self.done();
        serde_json::json!({
            "address": self.link.address(),
            "tables": self.has_tables,
            "alive": !self.link.session().is_cancelled(),
            "networks": done.networks.len(),
            "endpoints": done.endpoints.len(),
        })
    }

    fn decode_table_entry(
        &self,
        _table: &TableName,
        _key: &Key,
        _value: &Value,
    ) -> Option<(EndpointId, BTreeMap<String, String>)> {
        None
    }

    fn inspect(&self, network: NetworkId) -> BoxFuture<'_, serde_json::Value> {
        let done = self.done();
        let of_network =
            |(endpoint, _): &&(EndpointRecord, Vec<Prefix>)| endpoint.network == network;
        let shown = serde_json::json!({
            "plugin": self.link.address(),
            "endpoints": done.endpoints.values().filter(of_network).count(),
        });
        Box::pin(std::future::ready(shown))
    }
}

#[cfg(test)]
mod tests;
