//! Reads the engine's events. The endpoints of an ended container are removed from the database at once; all other events wait for the
//! reconciliation in progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError},
};

use tokio::sync::mpsc;
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_controller::{Controller, PROJECT_LABEL};
use weft_core::model::{EndpointId, NetworkId};
use weft_plugin::{CallError, Lines};

use super::{
    addresses::ContainerAddresses,
    listing::{Actor, EngineEvent},
    names::UNCONNECTED_PREFIX,
    projects::{ONE_OFF_LABEL, SERVICE_LABEL},
};

/// Maximum number of waiting events. At the limit, the stream is not read.
pub(super) const WAITING_MAX: usize = 1024;
/// The attributes that are read. An event also has all labels of its container, which would fill the queue.
const ATTRIBUTES: [&str; 7] = [
    "container",
    "name",
    "signal",
    "type",
    PROJECT_LABEL,
    SERVICE_LABEL,
    ONE_OFF_LABEL,
];

/// An endpoint in its network.
pub(super) type Place = (NetworkId, EndpointId);

/// The endpoints that each container has had. Removed containers are not in it.
#[derive(Clone, Default)]
pub(super) struct ContainerEndpoints {
    of: Arc<Mutex<BTreeMap<String, BTreeSet<Place>>>>,
}

impl ContainerEndpoints {
    /// Notes that a container has an endpoint.
    pub(super) fn record(&self, container: &str, place: Place) {
        if !container.starts_with(UNCONNECTED_PREFIX) {
            let mut all = self.lock();
            all.entry(container.to_owned()).or_default().insert(place);
        }
    }

    /// Removes a container that has ended, and returns its endpoints.
    pub(super) fn take(&self, container: &str) -> BTreeSet<Place> {
        self.lock().remove(container).unwrap_or_default()
    }

    pub(super) fn contains(&self, container: &str) -> bool {
        self.lock().contains_key(container)
    }

    pub(super) fn all(&self) -> BTreeMap<String, BTreeSet<Place>> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, BTreeSet<Place>>> {
        // Each change is a single insert or remove, so a panic cannot leave it incomplete.
        self.of.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A message to the reconciliation.
#[derive(Debug)]
pub(super) enum EventMessage {
    /// An event that cannot be read: anything may have changed.
    Unknown,
    /// An event other than the end of a container.
    Event(EngineEvent),
    /// A container has received SIGKILL from the engine. Its endpoints are already removed.
    Killed(EngineEvent),
}

/// Reads events until the engine stops.
pub(super) async fn read_events(
    mut events: Lines,
    controller: Controller,
    places: ContainerEndpoints,
    addresses: Option<ContainerAddresses>,
    messages: mpsc::Sender<EventMessage>,
) {
    loop {
        let event = match events.next().await {
            Ok(Some(line)) => parse(&line),
            Err(error @ CallError::TooLarge { .. }) => Err(error.into()),
            Ok(None) | Err(_) => return,
        };
        if let (Ok(event), Some(addresses)) = (&event, &addresses) {
            addresses.handle_event(event);
        }
        let message = match event {
            Ok(event) if is_end(&event) => {
                hide(&controller, places.take(&event.actor.id)).await;
                if event.action != "kill" {
                    continue;
                }
                EventMessage::Killed(event)
            }
            Ok(event) => EventMessage::Event(event),
            Err(error) => {
                tracing::debug!(%error, "unknown event of the Docker engine");
                EventMessage::Unknown
            }
        };
        if messages.send(message).await.is_err() {
            return;
        }
    }
}

pub(super) fn parse(line: &[u8]) -> anyhow::Result<EngineEvent> {
    let mut event: EngineEvent = serde_json::from_slice(line)?;
    let attributes = &mut event.actor.attributes;
    attributes.retain(|name, _| ATTRIBUTES.contains(&name.as_str()));
    Ok(event)
}

/// Removes the endpoints of an ended container from the database. The engine calls the plugin later, after its own cleanup.
async fn hide(controller: &Controller, places: BTreeSet<Place>) {
    for (network, endpoint) in places {
        match controller.engine.hide(network, endpoint).await {
            Ok(()) => {
                tracing::debug!(%network, %endpoint, "endpoint hidden: its container has ended");
            }
            Err(error) => {
                tracing::debug!(%network, %endpoint, %error, "cannot hide the endpoint of an ended container before it leaves");
            }
        }
    }
}

/// Returns whether a container has ended, or received SIGKILL.
fn is_end(event: &EngineEvent) -> bool {
    match (event.kind.as_str(), event.action.as_str()) {
        ("container", "die") => true,
        ("container", "kill") => is_sigkill(&event.actor),
        _ => false,
    }
}

pub(super) fn is_sigkill(actor: &Actor) -> bool {
    let signal = actor.attributes.get("signal").map(String::as_str);
    matches!(signal, Some("9" | "KILL" | "SIGKILL"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn container_has_ended_after_die_or_sigkill() {
        let event = |kind: &str, action: &str, signal: Option<&str>| {
            let attributes = match signal {
                Some(signal) => json!({ "signal": signal }),
                None => json!(null),
            };
            let actor = json!({"ID": "c1", "Attributes": attributes});
            serde_json::from_value(json!({"Type": kind, "Action": action, "Actor": actor})).unwrap()
        };

        for (kind, action, signal, ended) in [
            ("container", "die", None, true),
            ("container", "kill", Some("9"), true),
            ("container", "kill", Some("SIGKILL"), true),
            ("container", "kill", Some("15"), false),
            ("container", "kill", Some("1"), false),
            ("container", "kill", None, false),
            ("container", "stop", None, false),
            ("network", "die", None, false),
        ] {
            let case = format!("{kind} {action} {signal:?}");
            assert_eq!(is_end(&event(kind, action, signal)), ended, "{case}");
        }
    }
}
