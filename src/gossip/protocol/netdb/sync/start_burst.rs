//! Spreads the logs of many nodes that start at once, in a cluster with a shared secret.
//!
//! If each of them pushed its first entries to all, a pair of nodes would exchange several datagrams, and the syncs would bring the same
//! logs again. So during such a *burst* the nodes form a tree, which each of them derives from the ring:
//!
//! - A node that has just started withholds its pushes. Each node announces its own logs to the root, which pulls them.
//! - In rounds, each node sends its digest to its parent, and syncs only with that one. So it receives each log once, with many others.
//!
//! A node notices a burst by the members that come up. A new node learns of it from a member list. The burst ends some rounds after the last
//! new log. Then the ordinary comparisons find whatever the tree has missed, such as the logs of a node that did not reach the root.
//! A node whose sync stalls returns to these comparisons at once.

use std::{collections::VecDeque, time::Duration};

use super::{
    super::{gossip::QueuedMessage, logs::LogStore, message::ProgressQuery},
    AntiEntropy, DELAYS_PER_RESPONSE, SyncContext,
};
use crate::model::{Instant, NetworkId, NodeId};

/// The networks that use the tree. Each member carries them.
const NETWORKS: [NetworkId; 2] = [NetworkId::CLUSTER, NetworkId::BUILT_IN];
/// A burst is this many starts within this time.
const STARTS_MIN: usize = 10;
const STARTS_WITHIN: Duration = Duration::from_secs(1);
/// Limit of the starts that one message counts for. The first member list of a node is no burst.
const STARTS_PER_MESSAGE_MAX: usize = 4;
/// The interval of the rounds. It grows with the members, because a request lists the logs that the node has.
const ROUND_MIN: Duration = Duration::from_millis(250);
const ROUND_PER_MEMBER: Duration = Duration::from_millis(2);
/// Under overload it grows further. Otherwise each few new logs cause a sync on each node, and these keep the root from getting more.
const MEMBERS_PER_DELAY: u32 = 32;
/// For how many rounds after the last start or new log a burst lasts, and a new node withholds its pushes. The difference is the time in
/// which its last write passes the tree.
const LASTING_ROUNDS: u32 = 6;
const WITHHELD_ROUNDS: u32 = 2;
/// Delay of the announcement of a withheld write. Most programs write at their start, and the root should pull only once.
const ANNOUNCE_AFTER: Duration = Duration::from_millis(20);
/// For how long after its first member, and after its initial sync, a node counts as new. Its first write waits for that sync.
const NEW_FOR: Duration = Duration::from_secs(5);
/// A node leaves the tree if a sync takes this many rounds without overload, and for how long it then ignores bursts.
const STALLED_ROUNDS: u32 = 6;
const SUSPENDED_FOR: Duration = Duration::from_secs(30);

/// Whether many nodes are starting.
#[derive(Debug, Default)]
pub(crate) struct StartBurst {
    is_enabled: bool,
    /// The times of the last starts, at most [`STARTS_MIN`].
    starts: VecDeque<Instant>,
    /// `None` until the first member.
    new_until: Option<Instant>,
    active: Option<ActiveBurst>,
    suspended_until: Instant,
    /// The root to which this node has announced its logs since the last poll.
    announced_to: Option<NodeId>,
}

#[derive(Debug)]
struct ActiveBurst {
    next_round: Instant,
    /// When to announce a withheld write before that round.
    announce_at: Option<Instant>,
    /// Number of rounds since the last start or new log.
    quiet_rounds: u32,
    /// For how many more rounds this node reports the burst to new ones. Otherwise single starts would prolong it for ever.
    reported_rounds: u32,
}

impl StartBurst {
    pub(crate) fn enable(&mut self) {
        self.is_enabled = true;
    }

    pub(crate) fn is_active(&self) -> bool {
        self.active.is_some()
    }

    /// Returns whether this node has itself seen many starts in the last rounds.
    pub(crate) fn is_reported(&self) -> bool {
        (self.active.as_ref()).is_some_and(|active| active.reported_rounds > 0)
    }

    /// Returns whether the logs of a network are passing through the tree.
    pub(crate) fn covers(&self, network: NetworkId) -> bool {
        self.is_active() && NETWORKS.contains(&network)
    }

    /// Records the members in one message that have a new boot id. `delay` is the overload of this node.
    pub(crate) fn record_starts(&mut self, now: Instant, count: usize, delay: Duration) {
        if count == 0 || !self.is_enabled {
            return;
        }
        self.new_until.get_or_insert(now + NEW_FOR);
        (self.starts).extend(std::iter::repeat_n(now, count.min(STARTS_PER_MESSAGE_MAX)));
        let older = self.starts.len().saturating_sub(STARTS_MIN);
        self.starts.drain(..older);
        let within = STARTS_WITHIN + DELAYS_PER_RESPONSE * delay;
        if self.starts.len() == STARTS_MIN && now <= self.starts[0] + within {
            self.begin(now);
            if let Some(active) = &mut self.active {
                active.reported_rounds = WITHHELD_ROUNDS + 1;
            }
        }
    }

    /// Begins a burst, or extends it.
    pub(crate) fn begin(&mut self, now: Instant) {
        if !self.is_enabled || now < self.suspended_until {
            return;
        }
        self.active.get_or_insert(ActiveBurst {
            next_round: now + ANNOUNCE_AFTER,
            announce_at: None,
            quiet_rounds: 0,
            reported_rounds: 0,
        });
        self.extend();
    }

    /// Called when a sync has brought logs that this node did not have.
    pub(super) fn extend(&mut self) {
        if let Some(active) = &mut self.active {
            active.quiet_rounds = 0;
        }
    }

    /// Returns whether this node leaves its writes in a network to the tree.
    pub(crate) fn withholds(&self, now: Instant, network: NetworkId) -> bool {
        let is_recent = |active: &ActiveBurst| active.quiet_rounds <= WITHHELD_ROUNDS;
        self.covers(network)
            && self.active.as_ref().is_some_and(is_recent)
            && self.new_until.is_none_or(|until| now < until)
    }

    /// Called for a withheld write. The writes of a moment share one announcement.
    pub(crate) fn announce_soon(&mut self, now: Instant) {
        if let Some(active) = &mut self.active {
            active.announce_at.get_or_insert(now + ANNOUNCE_AFTER);
        }
    }

    /// Returns a root that needs to know this node, once.
    pub(crate) fn poll_root(&mut self) -> Option<NodeId> {
        self.announced_to.take()
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let active = self.active.as_ref()?;
        let next_round = active.next_round;
        Some(
            active
                .announce_at
                .map_or(next_round, |at| at.min(next_round)),
        )
    }
}

/// Returns the node from which this one fetches; `None` for the root.
pub(crate) fn parent(store: &mut LogStore) -> Option<NodeId> {
    store.ring(NetworkId::CLUSTER).path_to_root().next()
}

/// Returns the interval of the rounds.
pub(crate) fn round_time(parts: &mut SyncContext<'_>) -> Duration {
    let members = parts.store.ring(NetworkId::CLUSTER).len() as u32;
    let delay = parts.gossip.delay();
    let per_member = ROUND_PER_MEMBER.max(delay / MEMBERS_PER_DELAY);
    ROUND_MIN.max(per_member * members) + DELAYS_PER_RESPONSE * delay
}

impl AntiEntropy {
    /// Runs a round if it is due, or ends the burst.
    pub(super) fn run_burst_round(&mut self, parts: &mut SyncContext<'_>, now: Instant) {
        let is_due = self.burst.poll_timeout().is_some_and(|at| at <= now);
        if is_due && self.is_tree_stalled(parts, now) {
            self.burst.active = None;
            self.burst.suspended_until = now + SUSPENDED_FOR;
        }
        let is_syncing = (NETWORKS.iter()).any(|network| self.initial.contains_key(network));
        let Some(active) = self.burst.active.as_mut().filter(|_| is_due) else {
            return;
        };
        active.announce_at = None;
        if active.next_round <= now {
            active.next_round = now + round_time(parts);
            if is_syncing {
                self.burst.new_until = Some(active.next_round + NEW_FOR);
            }
            active.quiet_rounds += 1;
            active.reported_rounds = active.reported_rounds.saturating_sub(1);
            if active.quiet_rounds > LASTING_ROUNDS {
                self.burst.active = None;
            } else if let Some(parent) = parent(parts.store) {
                self.send_digest_to(parts, parent, false);
            }
        }
        for network in NETWORKS {
            self.announce_to_root(parts, network);
        }
    }

    /// The tree has one connection for each node. It stalls after lost segments, or behind a firewall.
    fn is_tree_stalled(&self, parts: &mut SyncContext<'_>, now: Instant) -> bool {
        let limit = STALLED_ROUNDS * round_time(parts);
        let mut calls = self.client.in_flight.values();
        !parts.gossip.is_overloaded()
            && calls.any(|call| NETWORKS.contains(&call.network) && call.started + limit <= now)
    }

    /// Announces this node's log in a network to the root, unless that has confirmed it.
    fn announce_to_root(&mut self, parts: &mut SyncContext<'_>, network: NetworkId) {
        let root = parts.store.ring(NetworkId::CLUSTER).path_to_root().last();
        let Some((root, log)) = root.zip(parts.store.our_log(network)) else {
            return;
        };
        let seq = parts.store.signed_head(&log);
        let seq = seq.map_or(0, |signed| signed.head.through);
        let confirmed = parts.store.progress(network, root);
        if confirmed < seq {
            let query = QueuedMessage::ProgressQuery(ProgressQuery { log, seq });
            parts.gossip.queues().send_control(root, query);
            if confirmed == 0 {
                self.burst.announced_to = Some(root);
            }
        }
    }

    /// Handles a root hash that differs. Only that of the parent causes a sync, and only one at a time, so that no log arrives twice.
    pub(super) fn handle_burst_difference(
        &mut self,
        store: &mut LogStore,
        from: NodeId,
        network: NetworkId,
    ) {
        let mut calls = self.client.in_flight.values();
        if parent(store) != Some(from) || calls.any(|call| call.network == network) {
            return;
        }
        if self.is_synced(network) {
            self.schedule_sync(store, from, network);
        } else {
            self.schedule_missing(from, network);
        }
    }
}
