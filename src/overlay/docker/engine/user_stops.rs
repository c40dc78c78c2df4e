//! The containers that a user has stopped. After a failed `docker start`, the engine no longer shows that.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;
use weft_controller::Controller;
use weft_plugin::{CallError, Client};
use weft_transport::clock::wall;

use super::{
    ReconcileError,
    access::EngineAccess,
    events::{is_sigkill, parse},
    listing::{EngineContainer, EngineEvent, query_value},
    records::{self, EngineRecord},
};

/// How long to wait for each past event.
const PAST_WITHIN: Duration = Duration::from_secs(1);

/// The time of the last stop of each container that may have a restart policy and a network of Weft, in nanoseconds since 1970.
#[derive(Serialize, Deserialize, Clone, Default, PartialEq)]
pub(super) struct UserStops(BTreeMap<String, u64>);

impl EngineRecord for UserStops {
    const KEY: &'static str = "docker.stops";
}

impl UserStops {
    /// Stores the stops and removals among these events. Forgets the stops from before the start of the engine, which has decided anew.
    pub(super) async fn record(
        controller: &Controller,
        events: &[EngineEvent],
        engine_start: SystemTime,
    ) -> Result<(), ReconcileError> {
        let changed = records::change(controller, |stops: &mut Self| {
            stops.0.retain(|_, at| time_of(*at) > engine_start);
            for event in events {
                if is_stop(event) {
                    stops.0.insert(event.actor.id.clone(), event.time);
                } else if event.action == "destroy" {
                    stops.0.remove(&event.actor.id);
                }
            }
        });
        changed.await.map(drop)
    }

    /// Keeps the stops from before the start of the engine if that has left their containers stopped, as with `unless-stopped`.
    pub(super) async fn renew(
        engine: &EngineAccess,
        engine_start: SystemTime,
    ) -> Result<(), ReconcileError> {
        let now = wall().0.saturating_mul(1_000_000);
        let mut stops: Self = records::read(&engine.controller).await?;
        let earlier = stops.0.iter_mut();
        for (id, at) in earlier.filter(|(_, at)| time_of(**at) <= engine_start) {
            let path = format!("/containers/{id}/json");
            match engine.client.get::<EngineContainer>(&path).await {
                Ok(container) if !container.is_running() && container.start_error().is_none() => {
                    *at = now;
                }
                // It may have been removed.
                Ok(_) | Err(CallError::Failed { .. } | CallError::TooLarge { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let changed = records::change(&engine.controller, |stored| *stored = stops);
        changed.await.map(drop)
    }

    /// Returns whether a user has stopped a container since the start of the engine, and it has not run since.
    pub(super) fn contains(
        &self,
        id: &str,
        container: &EngineContainer,
        engine_start: SystemTime,
    ) -> bool {
        self.0.get(id).copied().map(time_of).is_some_and(|stopped| {
            stopped > engine_start && container.started_at().is_some_and(|at| at <= stopped)
        })
    }
}

/// Returns whether an event ends a container in a way that its restart policy does not undo.
pub(super) fn is_stop(event: &EngineEvent) -> bool {
    event.action == "stop" || (event.action == "kill" && is_sigkill(&event.actor))
}

/// Returns the past events of containers, for the time in which no daemon ran. The engine keeps its last 256 events.
pub(super) async fn past_events(client: &Client) -> Result<Vec<EngineEvent>, CallError> {
    let filters = json!({"type": ["container"], "event": ["stop", "kill", "destroy"]});
    let now = wall().0;
    let path = format!(
        "/events?since=1&until={}.{:03}&filters={}",
        now / 1_000,
        now % 1_000,
        query_value(&filters)
    );
    let mut lines = client.lines(&path).await?;
    let mut events = Vec::new();
    // The stream ends at once, unless the engine's clock is behind.
    while let Ok(line) = timeout(PAST_WITHIN, lines.next()).await {
        let Some(line) = line? else { break };
        events.extend(parse(&line).ok());
    }
    Ok(events)
}

fn time_of(nanoseconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(nanoseconds)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn error_of_a_users_attempt_is_no_attempt_of_the_engine() {
        let file: EngineContainer = from_value(json!({"HasBeenManuallyStopped": true})).unwrap();
        let is_kept_stopped = |policy: &str| {
            let host = json!({"RestartPolicy": {"Name": policy}});
            let failed = json!({"State": {"Error": "no plugin"}, "HostConfig": host});
            let failed: EngineContainer = from_value(failed).unwrap();
            failed.is_kept_stopped(&file)
        };

        assert!(is_kept_stopped("unless-stopped"));
        assert!(!is_kept_stopped("always"));
    }

    #[test]
    fn stop_ends_with_a_start_of_the_container_or_of_the_engine() {
        let stops = UserStops([("db".to_owned(), 20_000_000_000)].into());
        let is_stopped = |started: &str, engine_start| {
            let state = json!({"StartedAt": format!("1970-01-01T00:00:{started}Z")});
            let container = from_value(json!({ "State": state })).unwrap();
            stops.contains(
                "db",
                &container,
                UNIX_EPOCH + Duration::from_secs(engine_start),
            )
        };

        assert!(is_stopped("19.999", 10));
        assert!(!is_stopped("20.001", 10));
        assert!(!is_stopped("19.999", 30));
    }
}
