//! History of member state changes and their causes, with a limited size. The API shows it, and watchers follow it.
//!
//! Each change of a member's state or identity is one transition. Each member has its own list of transitions, so a
//! member that changes often does not displace the history of others. A separate list keeps the order of recent
//! transitions of all members, which watchers use to resume.
//!
//! **Invariant:** the last transition of a member matches its state in the member table, and no state changes without
//! a transition.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
};

use super::{Identity, MemberStatus, MemberUpdate, SwimMember, table::MemberTable};
use crate::model::{Instant, NodeId, RevisedEvents};

/// Maximum number of transitions per member. At the limit, the oldest is dropped and counted.
pub const MEMBER_TRANSITIONS_MAX: usize = 64;

/// Maximum number of transitions that are not the last of their member. At the limit, the oldest of all is dropped.
/// The last transition of a member is removed only with the member, so there are at most as many lists as members.
pub(super) const SUPERSEDED_MAX: usize = 16_384;

/// Number of transitions that a watcher may lag behind. Beyond that it must list the members again.
pub const RECENT_MAX: usize = 2_048;

/// Type of a transition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransitionKind {
    /// The member was unknown and is alive.
    Joined,
    /// The member is suspected.
    Suspected,
    /// The member refuted a suspicion, of this node or of another one.
    Refuted,
    /// The member is down.
    Down,
    /// The member has left.
    Left,
    /// The member was down, here or on other nodes, or had left, and is alive again.
    Returned,
    /// The member's program was restarted before any node marked it down.
    Restarted,
    /// The member was removed from the table because of its age or the limit of the table. Its history is removed
    /// too.
    Expired,
}

/// Cause of a transition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransitionCause {
    /// This node started.
    Started,
    /// This node was reported as suspect or down, by this member or in a member list.
    PeerReport(Option<NodeId>),
    /// The member reported the state itself.
    SelfReport,
    /// This member sent the update. It may have received it from another node.
    Update(NodeId),
    /// A member list contained the state. The list came from a stream or from disk.
    MemberList,
    /// The member did not answer a probe of this node, neither directly nor through other members.
    ProbeFailed {
        /// Whether the member was also asked on a stream and did not answer in time.
        asked_on_stream: bool,
    },
    /// The member was suspected and did not refute in time.
    NotRefuted,
    /// This member, or a member list, claimed that the member is down. The member is suspected first, and marked down
    /// if it does not refute.
    DownClaim(Option<NodeId>),
    /// The member was removed from the cluster.
    Removed,
    /// See [`TransitionKind::Expired`].
    Expired,
}

/// A change of a member's state or identity, as this node saw it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberTransition {
    /// Time on this node's monotonic clock.
    pub at: Instant,
    /// Type of the change.
    pub kind: TransitionKind,
    /// Cause of the change.
    pub cause: TransitionCause,
    /// Identity after the change. For a removed member, its last identity.
    pub identity: Identity,
    /// State after the change; `None` if the member was removed.
    pub state: Option<MemberStatus>,
    /// How often the member refuted a suspicion with this identity.
    pub incarnation: u16,
    /// Former address, if the address changed.
    pub moved_from: Option<SocketAddr>,
}

/// A transition with its revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RevisedTransition {
    /// Revision: grows by one with each transition of any member. Revisions of different nodes are not comparable.
    pub revision: u64,
    /// The transition.
    pub transition: MemberTransition,
}

/// The transitions of one member.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MemberTransitions {
    /// The stored transitions, oldest first.
    pub transitions: Vec<MemberTransition>,
    /// Number of older transitions that were dropped because of a limit.
    pub dropped: u64,
}

/// The requested revision is too old. The watcher must list the members again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("transitions up to revision {oldest} are no longer stored; list the members again")]
pub struct TransitionsDropped {
    /// The oldest revision from which a watcher can resume.
    pub oldest: u64,
}

/// Revision of a transition that was not stored when it happened.
const UNKNOWN: u64 = 0;

/// Stored transitions of one member.
#[derive(Debug, Default)]
struct StoredTransitions {
    transitions: VecDeque<RevisedTransition>,
    dropped: u64,
}

/// The transitions of all members, this node included.
///
/// A member that was only added by a list has no stored transition: the member table contains the same information.
/// So a list of thousands of members needs no memory here.
#[derive(Debug)]
pub(super) struct TransitionLog {
    /// Members of the most recent transitions.
    recent: RevisedEvents<NodeId>,
    members: BTreeMap<NodeId, StoredTransitions>,
    /// Transitions that are not the last of their member, by revision.
    superseded: BTreeSet<(u64, NodeId)>,
    /// Recent transitions of removed members, by revision.
    expired: BTreeMap<u64, MemberTransition>,
}

impl TransitionLog {
    /// Creates the history of one program start.
    pub(super) fn new(first_revision: u64) -> Self {
        Self {
            recent: RevisedEvents::new(first_revision),
            members: BTreeMap::new(),
            superseded: BTreeSet::new(),
            expired: BTreeMap::new(),
        }
    }

    /// Stores a transition. `before` is the former row of the member, if there was one.
    fn record(&mut self, before: Option<&SwimMember>, transition: MemberTransition) {
        let node = transition.identity.node;
        let revision = self.recent.push(node);
        if self.recent.len() > RECENT_MAX {
            self.recent.pop_oldest();
            self.expired.remove(&(revision - RECENT_MAX as u64));
        }
        if transition.state.is_none() {
            self.remove(node);
            self.expired.insert(revision, transition);
            return;
        }
        if before.is_none() && transition.cause == TransitionCause::MemberList {
            return;
        }
        if let Some(before) = before
            && !self.members.contains_key(&node)
        {
            self.append(UNKNOWN, listed(before));
        }
        self.append(revision, transition);
    }

    fn append(&mut self, revision: u64, transition: MemberTransition) {
        let node = transition.identity.node;
        let stored = self.members.entry(node).or_default();
        if let Some(last) = stored.transitions.back() {
            self.superseded.insert((last.revision, node));
        } else {
            // Most members have only one.
            stored.transitions.reserve_exact(1);
        }
        stored.transitions.push_back(RevisedTransition {
            revision,
            transition,
        });
        if stored.transitions.len() > MEMBER_TRANSITIONS_MAX {
            self.drop_oldest_of(node);
        }
        if self.superseded.len() > SUPERSEDED_MAX
            && let Some((_, node)) = self.superseded.first().copied()
        {
            self.drop_oldest_of(node);
        }
    }

    fn drop_oldest_of(&mut self, node: NodeId) {
        if let Some(stored) = self.members.get_mut(&node)
            && let Some(first) = stored.transitions.pop_front()
        {
            stored.dropped += 1;
            self.superseded.remove(&(first.revision, node));
        }
    }

    fn remove(&mut self, node: NodeId) {
        for kept in self.members.remove(&node).unwrap_or_default().transitions {
            self.superseded.remove(&(kept.revision, node));
        }
    }

    /// Returns the transition with this revision, which belongs to this member, if it is still stored.
    fn find(
        &self,
        revision: u64,
        node: NodeId,
        member: Option<&SwimMember>,
    ) -> Option<MemberTransition> {
        if let Some(expired) = self.expired.get(&revision) {
            return Some(*expired);
        }
        let Some(stored) = self.members.get(&node) else {
            return member.map(listed);
        };
        let mut kept = stored.transitions.iter();
        // An unstored first transition means that no transition was dropped. A revision that is not found is then the
        // first one.
        let is_it = |kept: &&RevisedTransition| kept.revision == revision;
        let first = stored
            .transitions
            .front()
            .filter(|first| first.revision == UNKNOWN);
        kept.find(is_it).or(first).map(|kept| kept.transition)
    }
}

/// Returns the transition of a member that was only added by a list.
fn listed(member: &SwimMember) -> MemberTransition {
    MemberTransition {
        at: member.since,
        kind: first_kind(member.state),
        cause: TransitionCause::MemberList,
        identity: member.identity,
        state: Some(member.state),
        incarnation: member.incarnation,
        moved_from: None,
    }
}

/// Returns the type of the first transition of a member.
fn first_kind(state: MemberStatus) -> TransitionKind {
    match state {
        MemberStatus::Alive => TransitionKind::Joined,
        MemberStatus::Suspect => TransitionKind::Suspected,
        MemberStatus::Down => TransitionKind::Down,
        MemberStatus::Left => TransitionKind::Left,
    }
}

/// Source of a change that was not sent by a particular member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum UpdateSource {
    /// A timer of this node: a probe was not answered, or a suspicion was not refuted.
    #[default]
    Timer,
    /// A member list.
    MemberList,
    /// The time to refute the claim of this node, or of a list, has passed.
    UnrefutedClaim(Option<NodeId>),
}

/// Returns the type of a change; `None` if neither state nor identity changed.
fn transition_kind(before: Option<&SwimMember>, after: &SwimMember) -> Option<TransitionKind> {
    let same_life = before.is_some_and(|before| before.identity == after.identity);
    let same_state = same_life && before.is_some_and(|before| before.state == after.state);
    let same_boot = before.is_some_and(|before| before.identity.boot == after.identity.boot);
    let refuted = before.is_some_and(|before| before.incarnation != after.incarnation);
    match (before.map(|before| before.state), after.state) {
        (_, MemberStatus::Down | MemberStatus::Left) if same_state => None,
        (_, MemberStatus::Down) => Some(TransitionKind::Down),
        (_, MemberStatus::Left) => Some(TransitionKind::Left),
        (_, MemberStatus::Suspect) if same_state && !refuted => None,
        (_, MemberStatus::Suspect) => Some(TransitionKind::Suspected),
        (None, state) => Some(first_kind(state)),
        (Some(MemberStatus::Down | MemberStatus::Left), MemberStatus::Alive) => {
            Some(TransitionKind::Returned)
        }
        (Some(_), MemberStatus::Alive) if !same_boot => Some(TransitionKind::Restarted),
        (Some(_), MemberStatus::Alive) if !same_life => Some(TransitionKind::Returned),
        (Some(MemberStatus::Suspect), MemberStatus::Alive) => Some(TransitionKind::Refuted),
        (Some(MemberStatus::Alive), MemberStatus::Alive) => {
            refuted.then_some(TransitionKind::Refuted)
        }
    }
}

/// What is known about the source of a change.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ChangeSource {
    /// The node that sent the update.
    pub(super) from: Option<NodeId>,
    /// The source if no node sent it.
    pub(super) origin: UpdateSource,
    /// If another node, or a member list, claims that the member is down: that node.
    pub(super) claimed_by: Option<Option<NodeId>>,
    /// The member was removed from the cluster.
    pub(super) is_removed: bool,
    /// The member was asked on a stream during its last probe.
    pub(super) asked_on_stream: bool,
}

impl ChangeSource {
    fn cause(&self, after: &SwimMember) -> TransitionCause {
        if after.state == MemberStatus::Left && self.is_removed {
            return TransitionCause::Removed;
        }
        match (after.state, self.from, self.origin) {
            (MemberStatus::Suspect, ..) if let Some(by) = self.claimed_by => {
                TransitionCause::DownClaim(by)
            }
            (_, Some(from), _) if from == after.identity.node => TransitionCause::SelfReport,
            (_, Some(from), _) => TransitionCause::Update(from),
            (_, None, UpdateSource::MemberList) => TransitionCause::MemberList,
            (_, None, UpdateSource::UnrefutedClaim(by)) => TransitionCause::DownClaim(by),
            (MemberStatus::Suspect, None, UpdateSource::Timer) => TransitionCause::ProbeFailed {
                asked_on_stream: self.asked_on_stream,
            },
            (_, None, UpdateSource::Timer) => TransitionCause::NotRefuted,
        }
    }
}

impl TransitionLog {
    /// Stores the transition of another member, if its state or identity changed.
    pub(super) fn record_change(
        &mut self,
        now: Instant,
        before: Option<&SwimMember>,
        after: &SwimMember,
        source: &ChangeSource,
    ) {
        let Some(kind) = transition_kind(before, after) else {
            return;
        };
        let moved_from = before
            .map(|before| before.identity.addr)
            .filter(|addr| *addr != after.identity.addr);
        let transition = MemberTransition {
            at: now,
            kind,
            cause: source.cause(after),
            identity: after.identity,
            state: Some(after.state),
            incarnation: after.incarnation,
            moved_from,
        };
        self.record(before, transition);
    }

    /// Stores a transition of this node.
    pub(super) fn record_own(
        &mut self,
        now: Instant,
        own: MemberUpdate,
        kind: TransitionKind,
        cause: TransitionCause,
    ) {
        let transition = MemberTransition {
            at: now,
            kind,
            cause,
            identity: own.identity,
            state: Some(own.state),
            incarnation: own.incarnation,
            moved_from: None,
        };
        self.record(None, transition);
    }

    /// Stores that a member was removed from the table.
    pub(super) fn record_expired(&mut self, now: Instant, identity: Identity) {
        let transition = MemberTransition {
            at: now,
            kind: TransitionKind::Expired,
            cause: TransitionCause::Expired,
            identity,
            state: None,
            incarnation: 0,
            moved_from: None,
        };
        self.record(None, transition);
    }
}

/// The state changes of all members, this node included.
#[derive(Clone, Copy, Debug)]
pub struct MemberHistory<'a> {
    log: &'a TransitionLog,
    /// Contains the only transition of members that were added by a list.
    table: &'a MemberTable,
}

impl<'a> MemberHistory<'a> {
    pub(super) fn new(log: &'a TransitionLog, table: &'a MemberTable) -> Self {
        Self { log, table }
    }

    fn listed(&self, node: NodeId) -> Option<MemberTransition> {
        self.table.get(node).map(|row| listed(&row.member))
    }

    /// Returns the transitions of a member, oldest first; `None` if it is unknown. For this node, they show when it
    /// had to refute or to rejoin.
    pub fn of(&self, node: NodeId) -> Option<MemberTransitions> {
        let Some(kept) = self.log.members.get(&node) else {
            return Some(MemberTransitions {
                transitions: vec![self.listed(node)?],
                dropped: 0,
            });
        };
        let transitions = kept.transitions.iter().map(|kept| kept.transition);
        Some(MemberTransitions {
            transitions: transitions.collect(),
            dropped: kept.dropped,
        })
    }

    /// Returns the last transition of a member.
    pub fn last(&self, node: NodeId) -> Option<MemberTransition> {
        match self.log.members.get(&node) {
            Some(kept) => kept.transitions.back().map(|last| last.transition),
            None => self.listed(node),
        }
    }

    /// Returns the newest revision. A watcher that has just listed the members starts there.
    pub fn revision(&self) -> u64 {
        self.log.recent.newest()
    }

    /// Returns up to `limit` transitions of all members after a revision.
    pub fn after(
        &self,
        revision: u64,
        limit: usize,
    ) -> Result<Vec<RevisedTransition>, TransitionsDropped> {
        let log = self.log;
        let newer = log.recent.after(revision);
        let newer = newer.map_err(|oldest| TransitionsDropped { oldest })?;
        let found = newer.take(limit).map(|(revision, node)| {
            let member = self.table.get(*node).map(|row| &row.member);
            let transition = log.find(revision, *node, member);
            let transition = transition.ok_or(TransitionsDropped { oldest: revision })?;
            Ok(RevisedTransition {
                revision,
                transition,
            })
        });
        found.collect()
    }

    /// Returns the number of transitions in memory.
    pub fn stored(&self) -> usize {
        self.log.members.len() + self.log.superseded.len() + self.log.expired.len()
    }
}

#[cfg(test)]
mod tests;
