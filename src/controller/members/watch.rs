//! The watch of the members: a list, then changes of their states and, on request, of their labels.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
    vec,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::sleep};
use weft_core::{
    membership::MemberStatus,
    model::{Labels, LabelsRecord, Name, NodeId, NodeRecord, UnixMillis},
    tables::{LABELS, NODES},
};
use weft_transport::{RowEvent, Stopped, TableWatcher};

use super::CHECK_EVERY;
use crate::{ControllerError, MemberDirectory, NamedMember, NamedTransition};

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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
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
#[doc(hidden)]
#[derive(Clone, Debug)]
pub enum StateOrLabels {
    State(Box<MemberWatchEvent>),
    Labels(MemberLabels),
}

/// A watch of the members. Stores only its position and the events that it has read but not returned.
pub struct MemberWatch {
    members: MemberDirectory,
    changed: watch::Receiver<u64>,
    /// `None` while a list is due.
    at: Option<u64>,
    read: vec::IntoIter<NamedTransition>,
    labels: Option<Box<LabelWatch>>,
}

impl MemberDirectory {
    /// Watches the members: from a revision, or starting with a list.
    pub fn watch(&self, from: Option<u64>) -> MemberWatch {
        MemberWatch {
            members: self.clone(),
            changed: self.handle.transitions_changed(),
            at: from,
            read: Vec::new().into_iter(),
            labels: None,
        }
    }
}

impl MemberWatch {
    /// Lets [`Self::next_with_labels`] report labels.
    #[doc(hidden)]
    pub fn request_labels(&mut self) {
        self.labels = Some(Box::new(LabelWatch::new(&self.members, &[])));
    }

    /// Waits for the next event. Cancellation loses no event.
    pub async fn next(&mut self) -> Result<MemberWatchEvent, ControllerError> {
        loop {
            if let StateOrLabels::State(event) = self.next_with_labels().await? {
                return Ok(*event);
            }
        }
    }

    /// As [`Self::next`]. The labels of a member follow the transition that made it alive.
    #[doc(hidden)]
    pub async fn next_with_labels(&mut self) -> Result<StateOrLabels, ControllerError> {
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
                changed = self.changed.changed() => changed.map_err(|_gone| Stopped)?,
                changed = labels.until_changed() => changed?,
            }
        }
    }

    async fn pending_event(&mut self) -> Result<Option<MemberWatchEvent>, ControllerError> {
        let Some(at) = self.at else {
            return self.list().await.map(Some);
        };
        while self.read.as_slice().is_empty() {
            let Ok(transitions) = self.members.handle.transitions(at, EXAMINED_MAX).await? else {
                self.at = None;
                return Ok(Some(MemberWatchEvent::Lagged));
            };
            if transitions.is_empty() {
                return Ok(None);
            }
            let named = self.members.named(transitions).await?.into_iter();
            let named = named.take_while(|named| {
                named.name.is_some()
                    || !self.awaits_name(named.view.transition.state, named.view.at)
            });
            self.read = named.collect::<Vec<_>>().into_iter();
            match self.read.as_slice().last() {
                Some(last) => self.at = last.view.revision,
                None => sleep(CHECK_EVERY).await,
            }
        }
        let next = self.read.next();
        if let Some((labels, named)) = self.labels.as_mut().zip(next.as_ref())
            && named.view.transition.state.is_none()
        {
            labels.reported.remove(&named.view.transition.identity.node);
        }
        Ok(next.map(MemberWatchEvent::Transition))
    }

    async fn list(&mut self) -> Result<MemberWatchEvent, ControllerError> {
        let deadline = self.members.context.now() + NAMED_WITHIN;
        loop {
            let (members, revision) = self.members.synced_list_at().await?;
            let lacks_name = members.iter().any(|NamedMember { name, member, .. }| {
                name.is_none() && self.awaits_name(Some(member.state), member.since)
            });
            if lacks_name && self.members.context.now() < deadline {
                sleep(CHECK_EVERY).await;
                continue;
            }
            self.at = Some(revision);
            if let Some(labels) = &mut self.labels {
                **labels = LabelWatch::new(&self.members, &members);
            }
            return Ok(MemberWatchEvent::Members { members, revision });
        }
    }

    /// Returns whether the name of a member that has had a state since this time may still arrive.
    fn awaits_name(&self, state: Option<MemberStatus>, since: UnixMillis) -> bool {
        let age = self.members.context.time().wall.0.saturating_sub(since.0);
        state.is_some_and(|state| state != MemberStatus::Left)
            && Duration::from_millis(age) < NAMED_WITHIN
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
    /// The members to compare.
    pending: BTreeSet<NodeId>,
}

impl LabelWatch {
    fn new(members: &MemberDirectory, listed: &[NamedMember]) -> Self {
        let listed = listed
            .iter()
            .map(|named| (named.member.node, named.labels.clone()));
        Self {
            labels: members.handle.watch_table(LABELS),
            nodes: members.handle.watch_table(NODES),
            reported: listed.collect(),
            pending: BTreeSet::new(),
        }
    }

    async fn until_changed(&mut self) -> Result<(), Stopped> {
        tokio::select! {
            event = self.labels.next() => self.handle_event(event?),
            event = self.nodes.next() => self.handle_event(event?),
        }
        Ok(())
    }

    fn handle_event<V>(&mut self, event: RowEvent<NodeId, V>) {
        match &event {
            RowEvent::Snapshot(_) => self.pending.extend(self.reported.keys()),
            RowEvent::Removed { key, .. } => self.pending.extend([key]),
            RowEvent::Put { .. } | RowEvent::Synced => {}
        }
        self.pending
            .extend(event.into_rows().iter().map(|row| row.key));
    }

    async fn pending_change(
        &mut self,
        members: &MemberDirectory,
    ) -> Result<Option<MemberLabels>, Stopped> {
        while let Some(&node) = self.pending.first() {
            let published = members.handle.published_labels(node).await?;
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
