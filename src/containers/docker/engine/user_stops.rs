//! The containers that a user has stopped. After a failed `docker start`, the engine no longer shows that.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use weft_controller::Controller;

use super::{
    ReconcileError,
    listing::{EngineContainer, EngineEvent},
    records::{self, EngineRecord},
};

/// The time of the last stop of each container with a restart policy in a network of Weft, in nanoseconds since 1970.
#[derive(Serialize, Deserialize, Clone, Default, PartialEq)]
pub(super) struct UserStops(BTreeMap<String, u64>);

impl EngineRecord for UserStops {
    const KEY: &'static str = "docker.stops";
}

impl UserStops {
    /// Stores the event `stop` of a container. Forgets the stops from before the start of the engine, which has decided anew.
    pub(super) async fn record(
        controller: &Controller,
        event: &EngineEvent,
        engine_start: SystemTime,
    ) -> Result<(), ReconcileError> {
        let changed = records::change(controller, |stops: &mut Self| {
            stops.0.retain(|_, at| time_of(*at) > engine_start);
            stops.0.insert(event.actor.id.clone(), event.time);
        });
        changed.await.map(drop)
    }

    /// Forgets a removed container.
    pub(super) async fn forget(controller: &Controller, id: &str) -> Result<(), ReconcileError> {
        let changed = records::change(controller, |stops: &mut Self| {
            stops.0.remove(id);
        });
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
            stopped > engine_start && container.finished_at().is_some_and(|at| at <= stopped)
        })
    }
}

fn time_of(nanoseconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_nanos(nanoseconds)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn stop_ends_with_a_start_of_the_container_or_of_the_engine() {
        let stops = UserStops([("db".to_owned(), 20_000_000_000)].into());
        let is_stopped = |finished: &str, engine_start| {
            let state = json!({"FinishedAt": format!("1970-01-01T00:00:{finished}Z")});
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
