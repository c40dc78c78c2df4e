//! Starts the containers that the engine could not start because of Weft. The engine tries only once, whatever the restart policy is.
//!
//! The engine's own record decides, so this also finds a container that failed while no daemon ran. A start after a user's stop is
//! repeated only if it has failed because a fixed address was not free yet.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::de::IgnoredAny;
use serde_json::json;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};
use weft_controller::{Controller, Faults};
use weft_core::{model::printable, phrases::ADDRESS_IN_USE};
use weft_plugin::{CallError, Client};
use weft_transport::{Backoff, clock::wall};

use super::{
    ContainerFiles, ReconcileError,
    access::EngineAccess,
    container_list::{ContainerSummary, list_containers},
    listing::{EngineContainer, EngineEvent},
    ownership::NetworkOwnership,
    process::EngineProcess,
    records,
    user_stops::UserStops,
};

/// First and longest pause between two searches, each with one attempt for each container.
const PAUSES: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// Longest pause while a container waits.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// Time limit of a request. A start may wait two minutes for a leader.
const START_MAX: Duration = Duration::from_secs(180);
/// The end of Weft's errors about a fixed address that a lost host may still use.
pub(crate) const ADDRESS_WAIT: &str =
    "a container with a restart policy starts by itself when the address is free";
/// A part of the engine's errors about the namespace of a container that does not run.
const NO_NAMESPACE: &str = " join ";

/// The failed containers of one engine. Its size is proportional to the number of stopped containers.
pub(super) struct FailedStarts {
    client: Client,
    process: EngineProcess,
    controller: Controller,
    driver: String,
    /// The problem of each failed container.
    failed: BTreeMap<String, String>,
    /// The warning about each container that is not retried, because another one has its address.
    conflicts: BTreeMap<String, String>,
}

/// Events that change which containers can start. All clones share them.
#[derive(Clone, Debug)]
pub(crate) struct StartSignals {
    /// Notified when a start may have failed.
    pub(crate) failure: Arc<Notify>,
    /// Whether the addresses of ended containers are released, so that each can get its own again.
    pub(super) is_released: watch::Sender<bool>,
    /// The containers that have stopped for another reason. Only a user starts them, and sees the error if that fails.
    ignored: watch::Sender<BTreeSet<String>>,
    /// Whether a container may have begun to wait for its address since the last search.
    has_address_wait: watch::Sender<bool>,
    /// When this daemon began to answer the engine.
    created: SystemTime,
}

impl Default for StartSignals {
    fn default() -> Self {
        Self {
            failure: Arc::default(),
            is_released: watch::Sender::default(),
            ignored: watch::Sender::default(),
            has_address_wait: watch::Sender::default(),
            created: UNIX_EPOCH + Duration::from_millis(wall().0),
        }
    }
}

impl StartSignals {
    /// Notes that a start has failed with [`ADDRESS_WAIT`].
    pub(crate) fn notify_address_wait(&self) {
        self.has_address_wait.send_replace(true);
    }

    /// Called for each run of the engine.
    pub(super) fn reset(&self) {
        self.is_released.send_replace(false);
        self.ignored.send_modify(BTreeSet::clear);
        self.notify_address_wait();
    }

    pub(super) fn handle_event(&self, event: &EngineEvent) {
        match event.action.as_str() {
            "stop" => self.ignore(&event.actor.id),
            "start" | "destroy" => self.forget(&event.actor.id),
            _ => {}
        }
    }

    fn is_ignored(&self, id: &str) -> bool {
        self.ignored.borrow().contains(id)
    }

    fn forget(&self, id: &str) {
        self.ignored.send_if_modified(|all| all.remove(id));
    }

    fn ignore(&self, id: &str) {
        self.ignored.send_modify(|all| all.extend([id.to_owned()]));
    }
}

impl FailedStarts {
    pub(super) fn new(engine: &EngineAccess, process: &EngineProcess) -> Self {
        Self {
            // A slow start must not open the circuit breaker of the client that follows the engine.
            client: Client::new(engine.client.address().clone(), START_MAX),
            process: process.clone(),
            controller: engine.controller.clone(),
            driver: engine.driver.clone(),
            failed: BTreeMap::new(),
            conflicts: BTreeMap::new(),
        }
    }

    pub(super) async fn run(mut self, signals: StartSignals) -> Infallible {
        let mut pauses = Backoff::new(PAUSES);
        loop {
            if let Err(error) = Box::pin(self.start_all(&signals)).await {
                // The next search must be as complete as this one.
                signals.notify_address_wait();
                tracing::debug!(%error, "cannot search for containers that have failed to start, retrying");
            }
            let pause = pauses.next_delay();
            if !self.failed.is_empty() {
                // The attempts of this task are failures, too.
                sleep(pause.min(RETRY_MAX)).await;
            } else if timeout(pause, signals.failure.notified()).await.is_ok() {
                pauses.reset();
                pauses.wait().await;
            }
        }
    }

    /// Starts one container after the other, so that each is recognised and gets its last address.
    async fn start_all(&mut self, signals: &StartSignals) -> Result<(), ReconcileError> {
        let found = self.search(signals).await?;
        self.conflicts.retain(|id, _| signals.is_ignored(id));
        self.failed = found
            .iter()
            .map(|(id, container)| (id.clone(), problem(container)))
            .collect();
        self.report();
        if found.is_empty() {
            return Ok(());
        }
        // Another address is better than no start.
        let mut released = signals.is_released.subscribe();
        let _ = timeout(RETRY_MAX, released.wait_for(|is_released| *is_released)).await;
        for (id, container) in found {
            // The user may have started and stopped it meanwhile.
            if !signals.is_ignored(&id) && self.inspect_failed(&id, signals).await?.is_some() {
                let path = format!("/containers/{id}/start");
                match self.client.post::<IgnoredAny>(&path, &()).await {
                    Ok(_) => {}
                    // As on a bridge. It must not take the address when its successor on another host restarts.
                    Err(error)
                        if error.to_string().contains(ADDRESS_IN_USE)
                            && *signals.is_released.borrow() =>
                    {
                        self.add_conflict(&id, &container, signals);
                    }
                    Err(error) => {
                        tracing::debug!(container = id, %error, "cannot start a container, retrying");
                        continue;
                    }
                }
            }
            self.failed.remove(&id);
            self.report();
        }
        Ok(())
    }

    /// Returns the containers that have failed because of Weft, then those that need a namespace of one of them.
    async fn search(
        &mut self,
        signals: &StartSignals,
    ) -> Result<Vec<(String, EngineContainer)>, ReconcileError> {
        let copies = self.controller.engine.networks().await?;
        let records = self.controller.context.network_list().await?;
        let mut found = Vec::new();
        if copies.is_empty() && records.is_empty() {
            return Ok(found);
        }
        self.process.until_accepting().await;
        let has_address_wait = signals.has_address_wait.send_replace(false);
        let states = if has_address_wait || !self.failed.is_empty() {
            json!(["exited", "created"])
        } else {
            json!(["exited"])
        };
        let mut stopped = list_containers(&self.client, &json!({ "status": states })).await?;
        let ownership = NetworkOwnership::read(&self.controller).await?;
        // A container that has not run in a network knows only its name.
        let is_copy = |name: &str, id: &str| {
            let mut names = records.iter().map(|record| record.name.as_str());
            copies.contains_key(id)
                || ownership.is_copy(id)
                || (id.is_empty()
                    && ownership.other(name).is_none()
                    && names.any(|own| own == name))
        };
        let needs_weft =
            |container: &ContainerSummary| container.networks().any(|(name, id)| is_copy(name, id));
        stopped.sort_by_cached_key(|container| !needs_weft(container));
        let mut others = Vec::new();
        for listed in stopped {
            let needs_weft = needs_weft(&listed);
            let is_waiting = self.failed.contains_key(&listed.id);
            let was_ignored = signals.is_ignored(&listed.id);
            if (needs_weft || is_waiting || !found.is_empty())
                && (!was_ignored || (needs_weft && has_address_wait))
                && let Some(container) = self.inspect_failed(&listed.id, signals).await?
            {
                let is_retried = has_error(&container, ADDRESS_WAIT)
                    || (!was_ignored
                        && (is_waiting
                            || self.is_engines_start(&listed, &container, signals).await?));
                if !is_retried {
                    signals.ignore(&listed.id);
                    continue;
                }
                // The container with its namespace may have been restarting at the last attempt.
                let is_ours = container.start_error().is_some_and(|error| {
                    let is_missing =
                        |network: &str| error.ends_with(&format!("network {network} not found"));
                    let lacks_other_network = listed.networks().any(|(name, id)| {
                        !is_copy(name, id) && (is_missing(name) || is_missing(id))
                    });
                    (needs_weft && !lacks_other_network && is_caused_by(&self.driver, error))
                        || (is_waiting && error.contains(NO_NAMESPACE))
                });
                let list = if is_ours { &mut found } else { &mut others };
                list.push((listed.id, container));
            }
        }
        while let Some(at) = others.iter().position(|(_, other)| {
            found.iter().any(|(id, main)| {
                other.shares_namespace_of(id) || other.shares_namespace_of(main.name())
            })
        }) {
            found.push(others.swap_remove(at));
        }
        Ok(found)
    }

    /// Returns whether the engine wanted to start a failed container by itself, and no earlier daemon has given up on it.
    async fn is_engines_start(
        &mut self,
        listed: &ContainerSummary,
        container: &EngineContainer,
        signals: &StartSignals,
    ) -> Result<bool, ReconcileError> {
        let stops: UserStops = records::read(&self.controller).await?;
        let engine_start = self.process.started_at();
        if engine_start.is_some_and(|start| stops.contains(&listed.id, container, start)) {
            return Ok(false);
        }
        let files = ContainerFiles::new(&self.controller).await?;
        let file = files.read(&listed.id).await;
        if file.is_some_and(|file| container.is_kept_stopped(&file)) {
            return Ok(false);
        }
        let failed_at = files.written_at(&listed.id).await;
        if has_error(container, ADDRESS_IN_USE) && failed_at.is_some_and(|at| at < signals.created)
        {
            self.add_conflict(&listed.id, container, signals);
            return Ok(false);
        }
        Ok(!listed.is_in_state("created"))
    }

    fn add_conflict(&mut self, id: &str, container: &EngineContainer, signals: &StartSignals) {
        signals.ignore(id);
        let name = container.name();
        let warning = format!(
            "container {name} could not start, because another one has its fixed address: free that and run `docker start {name}`, or remove it"
        );
        self.conflicts.insert(id.to_owned(), warning);
    }

    /// Returns `None` unless a container has a restart policy, and the engine has failed to start it.
    async fn inspect_failed(
        &self,
        id: &str,
        signals: &StartSignals,
    ) -> Result<Option<EngineContainer>, CallError> {
        // Before the request, so that the event of a start during it is not undone.
        signals.ignore(id);
        self.process.until_accepting().await;
        let inspected = match self
            .client
            .get::<EngineContainer>(&format!("/containers/{id}/json"))
            .await
        {
            Ok(container) if container.is_running() => Ok(None),
            Ok(container) if container.restarts() && container.start_error().is_some() => {
                Ok(Some(container))
            }
            Ok(_) | Err(CallError::TooLarge { .. }) => return Ok(None),
            // It was removed.
            Err(CallError::Failed { .. }) => Ok(None),
            Err(error) => Err(error),
        };
        signals.forget(id);
        inspected
    }

    fn report(&self) {
        let faults = Faults {
            problems: self.failed.values().cloned().collect(),
            warnings: self.conflicts.values().cloned().collect(),
        };
        self.controller
            .reachability
            .report_faults("docker starts", faults);
    }
}

impl Drop for FailedStarts {
    fn drop(&mut self) {
        self.failed.clear();
        self.conflicts.clear();
        self.report();
    }
}

fn has_error(container: &EngineContainer, part: &str) -> bool {
    container
        .start_error()
        .is_some_and(|error| error.contains(part))
}

fn problem(container: &EngineContainer) -> String {
    let name = container.name();
    let error = printable(container.start_error().map_or("", String::as_str));
    format!(
        "container {name} could not start, retrying (`docker update --restart no {name}` ends that): {error}"
    )
}

/// Returns whether the error of a start comes from Weft, from its absence, or from a copy that was removed.
fn is_caused_by(driver: &str, error: &str) -> bool {
    let of_driver = [
        format!("plugin \"{driver}\""),
        format!("driver \"{driver}\""),
        format!("driver {driver}"),
    ];
    let others = ["NetworkDriver.", "IpamDriver.", "Plugin.Activate"];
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
