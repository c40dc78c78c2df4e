//! Resets the connections to the backends of a lost host. Their clients would otherwise wait for minutes, or for ever.
//!
//! The endpoints of a member that is down stay visible here while they [answer echoes](weft_core::stale). So a stopped daemon ends no
//! connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use weft_core::{
    model::{NetworkId, Value},
    netdb::{EntryChange, EntryChangeKind, EntryView, RemovalReason},
    tables::ENDPOINTS,
};
use weft_transport::{Stopped, WatcherEvent};

use crate::{
    reconciler::entries::until_synced,
    services::{KernelAccess, published::process::PortTargets},
};

/// Time for which a backend may be silent. Its connections survive a shorter fault.
const SILENT_MAX: Duration = Duration::from_secs(30);
/// Further delay, so that the endpoints of one host need one search of the kernel's connections.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// The lost endpoints of one network. Their number is limited by its addresses.
pub(super) struct LostBackends {
    network: NetworkId,
    kernel: KernelAccess,
    port_targets: watch::Sender<BTreeMap<NetworkId, Arc<PortTargets>>>,
    /// When the connections to each address are reset.
    due: BTreeMap<IpAddr, Instant>,
}

impl LostBackends {
    pub(super) fn new(
        network: NetworkId,
        kernel: &KernelAccess,
        port_targets: &watch::Sender<BTreeMap<NetworkId, Arc<PortTargets>>>,
    ) -> Self {
        Self {
            network,
            kernel: kernel.clone(),
            port_targets: port_targets.clone(),
            due: BTreeMap::new(),
        }
    }

    /// Follows the endpoints until the node stops.
    pub(super) async fn run(mut self) -> Result<(), Stopped> {
        until_synced(&self.kernel.handle, self.network).await;
        let filter = ENDPOINTS.of(self.network).filter();
        let mut endpoints = self.kernel.handle.watch(filter, None);
        loop {
            let next = self.due.values().min().map(|due| *due + BATCH_DELAY);
            let outcome = tokio::select! {
                biased;
                event = endpoints.next() => match event? {
                    WatcherEvent::Snapshot { entries, .. } => self.handle_snapshot(&entries).await,
                    WatcherEvent::Change(revised) => {
                        self.handle_change(&revised.change);
                        Ok(())
                    }
                    WatcherEvent::State { .. } | WatcherEvent::Lagged => Ok(()),
                },
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => self.reset_due().await,
            };
            if let Err(error) = outcome {
                tracing::warn!(network = %self.network, %error, "cannot reset the connections to lost backends: they stay open");
            }
        }
    }

    fn handle_change(&mut self, change: &EntryChange) {
        self.mark_present(&addresses(&change.value));
        if change.kind == EntryChangeKind::Deleted(RemovalReason::OwnerDown) {
            self.mark_silent(addresses(&change.previous));
        }
    }

    /// A host may have failed while this daemon was stopped. Then only the kernel knows its backends.
    async fn handle_snapshot(&mut self, entries: &[EntryView]) -> io::Result<()> {
        let present = addresses(entries.iter().map(|entry| &entry.value));
        self.mark_present(&present);
        if let Some(kernel) = self.kernel.balancer(self.network).await? {
            self.mark_silent(&kernel.connected_servers().await? - &present);
        }
        Ok(())
    }

    fn mark_silent(&mut self, addresses: BTreeSet<IpAddr>) {
        let due = Instant::now() + SILENT_MAX;
        for address in addresses {
            self.due.entry(address).or_insert(due);
        }
    }

    fn mark_present(&mut self, addresses: &BTreeSet<IpAddr>) {
        for address in addresses {
            self.due.remove(address);
        }
        self.port_targets.send_if_modified(|all| {
            let targets = all.get_mut(&self.network);
            let Some(targets) = targets.filter(|targets| !targets.lost.is_disjoint(addresses))
            else {
                return false;
            };
            Arc::make_mut(targets).lost = &targets.lost - addresses;
            true
        });
    }

    async fn reset_due(&mut self) -> io::Result<()> {
        let now = Instant::now();
        let due = self.due.iter().filter(|(_, due)| **due <= now);
        let lost: BTreeSet<IpAddr> = due.map(|(address, _)| *address).collect();
        self.due.retain(|address, _| !lost.contains(address));
        tracing::debug!(network = %self.network, ?lost, "endpoints are lost, resetting the connections of services to them");
        self.port_targets.send_modify(|all| {
            if let Some(targets) = all.get_mut(&self.network) {
                Arc::make_mut(targets).lost.extend(&lost);
            }
        });
        let Some(kernel) = self.kernel.balancer(self.network).await? else {
            return Ok(());
        };
        kernel
            .reset_connections(|flow| lost.contains(&flow.server))
            .await?;
        // The process from before an upgrade accepts no requests. The current one does not depend on this feature of the kernel.
        if let Err(error) = kernel.abort_published(lost).await {
            tracing::info!(network = %self.network, %error, "cannot abort sockets: connections of published ports from before an upgrade stay open");
        }
        Ok(())
    }
}

/// Resets the connections to absent backends of all services except those with the addresses `kept`. A reset needs the service's address,
/// so it cannot follow the removal.
pub(super) async fn reset_before_removal(
    kernel: &KernelAccess,
    network: NetworkId,
    kept: &BTreeSet<IpAddr>,
) {
    let reset = async {
        let Some(balancer) = kernel.balancer(network).await? else {
            return Ok(());
        };
        let removed = &balancer.service_addresses().await? - kept;
        if removed.is_empty() {
            return Ok(());
        }
        let entries = kernel
            .handle
            .list(network, Some(ENDPOINTS.name()))
            .await
            .map_err(io::Error::other)?;
        let present = addresses(entries.iter().map(|entry| &entry.value));
        balancer
            .reset_connections(|flow| {
                removed.contains(&flow.destination) && !present.contains(&flow.server)
            })
            .await
    };
    if let Err(error) = reset.await {
        tracing::warn!(%network, %error, "cannot reset the connections of a removed service: they stay open");
    }
}

fn addresses<'a>(endpoints: impl IntoIterator<Item = &'a Value>) -> BTreeSet<IpAddr> {
    let values = endpoints.into_iter();
    let records = values.filter_map(|value| ENDPOINTS.read_record(value).ok());
    let prefixes = records.flat_map(|record| record.addresses());
    prefixes.map(|prefix| prefix.0.addr()).collect()
}
