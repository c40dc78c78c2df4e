//! Digests: members exchange the root hash of each shared network about once a second. Equal roots mean equal
//! entries.
//!
//! Each node sends its digest to its successor on the ring, for which it is also the sign of life, and to a random node. A digest that
//! differs is answered, so one direction is enough.

use std::{collections::BTreeSet, time::Duration};

use rand::RngExt;

use super::{
    super::{
        gossip::QueuedMessage,
        logs::{BucketSet, LogStore},
        message::{Digest, NetworkRoot, ProgressQuery},
    },
    AntiEntropy, DELAYS_PER_RESPONSE, SyncContext,
    differences::WaitingDifference,
    time_for_all,
};
use crate::model::{Instant, NetworkId, NodeId, Now};

/// Limit of root hashes in one digest record; each takes at most 16 bytes.
const ROOTS_PER_RECORD: usize = 48;

/// While no root hash changes or differs, a random node receives the digest only in one of this many rounds.
const QUIET_ROUNDS: u32 = 8;

/// Decides in which rounds a random node receives the digest.
#[derive(Debug, Default)]
pub(super) struct DigestRounds {
    /// The sum of all root hashes in the last round.
    roots: u64,
    /// Whether a digest has differed since then.
    has_differed: bool,
    /// Number of rounds since the last one with a random node.
    quiet: u32,
}

impl DigestRounds {
    /// Begins a round. Returns whether it includes a random node.
    fn begin(&mut self, roots: u64, is_lossy: bool) -> bool {
        let has_changed = std::mem::replace(&mut self.roots, roots) != roots;
        let is_active = std::mem::take(&mut self.has_differed) || has_changed || is_lossy;
        self.quiet = if is_active {
            0
        } else {
            (self.quiet + 1) % QUIET_ROUNDS
        };
        self.quiet == 0
    }
}

impl AntiEntropy {
    /// Adds digests that are due soon to a datagram that is sent to this random node anyway.
    pub(crate) fn piggyback_digests(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Now,
        node: NodeId,
    ) {
        if self.next_digest <= now.instant + self.config.digest_every / 4 {
            self.run_digest_round(parts, now, Some(node));
        }
    }

    /// Sends the digests and runs the other periodic tasks.
    pub(super) fn run_digest_round(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Now,
        beside: Option<NodeId>,
    ) {
        // Later than the next probe, which then shares its wake-up and its datagram with the digests.
        let until_next = parts.gossip.rng().random_range(1.0..1.1);
        self.next_digest = now.instant + self.config.digest_every.mul_f64(until_next);
        self.forget_absent_peers(parts.store);
        self.lag.prune(parts.store);
        self.mark_single_writer_networks(parts.store, now.instant);
        for (node, log, seq) in parts.store.raise_own_floors(now) {
            let query = QueuedMessage::ProgressQuery(ProgressQuery { log, seq });
            parts.gossip.queues().send_control(node, query);
        }
        let networks = parts.store.networks().into_iter();
        let roots = networks.filter_map(|network| parts.store.root(network));
        let roots = roots.fold(0, u64::wrapping_add);
        let has_random = self.rounds.begin(roots, parts.gossip.is_lossy());
        self.send_digests(parts, has_random, beside);
    }

    /// Sends the root hashes to the successor in each network, and with `has_random` to a random node, except where enough of its nodes
    /// already receive a digest for another network. `beside` is the random node to prefer.
    pub(crate) fn send_digests(
        &self,
        parts: &mut SyncContext<'_>,
        has_random: bool,
        beside: Option<NodeId>,
    ) {
        let mut targets = BTreeSet::new();
        // The cluster scope comes first, and its members include those of all other networks.
        for network in parts.store.networks() {
            let owners = parts.store.owners();
            let receivers = targets
                .iter()
                .filter(|node| owners.is_attached(**node, network));
            if receivers.count() <= usize::from(has_random) {
                let random = beside.filter(|node| owners.is_attached(*node, network));
                let ring = parts.store.ring(network);
                targets.extend(ring.successor());
                if has_random {
                    targets.extend(random.or_else(|| parts.gossip.pick_other(ring, None)));
                }
            }
        }
        for to in targets {
            self.send_digest_to(parts, to, false);
        }
    }

    /// Sends a digest to ring ±1 and one random node, because this network has changed here. `but` is the source of
    /// the change.
    pub(super) fn announce_change(
        &self,
        parts: &mut SyncContext<'_>,
        network: NetworkId,
        but: NodeId,
    ) {
        let ring = parts.store.ring(network);
        let mut targets: BTreeSet<NodeId> = ring.at_distance(1).collect();
        targets.extend(parts.gossip.pick_other(ring, Some(but)));
        targets.remove(&but);
        for to in targets {
            self.send_digest_to(parts, to, false);
        }
    }

    /// Sends a node the root hashes of the networks that both carry.
    pub(crate) fn send_digest_to(&self, parts: &mut SyncContext<'_>, to: NodeId, answer: bool) {
        self.send_roots(parts, to, answer, &[]);
    }

    /// Sends a node the root hashes of the networks that both carry: those that it is known to be attached to, and
    /// those that its own digest `named`. A node that has just started sends a digest before its attachments are
    /// known.
    fn send_roots(
        &self,
        SyncContext { store, gossip, .. }: &mut SyncContext<'_>,
        to: NodeId,
        answer: bool,
        named: &[NetworkRoot],
    ) {
        if !store.owners().is_alive(to) {
            return;
        }
        let mut networks = store.networks();
        networks.retain(|&network| {
            network == NetworkId::CLUSTER
                || named.iter().any(|root| root.network == network)
                || store.owners().is_attached(to, network)
        });
        for networks in networks.chunks(ROOTS_PER_RECORD) {
            let root = |&network: &NetworkId| NetworkRoot {
                network,
                hash: store.root(network).unwrap_or_default(),
                synced: self.is_synced(network),
            };
            let roots = networks.iter().map(root).collect();
            let digest = QueuedMessage::Digest(Digest { roots, answer });
            gossip.queues().send_control(to, digest);
        }
    }

    pub(crate) fn handle_digest(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Instant,
        from: NodeId,
        digest: &Digest,
    ) {
        let mut differs = false;
        for &root in &digest.roots {
            let NetworkRoot { network, .. } = root;
            let Some(hash) = parts.store.root(network) else {
                continue;
            };
            self.record_peer_state(from, network, root.synced);
            let equal = hash == root.hash;
            if let Some(log) = parts.store.our_log(network).filter(|_| equal) {
                let (head, _) = parts.store.position(&log);
                parts.store.record_progress(network, from, head);
            }
            if equal {
                self.lag.handle_confirmation(network);
            }
            let is_paused = self.is_sync_paused(parts.gossip, now, network);
            if equal && root.synced && self.is_initial_sync(now, network) {
                // The peer's root excludes logs of owners that it considers down; this node may know that they are
                // alive.
                if !is_paused {
                    self.schedule_missing(from, network);
                }
            } else if equal {
                self.mark_range_synced(now, network, &BucketSet::whole(), root.synced);
            } else if self.burst.covers(network) {
                differs = true;
                self.handle_burst_difference(parts.store, from, network);
            } else if !is_paused {
                differs = true;
                if parts.store.ring(network).is_large() {
                    self.defer_sync(parts, now, from, root);
                } else {
                    self.schedule_sync(parts.store, from, network);
                }
                if parts.gossip.is_lossy() || digest.answer {
                    parts.gossip.announce_all(parts.store, from, network);
                }
            }
        }
        self.start_sync(parts, now, from);
        self.rounds.has_differed |= differs;
        if differs && !digest.answer {
            self.send_roots(parts, from, true, &digest.roots);
        }
    }

    /// Records the current root hash of a large network.
    pub(crate) fn record_root(&mut self, store: &mut LogStore, now: Instant, network: NetworkId) {
        if let Some(hash) = store.root(network) {
            self.differences.record_root(now, network, hash);
        }
    }

    /// Lets a difference in a large network wait, because it may end by itself.
    fn defer_sync(
        &mut self,
        SyncContext { store, gossip, .. }: &mut SyncContext<'_>,
        now: Instant,
        peer: NodeId,
        NetworkRoot { network, hash, .. }: NetworkRoot,
    ) {
        if !store.owners().is_alive(peer) {
            return;
        }
        self.record_root(store, now, network);
        let is_preferred = gossip.is_lossy() || store.nearest(network, 1).contains(&peer);
        if !is_preferred && !self.differences.admit_distant(now, network) {
            return;
        }
        let wait = if self.is_synced(network) {
            time_for_all(store.ring(network)) + DELAYS_PER_RESPONSE * gossip.delay()
        } else {
            Duration::ZERO
        };
        // Root hashes leave out the members that are down, so they differ while failures are being detected.
        let pause = if gossip.has_silent_members() {
            self.config.digest_every * 4
        } else if gossip.is_overloaded() {
            self.config.digest_every * 2
        } else {
            self.config.digest_every / 2
        };
        let due = now + wait;
        let difference = WaitingDifference { peer, hash, due };
        self.differences
            .record_peer(now, network, difference, pause);
    }

    /// Schedules a sync for each difference that has lasted, unless another sync is probably fetching the same entries.
    pub(super) fn schedule_lasting_differences(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Instant,
    ) {
        for network in self.differences.due(now) {
            self.record_root(parts.store, now, network);
            if let Some(peer) = self.differences.take(now, network)
                && !self.burst.covers(network)
                && (parts.gossip.is_lossy() || !self.client.is_asking(now, network))
            {
                self.schedule_sync(parts.store, peer, network);
            }
        }
    }
}
