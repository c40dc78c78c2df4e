//! The stored paths of sandboxes.
//!
//! A sandbox may disappear while this daemon is stopped: the host was rebooted, or the container ended.
//! Its endpoint stays on disk, with its address, until its engine or CNI runtime removes it, or it is
//! abandoned. It is not published again: clients
//! of a name that resolves to a stopped container would run into a timeout.

use std::{collections::BTreeSet, fs, path::Path};

use weft_cluster::{
    ControllerError, context::local_store::LocalStore, endpoints::publish::created,
};
use weft_core::{
    model::{EndpointId, EndpointRecord, NetworkId},
    overlay::LinkId,
};
use weft_dataplane::{Dataplane, DnsServers};
use weft_dns::SandboxedPlace;
use weft_store::{StoredEndpoint, StoredSandbox};

use super::Sandboxes;

/// Changes with every boot of the host.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

impl Sandboxes {
    /// Marks the stored endpoints without a sandbox as not joined. A sandbox without a path still exists if `dataplane` has its link.
    /// It takes no locks, so it must end before the controller runs.
    pub async fn check(&self, dataplane: Option<&dyn Dataplane>) -> Result<(), ControllerError> {
        let store = &self.store;
        if let Some(dataplane) = dataplane {
            let endpoints = store.access(|store| store.endpoints()).await?;
            for network in
                BTreeSet::from_iter(endpoints.iter().map(|endpoint| endpoint.record.network))
            {
                super::repair::find_sandboxes(store, dataplane, network).await?;
            }
        }
        let mut gone = store
            .access(|store| {
                let sandboxes = store.sandboxes()?;
                let host_boot = host_boot();
                let mut endpoints = store.endpoints()?;
                endpoints.retain(|endpoint| {
                    let sandbox = sandboxes.get(&endpoint.record.id);
                    endpoint.joined && sandbox.is_some_and(|sandbox| is_gone(sandbox, &host_boot))
                });
                Ok(endpoints)
            })
            .await?;
        if let Some(dataplane) = dataplane {
            let networks: BTreeSet<_> = gone
                .iter()
                .map(|endpoint| endpoint.record.network)
                .collect();
            for network in networks {
                let placed = still_placed(dataplane, network).await;
                gone.retain(|endpoint| !placed.contains(&endpoint.record.id));
            }
        }
        store
            .access(move |store| {
                for endpoint in gone.into_iter().map(created) {
                    store.put_endpoint(&endpoint)?;
                    let name = &endpoint.record.name;
                    tracing::info!(endpoint = %name, "sandbox is gone, endpoint not published");
                }
                Ok(())
            })
            .await
    }

    /// Serves the sandboxes of an earlier run. It takes no locks, so it must end before the controller receives requests.
    pub async fn restore(&self) -> Result<(), ControllerError> {
        let stored = self.store.access(|store| {
            Ok((
                store.endpoints()?,
                store.sandboxes()?,
                store.engine_addresses()?,
            ))
        });
        let (endpoints, sandboxes, of_engine) = stored.await?;
        for StoredEndpoint { record, .. } in endpoints.iter().filter(|endpoint| endpoint.joined) {
            let path = sandboxes
                .get(&record.id)
                .map(|sandbox| Path::new(&sandbox.path));
            // The sandbox of a virtual machine is not a path.
            let Some(path) = path.filter(|path| path.is_absolute()) else {
                continue;
            };
            let mut addresses = record.addresses();
            let servers =
                match addresses.any(|it| of_engine.contains(&(record.network, it.0.addr()))) {
                    true => DnsServers::Engine,
                    false => DnsServers::Any,
                };
            self.check_addresses(record, path.to_owned());
            self.sandbox_dns.restore(place(record, path, servers));
        }
        Ok(())
    }
}

pub(super) fn place(record: &EndpointRecord, path: &Path, servers: DnsServers) -> SandboxedPlace {
    SandboxedPlace {
        endpoint: record.id,
        network: record.network,
        path: path.to_owned(),
        servers,
    }
}

/// Stores the path of an endpoint's sandbox, before the endpoint is published.
pub(super) async fn remember_sandbox(
    store: &LocalStore,
    endpoint: EndpointId,
    path: &Path,
) -> Result<(), ControllerError> {
    let path = path.display().to_string();
    store
        .access(move |store| {
            let host_boot = host_boot();
            store.put_sandbox(endpoint, &StoredSandbox { host_boot, path })
        })
        .await
}

/// Returns the endpoints that Weft has moved into a sandbox, and that still have their link. The kernel deletes it with the sandbox.
/// An engine moves the link back to the host first, so its links prove no sandbox.
async fn still_placed(dataplane: &dyn Dataplane, network: NetworkId) -> BTreeSet<EndpointId> {
    let links = match dataplane.list(network).await {
        Ok(actual) => actual.links,
        Err(error) => {
            tracing::warn!(%network, %error, "cannot list links, so sandboxes without a path count as gone");
            return BTreeSet::new();
        }
    };
    let placed = dataplane.remembered(network).into_iter();
    let by_weft = placed.filter(|placed| placed.sandbox.is_some());
    let endpoints = by_weft.map(|placed| placed.placement.endpoint);
    endpoints
        .filter(|endpoint| links.contains_key(&LinkId::Endpoint(*endpoint)))
        .collect()
}

/// Returns whether the sandbox of an endpoint from an earlier run of this daemon does not exist.
pub(crate) async fn is_without_sandbox(
    store: &LocalStore,
    endpoint: &StoredEndpoint,
) -> Result<bool, ControllerError> {
    let (id, joined) = (endpoint.record.id, endpoint.joined);
    store
        .access(move |store| {
            let sandbox = store.sandbox(id)?;
            Ok(sandbox.map_or(!joined, |sandbox| is_sandbox_gone(&sandbox)))
        })
        .await
}

/// Returns whether a sandbox does not exist in this boot of the host.
pub(crate) fn is_sandbox_gone(sandbox: &StoredSandbox) -> bool {
    is_gone(sandbox, &host_boot())
}

fn host_boot() -> String {
    let id = fs::read_to_string(BOOT_ID);
    id.map(|id| id.trim().to_owned()).unwrap_or_default()
}

/// Returns whether a sandbox does not exist. Returns `false` if its directory is not visible: the daemon may run in a container.
fn is_gone(sandbox: &StoredSandbox, host_boot: &str) -> bool {
    if sandbox.host_boot != host_boot {
        return true;
    }
    let path = Path::new(&sandbox.path);
    let is_missing = |path: &Path| matches!(path.try_exists(), Ok(false));
    is_missing(path) && path.parent().is_some_and(Path::is_dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandbox_is_gone_after_reboot_or_when_its_file_is_missing() {
        let place = tempfile::tempdir().unwrap();
        let there = place.path().join("there");
        fs::write(&there, "").unwrap();
        let sandbox = |path: &Path| StoredSandbox {
            host_boot: "1".to_owned(),
            path: path.display().to_string(),
        };

        assert!(!is_gone(&sandbox(&there), "1"));
        assert!(is_gone(&sandbox(&there), "2"));
        assert!(is_gone(&sandbox(&place.path().join("gone")), "1"));
        assert!(!is_gone(&sandbox(&place.path().join("not/visible")), "1"));
    }
}
