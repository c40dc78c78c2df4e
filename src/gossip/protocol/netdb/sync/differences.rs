//! Decides when a differing digest of a large network is worth a sync.
//!
//! Most differences end by themselves: the digest has crossed a push, or the two nodes have not learnt of a failure at the same moment. So
//! a node does not sync if it has had the peer's root hash recently, or reaches it soon. Concurrent writes arrive in different orders and
//! defeat that comparison, so syncs also keep a minimum distance.
//!
//! While entries keep arriving, all digests differ. A node then mostly syncs with its ring neighbours, to which it has connections.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use crate::model::{Instant, NetworkId, NodeId};

/// Limit of former root hashes of a network. At the limit the oldest is dropped.
const FORMER_MAX: usize = 64;
/// How long a former root hash counts. Later, this node may have dropped logs that it had then.
const FORMER_FOR: Duration = Duration::from_secs(1);
/// Interval at which a node that receives entries also syncs with another member than its neighbours.
const DISTANT_EVERY: Duration = Duration::from_secs(15);

/// The root hashes of the large networks, and the differences that wait.
#[derive(Debug, Default)]
pub(super) struct Differences {
    networks: BTreeMap<NetworkId, RootHistory>,
}

#[derive(Debug, Default)]
struct RootHistory {
    current: u64,
    /// Each with the time at which it was replaced.
    former: VecDeque<(Instant, u64)>,
    waiting: Option<WaitingDifference>,
    last_sync: Option<Instant>,
    /// Since when the differences of distant members are ignored.
    near_since: Option<Instant>,
}

/// The root hash of a peer that this node has not had.
#[derive(Clone, Copy, Debug)]
pub(super) struct WaitingDifference {
    pub(super) peer: NodeId,
    pub(super) hash: u64,
    /// The earliest time of the sync.
    pub(super) due: Instant,
}

impl Differences {
    /// Records the current root hash of a network.
    pub(super) fn record_root(&mut self, now: Instant, network: NetworkId, hash: u64) {
        let roots = self.networks.entry(network).or_default();
        let former = std::mem::replace(&mut roots.current, hash);
        if former != hash {
            if roots.former.len() == FORMER_MAX {
                roots.former.pop_front();
            }
            roots.former.push_back((now, former));
        }
        roots.waiting.take_if(|waiting| waiting.hash == hash);
    }

    /// Returns whether to record the difference of a member that is no neighbour.
    pub(super) fn admit_distant(&mut self, now: Instant, network: NetworkId) -> bool {
        let roots = self.networks.entry(network).or_default();
        let changed = roots.former.back().map(|(until, _)| *until);
        let is_changing = changed.is_some_and(|at| now < at + FORMER_FOR);
        let is_admitted =
            !is_changing || *roots.near_since.get_or_insert(now) + DISTANT_EVERY <= now;
        if is_admitted {
            roots.near_since = None;
        }
        is_admitted
    }

    /// Records the differing root hash of a peer. Its sync follows the last one after `pause` at the earliest.
    pub(super) fn record_peer(
        &mut self,
        now: Instant,
        network: NetworkId,
        difference: WaitingDifference,
        pause: Duration,
    ) {
        let roots = self.networks.entry(network).or_default();
        let is_known =
            |&(until, hash): &(Instant, u64)| hash == difference.hash && now < until + FORMER_FOR;
        // A difference that only waits for the end of the pause is replaced by a newer one.
        let is_taken = roots
            .waiting
            .is_some_and(|waiting| waiting.due <= difference.due);
        if is_taken || roots.former.iter().any(is_known) {
            return;
        }
        let after_pause = roots.last_sync.map_or(now, |last| last + pause);
        roots.waiting = Some(WaitingDifference {
            due: difference.due.max(after_pause),
            ..difference
        });
    }

    /// Returns the networks with a difference that is due.
    pub(super) fn due(&self, now: Instant) -> Vec<NetworkId> {
        let is_due = |roots: &RootHistory| roots.waiting.is_some_and(|waiting| waiting.due <= now);
        let due = self.networks.iter().filter(|(_, roots)| is_due(roots));
        due.map(|(network, _)| *network).collect()
    }

    /// Returns the peer to sync with now, unless the difference has ended.
    pub(super) fn take(&mut self, now: Instant, network: NetworkId) -> Option<NodeId> {
        let roots = self.networks.get_mut(&network)?;
        let waiting = roots.waiting.take()?;
        roots.last_sync = Some(now);
        Some(waiting.peer)
    }

    pub(super) fn forget(&mut self, network: NetworkId) {
        self.networks.remove(&network);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let waiting = self.networks.values().filter_map(|roots| roots.waiting);
        waiting.map(|waiting| waiting.due).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NETWORK: NetworkId = NetworkId(1);
    const PAUSE: Duration = Duration::from_millis(500);

    #[test]
    fn root_that_this_node_reaches_in_time_causes_no_sync() {
        let mut differences = with_roots(&[1]);

        receive(&mut differences, 0, 2);
        differences.record_root(at(50), NETWORK, 2);

        assert_eq!(differences.poll_timeout(), None);
    }

    #[test]
    fn distant_member_is_rarely_asked_while_the_root_changes() {
        let mut differences = with_roots(&[1]);

        let admitted = (1..=40).filter(|second| {
            differences.record_root(at(second * 1_000), NETWORK, 1 + second);
            differences.admit_distant(at(second * 1_000), NETWORK)
        });

        assert_eq!(Vec::from_iter(admitted), [16, 32]);
        assert!(differences.admit_distant(at(41_000), NETWORK));
    }

    #[test]
    fn former_root_causes_a_sync_only_if_it_is_old() {
        let mut differences = with_roots(&[1, 2]);

        receive(&mut differences, 900, 1);
        let recent = differences.poll_timeout();
        receive(&mut differences, 1_000, 1);

        assert_eq!(recent, None);
        assert_eq!(differences.poll_timeout(), Some(at(1_100)));
    }

    #[test]
    fn syncs_keep_their_distance_and_ask_the_latest_peer() {
        let mut differences = with_roots(&[1]);
        receive(&mut differences, 0, 2);
        assert_eq!(differences.take(at(100), NETWORK), Some(NodeId(2)));

        for (millis, hash) in [(150, 3), (400, 4), (550, 5)] {
            receive(&mut differences, millis, hash);
        }

        assert_eq!(differences.due(at(599)), []);
        assert_eq!(differences.due(at(600)), [NETWORK]);
        assert_eq!(differences.take(at(600), NETWORK), Some(NodeId(4)));
    }

    fn with_roots(hashes: &[u64]) -> Differences {
        let mut differences = Differences::default();
        for hash in hashes {
            differences.record_root(at(0), NETWORK, *hash);
        }
        differences
    }

    /// Receives a root hash from the node with the same number.
    fn receive(differences: &mut Differences, millis: u64, hash: u64) {
        let difference = WaitingDifference {
            peer: NodeId(hash),
            hash,
            due: at(millis + 100),
        };
        differences.record_peer(at(millis), NETWORK, difference, PAUSE);
    }

    fn at(millis: u64) -> Instant {
        Instant::from_start(Duration::from_millis(millis))
    }
}
