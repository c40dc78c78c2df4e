//! The initial sync of a network: requests it from the nearest members, and tracks which parts of the hash tree are
//! complete.

use std::{collections::BTreeSet, time::Duration};

use super::{
    super::logs::{BucketSet, LogStore},
    AntiEntropy, DELAYS_PER_RESPONSE, SyncContext, SyncState,
    client::SyncStep,
    time_for_all,
};
use crate::model::{Instant, NetworkId, NodeId};

/// For this long after its attachment a node accepts only synced peers as complete. Afterwards all members may be new, so it accepts
/// any peer, unless a synced one is known or an early request has no response yet.
pub const ACCEPT_UNSYNCED_AFTER: Duration = Duration::from_secs(3);

/// How far along the ring members are asked while none answers (hedged requests; Dean and Barroso, The Tail at Scale,
/// 2013). A stream response that lost a segment waits for a timer of 200 ms, and a paused process answers even later.
const HEDGE_TO: usize = 6;
/// The same in a lossy network, which also advances two steps at a time: with 30 % packet loss, half of all responses
/// are late.
const HEDGE_TO_LOSSY: usize = 13;
/// How often the nearest members are asked by datagram, and up to which ring distance.
const HEDGES_MAX: u32 = 12;
const NEAREST: usize = 3;
/// Factor by which these datagrams are more frequent in a lossy network with a small ring, which has fewer nearest
/// members.
const ROUND_WEIGHT: u32 = 3;
/// Number of datagram rounds before members one ring step further are asked on a stream, if there is no packet loss.
/// A member that answers late nevertheless sends everything a second time.
const ROUNDS_PER_STEP: u32 = 3;

/// A network whose initial sync is not complete.
#[derive(Debug)]
pub(super) struct InitialSync {
    since: Instant,
    /// The end of the time in which only synced peers are accepted; `None` while the node searches its seeds.
    late_at: Option<Instant>,
    /// Ring distance up to which members were asked on streams.
    asked_to: usize,
    /// When to ask the nearest members again, the rounds that remain, and the rounds since the last stream request. A
    /// normal round counts [`ROUND_WEIGHT`], a shortened one counts 1.
    hedge_at: Instant,
    hedges_left: u32,
    hedged: u32,
    /// Whether a member answered that is new too. Then all members may be new, and digests show when one is synced.
    met_unsynced: bool,
    /// The last member that has reported that it is synced.
    synced_peer: Option<NodeId>,
    /// The parts of the hash tree that are not complete.
    missing: BucketSet,
}

impl InitialSync {
    /// Returns whether to ask more members.
    fn is_hedged(&self) -> bool {
        self.hedges_left > 0 && !self.met_unsynced
    }

    /// Returns whether the time has passed in which only synced peers are accepted.
    fn is_late(&self, now: Instant) -> bool {
        self.late_at.is_some_and(|at| at <= now)
    }
}

impl AntiEntropy {
    /// Starts the initial sync of a network.
    pub(crate) fn begin_initial_sync(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Instant,
        network: NetworkId,
    ) {
        self.states.insert(network, SyncState::Syncing);
        let joining = InitialSync {
            since: now,
            late_at: (!self.is_searching).then_some(now + ACCEPT_UNSYNCED_AFTER),
            asked_to: 1,
            hedge_at: now + self.hedge_after(parts, network).0,
            hedges_left: HEDGES_MAX * ROUND_WEIGHT,
            hedged: 0,
            met_unsynced: false,
            synced_peer: None,
            missing: BucketSet::whole(),
        };
        self.initial.insert(network, joining);
    }

    /// Accepts only synced peers until [`Self::end_search`]. A node that has never met a peer is not synced any more.
    pub(crate) fn begin_search(&mut self, parts: &mut SyncContext<'_>, now: Instant) {
        self.is_searching = true;
        if !self.is_compared(NetworkId::CLUSTER) {
            for network in parts.store.networks() {
                self.set_state(network, SyncState::Syncing);
                self.begin_initial_sync(parts, now, network);
            }
        }
    }

    /// Ends the search for members. A node that has found none is synced at once.
    pub(crate) fn end_search(&mut self, store: &LogStore, now: Instant) {
        self.is_searching = false;
        for joining in self.initial.values_mut() {
            let late_at = now.max(joining.since + ACCEPT_UNSYNCED_AFTER);
            joining.late_at.get_or_insert(late_at);
        }
        if !store.owners().has_other_writer(NetworkId::CLUSTER) {
            for network in store.networks() {
                self.set_state(network, SyncState::Synced);
            }
        }
    }

    /// Starts the initial sync of a network, and requests a share of it from each ring neighbour.
    pub(crate) fn sync_with_neighbours(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Instant,
        network: NetworkId,
    ) {
        self.begin_initial_sync(parts, now, network);
        // An absent writer may be a live one that this node is about to meet. Its entries must be here by then.
        let has_peer_copy = |store: &mut LogStore| {
            store.owners().has_absent_writer(network) && !store.nearest(network, 1).is_empty()
        };
        if self.is_empty_elsewhere(parts.store, network) && !has_peer_copy(parts.store) {
            return self.set_state(network, SyncState::Synced);
        }
        let neighbours = parts.store.nearest(network, 1);
        for (at, node) in neighbours.iter().enumerate() {
            let share = BucketSet::share(at, neighbours.len());
            let step = SyncStep::Fetch(share, None);
            self.client.scheduled.insert((*node, network), step);
            self.start_sync(parts, now, *node);
        }
    }

    /// Returns the networks that are in their initial sync, with its start.
    pub(crate) fn initial_syncs(&self) -> impl Iterator<Item = (NetworkId, Instant)> {
        self.initial
            .iter()
            .map(|(network, sync)| (*network, sync.since))
    }

    /// Returns when [`Self::hedge`] has work.
    pub(super) fn hedge_at(&self) -> Option<Instant> {
        let joining = self.initial.values();
        let waiting = joining.filter(|joining| joining.is_hedged());
        waiting.map(|joining| joining.hedge_at).min()
    }

    /// Returns how long to wait for a response before more members are asked, and how much that round counts.
    fn hedge_after(&self, parts: &mut SyncContext<'_>, network: NetworkId) -> (Duration, u32) {
        let ring = parts.store.ring(network);
        if parts.gossip.is_overloaded() {
            let response = DELAYS_PER_RESPONSE * parts.gossip.delay();
            (self.config.pull_again + response, 1)
        } else if parts.gossip.is_lossy() && ring.len() <= 2 * NEAREST {
            (self.config.pull_again / ROUND_WEIGHT, 1)
        } else if !parts.gossip.is_lossy() && ring.is_large() {
            (self.config.pull_again + time_for_all(ring), ROUND_WEIGHT)
        } else {
            (self.config.pull_again, ROUND_WEIGHT)
        }
    }

    /// Postpones the next round, because a member has answered.
    pub(super) fn postpone_hedge(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Instant,
        network: NetworkId,
    ) {
        let (after, _) = self.hedge_after(parts, network);
        if let Some(joining) = self.initial.get_mut(&network) {
            joining.hedge_at = now + after;
            joining.hedged = 0;
        }
    }

    /// Asks more members for the missing parts of networks that have received no response in time.
    pub(super) fn hedge(&mut self, parts: &mut SyncContext<'_>, now: Instant) {
        let joining = self.initial.iter();
        let due = joining.filter(|(_, joining)| joining.is_hedged() && joining.hedge_at <= now);
        let due: Vec<NetworkId> = due.map(|(network, _)| *network).collect();
        for network in due {
            self.hedge_one(parts, now, network);
        }
    }

    fn hedge_one(&mut self, parts: &mut SyncContext<'_>, now: Instant, network: NetworkId) {
        let (after, counts) = self.hedge_after(parts, network);
        let (rounds_per_step, steps, hedge_to) = if parts.gossip.is_lossy() {
            (1, 2, HEDGE_TO_LOSSY)
        } else {
            (ROUNDS_PER_STEP, 1, HEDGE_TO)
        };
        let is_paused =
            self.is_sync_paused(parts.gossip, now, network) || self.burst.covers(network);
        let Some(joining) = self.initial.get_mut(&network) else {
            return;
        };
        joining.hedge_at = now + after;
        if is_paused {
            return;
        }
        joining.hedges_left = joining.hedges_left.saturating_sub(counts);
        joining.hedged += counts;
        let asked_before = joining.asked_to;
        if joining.hedged >= ROUND_WEIGHT * rounds_per_step && asked_before < hedge_to {
            joining.hedged = 0;
            joining.asked_to += steps;
        }
        let asked_to = joining.asked_to;
        let nearest: BTreeSet<NodeId> = (1..=asked_to.min(NEAREST))
            .flat_map(|distance| parts.store.nearest(network, distance))
            .collect();
        let further: Vec<NodeId> = (asked_before + 1..=asked_to)
            .flat_map(|distance| parts.store.nearest(network, distance))
            .collect();
        for member in nearest {
            // For a small network the members answer with announcements in datagrams.
            self.send_digest_to(parts, member, true);
        }
        for member in further {
            self.schedule_missing(member, network);
            self.start_sync(parts, now, member);
        }
    }

    /// Records whether a peer has reported that it is synced.
    pub(super) fn record_peer_state(&mut self, peer: NodeId, network: NetworkId, is_synced: bool) {
        let Some(joining) = self.initial.get_mut(&network) else {
            return;
        };
        // A member with an expired certificate cannot deliver its entries, so the sync does not wait for it.
        if is_synced && !self.lag.has_expired(peer) {
            joining.synced_peer = Some(peer);
        } else {
            joining.synced_peer.take_if(|known| *known == peer);
        }
    }

    /// Forgets the synced peers that have failed or detached.
    pub(super) fn forget_absent_peers(&mut self, store: &LogStore) {
        for (network, joining) in &mut self.initial {
            let is_absent = |peer: &mut NodeId| !store.owners().is_attached(*peer, *network);
            joining.synced_peer.take_if(is_absent);
        }
    }

    /// Marks a part of a network as equal to that of a peer. The network is synced when all parts are marked.
    pub(super) fn mark_range_synced(
        &mut self,
        now: Instant,
        network: NetworkId,
        part: &BucketSet,
        synced: bool,
    ) {
        self.compared.insert(network);
        let knows_members = self.knows_members(network);
        let Some(joining) = self.initial.get_mut(&network) else {
            return self.set_state(network, SyncState::Synced);
        };
        // Otherwise two new nodes would confirm each other while the entries of a slow member are on their way.
        let accepts_unsynced = joining.is_late(now)
            && knows_members
            && joining.synced_peer.is_none()
            && joining
                .late_at
                .is_some_and(|at| !self.client.has_call_before(at, network));
        if synced || accepts_unsynced {
            joining.missing.subtract(part);
            if joining.missing.is_empty() {
                self.set_state(network, SyncState::Synced);
            }
        } else {
            joining.met_unsynced = true;
        }
    }

    /// Marks networks as synced in which only this node can have entries, after a time in which others could have been discovered.
    pub(super) fn mark_single_writer_networks(&mut self, store: &LogStore, now: Instant) {
        let joining = self.initial.iter();
        let waiting: Vec<NetworkId> = joining
            .filter(|(_, joining)| joining.is_late(now))
            .map(|(network, _)| *network)
            .collect();
        for network in waiting {
            if self.is_empty_elsewhere(store, network) {
                self.set_state(network, SyncState::Synced);
            }
        }
    }

    /// Returns whether no other node is known to have entries in a network, although this node would know it.
    fn is_empty_elsewhere(&self, store: &LogStore, network: NetworkId) -> bool {
        self.knows_members(network) && !store.owners().has_other_writer(network)
    }

    /// The members of a network are known once the cluster scope is synced.
    fn knows_members(&self, network: NetworkId) -> bool {
        network == NetworkId::CLUSTER || self.is_synced(NetworkId::CLUSTER)
    }

    /// Returns whether a network is in its initial sync and accepts only synced peers.
    pub(super) fn is_initial_sync(&self, now: Instant, network: NetworkId) -> bool {
        let joining = self.initial.get(&network);
        joining.is_some_and(|joining| !joining.is_late(now))
    }

    /// Schedules a request to a member for the missing parts of a new network, unless such a request is in flight.
    pub(super) fn schedule_missing(&mut self, with: NodeId, network: NetworkId) {
        let asked = self.client.in_flight.get(&with);
        if asked.is_some_and(|call| call.network == network) {
            return;
        }
        if let Some(joining) = self.initial.get(&network) {
            let step = SyncStep::Fetch(joining.missing.clone(), None);
            self.client.scheduled.entry((with, network)).or_insert(step);
        }
    }
}
