//! Finds sandboxes again that have lost their path, and configures the interface of an endpoint again.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::time::sleep;
use weft_cluster::{
    ControllerError, EndpointView,
    context::{OVERLAY, local_store::LocalStore},
};
use weft_core::{
    model::{EndpointRecord, NetworkId, NetworkRecord},
    services::hosts::is_host,
};
use weft_dataplane::{Dataplane, DataplaneError, DnsServers, OpenSandbox, SandboxAttachment};
use weft_driver::{Driver, DriverError, Joined, SandboxPlace};
use weft_transport::Stopped;

use super::{
    Sandboxes,
    stored::{is_sandbox_gone, remember_sandbox},
};

/// Time in which a runtime that removes the path of a sandbox also removes its endpoints.
const LEFT_WITHIN: Duration = Duration::from_secs(1);

impl Sandboxes {
    /// Restores the state, the MAC address, the addresses and the routes of the interface of an endpoint of this node.
    pub(crate) async fn repair(
        self: &Arc<Self>,
        network: &str,
        endpoint: &str,
    ) -> Result<EndpointView, ControllerError> {
        let network = self.context.ready_network(network).await?;
        let this = self.clone();
        let endpoint = endpoint.to_owned();
        let repaired = async move { this.repair_now(network, &endpoint).await };
        self.context.run_in_task(Box::pin(repaired)).await?
    }

    async fn repair_now(
        &self,
        network: NetworkRecord,
        endpoint: &str,
    ) -> Result<EndpointView, ControllerError> {
        let lock = self.locks.lock(network.id).await;
        let stored = self.endpoints.own_endpoint(&network, endpoint).await?;
        let dataplane = self
            .dataplane
            .get()
            .ok_or(DriverError::Sandbox(DataplaneError::NoLinks))?;
        let mut placed = dataplane.remembered(network.id).into_iter();
        let placed =
            placed.find(|placed| stored.joined && placed.placement.endpoint == stored.record.id);
        let placed = placed.ok_or_else(|| ControllerError::Named {
            text: format!("endpoint {endpoint} is in no network namespace that this node knows: join it with --netns"),
            error: Box::new(ControllerError::NoSuchEndpoint { network: network.name.clone(), endpoint: endpoint.to_owned() }),
        })?;
        let mut placement = placed.placement;
        // A container with both families may have disabled IPv6 on purpose.
        let missing = self
            .publisher
            .missing_address(stored.record.id)
            .filter(|address| address.is_ipv6());
        if missing.is_some()
            && OpenSandbox::at(&placed.path)
                .is_ok_and(|open| open.is_some_and(|open| open.has_disabled_ipv6()))
        {
            placement
                .addresses
                .retain(|prefix| prefix.0.addr().is_ipv4());
            placement
                .routes
                .retain(|(prefix, _)| prefix.0.addr().is_ipv4());
        }
        let done = dataplane
            .place(&placed.link, &placed.path, &placement)
            .await;
        done.map_err(DriverError::from)?;
        drop(lock);
        self.check_addresses(&stored.record, placed.path);
        // The routes for the replies of published ports end with a link that is down.
        self.features.compare(network.id).await?;
        Ok(self.context.view(&stored, None))
    }

    /// Gives a sandbox that has lost its path another one while a process runs in it, so that it keeps its names.
    pub(crate) async fn follow_lost_paths(self: Arc<Self>) -> Result<(), Stopped> {
        loop {
            let lost = self.sandbox_dns.lost_paths().await;
            sleep(LEFT_WITHIN).await;
            for network in lost {
                if let Err(error) = self.serve_moved_sandboxes(network).await {
                    tracing::warn!(%network, %error, "cannot search sandboxes without a path: their containers resolve no names");
                }
            }
        }
    }

    async fn serve_moved_sandboxes(&self, network: NetworkId) -> Result<(), ControllerError> {
        let Some(dataplane) = self.dataplane.get() else {
            return Ok(());
        };
        let _lock = self.locks.lock(network).await;
        for (record, path) in find_sandboxes(&self.store, &**dataplane, network).await? {
            self.serve_sandbox(&record, &path, DnsServers::Any).await;
        }
        Ok(())
    }

    /// Moves the interface of a restored endpoint into its sandbox if that has none: the runtime directory was removed, with the
    /// namespace of the network and the records of the data plane.
    pub(crate) async fn restore_interface(
        &self,
        driver: &dyn Driver,
        record: &EndpointRecord,
        mut joined: Joined,
    ) -> Result<(), ControllerError> {
        let id = record.id;
        let path = self.endpoints.sandbox_path(id).await?;
        let path = path.filter(|_| !is_host(self.context.node(), id));
        let Some((path, sandbox)) =
            path.and_then(|path| Some((path.clone(), OpenSandbox::at(&path).ok()??)))
        else {
            return Ok(());
        };
        let has_address = |all: Vec<_>| record.addresses().any(|own| all.contains(&own.0.addr()));
        let is_overlay = self
            .context
            .network_by_id(record.network)
            .await?
            .driver
            .as_str()
            == OVERLAY;
        if !is_overlay || sandbox.is_host() || sandbox.addresses().await.is_ok_and(has_address) {
            return Ok(());
        }
        let of_engine = self.store.access(|store| store.engine_addresses()).await?;
        let is_of_engine = record
            .addresses()
            .any(|own| of_engine.contains(&(record.network, own.0.addr())));
        if is_of_engine {
            joined.gateways.clear();
        }
        let place = SandboxPlace { path, name: None };
        match driver.move_to_sandbox(record, &joined, &place).await {
            Ok(_name) if is_of_engine => driver.moved_by_engine(record, &joined, &place.path).await,
            Ok(_name) => {}
            Err(error) => {
                tracing::warn!(endpoint = %record.name, %error, "cannot give a container its interface again");
            }
        }
        Ok(())
    }
}

/// Stores a working path for each sandbox of a network that has none. Release 0.1.0 has stored it only in the data plane, and a
/// namespace with a process outlives its name. Returns these endpoints with their new paths.
pub(super) async fn find_sandboxes(
    store: &LocalStore,
    dataplane: &dyn Dataplane,
    network: NetworkId,
) -> Result<Vec<(EndpointRecord, PathBuf)>, ControllerError> {
    let mut found = Vec::new();
    for placed in dataplane.remembered(network) {
        let id = placed.placement.endpoint;
        let Some(endpoint) = store
            .own_endpoint_by_id(network, id)
            .await?
            .filter(|stored| stored.joined)
        else {
            continue;
        };
        let Some(path) = current_path(dataplane, network, placed).await else {
            continue;
        };
        let stored = store.access(move |store| store.sandbox(id)).await?;
        if stored
            .is_none_or(|stored| Path::new(&stored.path) != path && is_lost(dataplane, &stored))
        {
            remember_sandbox(store, id, &path).await?;
            tracing::info!(endpoint = %endpoint.record.name, path = %path.display(), "found the sandbox of an endpoint again");
            found.push((endpoint.record, path));
        }
    }
    Ok(found)
}

fn is_lost(dataplane: &dyn Dataplane, stored: &weft_store::StoredSandbox) -> bool {
    let path = Path::new(&stored.path);
    path.is_absolute() && (is_sandbox_gone(stored) || dataplane.sandbox(path) == Ok(None))
}

async fn current_path(
    dataplane: &dyn Dataplane,
    network: NetworkId,
    mut placed: SandboxAttachment,
) -> Option<PathBuf> {
    if weft_dataplane::sandbox_exists(dataplane, &placed) {
        return Some(placed.path);
    }
    placed.path = OpenSandbox::find(placed.sandbox?, placed.placement.mac).await?;
    dataplane.remember(network, &placed).ok()?;
    Some(placed.path)
}
