//! Decides whether a container can serve: it is healthy, is not paused, and has not received its stop signal.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use nix::sys::signal::Signal;
use tokio::time::Instant;
use weft_core::model::EndpointId;

use super::listing::EngineContainer;

/// Time after which a container that has ignored its stop signal serves again. Only `docker kill` leaves one running.
const STOPPING_MAX: Duration = Duration::from_secs(600);
/// The number of `SIGRTMIN` in the engine.
const REAL_TIME_FIRST: i32 = 34;

/// The state of the endpoints of running containers, by the id of the container.
#[derive(Default)]
pub(super) struct ContainerReadiness(BTreeMap<String, EndpointStates>);

#[derive(Default)]
struct EndpointStates {
    /// With the time of the signal. A container that starts again has other endpoints.
    stopping: BTreeMap<EndpointId, Instant>,
    /// Those that were reported as healthy without a health check. A user may then set their health.
    reported: BTreeSet<EndpointId>,
}

impl ContainerReadiness {
    /// Handles a signal to a container with these endpoints. Returns whether it is stopping.
    pub(super) fn handle_signal(
        &mut self,
        id: &str,
        container: Option<&EngineContainer>,
        signal: &str,
        endpoints: impl IntoIterator<Item = EndpointId>,
    ) -> bool {
        let own = container.and_then(|container| signal_number(container.stop_signal()));
        let is_stopping = signal_number(signal)
            .is_some_and(|signal| signal == Signal::SIGTERM as i32 || Some(signal) == own);
        if is_stopping {
            let stopping = endpoints
                .into_iter()
                .map(|endpoint| (endpoint, Instant::now()));
            self.0.entry(id.to_owned()).or_default().stopping = stopping.collect();
        }
        is_stopping
    }

    pub(super) fn is_stopping(&self, id: &str, endpoint: EndpointId) -> bool {
        let states = self.0.get(id);
        let signalled = states.and_then(|states| states.stopping.get(&endpoint));
        signalled.is_some_and(|at| at.elapsed() < STOPPING_MAX)
    }

    /// Returns the health to report for an endpoint; `None` if it keeps the one that it has.
    pub(super) fn health(
        &self,
        id: &str,
        container: &EngineContainer,
        endpoint: EndpointId,
    ) -> Option<bool> {
        if self.is_stopping(id, endpoint) {
            return Some(false);
        }
        let states = self.0.get(id);
        let is_reported = states.is_some_and(|states| states.reported.contains(&endpoint));
        container
            .is_healthy(endpoint)
            .or((!is_reported).then_some(true))
    }

    /// Notes that a result of [`Self::health`] was published. `current` has all endpoints of the container.
    pub(super) fn record(
        &mut self,
        id: &str,
        endpoint: EndpointId,
        is_healthy: bool,
        current: &BTreeMap<String, EndpointId>,
    ) {
        let reported = &mut self.0.entry(id.to_owned()).or_default().reported;
        reported
            .retain(|known| *known != endpoint && current.values().any(|current| current == known));
        reported.extend(is_healthy.then_some(endpoint));
    }

    /// Removes a container that no longer exists.
    pub(super) fn remove(&mut self, id: &str) {
        self.0.remove(id);
    }
}

/// Reads a signal as the engine does: `15`, `term`, `SIGTERM` or `SIGRTMIN+3`.
fn signal_number(text: &str) -> Option<i32> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    if let Some(offset) = name.strip_prefix("RTMIN+") {
        return REAL_TIME_FIRST.checked_add(offset.parse().ok()?);
    }
    let named = format!("SIG{name}")
        .parse::<Signal>()
        .map(|signal| signal as i32);
    named.ok().or(name.parse().ok())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn endpoint_is_unhealthy_from_the_stop_signal_until_the_container_has_outlived_it() {
        let container: EngineContainer =
            from_value(json!({"Config": {"StopSignal": "SIGRTMIN+3"}})).unwrap();
        let mut readiness = ContainerReadiness::default();
        let [first, restarted] = [EndpointId(1), EndpointId(2)];

        let stops = ["1", "37", "15"]
            .map(|signal| readiness.handle_signal("c", Some(&container), signal, [first]));

        assert_eq!(stops, [false, true, true]);
        assert_eq!(readiness.health("c", &container, first), Some(false));
        assert_eq!(readiness.health("c", &container, restarted), Some(true));
        tokio::time::advance(STOPPING_MAX).await;
        assert_eq!(readiness.health("c", &container, first), Some(true));
    }
}
