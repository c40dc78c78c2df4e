//! Keeps the tunnel guard of this host up to date with the overlay networks of the cluster, and reports its failures.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use tokio::time::sleep;
use weft_cluster::context::OVERLAY;
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject},
    model::NetworkRecord,
    overlay::TunnelSettings,
    tables::NETWORKS,
};
use weft_dataplane::{Dataplane, TunnelGuard};
use weft_transport::{RowEvent, Stopped};

use super::DriverReports;

/// Interval of comparisons, because notifications of the kernel can be lost.
const COMPARE_EVERY: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Minimum time between two repairs, to slow down a loop in which two programs revert each other's changes.
const CONFLICT_DELAY: Duration = Duration::from_millis(500);

impl DriverReports {
    /// Guards the UDP ports of all overlay networks until the node stops.
    #[doc(hidden)]
    pub async fn guard_tunnels(self, dataplane: Arc<dyn Dataplane>) {
        let Some(guard) = dataplane.tunnel_guard() else {
            return;
        };
        let repairs = async {
            loop {
                guard.until_outdated().await;
                guard.invalidate().await;
                self.reconcile_guard(guard).await;
                sleep(CONFLICT_DELAY).await;
            }
        };
        tokio::select! {
            Err(Stopped) = self.follow_ports(guard) => {}
            never = repairs => never,
        }
    }

    async fn follow_ports(&self, guard: &TunnelGuard) -> Result<Infallible, Stopped> {
        let mut watcher = self.handle.watch_table(NETWORKS);
        let mut ports = BTreeMap::new();
        // Until the list is complete, the guard keeps the ports of the last run.
        let mut is_synced = false;
        let mut pause = COMPARE_EVERY;
        loop {
            tokio::select! {
                event = watcher.next() => {
                    let event = event?;
                    is_synced |= matches!(event, RowEvent::Synced);
                    event.apply(&mut ports, tunnel_port);
                    guard.set_ports(ports.values().copied().collect(), is_synced).await;
                }
                () = sleep(pause) => {}
            }
            let is_guarded = self.reconcile_guard(guard).await;
            pause = if is_guarded {
                COMPARE_EVERY
            } else {
                RETRY_AFTER
            };
        }
    }

    /// Returns whether the tunnels are guarded.
    async fn reconcile_guard(&self, guard: &TunnelGuard) -> bool {
        let failure = guard.reconcile().await.err();
        let warnings = failure.iter().map(|error| {
            let message = format!("containers and users of this host may be able to send packets into any network: {error}");
            FaultCode::TunnelGuard.warning(FaultSubject::ThisNode, message)
        });
        self.guard_reporter.report(warnings);
        failure.is_none()
    }
}

fn tunnel_port(network: NetworkRecord) -> Option<u16> {
    (network.driver.as_str() == OVERLAY).then(|| TunnelSettings::port_of(&network))
}
