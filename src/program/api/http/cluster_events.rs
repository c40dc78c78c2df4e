//! `GET /v1/watch/cluster`: the changes of members, networks, services and endpoints in one stream.

use axum::{extract::State, response::sse::Event};
use futures_util::stream;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::Failure;
use weft_controller::{ClusterChange, EndpointView};
use weft_core::{
    model::{EndpointId, Name, NetworkId},
    netdb::EntryChange,
    services::reservations::is_reservation,
    tables::{ENDPOINTS, NETWORKS, READINESS, SERVICES},
};

use super::{
    event_source::EventSourceQuery,
    extract::QueryString,
    responses::Events,
    routes::{Api, slot},
    transitions::{self, Transition},
    types::{ChangeKind, Endpoint, EndpointState},
    views::{self, NameIndex},
};

/// An event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterEvent {
    /// The same on all nodes, and in `GET /v1/cluster/arrivals`.
    pub id: String,
    /// What has changed.
    #[serde(flatten)]
    pub subject: EventSubject,
}

/// What has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum EventSubject {
    /// All changes from now on follow, so a client reads the lists now. It is repeated after changes were lost.
    Synced,
    /// A member.
    Member(Transition),
    /// A network.
    Network {
        /// Kind of the change.
        kind: ChangeKind,
        /// Its name.
        name: Name,
    },
    /// A service.
    Service {
        /// Kind of the change.
        kind: ChangeKind,
        /// Its network.
        network: NetworkId,
        /// Its name.
        name: Name,
    },
    /// A joined endpoint.
    Endpoint {
        /// Kind of the change.
        kind: ChangeKind,
        /// The endpoint, without the names of its node and its network.
        endpoint: Endpoint,
    },
    /// Whether an endpoint gets connections of services.
    Readiness {
        /// The endpoint.
        endpoint: EndpointId,
        /// `false` while its health check fails.
        healthy: bool,
        /// Whether a user has drained it.
        draining: bool,
    },
}

impl EventSubject {
    /// Returns the value of the field `event`.
    fn event_type(&self) -> &'static str {
        match self {
            Self::Synced => "synced",
            Self::Member(_) => "member",
            Self::Network { .. } => "network",
            Self::Service { .. } => "service",
            Self::Endpoint { .. } => "endpoint",
            Self::Readiness { .. } => "readiness",
        }
    }
}

pub(super) async fn watch(
    State(api): State<Api>,
    QueryString(query): QueryString<EventSourceQuery>,
) -> Result<Events<ClusterEvent>, Failure> {
    // Released clients listen for `message`, which an event with a type would not reach.
    let has_types = query.eventsource;
    let state = (
        api.controller.watch_cluster(),
        api.stop.clone(),
        slot(&api.watchers)?,
    );
    let events = stream::unfold(state, move |(mut changes, stop, slot)| async move {
        let event = loop {
            let change = stop.run_until_cancelled(changes.next()).await?.ok()?;
            let id = change.id();
            if let Some(subject) = subject(change) {
                break ClusterEvent { id, subject };
            }
        };
        let data = serde_json::to_string(&event).expect("these types have string keys");
        let mut sent = Event::default().data(data);
        if has_types {
            sent = sent.event(event.subject.event_type());
        }
        Some((Ok(sent), (changes, stop, slot)))
    });
    Ok(Events::new(events))
}

/// Returns `None` for an invalid entry.
fn subject(change: ClusterChange) -> Option<EventSubject> {
    match change {
        ClusterChange::Synced => Some(EventSubject::Synced),
        ClusterChange::Member(it) => Some(EventSubject::Member(transitions::transition(it))),
        ClusterChange::Entry(it) => of_entry(&it),
    }
}

fn of_entry(change: &EntryChange) -> Option<EventSubject> {
    let (table, kind) = (&change.table, views::change_kind(change.kind));
    let value = change.value.as_ref().or(change.previous.as_ref())?;
    if NETWORKS.is(table) {
        let name = NETWORKS.read_record(value).ok()?.name;
        return Some(EventSubject::Network { kind, name });
    }
    if SERVICES.is(table) {
        let record = SERVICES.read_record(value).ok()?;
        let is_service = |value: &Option<_>| {
            let record = value
                .as_ref()
                .and_then(|value| SERVICES.read_record(value).ok());
            record.is_some_and(|record| !is_reservation(&record.spec))
        };
        // The reservation of its address is no service.
        let kind = match [&change.previous, &change.value].map(is_service) {
            [false, false] => return None,
            [true, false] if change.value.is_some() => ChangeKind::Removed,
            [false, true] if change.previous.is_some() => ChangeKind::Created,
            _ => kind,
        };
        let (network, name) = (record.network, record.name);
        return Some(EventSubject::Service {
            kind,
            network,
            name,
        });
    }
    if READINESS.is(table) {
        let record = change
            .value
            .as_ref()
            .and_then(|it| READINESS.read_record(it).ok());
        let record = record.unwrap_or_default();
        return Some(EventSubject::Readiness {
            endpoint: READINESS.read_key(change.owner, &change.key).ok()?,
            healthy: !record.is_unhealthy,
            draining: record.is_draining,
        });
    }
    let view = EndpointView {
        record: ENDPOINTS.read_record(value).ok()?,
        node: change.owner,
        state: EndpointState::Joined,
        sandbox: None,
    };
    let endpoint = views::endpoint(view, &NameIndex::of(&[], &[]));
    Some(EventSubject::Endpoint { kind, endpoint })
}
