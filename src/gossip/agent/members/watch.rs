//! The watch of the members: a list, then changes of their states and, on request, of their labels.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
    vec,
};

use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use weft_protocol::{
    membership::MemberStatus,
    model::{Labels, LabelsRecord, Name, NodeId, NodeRecord, UnixMillis},
    tables::{LABELS, MEMBERS, NODES},
};
use weft_transport::{RowEvent, Stopped, TableWatcher};

use super::{Members, NamedMember, NamedTransition};
use crate::AgentError;

/// Maximum number of transitions to read at once.
const EXAMINED_MAX: usize = 512;
/// A node can detect a member before it receives the name. The event then waits until it is this old.
const NAMED_WITHIN: Duration = Duration::from_secs(5);

/// Event for a watcher of the members.
#[derive(Clone, Debug)]
pub enum MemberWatchEvent {
    /// All members at `revision`. Later changes follow.
    Members {
        /// The members.
        members: Vec<NamedMember>,
        /// The position from which changes follow.
        revision: u64,
    },
    /// A member changed its state.
    Transition(NamedTransition),
    /// The watcher was too slow, and changes were dropped. A new list follows.
    Lagged,
}

/// The labels of a member after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct MemberLabels {
    /// The member.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// All its labels.
    pub labels: Labels,
}

/// Event for a watcher that may have requested labels.
#[derive(Clone, Debug)]
pub enum StateOrLabels {
    State(Box<MemberWatchEvent>),
    Labels(MemberLabels),
}

/// A watch of the members. Stores only its position and the events that it has read but not returned.
pub struct MemberChanges {
    members: Members,
    changed: watch::Receiver<u64>,
    /// `None` while a list is due.
    at: Option<u64>,
    read: vec::IntoIter<NamedTransition>,
    labels: Option<Box<LabelWatch>>,
}

impl Members {
    /// Watches the members: from a revision, or starting with a list.
    pub fn watch(&self, from: Option<u64>) -> MemberChanges {
        MemberChanges {
            members: self.clone(),
            changed: self.agent.handle.transitions_changed(),
            at: from,
            read: Vec::new().into_iter(),
            labels: None,
        }
    }
}

impl MemberChanges {
    /// Lets [`Self::next`] report labels.
    pub fn request_labels(&mut self) {
        self.labels = Some(Box::new(LabelWatch::new(&self.members, &[])));
    }

    /// Waits for the next event. Cancellation loses none. The labels of a member follow the transition that made it alive.
    pub async fn next(&mut self) -> Result<StateOrLabels, AgentError> {
        loop {
            // Changes after this line wake the watch again.
            self.changed.mark_unchanged();
            if let Some(event) = self.pending_event().await? {
                return Ok(StateOrLabels::State(Box::new(event)));
            }
            let Some(labels) = &mut self.labels else {
                self.changed.changed().await.map_err(|_gone| Stopped)?;
                continue;
            };
            if let Some(changed) = labels.pending_change(&self.members).await? {
                return Ok(StateOrLabels::Labels(changed));
            }
            tokio::select! {
                biased;
                changed = self.changed.changed() => changed.map_err(|_gone| Stopped)?,
                changed = labels.until_changed() => changed?,
            }
        }
    }

    async fn pending_event(&mut self) -> Result<Option<MemberWatchEvent>, AgentError> {
        let Some(at) = self.at else {
            return self.list().await.map(Some);
        };
        while self.read.as_slice().is_empty() {
            let Ok(transitions) = self
                .members
                .agent
                .handle
                .transitions(at, EXAMINED_MAX)
                .await?
            else {
                self.at = None;
                return Ok(Some(MemberWatchEvent::Lagged));
            };
            if transitions.is_empty() {
                return Ok(None);
            }
            let mut named = self.members.named(transitions).await?;
            let unnamed = named.iter().enumerate().find_map(|(index, named)| {
                let view = named.view;
                let left = self
                    .time_for_name(view.transition.state, view.at)
                    .filter(|_| named.name.is_none())?;
                Some((index, view.transition.identity.node, left))
            });
            match unnamed {
                Some((0, node, left)) => self.until_named(node, left).await?,
                _ => {
                    named.truncate(unnamed.map_or(usize::MAX, |(index, ..)| index));
                    self.at = named.last().and_then(|last| last.view.revision);
                    self.read = named.into_iter();
                }
            }
        }
        let next = self.read.next();
        if let Some((labels, named)) = self.labels.as_mut().zip(next.as_ref())
            && named.view.transition.state.is_none()
        {
            labels.reported.remove(&named.view.transition.identity.node);
            labels.labelled.remove(&named.view.transition.identity.node);
        }
        Ok(next.map(MemberWatchEvent::Transition))
    }

    async fn list(&mut self) -> Result<MemberWatchEvent, AgentError> {
        let deadline = Instant::now() + NAMED_WITHIN;
        loop {
            let (members, revision) = self.members.synced_list_at().await?;
            let unnamed = members.iter().filter(|named| named.name.is_none());
            let awaited = unnamed.map(|named| &named.member).find_map(|member| {
                Some((
                    member.node,
                    self.time_for_name(Some(member.state), member.since)?,
                ))
            });
            let limit = deadline.saturating_duration_since(Instant::now());
            if let Some((node, left)) = awaited.filter(|_| !limit.is_zero()) {
                self.until_named(node, left.min(limit)).await?;
                continue;
            }
            self.at = Some(revision);
            if let Some(labels) = &mut self.labels {
                **labels = LabelWatch::new(&self.members, &members);
            }
            return Ok(MemberWatchEvent::Members { members, revision });
        }
    }

    /// Returns for how long the name of a member that has had a state since this time may still arrive.
    fn time_for_name(&self, state: Option<MemberStatus>, since: UnixMillis) -> Option<Duration> {
        let age = self
            .members
            .agent
            .clock
            .now()
            .wall
            .0
            .saturating_sub(since.0);
        let left = NAMED_WITHIN.saturating_sub(Duration::from_millis(age));
        let is_present = state.is_some_and(|state| state != MemberStatus::Left);
        (is_present && !left.is_zero()).then_some(left)
    }

    /// Waits until a name of a member has arrived, for a limited time.
    async fn until_named(&self, member: NodeId, limit: Duration) -> Result<(), Stopped> {
        let agent = &self.members.agent;
        // With a shared secret, a node without a disk is registered under its id.
        let is_admitted_by_name = !agent.has_secret() || !member.is_ephemeral();
        let named = async {
            tokio::select! {
                biased;
                own = agent.handle.until_record(NODES, member, |_, _| false) => own,
                admitted = agent.handle.until_record(MEMBERS, member, |_, _| false), if is_admitted_by_name => admitted,
            }
        };
        timeout(limit, named).await.unwrap_or(Ok(()))
    }
}

/// Compares the labels of the members with those that a watcher has received.
///
/// Labels have no revision in the history of the members. A resumed watch therefore reports all that may have changed.
struct LabelWatch {
    labels: TableWatcher<NodeId, LabelsRecord>,
    /// A member that returns without its labels changes only this table.
    nodes: TableWatcher<NodeId, NodeRecord>,
    reported: BTreeMap<NodeId, Labels>,
    /// The members for which the table of labels has had an entry.
    labelled: BTreeSet<NodeId>,
    /// The members to compare.
    pending: BTreeSet<NodeId>,
}

impl LabelWatch {
    fn new(members: &Members, listed: &[NamedMember]) -> Self {
        let listed = listed
            .iter()
            .map(|named| (named.member.node, named.labels.clone()));
        Self {
            labels: members.agent.handle.watch_table(LABELS),
            nodes: members.agent.handle.watch_table(NODES),
            reported: listed.collect(),
            labelled: BTreeSet::new(),
            pending: BTreeSet::new(),
        }
    }

    async fn until_changed(&mut self) -> Result<(), Stopped> {
        tokio::select! {
            biased;
            event = self.labels.next() => {
                let nodes = self.handle_event(event?);
                self.labelled.extend(nodes);
            }
            event = self.nodes.next() => drop(self.handle_event(event?)),
        }
        Ok(())
    }

    /// Returns the members that have a row in the event.
    fn handle_event<V>(&mut self, event: RowEvent<NodeId, V>) -> Vec<NodeId> {
        match &event {
            RowEvent::Snapshot(_) => self.pending.extend(self.reported.keys()),
            RowEvent::Removed { key, .. } => self.pending.extend([key]),
            RowEvent::Put { .. } | RowEvent::Synced => {}
        }
        let nodes = Vec::from_iter(event.into_rows().iter().map(|row| row.key));
        self.pending.extend(&nodes);
        nodes
    }

    async fn pending_change(&mut self, members: &Members) -> Result<Option<MemberLabels>, Stopped> {
        while let Some(&node) = self.pending.first() {
            // Most members have no labels, and each question wakes the event loop.
            let is_reported = self
                .reported
                .get(&node)
                .is_some_and(|labels| !labels.is_empty());
            if !is_reported && !self.labelled.contains(&node) && !members.has_had_labels(node) {
                self.pending.remove(&node);
                continue;
            }
            let published = members.agent.handle.published_labels(node).await?;
            self.pending.remove(&node);
            let Some((name, labels)) = published else {
                continue;
            };
            let is_changed = match self.reported.insert(node, labels.clone()) {
                Some(reported) => reported != labels,
                None => !labels.is_empty() || members.has_had_labels(node),
            };
            if is_changed {
                return Ok(Some(MemberLabels { node, name, labels }));
            }
        }
        Ok(None)
    }
}
