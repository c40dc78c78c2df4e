//! Decides whether a node may report that an entry does not exist, and whether its copy is current.

use std::time::Duration;

use super::Node;
use crate::{
    membership::{MemberStatus, TransitionCause},
    model::{Instant, NetworkId, NodeId},
    netdb::{ACCEPT_UNSYNCED_AFTER, ReplicaLag, SyncState},
};

/// For this long after the start, the member list from disk may be outdated.
const LIST_UPDATED_WITHIN: Duration = Duration::from_secs(6);
/// A node that reaches no peer serves its own entries this long after its start. `docs/reference/guarantees.md` promises that time.
pub(super) const ISOLATED_AFTER: Duration = Duration::from_secs(5);

impl Node {
    /// Counts the time in which the program has tried to reach the members, before it created this node, as part of the start.
    #[doc(hidden)]
    pub fn set_earlier_search(&mut self, duration: Duration) {
        self.isolated_at = self.started + ISOLATED_AFTER.saturating_sub(duration);
    }

    /// Returns whether this node has the entries of a network that it can get: it has synced, or no peer is reachable.
    #[doc(hidden)]
    pub fn is_complete(&self, now: Instant, network: NetworkId) -> bool {
        let Some(is_synced) = self.netdb.is_synced(network) else {
            return false;
        };
        if self.awaits_returned_peer(network) || self.awaits_returned_peer(NetworkId::CLUSTER) {
            return false;
        }
        let is_synced = is_synced && self.netdb.is_synced(NetworkId::CLUSTER) == Some(true);
        if !is_synced && self.netdb.is_searching() {
            return false;
        }
        if now < self.isolated_at && self.awaits_first_peer(network, is_synced) {
            return false;
        }
        if is_synced {
            return now >= self.started + LIST_UPDATED_WITHIN || !self.hides_unchecked_owner();
        }
        if now < self.started + ACCEPT_UNSYNCED_AFTER {
            // A member that was down may answer, and Raft may still deliver the cluster log.
            return network != NetworkId::CLUSTER && self.is_only_member();
        }
        self.reaches_no_peer()
    }

    /// Returns the next time at which [`Self::is_complete`] or [`Self::poll_clock_comparison`] may change without any input.
    #[doc(hidden)]
    pub fn next_wait_deadline(&self, now: Instant) -> Option<Instant> {
        let of_start = [
            self.isolated_at,
            self.started + LIST_UPDATED_WITHIN,
            self.started + ACCEPT_UNSYNCED_AFTER,
        ];
        let deadlines = of_start.into_iter().chain(self.clocks.answer_deadline());
        deadlines.filter(|at| now < *at).min()
    }

    /// Returns whether a network has been incomplete for at least `limit`.
    #[doc(hidden)]
    pub fn is_sync_overdue(&self, now: Instant, limit: Duration) -> bool {
        if self
            .synced_alone
            .iter()
            .any(|network| self.awaits_returned_peer(*network))
        {
            let mut peers = self
                .membership
                .alive()
                .filter_map(|node| self.membership.member(node));
            return peers.any(|peer| peer.since + limit <= now);
        }
        let mut syncs = self.netdb.initial_syncs();
        syncs.any(|(network, since)| since + limit <= now && !self.is_complete(now, network))
    }

    /// Returns the networks in which this node has lacked changes of a live member for at least `limit`. A network in its
    /// initial sync is left to [`Self::is_sync_overdue`].
    #[doc(hidden)]
    pub fn replica_lags(&self, now: Instant, limit: Duration) -> Vec<ReplicaLag> {
        let mut lags = self.netdb.lags();
        lags.retain(|lag| lag.since + limit <= now && self.is_complete(now, lag.network));
        lags
    }

    /// Called when a stream shows that the certificate of a member has expired. Reads do not wait for such a member.
    #[doc(hidden)]
    pub fn handle_expired_certificate(&mut self, member: NodeId) {
        self.netdb.handle_expired_certificate(member);
    }

    pub(super) fn record_sync_state(&mut self, network: NetworkId, state: SyncState) {
        if state == SyncState::Synced
            && self.membership.alive().next().is_none()
            && !self.is_only_member()
        {
            self.synced_alone.insert(network);
        }
    }

    /// Returns whether this node was alone during its initial sync, and has not synced with the peers that have returned since.
    fn awaits_returned_peer(&self, network: NetworkId) -> bool {
        self.synced_alone.contains(&network)
            && !self.netdb.is_compared(network)
            && self.has_usable_peer()
    }

    /// Returns whether this node has other members, but reaches none, and has synced a network with none.
    fn awaits_first_peer(&self, network: NetworkId, is_synced: bool) -> bool {
        let has_peer_copy = is_synced
            && !self.synced_alone.contains(&network)
            && !self.synced_alone.contains(&NetworkId::CLUSTER);
        !has_peer_copy && self.reaches_no_peer() && !self.is_only_member()
    }

    fn reaches_no_peer(&self) -> bool {
        // In a large cluster, it takes long to declare each silent member down.
        self.opener.opened() == 0 || !self.has_usable_peer()
    }

    fn has_usable_peer(&self) -> bool {
        let mut peers = self.membership.alive();
        peers.any(|peer| !self.netdb.has_expired_certificate(peer))
    }

    fn is_only_member(&self) -> bool {
        let me = self.membership.as_member().identity.node;
        let mut members = self.membership.members();
        members.all(|member| member.identity.node == me || member.state == MemberStatus::Left)
    }

    /// Returns whether a peer has sent the log of an owner that is unknown here, or down only according to a member list. That owner
    /// has probably started while this node was stopped.
    fn hides_unchecked_owner(&self) -> bool {
        let me = self.membership.as_member().identity.node;
        let history = self.membership.history();
        let is_unchecked = |owner| {
            // With a shared secret, each list comes from a live member.
            if self.membership.has_shared_secret() {
                return self.membership.member(owner).is_none();
            }
            history
                .last(owner)
                .is_none_or(|last| last.cause == TransitionCause::MemberList)
        };
        let owners = self.netdb.logs().map(|(log, ..)| log.owner);
        owners
            .filter(|owner| ![me, NodeId::CLUSTER].contains(owner))
            .filter(|owner| !self.membership.is_alive(*owner))
            .any(is_unchecked)
    }
}
