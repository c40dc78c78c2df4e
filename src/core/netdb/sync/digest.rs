//! Digests: members exchange the root hash of each shared network about once a second. Equal roots mean equal
//! entries.

use std::collections::BTreeSet;

use rand::RngExt;

use super::{
    super::{
        gossip::QueuedMessage,
        logs::BucketSet,
        message::{Digest, NetworkRoot, ProgressQuery},
    },
    AntiEntropy, SyncContext,
};
use crate::model::{Instant, NetworkId, NodeId, Now};

/// Limit of root hashes in one digest record; each takes at most 16 bytes.
const ROOTS_PER_RECORD: usize = 48;

/// Number of members that receive the root hash of a network in each round.
const RECEIVERS: usize = 3;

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
        let until_next = parts.gossip.rng().random_range(0.9..1.1);
        self.next_digest = now.instant + self.config.digest_every.mul_f64(until_next);
        self.mark_single_member_networks(parts.store, now.instant);
        for (node, log, seq) in parts.store.raise_own_floors(now) {
            let query = QueuedMessage::ProgressQuery(ProgressQuery { log, seq });
            parts.gossip.queues().send_control(node, query);
        }
        self.send_digests(parts, beside);
    }

    /// Sends the root hashes to ring ±1 and one random node of each network, except where enough of its nodes already
    /// receive a digest for another network. `beside` is the random node to prefer.
    pub(crate) fn send_digests(&self, parts: &mut SyncContext<'_>, beside: Option<NodeId>) {
        let mut targets = BTreeSet::new();
        // The cluster scope comes first, and its members include those of all other networks.
        for network in parts.store.networks() {
            let owners = parts.store.owners();
            let receivers = targets
                .iter()
                .filter(|node| owners.is_attached(**node, network));
            if receivers.count() < RECEIVERS {
                let random = beside.filter(|node| owners.is_attached(*node, network));
                let ring = parts.store.ring(network);
                targets.extend(ring.at_distance(1));
                targets.extend(random.or_else(|| parts.gossip.pick_other(ring, None)));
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
            let equal = hash == root.hash;
            if let Some(log) = parts.store.our_log(network).filter(|_| equal) {
                let (head, _) = parts.store.position(&log);
                parts.store.record_progress(network, from, head);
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
            } else if !is_paused {
                differs = true;
                self.schedule_sync(parts.store, from, network);
                if parts.gossip.is_lossy() || digest.answer {
                    parts.gossip.announce_all(parts.store, from, network);
                }
            }
        }
        self.start_sync(parts, now, from);
        if differs && !digest.answer {
            self.send_roots(parts, from, true, &digest.roots);
        }
    }
}
