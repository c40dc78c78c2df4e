//! The encryption of this node: its keys, the keys of the other nodes, and the WireGuard interface.
//!
//! The interface exists while the cluster has an encrypted network, so the handshakes are complete before a container starts. It also
//! exists while a member needs a tunnel.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use rand::{rand_core::UnwrapErr, rngs::SysRng};
use tokio::{
    sync::{Mutex, Notify, watch},
    time::{Instant, sleep, timeout},
};
use weft_contract::EncryptionView;
use weft_core::{
    model::{NetworkId, NodeId},
    overlay::{Underlay, WireguardKeys, WireguardPeers, WireguardRecord, WireguardSecret},
    paths::TunnelPlan,
};
use weft_dataplane::WireguardInterface;

use super::{missed_rotation::RecentRotations, repair::DEBOUNCE};

/// Interval at which the interface is reconciled without a notification, and the delay after a failure.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_secs(1);

/// The encryption of a node that supports it.
pub struct Encryption {
    node: NodeId,
    port: u16,
    state: Mutex<EncryptionState>,
    /// Notified when the interface must be reconciled.
    damaged: Arc<Notify>,
    record: watch::Sender<WireguardRecord>,
}

struct EncryptionState {
    interface: WireguardInterface,
    underlay: Underlay,
    keys: WireguardKeys,
    peers: WireguardPeers,
    rotations: RecentRotations,
    /// The encrypted networks.
    networks: BTreeSet<NetworkId>,
    has_tunnels: bool,
    /// Why the last reconciliation failed.
    failure: Option<String>,
}

impl EncryptionState {
    fn needs_interface(&self) -> bool {
        self.has_tunnels || !self.networks.is_empty()
    }
}

impl Encryption {
    /// Continues with the keys of an existing interface, or else uses the new ones.
    pub async fn new(
        node: NodeId,
        underlay: Underlay,
        interface: WireguardInterface,
        new_keys: WireguardKeys,
    ) -> Self {
        let keys = interface.stored_keys().await.unwrap_or(new_keys);
        let port = interface.port();
        Self {
            node,
            port,
            record: watch::Sender::new(keys.record(SocketAddr::new(underlay.vtep.0, port))),
            damaged: Arc::default(),
            state: Mutex::new(EncryptionState {
                interface,
                underlay,
                keys,
                peers: WireguardPeers::default(),
                rotations: RecentRotations::default(),
                networks: BTreeSet::new(),
                has_tunnels: false,
                failure: None,
            }),
        }
    }

    /// Returns the record to publish, and its later changes.
    pub fn own_record(&self) -> watch::Receiver<WireguardRecord> {
        self.record.subscribe()
    }

    /// Sets the published record of another node; `None` when it is removed.
    pub async fn set_record_of(&self, node: NodeId, record: Option<WireguardRecord>) {
        let state = &mut *self.state.lock().await;
        let key = record.map(|record| record.rotating);
        state.rotations.handle_key(Instant::now(), node, key);
        if !state.needs_interface() {
            return state.peers.store_record(node, record);
        }
        let changes = state.peers.handle_record(&state.keys, node, record);
        // Before the initial sync, the interface may have this peer from an earlier run, so the changes are not known.
        if !state.peers.is_synced() || state.interface.apply(&changes).await.is_err() {
            self.damaged.notify_one();
        }
    }

    /// Sets the members that need a tunnel for gossip and streams.
    pub(super) async fn set_tunnels(&self, tunnels: BTreeMap<NodeId, TunnelPlan>) {
        let state = &mut *self.state.lock().await;
        if tunnels.is_empty() && !state.has_tunnels {
            return;
        }
        let was_ready = state.needs_interface() && state.failure.is_none();
        state.has_tunnels = !tunnels.is_empty();
        // Without an interface there are no peers.
        let actual = state.interface.peers().await.unwrap_or_default();
        let changes = state.peers.set_tunnels(&state.keys, tunnels, &actual);
        let is_applied = was_ready
            && state.interface.select_sources(&state.peers).await.is_ok()
            && state.interface.apply(&changes).await.is_ok();
        if !is_applied || !state.needs_interface() {
            self.reconcile(state).await;
        }
    }

    /// Called when the records of all nodes have arrived.
    pub async fn mark_synced(&self) {
        self.state.lock().await.peers.mark_synced();
        self.damaged.notify_one();
    }

    /// Sets the nodes that are away: see [`WireguardPeers::set_away`].
    pub(super) async fn set_away(&self, nodes: BTreeSet<NodeId>) {
        let state = &mut *self.state.lock().await;
        let restored = state.rotations.set_away(Instant::now(), &nodes);
        if !restored.is_empty()
            && state.needs_interface()
            && let Err(error) = state.interface.apply(&restored).await
        {
            tracing::warn!(%error, "cannot restore the preshared key of a member that has missed a rotation; its tunnel fails until it returns");
        }
        if state.peers.set_away(nodes) {
            self.damaged.notify_one();
        }
    }

    /// Replaces the rotating key. Sessions continue until their next handshake.
    pub async fn rotate(&self, key: WireguardSecret) {
        let mut state = self.state.lock().await;
        if state.needs_interface() {
            // The reconciliation reports an error.
            let peers = state.interface.peers().await.unwrap_or_default();
            state.rotations.handle_own_rotation(Instant::now(), peers);
        }
        self.record
            .send_modify(|record| record.rotating = key.public());
        state.keys.rotating = key;
        self.reconcile(&mut state).await;
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    /// Sets up the interface for a network. Returns the reason if it does not work.
    pub(super) async fn add_network(&self, network: NetworkId) -> Option<String> {
        let mut state = self.state.lock().await;
        let is_first = !state.needs_interface();
        state.networks.insert(network);
        if is_first || state.failure.is_some() {
            self.reconcile(&mut state).await;
        }
        state.failure.clone()
    }

    pub(super) async fn remove_network(&self, network: NetworkId) {
        let mut state = self.state.lock().await;
        if state.networks.remove(&network) && !state.needs_interface() {
            self.reconcile(&mut state).await;
        }
    }

    pub(super) async fn set_underlay(&self, underlay: Underlay) {
        let mut state = self.state.lock().await;
        state.underlay = underlay;
        self.reconcile(&mut state).await;
    }

    pub(super) async fn view(&self) -> EncryptionView {
        let state = self.state.lock().await;
        let mut failure = state.failure.clone();
        let mut peers = Vec::new();
        if state.needs_interface() {
            match state.interface.peers().await {
                Ok(listed) => peers = listed,
                Err(error) => {
                    failure.get_or_insert(error.to_string());
                    self.damaged.notify_one();
                }
            }
        }
        EncryptionView {
            implementation: failure.map_or(Ok(state.interface.kind()), Err),
            is_needed: state.needs_interface(),
            peers,
        }
    }

    /// Repairs the interface after changes by other programs. Runs until it is dropped.
    pub(super) async fn repair(&self) {
        loop {
            let _periodic = timeout(RECONCILE_INTERVAL, self.damaged.notified()).await;
            let has_failed = self.state.lock().await.failure.is_some();
            sleep(if has_failed { RETRY } else { DEBOUNCE }).await;
            self.reconcile(&mut *self.state.lock().await).await;
        }
    }

    async fn reconcile(&self, state: &mut EncryptionState) {
        state.rotations.expire(Instant::now());
        if state.interface.was_clock_set_back() {
            tracing::info!("the clock was set back, so WireGuard gets a new key");
            state.keys.interface = WireguardSecret::random(&mut UnwrapErr(SysRng));
            self.record
                .send_modify(|record| record.interface = state.keys.interface.public());
        }
        let outcome = if !state.needs_interface() {
            state.interface.remove_if_unused().await
        } else {
            let (desired, keys) = (
                state.underlay.encrypted(self.node),
                (&state.keys, &state.peers),
            );
            state
                .interface
                .reconcile(desired, keys, &self.damaged)
                .await
        };
        let failure = outcome.err().map(|error| error.to_string());
        if let Some(error) = &failure {
            if failure != state.failure {
                tracing::warn!(%error, "WireGuard reconciliation failed, retrying");
            }
            self.damaged.notify_one();
        }
        state.failure = failure;
    }
}
