//! The state of each owner: alive or not, its generations, and its attachments to networks. It decides which logs are
//! visible.
//!
//! **Invariant:** a log is shown iff its owner is alive, its epoch is the owner's current attachment to the network,
//! and its generation is the newest known one, or the one before while the newest is not ready. After the return of
//! an owner, `returning.rs` delays that briefly.
//!
//! An attachment to the cluster scope means that the owner carries all listed networks: see `attach.rs`.

use std::collections::{BTreeMap, BTreeSet};

use super::{LogId, cow_map::CowMap, ring::Ring, small_map::SmallMap};
use crate::model::{Boot, Generation, Instant, NetworkId, NodeId};

/// Limit of owners with logs on this node that membership does not know; equal to the limit of members. Further ones
/// are rejected. Invented owners cannot displace members, because a network has room for more logs than this.
const UNKNOWN_OWNERS_MAX: usize = 16_384;
/// Limit of expired owners that are remembered, so that their late messages are rejected. If an owner was forgotten,
/// its late logs stay hidden and are removed after the retention.
const EXPIRED_OWNERS_MAX: usize = 16_384;

/// The state of one owner.
#[derive(Clone, Default, Debug)]
struct Owner {
    life: Liveness,
    boot: Boot,
    newest: Generation,
    /// The generation before the newest, shown until the newest is ready.
    former: Option<(Generation, Instant)>,
    /// Logs of lower generations are dropped and rejected.
    oldest: Generation,
    /// Whether its logs were removed after the retention. New ones are rejected until the owner is alive again.
    forgotten: bool,
    /// Whether the built-in network is the only listed one that it carries. That never changes for an id.
    has_only_built_in: bool,
    /// The newest attach epoch for each network and generation, and whether the attachment still exists.
    attached: SmallMap<(NetworkId, Generation), (u64, bool)>,
}

impl Owner {
    fn is_current(&self, network: NetworkId, generation: Generation) -> bool {
        let attached = self.attached.get(&(network, generation));
        attached.is_some_and(|(_, is_current)| *is_current)
    }

    /// Returns whether its newest generation has an attachment, or the former one while that is visible.
    fn has_attachment(&self, network: NetworkId) -> bool {
        let of_former = |(former, _)| self.is_current(network, former);
        self.is_current(network, self.newest) || self.former.is_some_and(of_former)
    }

    fn may_write(&self, network: NetworkId) -> bool {
        self.life == Liveness::Alive
            && (network == NetworkId::CLUSTER || self.has_attachment(network))
    }
}

/// The state of an owner according to membership.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Liveness {
    /// Unknown to membership.
    #[default]
    Unknown,
    Alive,
    Down,
    Left,
}

/// All owners that this node knows. Copies share the data until one of them changes it.
#[derive(Clone, Debug)]
pub(crate) struct Owners {
    me: NodeId,
    owners: CowMap<NodeId, Owner>,
    /// Owners with logs on this node that membership does not know.
    unknown: BTreeSet<NodeId>,
    pub(crate) unknown_max: usize,
    /// Owners that have left, or whose logs were removed after the retention.
    expired: BTreeSet<NodeId>,
    /// When to remove the logs of owners that are not alive.
    retained: BTreeMap<NodeId, Instant>,
    /// When retention and grace periods end, at the latest. Periods that ended earlier are skipped.
    deadlines: BTreeSet<(Instant, NodeId)>,
    /// The rings of the networks that have been used since the last rebuild.
    rings: BTreeMap<NetworkId, Ring>,
    /// The listed networks that this node carries.
    listed: BTreeSet<NetworkId>,
    /// The owners whose newest generation knows only explicit attachments.
    explicit_only: BTreeSet<NodeId>,
    /// Whether an owner has ever carried only the built-in network.
    has_restricted_owner: bool,
}

impl Owners {
    pub(crate) fn new(me: NodeId, generation: Generation) -> Self {
        let mut owners = CowMap::<NodeId, Owner>::default();
        for (node, newest) in [(me, generation), (NodeId::CLUSTER, Generation(0))] {
            *owners.or_default(node) = Owner {
                life: Liveness::Alive,
                newest,
                oldest: newest,
                ..Owner::default()
            };
        }
        Self {
            me,
            owners,
            unknown: BTreeSet::new(),
            unknown_max: UNKNOWN_OWNERS_MAX,
            expired: BTreeSet::new(),
            retained: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            rings: BTreeMap::new(),
            listed: BTreeSet::new(),
            explicit_only: BTreeSet::new(),
            has_restricted_owner: false,
        }
    }

    /// Returns the state that another node would have, if it knows the same members.
    pub(crate) fn viewed_by(&self, other: &Self) -> Self {
        let mut seen = self.clone();
        seen.me = other.me;
        // A node receives no `Up` event for itself.
        seen.owners.or_default(other.me).boot = Boot::default();
        let ours = other.owners.get(&self.me);
        seen.owners.or_default(self.me).boot = ours.map_or_else(Boot::default, |us| us.boot);
        for ring in seen.rings.values_mut() {
            *ring = ring.viewed_by(other.me);
        }
        seen
    }

    /// Returns the two attached nodes that are `distance` steps from this one on the ring of the cluster scope. So a starting node asks
    /// the same members for all networks.
    pub(crate) fn nearest(&mut self, network: NetworkId, distance: usize) -> Vec<NodeId> {
        let ring = self.ring(NetworkId::CLUSTER).clone();
        let is_attached = |node| self.is_attached(node, network);
        ring.among(is_attached, distance).collect()
    }

    /// Returns the ring of a network.
    pub(crate) fn ring(&mut self, network: NetworkId) -> &Ring {
        if !self.rings.contains_key(&network) {
            let ring = Ring::new(network, self.me, self.attached(network));
            self.rings.insert(network, ring);
        }
        &self.rings[&network]
    }

    /// Adds an owner to the rings of the networks to which it is attached, and removes it from the others.
    pub(crate) fn update_rings(&mut self, owner: NodeId) {
        let mut rings = std::mem::take(&mut self.rings);
        for (network, ring) in &mut rings {
            ring.set(owner, self.is_attached(owner, *network));
        }
        self.rings = rings;
    }

    /// Rebuilds the ring of a network at its next use.
    pub(crate) fn forget_ring(&mut self, network: NetworkId) {
        self.rings.remove(&network);
    }

    /// Rebuilds all rings at their next use.
    pub(crate) fn forget_rings(&mut self) {
        self.rings.clear();
    }

    /// Releases unused memory.
    pub(crate) fn pack(&mut self) {
        self.owners.pack();
    }

    /// Returns the number of known owners.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.owners.len()
    }

    /// Returns whether logs of this owner are accepted.
    pub(crate) fn accepts(&mut self, node: NodeId) -> bool {
        if self.owners.contains_key(&node) {
            return true;
        }
        let has_room = self.unknown.len() < self.unknown_max;
        if has_room {
            self.unknown.insert(node);
        }
        has_room
    }

    /// Marks an owner as expired, and forgets an older one at the limit.
    fn mark_expired(&mut self, node: NodeId) {
        self.unknown.remove(&node);
        self.explicit_only.remove(&node);
        self.expired.insert(node);
        if self.expired.len() > EXPIRED_OWNERS_MAX {
            let retained = &self.retained;
            let mut over = self.expired.iter().copied();
            if let Some(first) = over.find(|node| !retained.contains_key(node)) {
                self.expired.remove(&first);
                self.owners.remove(&first);
            }
        }
    }

    /// Marks a node as alive. If it was down and has restarted, the entries of its former generation stay hidden.
    pub(crate) fn up(&mut self, node: NodeId, boot: Boot) {
        let owner = self.owners.or_default(node);
        let restarted = owner.boot < boot && owner.boot != Boot::default();
        if restarted && matches!(owner.life, Liveness::Down | Liveness::Left) {
            owner.oldest = owner.oldest.max(Generation::begun_after(owner.boot));
            owner.former = None;
        }
        if owner.life == Liveness::Left && owner.boot == boot {
            // A node that has left returns only with a new boot id, so the report that it left was wrong.
            owner.oldest = owner.newest;
        }
        owner.boot = owner.boot.max(boot);
        owner.life = Liveness::Alive;
        owner.forgotten = false;
        self.unknown.remove(&node);
        self.expired.remove(&node);
        self.end_retention(node);
    }

    pub(crate) fn down(&mut self, node: NodeId, retain_until: Instant) {
        let owner = self.owners.or_default(node);
        owner.life = Liveness::Down;
        self.unknown.remove(&node);
        self.end_retention(node);
        self.retained.insert(node, retain_until);
        self.deadlines.insert((retain_until, node));
    }

    fn end_retention(&mut self, node: NodeId) {
        if let Some(until) = self.retained.remove(&node) {
            self.deadlines.remove(&(until, node));
        }
    }

    /// Marks a node as left, and expires all that it has written.
    pub(crate) fn left(&mut self, node: NodeId, boot: Boot) {
        let owner = self.owners.or_default(node);
        owner.oldest = owner.oldest.max(Generation::begun_after(boot));
        if boot < owner.boot {
            // An earlier boot has left; the current one is not affected.
            return;
        }
        owner.life = Liveness::Left;
        owner.boot = boot;
        owner.former = None;
        // Keeps the attachments of a newer boot that may be known already.
        let oldest = owner.oldest;
        owner
            .attached
            .retain(|(_, generation), _| *generation >= oldest);
        self.end_retention(node);
        self.mark_expired(node);
    }

    /// Expires the logs of an owner before the end of the retention. Returns `false` if it is alive or unknown.
    pub(crate) fn mark_forgotten(&mut self, node: NodeId) -> bool {
        let owner = self.owners.get_mut(&node);
        let owner = owner.filter(|owner| owner.life != Liveness::Alive);
        owner.map(|owner| owner.forgotten = true).is_some()
    }

    /// Removes an owner that has no logs any more.
    pub(crate) fn remove(&mut self, node: NodeId) {
        self.end_retention(node);
        self.unknown.remove(&node);
        self.explicit_only.remove(&node);
        self.expired.remove(&node);
        self.owners.remove(&node);
    }

    /// Returns whether a node is down, and has only the logs of this boot.
    pub(crate) fn is_down_with(&self, node: NodeId, boot: Boot) -> bool {
        self.owners.get(&node).is_some_and(|owner| {
            owner.life == Liveness::Down && owner.boot == boot && owner.former.is_none()
        })
    }

    /// Returns whether this node has not seen this boot of a node alive.
    pub(crate) fn is_new_boot(&self, node: NodeId, boot: Boot) -> bool {
        self.owners.get(&node).is_none_or(|owner| owner.boot < boot)
    }

    /// Returns whether this node has a log whose owner is unknown to membership.
    pub(crate) fn has_unknown(&self) -> bool {
        !self.unknown.is_empty()
    }

    pub(crate) fn is_alive(&self, node: NodeId) -> bool {
        self.owners
            .get(&node)
            .is_some_and(|owner| owner.life == Liveness::Alive)
    }

    /// Returns every live node, including this one, without the cluster's own id.
    pub(crate) fn alive(&self) -> impl Iterator<Item = NodeId> {
        let alive = |(node, owner): (&NodeId, &Owner)| {
            (owner.life == Liveness::Alive && *node != NodeId::CLUSTER).then_some(*node)
        };
        self.owners.iter().filter_map(alive)
    }

    /// Returns whether a node is alive and attached to `network`, explicitly or implicitly.
    pub(crate) fn is_attached(&self, node: NodeId, network: NetworkId) -> bool {
        self.owners.get(&node).is_some_and(|owner| {
            let is_implicit = || {
                self.is_listed(network)
                    && owner.has_attachment(NetworkId::CLUSTER)
                    && (network == NetworkId::BUILT_IN || !owner.has_only_built_in)
            };
            owner.may_write(network) || (owner.life == Liveness::Alive && is_implicit())
        })
    }

    /// Returns the live nodes with an explicit attachment to `network`. Only they can have entries in it.
    pub(crate) fn writers(&self, network: NetworkId) -> impl Iterator<Item = NodeId> {
        let writer = move |(node, owner): (&NodeId, &Owner)| {
            (owner.may_write(network) && *node != NodeId::CLUSTER).then_some(*node)
        };
        self.owners.iter().filter_map(writer)
    }

    /// Returns whether another node can have entries in `network`.
    pub(crate) fn has_other_writer(&self, network: NetworkId) -> bool {
        self.writers(network).any(|node| node != self.me)
    }

    /// Returns whether a node that is down or unknown to membership can have entries in `network`.
    pub(crate) fn has_absent_writer(&self, network: NetworkId) -> bool {
        self.retained.keys().any(|node| {
            let owner = self.owners.get(node);
            owner.is_some_and(|owner| owner.has_attachment(network))
        })
    }

    pub(crate) fn is_listed(&self, network: NetworkId) -> bool {
        self.listed.contains(&network)
    }

    /// Records that the built-in network is the only listed one that a node carries.
    pub(crate) fn restrict_to_built_in(&mut self, node: NodeId) {
        self.owners.or_default(node).has_only_built_in = true;
        self.has_restricted_owner = true;
    }

    pub(crate) fn has_only_built_in(&self, node: NodeId) -> bool {
        let owner = self.owners.get(&node);
        owner.is_some_and(|owner| owner.has_only_built_in)
    }

    /// Returns a listed network whose ring stands for those of the others. `None` if the ring of the cluster scope does that.
    pub(crate) fn sample_of_listed(&self) -> Option<NetworkId> {
        let mut listed = self.listed.iter().copied();
        listed.find(|network| self.has_restricted_owner && *network != NetworkId::BUILT_IN)
    }

    /// Sets whether a network is listed.
    pub(crate) fn set_listed(&mut self, network: NetworkId, is_listed: bool) {
        let has_changed = if is_listed {
            self.listed.insert(network)
        } else {
            self.listed.remove(&network)
        };
        if has_changed {
            self.forget_ring(network);
        }
    }

    /// Records whether an owner knows implicit attachments. Each signed head of its log in the cluster scope shows that.
    pub(crate) fn record_scope(&mut self, scope: &LogId) {
        if scope.owner == NodeId::CLUSTER || scope.generation != self.newest(scope.owner) {
            return;
        }
        if self.carries_listed(scope) {
            self.explicit_only.remove(&scope.owner);
        } else {
            self.explicit_only.insert(scope.owner);
        }
    }

    /// Returns whether the owner of a log in the cluster scope carries all listed networks.
    pub(crate) fn carries_listed(&self, scope: &LogId) -> bool {
        let owner = self.owners.get(&scope.owner);
        owner.is_some_and(|owner| owner.is_current(NetworkId::CLUSTER, scope.generation))
    }

    /// Returns whether a member knows only explicit attachments. One that is down counts until its logs are removed.
    pub(crate) fn needs_explicit_attachments(&self) -> bool {
        !self.explicit_only.is_empty()
    }

    /// Returns the newest known generation of a node.
    pub(crate) fn newest(&self, node: NodeId) -> Generation {
        self.owners
            .get(&node)
            .map_or(Generation(0), |owner| owner.newest)
    }

    /// Returns every live node attached to `network`, including this one.
    pub(crate) fn attached(&self, network: NetworkId) -> impl Iterator<Item = NodeId> {
        self.alive()
            .filter(move |node| self.is_attached(*node, network))
    }

    /// Records the generation of a received log. A newer one replaces the known one, immediately or when it is ready.
    /// Returns whether it was newer.
    pub(crate) fn record_generation(
        &mut self,
        node: NodeId,
        generation: Generation,
        grace_until: Instant,
    ) -> bool {
        let known = self.owners.get(&node);
        if known.is_some_and(|owner| generation <= owner.newest) {
            return false;
        }
        let owner = self.owners.or_default(node);
        let former = owner.newest;
        owner.newest = generation;
        if owner.life == Liveness::Alive && former >= owner.oldest && former != Generation(0) {
            if owner.former.is_some() {
                // At most two generations are visible, even if several follow in quick succession.
                owner.oldest = owner.oldest.max(former);
                owner.attached.retain(|(_, of), _| *of >= former);
            }
            owner.former = Some((former, grace_until));
            self.deadlines.insert((grace_until, node));
        } else {
            owner.former = None;
            owner.oldest = owner.oldest.max(generation);
        }
        true
    }

    /// Ends the former generation. Returns whether it was still visible.
    pub(crate) fn retire_former(&mut self, node: NodeId) -> bool {
        let Some(owner) = self.owners.get_mut(&node) else {
            return false;
        };
        let had = owner.former.take().is_some();
        owner.oldest = owner.oldest.max(owner.newest);
        let newest = owner.newest;
        owner
            .attached
            .retain(|(_, generation), _| *generation >= newest);
        had
    }

    /// Ends the former generation in a network, before the newest one removes tombstones there. Returns whether the
    /// former one was still attached.
    pub(crate) fn end_former_generation(&mut self, log: &LogId) -> bool {
        let Some(owner) = self.owners.get_mut(&log.owner) else {
            return false;
        };
        let mut ended = false;
        for ((network, generation), attached) in owner.attached.iter_mut() {
            if *network == log.network && *generation < log.generation && attached.1 {
                // The maximum epoch, so that no late message can restore the attachment.
                *attached = (u64::MAX, false);
                ended = true;
            }
        }
        ended
    }

    /// Limits how long a received log is kept if its owner is not known to be alive.
    pub(crate) fn retain_unless_alive(&mut self, node: NodeId, until: Instant) {
        if self.is_alive(node) {
            return;
        }
        let owner = self.owners.or_default(node);
        if !owner.forgotten && !self.retained.contains_key(&node) {
            self.retained.insert(node, until);
            self.deadlines.insert((until, node));
        }
    }

    /// Returns whether the former generation is visible until the newest one is ready.
    pub(crate) fn has_former_generation(&self, node: NodeId) -> bool {
        self.owners
            .get(&node)
            .is_some_and(|owner| owner.former.is_some())
    }

    /// Records that an owner attached (`is_current`) or detached in `epoch`. Returns whether this was new.
    pub(crate) fn attach(&mut self, log: LogId, epoch: u64, is_current: bool) -> bool {
        let attachment = (log.network, log.generation);
        let owner = self.owners.get(&log.owner);
        let known = owner.and_then(|owner| owner.attached.get(&attachment).copied());
        if known.unwrap_or_default() >= (epoch, is_current) {
            return false;
        }
        let owner = self.owners.or_default(log.owner);
        owner.attached.insert(attachment, (epoch, is_current));
        true
    }

    /// Returns the explicit attachments that a log of the cluster scope has made, as ids of the attached logs.
    pub(crate) fn current_attachments(&self, log: &LogId) -> impl Iterator<Item = LogId> {
        let attached = self.owners.get(&log.owner).map(|owner| &owner.attached);
        let log = *log;
        attached.into_iter().flat_map(SmallMap::iter).filter_map(
            move |(&(network, generation), &(epoch, is_current))| {
                let made = LogId {
                    network,
                    epoch,
                    ..log
                };
                let is_explicit = is_current && network != NetworkId::CLUSTER;
                (is_explicit && generation == log.generation).then_some(made)
            },
        )
    }

    /// Marks the attachment of a log as ended.
    pub(crate) fn end_attachment(&mut self, log: &LogId) {
        if let Some(owner) = self.owners.get_mut(&log.owner) {
            let attachment = (log.network, log.generation);
            owner.attached.insert(attachment, (log.epoch, false));
        }
    }

    /// Returns whether the attachment of a log is known and current.
    pub(crate) fn is_attachment_current(&self, log: &LogId) -> bool {
        let owner = self.owners.get(&log.owner);
        let known = owner.and_then(|owner| owner.attached.get(&(log.network, log.generation)));
        known == Some(&(log.epoch, true))
    }

    /// Returns whether a log has expired: it belongs to a former generation or a former attachment.
    pub(crate) fn is_expired(&self, log: &LogId) -> bool {
        let Some(owner) = self.owners.get(&log.owner) else {
            return false;
        };
        let former_attachment = log.network != NetworkId::CLUSTER
            && owner
                .attached
                .get(&(log.network, log.generation))
                .is_some_and(|&(epoch, is_current)| {
                    log.epoch < epoch || (log.epoch == epoch && !is_current)
                });
        owner.forgotten || log.generation < owner.oldest || former_attachment
    }

    /// Returns whether the entries of a log are visible.
    pub(crate) fn is_shown(&self, log: &LogId) -> bool {
        let Some(owner) = self.owners.get(&log.owner) else {
            return false;
        };
        let attached = log.network == NetworkId::CLUSTER
            || owner
                .attached
                .get(&(log.network, log.generation))
                .is_some_and(|&(epoch, is_current)| is_current && epoch == log.epoch);
        let current = log.generation == owner.newest
            || owner
                .former
                .is_some_and(|(former, _)| former == log.generation);
        owner.life == Liveness::Alive && attached && current && log.generation >= owner.oldest
    }

    /// Returns this node's attach epoch in a network.
    pub(crate) fn our_epoch(&self, network: NetworkId) -> Option<u64> {
        if network == NetworkId::CLUSTER {
            return Some(0);
        }
        let owner = self.owners.get(&self.me)?;
        let &(epoch, is_current) = owner.attached.get(&(network, owner.newest))?;
        is_current.then_some(epoch)
    }

    /// Returns when [`Self::expire`] must be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.first().map(|(until, _)| *until)
    }

    /// Returns the owners whose grace period has ended, and those whose retention has ended.
    pub(crate) fn expire(&mut self, now: Instant) -> (Vec<NodeId>, BTreeSet<NodeId>) {
        let mut generations_replaced = Vec::new();
        let mut forgotten = BTreeSet::new();
        while let Some(&(until, node)) = self.deadlines.first().filter(|first| first.0 <= now) {
            self.deadlines.remove(&(until, node));
            let Some(owner) = self.owners.get_mut(&node) else {
                continue;
            };
            if owner.former.is_some_and(|(_, until)| until <= now) {
                generations_replaced.push(node);
            }
            if self.retained.get(&node).is_some_and(|until| *until <= now) {
                self.retained.remove(&node);
                owner.forgotten = true;
                owner.attached.clear();
                forgotten.insert(node);
                self.mark_expired(node);
            }
        }
        (generations_replaced, forgotten)
    }
}
