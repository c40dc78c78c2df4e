//! Starts the containers that the engine could not start because of Weft. The engine tries only once, whatever the restart policy is.
//!
//! The engine's own record decides, so this also finds a container that failed while no daemon ran.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use serde::de::IgnoredAny;
use serde_json::json;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};
use weft_controller::{Controller, Faults};
use weft_core::model::printable;
use weft_plugin::{CallError, Client};

use super::{
    ReconcileError,
    listing::EngineContainer,
    process::EngineProcess,
    stopped_containers::{ContainerSummary, list_containers},
};

/// First and longest pause between two searches, each with one attempt for each container.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Longest pause while a container waits.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Time limit of a request. A start may wait two minutes for a leader.
const START_MAX: Duration = Duration::from_secs(180);

/// The failed containers of one engine. Its size is proportional to the number of stopped containers.
pub(super) struct FailedStarts {
    client: Client,
    process: EngineProcess,
    controller: Controller,
    driver: String,
    /// The problem of each failed container.
    failed: BTreeMap<String, String>,
    /// The stopped containers that need no further inspection.
    ignored: BTreeSet<String>,
}

/// Events that change which containers can start. All clones share them.
#[derive(Clone, Debug, Default)]
pub(in crate::docker) struct StartSignals {
    /// Notified when a start may have failed.
    pub(in crate::docker) failure: Arc<Notify>,
    /// Whether the addresses of ended containers are released, so that each can get its own again.
    pub(super) is_released: watch::Sender<bool>,
}

impl FailedStarts {
    pub(super) fn new(
        client: &Client,
        process: &EngineProcess,
        controller: &Controller,
        driver: &str,
    ) -> Self {
        Self {
            // A slow start must not open the circuit breaker of the client that follows the engine.
            client: Client::new(client.address().clone(), START_MAX),
            process: process.clone(),
            controller: controller.clone(),
            driver: driver.to_owned(),
            failed: BTreeMap::new(),
            ignored: BTreeSet::new(),
        }
    }

    pub(super) async fn run(mut self, signals: StartSignals) -> Infallible {
        let mut pause = PAUSE_MIN;
        loop {
            if let Err(error) = Box::pin(self.start_all(&signals)).await {
                tracing::debug!(%error, "cannot search for containers that have failed to start, retrying");
            }
            if !self.failed.is_empty() {
                // The attempts of this task are failures, too.
                sleep(pause.min(RETRY_MAX)).await;
                self.ignored.clear();
            } else if timeout(pause, signals.failure.notified()).await.is_ok() {
                self.ignored.clear();
                pause = PAUSE_MIN;
                sleep(pause).await;
            }
            pause = PAUSE_MAX.min(pause * 2);
        }
    }

    /// Starts one container after the other, so that each is recognised and gets its last address.
    async fn start_all(&mut self, signals: &StartSignals) -> Result<(), ReconcileError> {
        let found = self.search().await?;
        self.failed = found.iter().cloned().collect();
        self.report();
        if found.is_empty() {
            return Ok(());
        }
        // Another address is better than no start.
        let _ = timeout(
            RETRY_MAX,
            signals
                .is_released
                .subscribe()
                .wait_for(|is_released| *is_released),
        )
        .await;
        for (id, _) in found {
            // The user may have started and stopped it meanwhile.
            if self.problem(&id).await?.is_some() {
                let path = format!("/containers/{id}/start");
                if let Err(error) = self.client.post::<IgnoredAny>(&path, &()).await {
                    tracing::debug!(container = id, %error, "cannot start a container, retrying");
                    continue;
                }
            }
            self.failed.remove(&id);
            self.report();
        }
        Ok(())
    }

    /// Returns the failed containers with their problems. Each sidecar follows the container that has its network.
    async fn search(&mut self) -> Result<Vec<(String, String)>, ReconcileError> {
        let copies = self.controller.engine.networks().await?;
        let records = self.controller.context.network_list().await?;
        if copies.is_empty() && records.is_empty() {
            return Ok(Vec::new());
        }
        self.process.until_accepting().await;
        let stopped = list_containers(&self.client, &json!({"status": ["exited"]})).await?;
        let ids: BTreeSet<&String> = stopped.iter().map(|container| &container.id).collect();
        self.ignored.retain(|id| ids.contains(id));
        let mut found: Vec<(String, String)> = Vec::new();
        let (sidecars, others): (Vec<&ContainerSummary>, Vec<_>) =
            stopped.iter().partition(|container| container.is_sidecar());
        for container in others.iter().chain(&sidecars) {
            let is_failed = |main: &&ContainerSummary| {
                container.is_sidecar_of(main) && found.iter().any(|(id, _)| *id == main.id)
            };
            let needs_weft = self.failed.contains_key(&container.id)
                || container.network_ids().any(|id| copies.contains_key(id))
                || records
                    .iter()
                    .any(|record| container.refers_to(record.name.as_str()))
                || (container.is_sidecar() && others.iter().any(is_failed));
            if !needs_weft || self.ignored.contains(&container.id) {
                continue;
            }
            match self.problem(&container.id).await? {
                Some(problem) => found.push((container.id.clone(), problem)),
                None => self.ignored.extend([container.id.clone()]),
            }
        }
        Ok(found)
    }

    /// Returns `None` unless a container has a restart policy, and its last start has failed because of Weft.
    async fn problem(&self, id: &str) -> Result<Option<String>, CallError> {
        self.process.until_accepting().await;
        let container: EngineContainer =
            match self.client.get(&format!("/containers/{id}/json")).await {
                // It was removed, or must not delay the others.
                Err(CallError::Failed { .. } | CallError::TooLarge { .. }) => return Ok(None),
                answer => answer?,
            };
        let error = container.start_error();
        let error = error.filter(|error| container.restarts() && is_caused_by(&self.driver, error));
        let name = container.name();
        Ok(error.map(|error| format!(
            "container {name} could not start, retrying (`docker update --restart no {name}` ends that): {}",
            printable(error)
        )))
    }

    fn report(&self) {
        let faults = Faults {
            problems: self.failed.values().cloned().collect(),
            ..Faults::default()
        };
        self.controller
            .reachability
            .report_faults("docker starts", faults);
    }
}

impl Drop for FailedStarts {
    fn drop(&mut self) {
        self.failed.clear();
        self.report();
    }
}

/// Returns whether the error of a start comes from Weft, from its absence, or from a copy that was removed.
fn is_caused_by(driver: &str, error: &str) -> bool {
    // As on a bridge. The container must not take the address when its successor on another host restarts.
    if error.contains(" is in use by ") {
        return false;
    }
    let of_driver = [
        format!("plugin \"{driver}\""),
        format!("driver \"{driver}\""),
        format!("driver {driver}"),
    ];
    let others = [
        "NetworkDriver.",
        "IpamDriver.",
        "Plugin.Activate",
        "cannot join network",
    ];
    let mut causes = of_driver.iter().map(String::as_str).chain(others);
    let last = error.rsplit(": ").next().unwrap_or(error);
    causes.any(|cause| error.contains(cause))
        || (last.starts_with("network ") && last.ends_with(" not found"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_that_a_bridge_also_has_are_not_caused_by_weft() {
        for (error, expected) in [
            (
                "failed to set up container networking: plugin \"weft\" not found",
                true,
            ),
            ("IpamDriver.RequestAddress: no leader", true),
            (
                "failed to set up container networking: network 0a1b not found",
                true,
            ),
            (
                "IpamDriver.RequestAddress: address 10.0.0.5 is in use by db@h2; choose another address",
                false,
            ),
            (
                "Bind for 0.0.0.0:80 failed: port is already allocated",
                false,
            ),
            (
                "error looking up volume plugin nfs: plugin \"nfs\" not found",
                false,
            ),
        ] {
            assert_eq!(is_caused_by("weft", error), expected, "{error}");
        }
    }
}
