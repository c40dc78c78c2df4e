//! Rotation of the datagram keys: the next step, and when a rotation is due.
//!
//! A rotation adds a key, waits until all live members have fetched the ring and can decrypt with the key, makes it
//! primary, and waits until all members have fetched that ring and encrypt with it. So no datagram is lost. The next
//! step is derived from the committed key ring, not remembered. If a leader fails during a rotation, its successor
//! finds the added key and makes that one primary.
//!
//! **Invariant:** [`KeyRotationGoal::Replace`] never makes a key primary that existed before, because a removed node may know
//! it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::keyring::{CommittedKeyring, KeyId};
use crate::model::{Instant, NodeId, UnixMillis};

/// How long all members together have to fetch a ring. Afterwards the rotation continues without the missing ones.
const DISTRIBUTE_FOR: Duration = Duration::from_secs(10);

/// Delay before members are asked again to fetch the ring, and before the ring is checked again for an expected
/// change.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Timeout of a rotation: enough to distribute three rings, plus the same time as reserve.
const ROTATE_WITHIN: Duration = Duration::from_secs(60);

/// Age of an added key that is not primary at which its rotation is considered interrupted.
const RESUME_AFTER: Duration = Duration::from_secs(30);

const _: () = assert!(RESUME_AFTER.as_secs() > 2 * DISTRIBUTE_FOR.as_secs());

/// The purpose of a rotation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyRotationGoal {
    /// Regular rotation: the former key still decrypts until the next one. An interrupted rotation is continued.
    Rotate,
    /// Revocation: only a new key encrypts and decrypts.
    Replace,
}

/// The next step of a rotation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum KeyRotationStep {
    /// Add a key to the ring, then call [`KeyRotationPlanner::handle_added`].
    Add,
    /// Ask these members to fetch the ring, and pass their responses to [`KeyRotationPlanner::handle_version`].
    Distribute {
        /// The required version of the ring.
        version: u64,
        /// The members that have not confirmed this version.
        members_behind: BTreeSet<NodeId>,
        /// How long to wait for the responses.
        within: Duration,
    },
    /// Make this key primary.
    Promote(KeyId),
    /// Remove all other keys.
    Retire,
    /// Check the ring again after this time.
    Pause(Duration),
    /// Finished: this key is primary.
    Done(KeyId),
    /// Failed: other nodes kept changing the ring. The rotation may be retried.
    Overtaken,
}

/// One rotation, on the node that performs it.
#[derive(Clone, Debug)]
pub struct KeyRotationPlanner {
    goal: KeyRotationGoal,
    until: Instant,
    /// The added key. This key, or a later one, must become primary.
    key: Option<KeyId>,
    /// The last confirmed version of the ring for each member.
    has: BTreeMap<NodeId, u64>,
    distribution: Option<RingDistribution>,
}

/// The distribution of one version of the ring to all members.
#[derive(Clone, Debug)]
struct RingDistribution {
    version: u64,
    until: Instant,
    distribute_at: Instant,
}

impl KeyRotationPlanner {
    /// Starts a rotation, or continues an interrupted one.
    pub fn new(goal: KeyRotationGoal, now: Instant) -> Self {
        Self {
            goal,
            until: now + ROTATE_WITHIN,
            key: None,
            has: BTreeMap::new(),
            distribution: None,
        }
    }

    /// Records the id of the added key.
    pub fn handle_added(&mut self, id: KeyId) {
        self.key = Some(id);
    }

    /// Records the version of the ring that a member has.
    pub fn handle_version(&mut self, node: NodeId, version: u64) {
        let has = self.has.entry(node).or_default();
        *has = version.max(*has);
    }

    /// Returns the next step for the committed ring. `members` are the live members except this node.
    pub fn step(
        &mut self,
        ring: &CommittedKeyring,
        members: &BTreeSet<NodeId>,
        now: Instant,
    ) -> KeyRotationStep {
        if now >= self.until {
            return KeyRotationStep::Overtaken;
        }
        let (seals, newest) = (ring.keys.primary().0, ring.keys.newest());
        let key = match (self.key, self.goal) {
            (Some(key), KeyRotationGoal::Rotate | KeyRotationGoal::Replace) => key,
            (None, KeyRotationGoal::Rotate) if newest != seals => *self.key.insert(newest),
            (None, KeyRotationGoal::Rotate | KeyRotationGoal::Replace) => {
                return KeyRotationStep::Add;
            }
        };
        if key.is_after(newest) {
            // The added key has not reached this node yet, or another node has removed it.
            return KeyRotationStep::Pause(RETRY_AFTER);
        }
        if let Some(step) = self.distribution(ring.version, members, now) {
            return step;
        }
        if key.is_after(seals) {
            return KeyRotationStep::Promote(newest);
        }
        match self.goal {
            KeyRotationGoal::Replace if ring.keys.keys().count() > 1 => KeyRotationStep::Retire,
            KeyRotationGoal::Replace | KeyRotationGoal::Rotate => KeyRotationStep::Done(seals),
        }
    }

    /// Returns the members that have not confirmed this version of the ring.
    pub fn behind(&self, version: u64, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let lacks = |node: &&NodeId| self.has.get(node).is_none_or(|has| *has < version);
        members.iter().filter(lacks).copied().collect()
    }

    /// Returns the step that distributes a version; `None` when all members have it or its time has passed.
    fn distribution(
        &mut self,
        version: u64,
        members: &BTreeSet<NodeId>,
        now: Instant,
    ) -> Option<KeyRotationStep> {
        let members_behind = self.behind(version, members);
        if members_behind.is_empty() {
            return None;
        }
        let fresh = RingDistribution {
            version,
            until: now + DISTRIBUTE_FOR,
            distribute_at: now,
        };
        let known = self
            .distribution
            .take()
            .filter(|known| known.version == version);
        let distribution = self.distribution.insert(known.unwrap_or(fresh));
        if now >= distribution.until {
            return None;
        }
        let early = distribution.distribute_at.saturating_duration_since(now);
        if !early.is_zero() {
            return Some(KeyRotationStep::Pause(early));
        }
        distribution.distribute_at = now + RETRY_AFTER;
        Some(KeyRotationStep::Distribute {
            version,
            members_behind,
            within: distribution.until.saturating_duration_since(now),
        })
    }
}

/// Returns whether the leader must rotate now: the primary key has reached its maximum age, or a rotation was
/// interrupted.
///
/// `added` is when the last key was added. Setting the wall clock back delays the rotation by the same time.
pub fn is_due(
    ring: &CommittedKeyring,
    added: UnixMillis,
    now: UnixMillis,
    every: Duration,
) -> bool {
    let passed = Duration::from_millis(now.0.saturating_sub(added.0));
    let is_cut_off = ring.keys.newest() != ring.keys.primary().0;
    passed >= every || (is_cut_off && passed >= RESUME_AFTER)
}

#[cfg(test)]
mod tests;
