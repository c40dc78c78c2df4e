//! Endpoints whose sandbox disappeared while this daemon was stopped: the host was rebooted, or the container ended.
//!
//! Such an endpoint stays on disk, with its address, until its engine or CNI runtime removes it. It is not published again: clients
//! of a name that resolves to a stopped container would run into a timeout.

use std::{fs, path::Path};

use crate::{
    controller::{ControllerError, context::local_store::LocalStore, endpoints::publish::created},
    core::model::EndpointId,
    store::{StoredEndpoint, StoredSandbox},
};

/// Changes with every boot of the host.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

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

/// Marks the stored endpoints whose sandbox does not exist as not joined.
pub(crate) async fn check_sandboxes(store: &LocalStore) -> Result<(), ControllerError> {
    store
        .access(|store| {
            let (sandboxes, host_boot) = (store.sandboxes()?, host_boot());
            let endpoints = store.endpoints()?.into_iter();
            for endpoint in endpoints.filter(|endpoint| endpoint.joined) {
                let sandbox = sandboxes.get(&endpoint.record.id);
                if sandbox.is_some_and(|sandbox| is_gone(sandbox, &host_boot)) {
                    let endpoint = created(endpoint);
                    store.put_endpoint(&endpoint)?;
                    let name = &endpoint.record.name;
                    tracing::info!(endpoint = %name, "sandbox is gone, endpoint not published");
                }
            }
            Ok(())
        })
        .await
}

/// Returns whether the sandbox of an endpoint from an earlier run of this daemon does not exist.
pub(super) async fn is_without_sandbox(
    store: &LocalStore,
    endpoint: &StoredEndpoint,
) -> Result<bool, ControllerError> {
    let (id, joined) = (endpoint.record.id, endpoint.joined);
    store
        .access(move |store| {
            let sandbox = store.sandbox(id)?;
            Ok(sandbox.map_or(!joined, |sandbox| is_gone(&sandbox, &host_boot())))
        })
        .await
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
