//! `GET /v1/members/{member}`, `GET /v1/watch/members`: state changes of members, with their causes.

use std::{convert::Infallible, net::SocketAddr, vec};

use axum::response::sse::Event;
use futures_util::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;
use weft_agent::members::StateOrLabels;
use weft_controller::{MemberWatchEvent, NamedTransition};
use weft_core::{
    membership::{TransitionCause, TransitionKind},
    model::{Name, NodeId},
};

use super::{
    members::{self, Member, MemberState},
    stream::IN_LIST,
};

pub use weft_controller::MemberLabels;

/// Kind of a state change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "TransitionKind")]
pub enum MemberEventKind {
    /// A new member is alive.
    Joined,
    /// The member is suspected.
    Suspected,
    /// The member refuted a suspicion, of this node or of others.
    Refuted,
    /// The member is down.
    Down,
    /// The member has left.
    Left,
    /// The member was down or had left, and is alive again.
    Returned,
    /// The member's process has restarted before the member was declared down.
    Restarted,
    /// The member was removed from the member list: it was gone for too long, or too many members were gone.
    Forgotten,
}

impl MemberEventKind {
    /// Returns the value in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Joined => "joined",
            Self::Suspected => "suspected",
            Self::Refuted => "refuted",
            Self::Down => "down",
            Self::Left => "left",
            Self::Returned => "returned",
            Self::Restarted => "restarted",
            Self::Forgotten => "forgotten",
        }
    }
}

/// Cause of a state change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "TransitionCause")]
pub enum MemberEventCause {
    /// The member is this node, which has started.
    Started,
    /// The member is this node. `by`, or a member list if `by` is `null`, reported it as suspect or down.
    SaidOfUs,
    /// The member reported it itself.
    SaidItself,
    /// `by` reported it, possibly from another member.
    Told,
    /// It is in a member list, received from a member or stored on disk.
    Listed,
    /// It did not acknowledge a probe of `by`, neither directly nor through other members.
    NoAck,
    /// In addition, it did not respond to `by` on a stream.
    NoAnswer,
    /// It did not refute the suspicion in time.
    NotRefuted,
    /// `by`, or a member list if `by` is `null`, reported it down, and it has not refuted that.
    Accused,
    /// It was removed from the cluster.
    Removed,
    /// See `forgotten`.
    Outlived,
}

/// A state change of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Transition {
    /// Revision after which a watch can resume. Present only in watches, and not comparable between nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Time in milliseconds since 1970.
    pub at_ms: u64,
    /// The member.
    pub node: NodeId,
    /// Name of the member, if known.
    pub name: Option<Name>,
    /// Kind of the change.
    pub what: MemberEventKind,
    /// Cause of the change.
    pub why: MemberEventCause,
    /// The node that reported the change or sent the probe.
    pub by: Option<NodeId>,
    /// Name of that node, if known.
    pub by_name: Option<Name>,
    /// The new state; `null` if the member was removed from the list.
    pub state: Option<MemberState>,
    /// Address of the member.
    pub address: SocketAddr,
    /// Its previous address, if the address has changed.
    pub moved_from: Option<SocketAddr>,
    /// Number that increases with each start of its process.
    pub boot: u32,
    /// Number of times that it has rejoined since then after it was wrongly declared down.
    pub rejoin: u16,
    /// Number of suspicions that it has refuted since.
    pub incarnation: u16,
}

/// An event of `GET /v1/watch/members`: first all members, then `synced`, then state changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum MemberEvent {
    /// A member that existed when the watch began.
    Member(Box<Member>),
    /// Ends the list of members, or begins a resumed watch. State changes follow.
    Synced {
        /// Revision of the last change that the list contains.
        revision: u64,
    },
    /// A state change of a member.
    Transition(Transition),
    /// The node cannot continue from the client's revision. All members follow again.
    Lagged,
}

/// An event of `GET /v1/watch/members`, including those that a client must request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
#[non_exhaustive]
pub enum ExtendedMemberEvent {
    /// The labels of a member have changed. Only with `labels=true`.
    Labels(MemberLabels),
    /// An event that every client receives.
    #[serde(untagged)]
    Basic(Box<MemberEvent>),
}

/// Query of `GET /v1/watch/members`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ExtendedMemberQuery {
    /// Resume after this revision instead of listing the members, if the history still contains it.
    pub(super) from: Option<u64>,
    /// Whether to send the event `labels`.
    #[serde(default)]
    pub(super) labels: bool,
    /// For a standard `EventSource`: the watch waits instead of failing with 503.
    #[serde(default)]
    pub(super) eventsource: bool,
}

/// Query of `GET /v1/watch/members`, without `labels` and `eventsource`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MemberWatchQuery {
    /// Resume after this revision instead of listing the members, if the history still contains it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<u64>,
}

pub(super) fn transition(named: NamedTransition) -> Transition {
    let NamedTransition {
        view,
        name,
        by,
        by_name,
    } = named;
    let transition = view.transition;
    Transition {
        revision: view.revision,
        at_ms: view.at.0,
        node: transition.identity.node,
        name,
        what: event_kind(transition.kind),
        why: event_cause(transition.cause),
        by,
        by_name,
        state: transition.state.map(MemberState::from),
        address: transition.identity.addr,
        moved_from: transition.moved_from,
        boot: transition.identity.boot.0,
        rejoin: transition.identity.rejoin,
        incarnation: transition.incarnation,
    }
}

fn event_kind(what: TransitionKind) -> MemberEventKind {
    match what {
        TransitionKind::Joined => MemberEventKind::Joined,
        TransitionKind::Suspected => MemberEventKind::Suspected,
        TransitionKind::Refuted => MemberEventKind::Refuted,
        TransitionKind::Down => MemberEventKind::Down,
        TransitionKind::Left => MemberEventKind::Left,
        TransitionKind::Returned => MemberEventKind::Returned,
        TransitionKind::Restarted => MemberEventKind::Restarted,
        TransitionKind::Expired => MemberEventKind::Forgotten,
    }
}

fn event_cause(why: TransitionCause) -> MemberEventCause {
    match why {
        TransitionCause::Started => MemberEventCause::Started,
        TransitionCause::PeerReport(_) => MemberEventCause::SaidOfUs,
        TransitionCause::SelfReport => MemberEventCause::SaidItself,
        TransitionCause::Update(_) => MemberEventCause::Told,
        TransitionCause::MemberList => MemberEventCause::Listed,
        TransitionCause::ProbeFailed {
            asked_on_stream: false,
        } => MemberEventCause::NoAck,
        TransitionCause::ProbeFailed {
            asked_on_stream: true,
        } => MemberEventCause::NoAnswer,
        TransitionCause::NotRefuted => MemberEventCause::NotRefuted,
        TransitionCause::DownClaim(_) => MemberEventCause::Accused,
        TransitionCause::Removed => MemberEventCause::Removed,
        TransitionCause::Expired => MemberEventCause::Outlived,
    }
}

struct MemberWatchState {
    changes: BoxStream<'static, StateOrLabels>,
    pending: vec::IntoIter<Member>,
    synced: Option<u64>,
    stop: CancellationToken,
    /// Limits the number of watches; released when the stream is dropped.
    _slot: OwnedSemaphorePermit,
}

/// Returns the events of a watch, until the daemon stops.
pub(super) fn events(
    changes: BoxStream<'static, StateOrLabels>,
    first_synced: Option<u64>,
    slot: OwnedSemaphorePermit,
    stop: CancellationToken,
) -> impl Stream<Item = Result<Event, Infallible>> {
    let following = MemberWatchState {
        changes,
        pending: Vec::new().into_iter(),
        synced: first_synced,
        stop,
        _slot: slot,
    };
    stream::unfold(following, |mut following| async {
        let event = following.next().await?;
        Some((Ok(sse_event(&event)), following))
    })
}

impl MemberWatchState {
    async fn next(&mut self) -> Option<ExtendedMemberEvent> {
        let event = loop {
            if let Some(member) = self.pending.next() {
                break MemberEvent::Member(Box::new(member));
            }
            if let Some(revision) = self.synced.take() {
                break MemberEvent::Synced { revision };
            }
            let update = tokio::select! {
                update = self.changes.next() => update?,
                () = self.stop.cancelled() => return None,
            };
            let update = match update {
                StateOrLabels::State(update) => *update,
                StateOrLabels::Labels(labels) => return Some(ExtendedMemberEvent::Labels(labels)),
            };
            match update {
                MemberWatchEvent::Members { members, revision } => {
                    let members: Vec<Member> = members.into_iter().map(members::member).collect();
                    self.pending = members.into_iter();
                    self.synced = Some(revision);
                }
                MemberWatchEvent::Transition(named) => {
                    break MemberEvent::Transition(transition(named));
                }
                MemberWatchEvent::Lagged => break MemberEvent::Lagged,
            }
        };
        Some(ExtendedMemberEvent::Basic(Box::new(event)))
    }
}

/// Converts an event. Its type and revision are also set in the fields of the event stream, for `EventSource` clients.
fn sse_event(event: &ExtendedMemberEvent) -> Event {
    let data = serde_json::to_string(event).expect("these types have string keys");
    let named = Event::default().data(data);
    let ExtendedMemberEvent::Basic(event) = event else {
        return named.event("labels");
    };
    match &**event {
        MemberEvent::Member(_) => named.event("member").id(IN_LIST.to_string()),
        MemberEvent::Synced { revision } => named.event("synced").id(revision.to_string()),
        MemberEvent::Transition(transition) => match transition.revision {
            Some(revision) => named.event("transition").id(revision.to_string()),
            None => named.event("transition"),
        },
        MemberEvent::Lagged => named.event("lagged").id(IN_LIST.to_string()),
    }
}
