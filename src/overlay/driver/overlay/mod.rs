//! The overlay driver: announces the VTEPs of local endpoints to other nodes, and programs VXLAN tunnels to remote endpoints.
//!
//! VNIs, subnets and gateways come with the network; the leader's allocator assigns them.

mod cluster_tables;
mod echoes;
mod encryption;
mod measure;
mod missed_rotation;
mod network;
mod records;
mod repair;
mod sandboxes;
mod show;
mod tunnels;
mod update;

use std::{
    collections::BTreeMap,
    io,
    net::IpAddr,
    path::Path,
    sync::{Arc, PoisonError, atomic::AtomicBool},
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, OptionFuture},
};
use serde_json::json;
use tokio::sync::{Notify, watch};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_contract::{
    Capability, DataplaneHealth, DataplaneView, DataplaneWarning, Driver, DriverError,
    EncryptionView, Joined, ReconcileCause, SandboxPlace, Scope, TableEvent, TableInterest,
    TunnelRequest,
    basic_overlay::{
        addresses_of, cannot_encrypt, check_names, check_subnets, interest, joined, settings,
    },
};
use weft_core::{
    model::{
        EndpointId, EndpointRecord, Key, NetworkId, NetworkRecord, NodeId, Prefix, TableName, Value,
    },
    overlay::{
        self, DataplaneState, LocalEndpoint, TunnelResult, Underlay, is_encrypted, set_encrypted,
    },
    tables::{OVERLAY_PEERS, TableKey},
    watch::EntryScope,
};
use weft_dataplane::{Dataplane, DataplaneError, reconcile, steps};

use self::{
    network::OverlayNetwork,
    records::handle_event,
    tunnels::{TunnelProber, Underlays},
};
use super::sandbox;
use crate::former_names::former_names;

pub use self::{echoes::EchoSender, encryption::Encryption};

/// The driver `overlay`.
pub struct Overlay {
    /// The interface that carries the tunnels. `vtep`, the tunnel's local address, never changes.
    underlay: watch::Sender<Underlay>,
    /// The underlays of other nodes.
    underlays: Arc<Underlays>,
    /// Notified when the underlay of another node may require another MTU.
    mtu_limits_changed: Notify,
    /// Whether this node opens a tunnel through NAT, which limits the MTU.
    is_behind_nat: AtomicBool,
    /// Returns the source address of this host's route to a destination.
    source_towards: fn(IpAddr) -> io::Result<IpAddr>,
    probing: TunnelProber,
    measurements: measure::Measurements,
    dataplane: Arc<dyn Dataplane>,
    /// Kernel features that the data plane needs and this host lacks. Empty if the data plane works or is disabled by
    /// configuration.
    missing: Vec<String>,
    networks: Mutex<BTreeMap<NetworkId, Arc<OverlayNetwork>>>,
    /// This node, which determines its address in encrypted networks.
    node: NodeId,
    /// The encryption, or why this node cannot encrypt.
    encryption: Result<Encryption, String>,
}

impl Overlay {
    /// Creates a driver without networks.
    pub fn new(underlay: Underlay, dataplane: Arc<dyn Dataplane>) -> Self {
        Self {
            underlay: watch::Sender::new(underlay),
            underlays: Arc::default(),
            mtu_limits_changed: Notify::new(),
            is_behind_nat: AtomicBool::new(false),
            source_towards: |_| Err(io::ErrorKind::Unsupported.into()),
            probing: TunnelProber::default(),
            measurements: measure::Measurements::default(),
            dataplane,
            missing: Vec::new(),
            networks: Mutex::default(),
            node: NodeId::CLUSTER,
            encryption: Err("it has no data plane".to_owned()),
        }
    }

    /// Records the missing kernel features, for [`Driver::dataplane_health`].
    pub fn with_missing_features(mut self, missing: Vec<String>) -> Self {
        self.missing = missing;
        self
    }

    /// Sets the function that returns the source address of a route. Behind NAT, it selects the interface of the underlay.
    pub fn with_routes(mut self, source_towards: fn(IpAddr) -> io::Result<IpAddr>) -> Self {
        self.source_towards = source_towards;
        self
    }

    /// Sets the encryption of this node, or the reason why it cannot encrypt.
    pub fn with_encryption(self, node: NodeId, encryption: Result<Encryption, String>) -> Self {
        Self {
            node,
            encryption,
            ..self
        }
    }

    /// Returns the encryption; `None` if this node cannot encrypt.
    pub fn encryption(&self) -> Option<&Encryption> {
        self.encryption.as_ref().ok()
    }

    /// Returns whether the kernel forwards packets of overlay networks.
    pub fn carries(&self) -> bool {
        self.dataplane.has_links()
    }

    /// Repairs the kernel state after changes by other programs, and probes the tunnels. Runs until it is dropped.
    pub async fn run_repairs(&self) {
        let encryption = OptionFuture::from(self.encryption().map(Encryption::repair));
        tokio::join!(self.repair(), self.probe_tunnels(), encryption);
    }

    /// Returns the data plane, for other components that move interfaces.
    pub fn shared_dataplane(&self) -> Arc<dyn Dataplane> {
        self.dataplane.clone()
    }

    /// Former name of [`Self::run_repairs`].
    #[deprecated(note = "renamed to `run_repairs`")]
    pub async fn keep(&self) {
        self.run_repairs().await;
    }

    /// Former name of [`Self::shared_dataplane`].
    #[deprecated(note = "renamed to `shared_dataplane`")]
    pub fn carrier(&self) -> Arc<dyn Dataplane> {
        self.shared_dataplane()
    }

    fn underlay(&self) -> Underlay {
        *self.underlay.borrow()
    }

    fn underlay_for(&self, is_encrypted: bool) -> Underlay {
        match is_encrypted {
            true => self.underlay().encrypted(self.node),
            false => self.underlay(),
        }
    }

    /// Returns the underlay of this node, and its later changes.
    pub fn underlay_changes(&self) -> watch::Receiver<Underlay> {
        self.underlay.subscribe()
    }

    /// Removes all networks from the kernel, including networks that this process never set up: the node has left the cluster.
    pub async fn clear(&self) {
        let networks: Vec<NetworkId> = self.networks().keys().copied().collect();
        for network in networks {
            if let Err(error) = self.delete_network(network).await {
                tracing::warn!(%network, %error, "cannot remove the network's interfaces and rules from the kernel");
            }
        }
        if let Err(error) = self.dataplane.clear().await {
            tracing::warn!(%error, "cannot remove interfaces and rules of former networks from the kernel");
        }
    }

    fn networks(&self) -> MutexGuard<'_, BTreeMap<NetworkId, Arc<OverlayNetwork>>> {
        // A change is one insert or remove, so a panic cannot leave it half done.
        self.networks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a copy of the list, so that the caller holds no lock while it takes those of the networks.
    fn all_networks(&self) -> Vec<Arc<OverlayNetwork>> {
        self.networks().values().cloned().collect()
    }

    fn network(&self, id: NetworkId) -> Result<Arc<OverlayNetwork>, DriverError> {
        let found = self.networks().get(&id).cloned();
        found.ok_or(DriverError::NoNetwork(id))
    }

    /// Adds a network, or turns on the encryption of an existing one.
    async fn add_network(&self, record: &NetworkRecord) -> Result<Vec<TableInterest>, DriverError> {
        let is_encrypted = is_encrypted(&record.options);
        let underlay = self.underlay_for(is_encrypted);
        let settings = settings(&record.options, underlay)?;
        check_subnets(record)?;
        if is_encrypted {
            // The status and each join report a failure. The network must stop sending plain text in any case.
            let _ = self.prepare_encryption(record).await;
        }
        let create = || {
            let overlay =
                overlay::OverlayState::new(underlay.vtep, settings, record.subnets.clone());
            Arc::new(OverlayNetwork::new(
                record,
                overlay,
                self.dataplane.clone(),
                self.underlays.clone(),
            ))
        };
        let network = self
            .networks()
            .entry(record.id)
            .or_insert_with(create)
            .clone();
        let mut options = network.state.lock().await.options.clone();
        if options != record.options || !network.record.is_same(record) {
            // Callers from before `update_network` turn on the encryption with this call.
            set_encrypted(&mut options);
            if options != record.options {
                return Err(DriverError::NetworkExists(record.id));
            }
            self.apply_options(record).await?;
        }
        Ok(vec![interest()])
    }

    async fn prepare_encryption(&self, network: &NetworkRecord) -> Result<(), DriverError> {
        let failure = match &self.encryption {
            Ok(encryption) => encryption.add_network(network.id).await,
            Err(reason) => Some(reason.clone()),
        };
        failure.map_or(Ok(()), |reason| Err(cannot_encrypt(network, &reason)))
    }

    async fn join_now(&self, endpoint: &EndpointRecord) -> Result<Joined, DriverError> {
        let network = self.network(endpoint.network)?;
        let mut state = network.state.lock().await;
        if !state.endpoints.contains_key(&endpoint.id) {
            return Err(DriverError::NoEndpoint(endpoint.id));
        }
        let addresses = addresses_of(&network.record, endpoint)?;
        let had_joined = state.overlay.has_joined(endpoint.id);
        if state.overlay.is_encrypted() {
            self.prepare_encryption(&network.record).await?;
        }
        if self.dataplane.has_links()
            && let Err(endpoints) = state.overlay.check_port(endpoint.id)
        {
            let network = network.record.name.clone();
            let full = DataplaneError::PortsExhausted { network, endpoints };
            return Err(DriverError::Taken(full));
        }
        let local = LocalEndpoint {
            addresses: addresses.clone(),
            mac: endpoint.mac,
        };
        state.overlay.handle_join(endpoint.id, local);
        if let Err(error) = state.apply(ReconcileCause::Join).await {
            if !had_joined {
                state.overlay.handle_leave(endpoint.id);
                state.undo_join().await;
            }
            return Err(error);
        }
        state.restore_placement(endpoint.id).await;
        let link = self.dataplane.link_name(endpoint.network, endpoint.id);
        Ok(joined(
            self.dataplane.has_links().then_some(link),
            state.overlay.vtep(),
            &network.record,
            endpoint,
            &addresses,
        ))
    }

    async fn drop_adopted(&self, id: NetworkId) -> Result<(), DriverError> {
        let Ok(network) = self.network(id) else {
            return Ok(());
        };
        let mut state = network.state.lock().await;
        state.overlay.drop_adopted();
        state.apply(ReconcileCause::Settled).await
    }

    async fn enter_now(
        &self,
        endpoint: &EndpointRecord,
        joined: &Joined,
        place: &SandboxPlace,
    ) -> Result<String, DriverError> {
        let network = self.network(endpoint.network)?;
        let mut state = network.state.lock().await;
        let link = self.dataplane.link_name(endpoint.network, endpoint.id);
        let placed = sandbox::enter(&*self.dataplane, endpoint, joined, &link, place);
        let (name, placed) = placed.await?;
        if let Some(placed) = placed {
            state.remember(placed);
        }
        Ok(name)
    }

    async fn remember_engine_sandbox(
        &self,
        endpoint: &EndpointRecord,
        joined: &Joined,
        path: &Path,
    ) {
        if let Ok(network) = self.network(endpoint.network) {
            let link = self.dataplane.link_name(endpoint.network, endpoint.id);
            let placed = sandbox::by_engine(endpoint, joined, link, path);
            network.state.lock().await.remember(placed);
        }
    }

    async fn leave_now(&self, id: NetworkId, endpoint: EndpointId) -> Result<(), DriverError> {
        let Ok(network) = self.network(id) else {
            return Ok(());
        };
        let mut state = network.state.lock().await;
        state.leave(endpoint).await
    }

    async fn notify(&self, events: &[TableEvent]) -> Result<(), DriverError> {
        let Some(first) = events.first() else {
            return Ok(());
        };
        if first.network == NetworkId::CLUSTER {
            self.handle_cluster_events(events).await;
            return Ok(());
        }
        let network = self.network(first.network)?;
        let mut state = network.state.lock().await;
        for event in events.iter().filter(|event| OVERLAY_PEERS.is(&event.table)) {
            handle_event(&mut state, event);
        }
        state.apply(ReconcileCause::Event).await
    }

    async fn next_lost(&self, id: NetworkId) -> EndpointId {
        match self.network(id) {
            Ok(network) => network.next_lost().await,
            Err(_none) => std::future::pending().await,
        }
    }

    async fn view(&self, id: NetworkId) -> Option<DataplaneView> {
        let network = self.network(id).ok()?;
        let state = network.state.lock().await;
        Some(state.view().await)
    }

    async fn show(&self, id: NetworkId) -> serde_json::Value {
        let Ok(network) = self.network(id) else {
            return serde_json::Value::Null;
        };
        let state = network.state.lock().await;
        let (underlay, view) = (self.underlay(), state.view().await);
        let actual = self.dataplane.list(id).await.unwrap_or_default();
        let missing = steps(&actual, &state.overlay.desired());
        let missing: Vec<String> = missing.iter().map(|step| format!("{step:?}")).collect();
        json!({
            "vtep": underlay.vtep,
            "mtu_of_underlay": underlay.mtu,
            "dataplane": show::summary(&view),
            "not_yet": missing,
            "peers": show::peers(&state.overlay, &actual),
            "refused_records": state.refused,
        })
    }
}

impl Driver for Overlay {
    former_names!(enter, vanished, settled);

    fn capability(&self) -> Capability {
        Capability {
            data_scope: Scope::Global,
            connectivity_scope: Scope::Global,
        }
    }

    fn check_options(&self, options: &BTreeMap<String, String>) -> Result<(), DriverError> {
        check_names(options)?;
        settings(options, self.underlay()).map(drop)
    }

    fn create_network<'a>(
        &'a self,
        network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<Vec<TableInterest>, DriverError>> {
        Box::pin(self.add_network(network))
    }

    fn check_update<'a>(
        &'a self,
        network: &'a NetworkRecord,
        options: &'a BTreeMap<String, String>,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(self.check_new_options(network, options))
    }

    fn update_network<'a>(
        &'a self,
        network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(self.apply_options(network))
    }

    fn delete_network(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(async move {
            let Ok(existing) = self.network(network) else {
                // An earlier process may have set it up.
                reconcile(&*self.dataplane, network, &DataplaneState::default()).await?;
                return Ok(());
            };
            let mut state = existing.state.lock().await;
            state.gone = true;
            // Keep the network until the kernel state is removed, so that a failed call can be repeated.
            state.apply(ReconcileCause::Removal).await?;
            state.forget_sandboxes();
            self.networks().remove(&network);
            if let Some(encryption) = self.encryption() {
                encryption.remove_network(network).await;
            }
            Ok(())
        })
    }

    fn create_endpoint<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Vec<Prefix>, DriverError>> {
        Box::pin(async move {
            let network = self.network(endpoint.network)?;
            let mut state = network.state.lock().await;
            addresses_of(&network.record, endpoint)?;
            match state.endpoints.get(&endpoint.id) {
                Some(existing) if !existing.is_same(endpoint) => {
                    Err(DriverError::EndpointExists(endpoint.id))
                }
                Some(_) => Ok(Vec::new()),
                None => {
                    state.endpoints.insert(endpoint.id, endpoint.clone());
                    Ok(Vec::new())
                }
            }
        })
    }

    fn delete_endpoint(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(async move {
            self.leave_now(network, endpoint).await?;
            if let Ok(existing) = self.network(network) {
                existing.state.lock().await.endpoints.remove(&endpoint);
            }
            Ok(())
        })
    }

    fn join<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Joined, DriverError>> {
        Box::pin(self.join_now(endpoint))
    }

    fn leave(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        Box::pin(self.leave_now(network, endpoint))
    }

    fn move_to_sandbox<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
        joined: &'a Joined,
        sandbox: &'a SandboxPlace,
    ) -> BoxFuture<'a, Result<String, DriverError>> {
        Box::pin(self.enter_now(endpoint, joined, sandbox))
    }

    fn moved_by_engine<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
        joined: &'a Joined,
        sandbox: &'a Path,
    ) -> BoxFuture<'a, ()> {
        Box::pin(self.remember_engine_sandbox(endpoint, joined, sandbox))
    }

    fn next_lost_sandbox(&self, network: NetworkId) -> BoxFuture<'_, EndpointId> {
        Box::pin(self.next_lost(network))
    }

    fn initial_sync_done(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        match network {
            NetworkId::CLUSTER => Box::pin(self.mark_cluster_synced().map(Ok)),
            _ => Box::pin(self.drop_adopted(network)),
        }
    }

    fn entry_scope(&self) -> EntryScope {
        EntryScope::WithStale
    }

    fn cluster_tables(&self) -> Vec<TableInterest> {
        self.cluster_interests()
    }

    fn event_notify<'a>(
        &'a self,
        events: &'a [TableEvent],
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(self.notify(events))
    }

    fn decode_table_entry(
        &self,
        table: &TableName,
        key: &Key,
        value: &Value,
    ) -> Option<(EndpointId, BTreeMap<String, String>)> {
        if !OVERLAY_PEERS.is(table) {
            return None;
        }
        let peer = OVERLAY_PEERS.read_record(value).ok()?;
        let addresses = std::iter::once(&peer.address).chain(&peer.others);
        let addresses: Vec<String> = addresses.map(ToString::to_string).collect();
        let meaning = BTreeMap::from([
            ("Host IP".to_owned(), peer.vtep.0.to_string()),
            ("Address".to_owned(), addresses.join(", ")),
            ("MAC".to_owned(), peer.mac.to_string()),
        ]);
        Some((EndpointId::from_bytes(key.as_bytes())?, meaning))
    }

    fn dataplane(&self, network: NetworkId) -> BoxFuture<'_, Option<DataplaneView>> {
        Box::pin(self.view(network))
    }

    fn dataplane_health(&self) -> Option<DataplaneHealth> {
        if self.carries() {
            let networks = self.all_networks();
            let failures = networks
                .iter()
                .filter_map(|network| Some((network.record.id, network.failure()?)));
            let unrouted = networks.iter().filter(|network| {
                let families = [false, true].into_iter();
                let mut unrouted = families.filter(|is_v6| !self.dataplane.can_route(*is_v6));
                unrouted.any(|is_v6| network.has_routes(is_v6))
            });
            let unrouted = unrouted.map(|network| DataplaneWarning::NotRouted(network.record.id));
            let (faults, is_isolated) = self.probing.faults();
            let faults = faults.into_iter();
            let faults = faults.map(|(tunnel, fault)| DataplaneWarning::Tunnel(tunnel, fault));
            return Some(DataplaneHealth::Active {
                failures: failures.collect(),
                warnings: unrouted.chain(faults).collect(),
                is_isolated,
            });
        }
        Some(match &self.missing[..] {
            [] => DataplaneHealth::Disabled,
            missing => DataplaneHealth::Unavailable {
                missing: missing.to_vec(),
            },
        })
    }

    fn measure_tunnels(&self, request: TunnelRequest) -> BoxFuture<'_, Vec<TunnelResult>> {
        Box::pin(self.measure(request))
    }

    fn encryption_view(&self) -> BoxFuture<'_, Option<EncryptionView>> {
        Box::pin(async {
            Some(match &self.encryption {
                Ok(encryption) => encryption.view().await,
                Err(reason) => EncryptionView {
                    implementation: Err(reason.clone()),
                    is_needed: false,
                    peers: Vec::new(),
                },
            })
        })
    }

    fn describe(&self) -> serde_json::Value {
        let underlay = self.underlay();
        json!({
            "carries_packets": self.dataplane.has_links(),
            "vtep": underlay.vtep,
            "mtu_of_underlay": underlay.mtu,
        })
    }

    fn inspect(&self, network: NetworkId) -> BoxFuture<'_, serde_json::Value> {
        Box::pin(self.show(network))
    }
}

#[cfg(test)]
mod tests;
