//! Repairs the kernel state of overlay networks: periodically, and after changes by other programs or of the underlay.
//! The same clock runs the comparisons of the features in their namespaces.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use weft_contract::{ReconcileCause, basic_overlay::settings};
use weft_core::{
    model::{NetworkId, NodeId, Vtep},
    overlay::Underlay,
    paths::{PairRoute, TunnelPlan},
};
use weft_dataplane::DataplaneError;

use super::Overlay;

/// Delay between a change of the underlay and the reconciliation, so that one reconciliation handles several changes.
pub(super) const DEBOUNCE: Duration = Duration::from_millis(50);
/// Interval of periodic work: networks whose last reconciliation failed are reconciled again, and a part of the others.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of intervals in which all networks are reconciled once, even without kernel events.
pub(super) const INTERVALS_PER_ROUND: usize = 30;
/// Limit of the underlay's MTU behind NAT. Uplinks with PPPoE or DS-Lite have a smaller MTU than their hosts, and the kernel of a relay
/// forbids fragmentation. It leaves room for IPv6 in a network over both families.
const MTU_BEHIND_NAT: u32 = 1440;

impl Overlay {
    /// Sets the members that need a tunnel for gossip and streams.
    #[doc(hidden)]
    pub async fn set_tunnels(&self, tunnels: BTreeMap<NodeId, TunnelPlan>) {
        let Some(encryption) = self.encryption() else {
            return;
        };
        let is_opened = |tunnel: &TunnelPlan| tunnel.has_nat && tunnel.route != PairRoute::Listen;
        let is_behind_nat = tunnels.values().any(is_opened);
        encryption.set_tunnels(tunnels).await;
        if self.is_behind_nat.swap(is_behind_nat, Ordering::Relaxed) != is_behind_nat {
            self.follow_underlay().await;
        }
    }

    pub(super) async fn repair(&self) {
        let mut clock = tokio::time::interval(RECONCILE_INTERVAL);
        let mut interval = 0;
        loop {
            tokio::select! {
                network = self.dataplane.changed() => self.repair_state(network, ReconcileCause::Changed).await,
                () = self.dataplane.underlay_changed() => {
                    tokio::time::sleep(DEBOUNCE).await;
                    self.follow_underlay().await;
                }
                () = self.mtu_limits_changed.notified() => {
                    tokio::time::sleep(DEBOUNCE).await;
                    self.follow_underlay().await;
                    self.repair_all(ReconcileCause::Underlay).await;
                }
                now = clock.tick() => {
                    self.follow_underlay().await;
                    if interval % INTERVALS_PER_ROUND == 0 {
                        self.dataplane.invalidate_cache().await;
                    }
                    for network in self.due(interval) {
                        self.repair_state(network, ReconcileCause::Clock).await;
                    }
                    if let Some(features) = self.dataplane.features() {
                        // Each comparison runs at the tick that is nearest to its time.
                        features.reconcile(now + RECONCILE_INTERVAL / 2).await;
                    }
                    interval += 1;
                }
            }
        }
    }

    /// Returns the networks to reconcile in an interval: those whose last reconciliation failed, and a share of the others.
    pub(super) fn due(&self, interval: usize) -> Vec<NetworkId> {
        let networks = self.all_networks();
        let due = (0..).zip(networks).filter(|(number, of)| {
            number % INTERVALS_PER_ROUND == interval % INTERVALS_PER_ROUND || of.failure().is_some()
        });
        due.map(|(_, of)| of.record.id).collect()
    }

    pub(super) async fn repair_all(&self, why: ReconcileCause) {
        let networks: Vec<NetworkId> = self.networks().keys().copied().collect();
        for network in networks {
            self.repair_state(network, why).await;
        }
    }

    pub(super) async fn repair_state(&self, id: NetworkId, why: ReconcileCause) {
        if let Ok(network) = self.network(id) {
            network.repair_state(why).await;
        }
    }

    /// Finds the MTU of the route to another node. Without one, it is that of the interface with the address of this node.
    async fn find_underlay(&self, before: Underlay) -> Result<Option<Underlay>, DataplaneError> {
        let found = self.dataplane.underlay(before.vtep).await?;
        if let Some((found, other)) = found.zip(self.underlays.first()) {
            let mtu = self.dataplane.route_mtu(found.vtep, other).await;
            return Ok(Some(Underlay {
                mtu: mtu.unwrap_or(found.mtu),
                ..found
            }));
        }
        if found.is_some() || before.is_own {
            return Ok(found);
        }
        let other = self.underlays.first().unwrap_or(before.vtep);
        let Ok(source) = (self.source_towards)(other.0) else {
            return Ok(None);
        };
        let routed = self.dataplane.underlay(Vtep(source)).await?;
        // Clouds allow jumbo frames only between private addresses.
        Ok(routed.map(|routed| Underlay {
            mtu: routed.mtu.min(Underlay::MTU),
            ..before
        }))
    }

    /// Reads the underlay's address and MTU. After a change, reconfigures all networks.
    pub(super) async fn follow_underlay(&self) {
        let before = self.underlay();
        let mut now = match self.find_underlay(before).await {
            // Ignore an address that is missing for a moment: tunnels are kept.
            Ok(now) => now.unwrap_or(before),
            Err(error) => {
                tracing::warn!(%error, "cannot read the underlay interface, retrying");
                return;
            }
        };
        if self.is_behind_nat.load(Ordering::Relaxed) {
            now.mtu = now.mtu.min(MTU_BEHIND_NAT);
        }
        if now == before {
            return;
        }
        tracing::info!(address = %now.vtep.0, mtu = now.mtu, mtu_before = before.mtu, "underlay interface changed, updating tunnels");
        self.underlay.send_replace(now);
        if let Some(encryption) = self.encryption() {
            encryption.set_underlay(now).await;
        }
        for network in self.all_networks() {
            let mut state = network.state.lock().await;
            let underlay = self.underlay_for(state.overlay.is_encrypted());
            // The options were validated before they were stored.
            if let Ok(settings) = settings(&state.options, underlay) {
                state.overlay.set_settings(settings);
            }
            drop(state);
            network.repair_state(ReconcileCause::Underlay).await;
        }
    }
}
