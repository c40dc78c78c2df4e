//! The member table, and the ring that live members form.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::Bound,
    time::Duration,
};

use rand::{Rng, RngExt};

use super::{Identity, MemberStatus, MemberUpdate, MembershipError, SwimMember};
use crate::model::{self, Instant, NetworkId, NodeId, mix};

/// Maximum number of other members. At the limit, unknown members are rejected.
pub(super) const MEMBERS_MAX: usize = 16_384;

/// Maximum number of members that are down or have left. At the limit, the one that has been gone the longest is
/// removed.
pub(super) const DEPARTED_MAX: usize = 4_096;
/// How long a member that is down or has left stays listed in a cluster with a shared secret.
const HIDDEN_AFTER: Duration = Duration::from_mins(10);

/// Number of nodes on either side of a suspect on the ring that notify it once they receive the suspicion.
const NEAR: usize = 4;

/// Limit of adjacent suspects on the ring that a node passes. It reaches further members when these are down.
const SUSPECTS_PASSED_MAX: usize = 8;

/// A cluster with more live nodes than this is large. Redundant messages cost more there, and digests cross pushes more often.
pub(crate) const LARGE_ABOVE: usize = 32;

/// A member that repeatedly returns to its previous address, each time within this time, is reported as two nodes with one id.
/// A single return can be the correction of a setting.
const ALTERNATION: Duration = Duration::from_mins(1);
const RETURNS_MIN: u8 = 2;

/// A row of the member table.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemberRow {
    pub(super) member: SwimMember,
}

impl MemberRow {
    /// Returns whether an update is already known. foca stores members that have left as down.
    pub(super) fn agrees_with(&self, update: &MemberUpdate) -> bool {
        let member = &self.member;
        let same_state = member.state == update.state
            || (member.state == MemberStatus::Left && update.state == MemberStatus::Down);
        member.identity == update.identity && member.incarnation == update.incarnation && same_state
    }

    /// Returns the update that other nodes receive about this member.
    pub(super) fn to_update(self) -> MemberUpdate {
        self.member.to_update()
    }
}

/// Result of a change to a row.
#[derive(Debug, Clone, Copy)]
pub(super) struct RowChange {
    pub(super) before: Option<SwimMember>,
    pub(super) after: SwimMember,
    /// Previous address, if the member alternates between two addresses: two nodes share its id.
    pub(super) alternates_with: Option<SocketAddr>,
    /// Whether the member was hidden before the change.
    pub(super) was_hidden: bool,
}

/// The last change of a member's address.
#[derive(Debug, Clone, Copy)]
struct AddressChange {
    from: SocketAddr,
    at: Instant,
    /// How often in a row the member has returned to its previous address.
    returns: u8,
}

/// All other members.
#[derive(Debug, Default)]
pub(super) struct MemberTable {
    rows: BTreeMap<NodeId, MemberRow>,
    /// The last move of members that have moved. Moves are rare.
    moves: BTreeMap<NodeId, AddressChange>,
    /// Live members in the order of their hashes. All nodes compute the same ring.
    ring: BTreeSet<(u64, NodeId)>,
    /// Suspected members.
    suspects: BTreeSet<NodeId>,
    /// Members that were marked down while this node may have been partitioned.
    unconfirmed: BTreeSet<NodeId>,
    /// Members that were removed from the cluster for good.
    removed: BTreeSet<NodeId>,
    /// Whether the cluster has a shared secret. No leader removes the members that are gone there, so they are hidden.
    has_shared_secret: bool,
    /// Members that are neither listed nor passed on: they have been gone for long, or this node never saw them alive. Their rows
    /// still heal a long partition, and reject the outdated claims of a node that was paused.
    hidden: BTreeSet<NodeId>,
    /// Members that are never hidden.
    kept: BTreeSet<NodeId>,
    /// XOR of the hashes of all live identities.
    identities_hash: u64,
}

impl MemberTable {
    pub(super) fn use_shared_secret(&mut self) {
        self.has_shared_secret = true;
    }

    pub(super) fn has_shared_secret(&self) -> bool {
        self.has_shared_secret
    }

    pub(super) fn keep_listed(&mut self, node: NodeId, is_kept: bool) {
        if is_kept {
            self.kept.insert(node);
            self.hidden.remove(&node);
        } else {
            self.kept.remove(&node);
        }
    }

    pub(super) fn is_hidden(&self, node: NodeId) -> bool {
        self.hidden.contains(&node)
    }

    /// Hides the members that have been gone for [`HIDDEN_AFTER`], and returns them.
    pub(super) fn hide_departed(&mut self, now: Instant) -> Vec<Identity> {
        if !self.has_shared_secret {
            return Vec::new();
        }
        let members = self.listed_rows().map(|row| &row.member);
        let due: Vec<Identity> = members
            .filter(|member| !member.state.is_alive() && member.since + HIDDEN_AFTER <= now)
            .map(|member| member.identity)
            .filter(|identity| !self.kept.contains(&identity.node))
            .collect();
        self.hidden.extend(due.iter().map(|identity| identity.node));
        due
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&MemberRow> {
        self.rows.get(&node)
    }

    /// Returns whether an update about another member is already known.
    pub(super) fn agrees_with(&self, update: &MemberUpdate) -> bool {
        let row = self.get(update.identity.node);
        row.is_some_and(|row| row.agrees_with(update))
    }

    /// Returns whether a member is suspected with this identity and incarnation. It has not refuted then.
    pub(super) fn is_suspect(&self, identity: &Identity, incarnation: u16) -> bool {
        self.get(identity.node).is_some_and(|row| {
            row.member.identity == *identity
                && row.member.incarnation == incarnation
                && row.member.state == MemberStatus::Suspect
        })
    }

    /// Returns an error if `node` is unknown and the table is full.
    pub(super) fn check_room(&self, node: NodeId) -> Result<(), MembershipError> {
        let known = self.len();
        if known >= MEMBERS_MAX && self.get(node).is_none() {
            return Err(MembershipError::TooMany(known));
        }
        Ok(())
    }

    /// Records that a node was removed from the cluster for good.
    pub(super) fn exclude(&mut self, node: NodeId) {
        self.removed.insert(node);
    }

    /// Returns whether a node was removed from the cluster for good.
    pub(super) fn is_removed(&self, node: NodeId) -> bool {
        self.removed.contains(&node)
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns a member, even if it is down or has left.
    pub(super) fn member(&self, node: NodeId) -> Option<&SwimMember> {
        self.get(node).map(|row| &row.member)
    }

    /// Returns the rows that are not hidden.
    pub(super) fn listed_rows(&self) -> impl Iterator<Item = &MemberRow> {
        let rows = self.rows.values();
        rows.filter(|row| !self.is_hidden(row.member.identity.node))
    }

    /// Returns the members that count as alive, ordered by id.
    pub(super) fn alive(&self) -> impl Iterator<Item = &SwimMember> {
        self.rows
            .values()
            .map(|row| &row.member)
            .filter(|member| member.state.is_alive())
    }

    pub(super) fn suspects(&self) -> &BTreeSet<NodeId> {
        &self.suspects
    }

    pub(super) fn alive_count(&self) -> usize {
        self.ring.len()
    }

    /// Returns the members that are down.
    pub(super) fn down(&self) -> impl Iterator<Item = Identity> {
        let members = self.rows.values().map(|row| &row.member);
        let down = members.filter(|member| member.state == MemberStatus::Down);
        down.map(|member| member.identity)
    }

    /// Returns the members that are down, without the unconfirmed ones.
    pub(super) fn confirmed_down(&self) -> impl Iterator<Item = Identity> {
        self.down()
            .filter(|identity| !self.is_unconfirmed(identity.node))
    }

    pub(super) fn has_unconfirmed(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    pub(super) fn is_unconfirmed(&self, node: NodeId) -> bool {
        self.unconfirmed.contains(&node)
    }

    /// Marks the failure of a member as unconfirmed, until the next update about it.
    pub(super) fn mark_unconfirmed(&mut self, node: NodeId) {
        self.unconfirmed.insert(node);
    }

    /// Marks the failure of a member as confirmed.
    pub(super) fn mark_confirmed(&mut self, node: NodeId) {
        self.unconfirmed.remove(&node);
    }

    /// Stores the new state of a member. Returns the difference to the former state.
    pub(super) fn set(&mut self, now: Instant, update: MemberUpdate) -> RowChange {
        let node = update.identity.node;
        let before = self.rows.get(&node).copied();
        let same_state = before.is_some_and(|row| row.member.state == update.state);
        let after = SwimMember {
            identity: update.identity,
            state: update.state,
            incarnation: update.incarnation,
            since: before
                .filter(|_| same_state)
                .map_or(now, |row| row.member.since),
        };
        let moved = before.filter(|row| row.member.identity.addr != update.identity.addr);
        let mut alternates_with = None;
        if let Some(row) = moved {
            let from = row.member.identity.addr;
            let last = self.moves.get(&node).filter(|last| {
                let is_recent = now.saturating_duration_since(last.at) < ALTERNATION;
                last.from == update.identity.addr && is_recent
            });
            let returns = last.map_or(0, |last| last.returns.saturating_add(1));
            alternates_with = (returns >= RETURNS_MIN).then_some(from);
            let at = now;
            self.moves.insert(node, AddressChange { from, at, returns });
        }
        self.rows.insert(node, MemberRow { member: after });
        self.leave_ring(before.as_ref());
        self.mark_confirmed(node);
        if update.state == MemberStatus::Suspect {
            self.suspects.insert(node);
        }
        if update.state.is_alive() {
            self.ring.insert(ring_position(node));
            self.identities_hash ^= hash_of_identity(&update.identity);
        }
        let was_hidden = self.hidden.remove(&node);
        let may_hide = self.has_shared_secret && !self.kept.contains(&node);
        if may_hide && !update.state.is_alive() && (was_hidden || before.is_none()) {
            self.hidden.insert(node);
        }
        RowChange {
            before: before.map(|row| row.member),
            after,
            alternates_with,
            was_hidden,
        }
    }

    /// Rebuilds the trees to save memory. After single insertions, up to half of their capacity is unused.
    pub(super) fn pack(&mut self) {
        self.rows = std::mem::take(&mut self.rows).into_iter().collect();
        self.ring = std::mem::take(&mut self.ring).into_iter().collect();
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        let row = self.rows.remove(&node);
        self.moves.remove(&node);
        self.hidden.remove(&node);
        self.leave_ring(row.as_ref());
        self.mark_confirmed(node);
    }

    fn leave_ring(&mut self, row: Option<&MemberRow>) {
        if let Some(member) = row.map(|row| &row.member)
            && member.state.is_alive()
        {
            let node = member.identity.node;
            self.suspects.remove(&node);
            self.ring.remove(&ring_position(node));
            self.identities_hash ^= hash_of_identity(&member.identity);
        }
    }

    /// Returns the members that are down (confirmed) or left since the given time, newest first, at most `limit`.
    pub(super) fn departed_since(&self, since: Instant, limit: usize) -> Vec<MemberUpdate> {
        let mut gone: Vec<&MemberRow> = self
            .listed_rows()
            .filter(|row| !row.member.state.is_alive() && row.member.since >= since)
            .filter(|row| !self.is_unconfirmed(row.member.identity.node))
            .collect();
        gone.sort_by_key(|row| (Reverse(row.member.since), row.member.identity.node));
        gone.iter().take(limit).map(|row| row.to_update()).collect()
    }

    /// Returns the members to remove: those that left longer ago than `memory`, removed ephemeral ones, and the oldest above [`DEPARTED_MAX`].
    ///
    /// **Invariant:** a member is not removed because it has been down for long. After a long partition, its address
    /// is needed to reconnect.
    pub(super) fn expired_members(&self, now: Instant, memory: Duration) -> Vec<Identity> {
        let mut gone: Vec<&SwimMember> = self
            .rows
            .values()
            .map(|row| &row.member)
            .filter(|member| !member.state.is_alive())
            .collect();
        gone.sort_by_key(|member| (member.since, member.identity.node));
        let too_many = gone.len().saturating_sub(DEPARTED_MAX);
        gone.iter()
            .enumerate()
            .filter(|(place, member)| {
                let left = member.state == MemberStatus::Left;
                let is_old = now.saturating_duration_since(member.since) >= memory;
                let node = member.identity.node;
                let has_ended = node.is_ephemeral() && self.is_removed(node);
                *place < too_many || (left && (is_old || has_ended))
            })
            .map(|(_, member)| member.identity)
            .collect()
    }

    pub(super) fn departed_count(&self) -> usize {
        self.rows.len() - self.ring.len()
    }

    /// Returns the predecessors of `us` on the ring, nearest first, up to the first that is not suspected.
    pub(super) fn predecessors(&self, us: NodeId) -> Vec<NodeId> {
        let here = ring_position(us);
        let before = self.ring.range(..here).rev();
        self.up_to_unsuspected(before.chain(self.ring.range(here..).rev()))
    }

    /// The same in the other direction.
    pub(super) fn successors(&self, us: NodeId) -> Vec<NodeId> {
        let here = ring_position(us);
        self.up_to_unsuspected(self.ring.range(here..).chain(self.ring.range(..here)))
    }

    fn up_to_unsuspected<'a>(&self, ring: impl Iterator<Item = &'a (u64, NodeId)>) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for (_, node) in ring.take(SUSPECTS_PASSED_MAX) {
            nodes.push(*node);
            if !self.suspects.contains(node) {
                break;
            }
        }
        nodes
    }

    /// Returns whether the cluster has so many live members that the protocol avoids redundant messages.
    pub(super) fn is_large(&self) -> bool {
        self.alive_count() >= LARGE_ABOVE
    }

    /// Returns the members to which `us` pushes updates: both ring neighbours, the members behind suspected ones, and `random` others,
    /// without `except`.
    pub(super) fn push_targets(
        &self,
        us: NodeId,
        except: Option<NodeId>,
        random: usize,
        rng: &mut impl Rng,
    ) -> BTreeSet<NodeId> {
        let mut targets = BTreeSet::new();
        for side in [self.predecessors(us), self.successors(us)] {
            targets.extend(side.first().into_iter().chain(side.last()));
        }
        for _ in 0..random {
            // The member after a random point on the ring. The choice is not quite uniform, but does not walk through
            // the ring.
            let point = (rng.random(), NodeId(0));
            let mut following = self.ring.range(point..).chain(&self.ring);
            let chosen = following
                .by_ref()
                .take(8)
                .map(|(_, node)| *node)
                .filter(|node| !self.suspects.contains(node))
                .find(|node| !targets.contains(node) && Some(*node) != except);
            targets.extend(chosen);
        }
        targets.retain(|node| Some(*node) != except);
        targets
    }

    /// Returns whether `us` is one of the [`NEAR`] closest members on either side of `node` on the ring.
    pub(super) fn is_near(&self, us: NodeId, node: NodeId) -> bool {
        self.is_within(NEAR, us, node)
    }

    /// Returns the members that failed since the given time and have no live member between themselves and `us` on
    /// one side of the ring.
    pub(super) fn failed_neighbours(&self, us: NodeId, since: Instant) -> Vec<Identity> {
        let members = self.listed_rows().map(|row| &row.member);
        members
            .filter(|member| member.state == MemberStatus::Down && member.since >= since)
            .map(|member| member.identity)
            .filter(|identity| self.is_within(1, us, identity.node))
            .collect()
    }

    fn is_within(&self, steps: usize, us: NodeId, node: NodeId) -> bool {
        let (here, there) = (ring_position(us), ring_position(node));
        let (low, high) = (here.min(there), here.max(there));
        let between = self
            .ring
            .range((Bound::Excluded(low), Bound::Excluded(high)));
        let after = self.ring.range((Bound::Excluded(high), Bound::Unbounded));
        let around = self.ring.range(..low).chain(after);
        between.take(steps).count() < steps || around.take(steps).count() < steps
    }

    /// Returns a hash that is equal on all nodes that see the same members alive with the same identities.
    pub(super) fn hash_with(&self, us: Option<&Identity>) -> u64 {
        self.identities_hash ^ us.map_or(0, hash_of_identity)
    }
}

fn hash_of_identity(identity: &Identity) -> u64 {
    let life = (u64::from(identity.boot.0) << 16) | u64::from(identity.rejoin);
    mix(mix(identity.node.0) ^ life)
}

/// Position of a node on the ring. It equals the position on the network DB's ring for the cluster scope, so that
/// ring neighbours receive each other's digests.
fn ring_position(node: NodeId) -> (u64, NodeId) {
    model::place(NetworkId::CLUSTER, node)
}
