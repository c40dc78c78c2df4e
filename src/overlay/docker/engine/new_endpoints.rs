//! Finds the container of a new endpoint without the list of its network, which grows with the containers.
//!
//! The plugin calls name the endpoint, and the `connect` event that follows them names the container. If only one endpoint of the
//! network waits for its event, they belong together. Otherwise the network is listed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use weft_core::model::{EndpointId, UnixMillis};

/// How long an endpoint waits for its event before its network is listed.
const EVENT_WITHIN: Duration = Duration::from_secs(2);
/// How long an endpoint is kept without an event. There is none if the start fails, or the engine is starting.
const KEPT: Duration = Duration::from_secs(30);
/// Maximum number of endpoints. Further ones are named when their network is listed.
const WAITING_MAX: usize = 4096;

/// The endpoints that wait for their `connect` event. All clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct NewEndpoints {
    waiting: Arc<watch::Sender<BTreeMap<EndpointId, NewEndpoint>>>,
}

#[derive(Debug)]
struct NewEndpoint {
    /// The engine's id.
    network: String,
    /// Time of the last plugin call, by the clock that the engine's events have.
    called: UnixMillis,
    /// Its container, if a list has shown it.
    container: Option<String>,
    /// Whether its event is late.
    is_overdue: bool,
    /// When its network is listed. If it is overdue or has a container: when it is forgotten.
    due: Instant,
}

/// The endpoint of a `connect` event.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ConnectedEndpoint {
    /// This one.
    Found(EndpointId),
    /// One that a list has shown already.
    Listed,
    /// The network must be listed.
    Unknown,
}

impl NewEndpoints {
    /// Notes a plugin call for an endpoint.
    pub(super) fn insert(&self, network: String, endpoint: EndpointId, now: UnixMillis) {
        self.waiting.send_modify(|waiting| {
            if waiting.len() < WAITING_MAX {
                let new = NewEndpoint {
                    network,
                    called: now,
                    container: None,
                    is_overdue: false,
                    due: Instant::now() + EVENT_WITHIN,
                };
                waiting.insert(endpoint, new);
            }
        });
    }

    /// Returns the endpoint of a container that was connected at this time, and stops waiting for it.
    pub(super) fn handle_connect(
        &self,
        network: &str,
        container: &str,
        at: UnixMillis,
    ) -> ConnectedEndpoint {
        let mut found = ConnectedEndpoint::Unknown;
        self.waiting.send_modify(|waiting| {
            let before = waiting.len();
            waiting.retain(|_, new| {
                new.network != network || new.container.as_deref() != Some(container)
            });
            let was_listed = waiting.len() < before;
            let candidates = waiting.iter().filter(|(_, new)| {
                new.network == network && new.container.is_none() && new.called <= at
            });
            let candidates: Vec<EndpointId> = candidates.map(|(id, _)| *id).take(2).collect();
            match (was_listed, candidates.as_slice()) {
                (true, []) => found = ConnectedEndpoint::Listed,
                (false, [only]) => {
                    waiting.remove(only);
                    found = ConnectedEndpoint::Found(*only);
                }
                _ => {}
            }
        });
        found
    }

    /// Returns whether the container of an endpoint is not known.
    pub(super) fn is_waiting(&self, endpoint: EndpointId) -> bool {
        let waiting = self.waiting.borrow();
        waiting
            .get(&endpoint)
            .is_some_and(|new| new.container.is_none())
    }

    /// Applies the list of a network: the container of each endpoint, `None` while it is not connected.
    pub(super) fn handle_list(&self, network: &str, listed: &BTreeMap<EndpointId, Option<&str>>) {
        self.waiting.send_modify(|waiting| {
            waiting.retain(|id, new| match listed.get(id) {
                _ if new.network != network || new.container.is_some() => true,
                Some(Some(container)) => {
                    new.container = Some((*container).to_owned());
                    new.due = Instant::now() + KEPT;
                    true
                }
                Some(None) => {
                    new.is_overdue = false;
                    new.due = Instant::now() + EVENT_WITHIN;
                    true
                }
                // The engine lists an endpoint only a moment after the call.
                None => !new.is_overdue,
            });
        });
    }

    /// Waits until endpoints have had no event in time, and returns their networks. Each is returned once, unless a list shows that it
    /// is still connecting.
    pub(super) async fn overdue(&self) -> BTreeSet<String> {
        let mut changed = self.waiting.subscribe();
        loop {
            let first = changed
                .borrow_and_update()
                .values()
                .map(|new| new.due)
                .min();
            tokio::select! {
                // The channel cannot close: `self` has the sender.
                _ = changed.changed() => continue,
                () = sleep_until(first.unwrap_or_else(Instant::now)), if first.is_some() => {}
            }
            let (mut networks, now) = (BTreeSet::new(), Instant::now());
            self.waiting.send_modify(|waiting| {
                waiting.retain(|_, new| {
                    if new.due > now {
                        return true;
                    }
                    let is_first_time =
                        new.container.is_none() && !std::mem::replace(&mut new.is_overdue, true);
                    if is_first_time {
                        networks.insert(new.network.clone());
                        new.due = now + KEPT;
                    }
                    is_first_time
                });
            });
            if !networks.is_empty() {
                return networks;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ConnectedEndpoint::*, *};

    const ONE: EndpointId = EndpointId(1);
    const TWO: EndpointId = EndpointId(2);

    #[test]
    fn event_belongs_to_the_only_endpoint_that_was_created_before_it() {
        let new = NewEndpoints::default();
        new.insert("app".to_owned(), ONE, UnixMillis(10));
        new.insert("app".to_owned(), TWO, UnixMillis(30));
        new.insert("shop".to_owned(), EndpointId(3), UnixMillis(10));

        assert_eq!(new.handle_connect("app", "a", UnixMillis(20)), Found(ONE));
        assert_eq!(new.handle_connect("app", "x", UnixMillis(25)), Unknown);
        assert_eq!(new.handle_connect("app", "b", UnixMillis(40)), Found(TWO));
    }

    #[test]
    fn container_of_a_listed_endpoint_does_not_get_another_one() {
        let new = NewEndpoints::default();
        new.insert("app".to_owned(), ONE, UnixMillis(10));
        new.insert("app".to_owned(), TWO, UnixMillis(10));

        let ambiguous = new.handle_connect("app", "x", UnixMillis(20));
        new.handle_list("app", &[(ONE, Some("a")), (TWO, None)].into());

        assert_eq!(ambiguous, Unknown);
        assert_eq!(new.handle_connect("app", "a", UnixMillis(20)), Unknown);
        assert_eq!(new.handle_connect("app", "b", UnixMillis(20)), Found(TWO));
    }

    #[tokio::test(start_paused = true)]
    async fn network_is_listed_if_the_event_is_missing() {
        let new = NewEndpoints::default();
        new.insert("app".to_owned(), ONE, UnixMillis(10));

        let overdue = new.overdue().await;
        new.handle_list("app", &BTreeMap::new());

        assert_eq!(overdue, ["app".to_owned()].into());
        assert_eq!(new.handle_connect("app", "a", UnixMillis(20)), Unknown);
    }
}
