//! Notices that this node's copy of a network stays behind that of a live member.
//!
//! There are two kinds of evidence: a log entry that a member has announced does not arrive, or the comparisons with several members
//! all fail. Failures with only one member are no evidence, because that member may be behind. So this node sends it the position of
//! its own log by datagram.

use std::collections::{BTreeMap, BTreeSet};

use super::{LogId, LogStore, RejectReason};
use crate::model::{Instant, NetworkId, NodeId, inserted};

/// Limit of the logs with missing entries. Further ones are recorded when they are announced again.
const LOGS_MAX: usize = 4096;
/// Number of members with failed comparisons from which a copy counts as behind.
const FAILED_MIN: usize = 2;

/// A network in which this node lacks changes.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ReplicaLag {
    pub network: NetworkId,
    /// A live member that has them.
    pub member: NodeId,
    pub since: Instant,
    /// The result of the last sync with that member; `None` if it has not failed.
    pub failure: Option<SyncFailure>,
    /// Whether the cause is at that member: its certificate has expired, or the syncs with all other members succeed.
    pub is_members_fault: bool,
}

/// Why a sync has failed.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum SyncFailure {
    /// The request got no response.
    Unanswered,
    /// The certificate of the member has expired.
    Expired,
    /// This node has rejected the response, or a part of it.
    Rejected(Option<RejectReason>),
}

#[derive(Clone, Copy, Debug)]
struct AnnouncedEntry {
    seq: u64,
    by: NodeId,
    at: Instant,
}

#[derive(Debug)]
struct FailedComparisons {
    since: Instant,
    with: BTreeSet<NodeId>,
}

#[derive(Default, Debug)]
pub(crate) struct LagDetector {
    /// The oldest and the newest announcement of each log that may not have been met.
    announced: BTreeMap<LogId, (AnnouncedEntry, AnnouncedEntry)>,
    /// The networks that no member has confirmed since a failure.
    unconfirmed: BTreeMap<NetworkId, FailedComparisons>,
    failures: BTreeMap<NodeId, SyncFailure>,
    /// When the last of these failures began, unless a certificate has expired.
    failed_at: BTreeMap<NodeId, Instant>,
}

impl LagDetector {
    /// Called when a member has a log up to `seq`, and this node does not.
    pub(crate) fn handle_announcement(&mut self, at: Instant, by: NodeId, log: LogId, seq: u64) {
        let entry = AnnouncedEntry { seq, by, at };
        if let Some((_, newest)) = self.announced.get_mut(&log) {
            if seq > newest.seq {
                *newest = entry;
            }
        } else if self.announced.len() < LOGS_MAX {
            self.announced.insert(log, (entry, entry));
        }
    }

    /// Called when a sync that was requested at `since` has failed.
    pub(super) fn handle_failure(
        &mut self,
        since: Instant,
        with: NodeId,
        network: NetworkId,
        failure: SyncFailure,
    ) {
        if failure != SyncFailure::Unanswered || !self.has_expired(with) {
            self.failures.insert(with, failure);
            self.failed_at.insert(with, since);
        }
        let failed = self.unconfirmed.entry(network);
        let failed = failed.or_insert_with(|| FailedComparisons {
            since,
            with: BTreeSet::new(),
        });
        failed.with.insert(with);
    }

    /// Called when a member shows a certificate that has expired. That holds until its next response.
    pub(crate) fn handle_expired(&mut self, member: NodeId) {
        self.failures.insert(member, SyncFailure::Expired);
    }

    pub(super) fn handle_response(&mut self, from: NodeId) {
        self.failures.remove(&from);
        self.failed_at.remove(&from);
    }

    /// Called when a member has no change of a network that this node lacks.
    pub(super) fn handle_confirmation(&mut self, network: NetworkId) {
        self.unconfirmed.remove(&network);
    }

    pub(crate) fn has_expired(&self, member: NodeId) -> bool {
        self.failures.get(&member) == Some(&SyncFailure::Expired)
    }

    /// Forgets the entries that have arrived, and the members that are down.
    pub(super) fn prune(&mut self, store: &LogStore) {
        self.announced.retain(|log, (oldest, newest)| {
            if !is_missing(store, log, oldest) {
                *oldest = *newest;
            }
            is_missing(store, log, oldest)
        });
        let owners = store.owners();
        self.failures.retain(|member, _| owners.is_alive(*member));
        self.failed_at.retain(|member, _| owners.is_alive(*member));
        self.unconfirmed.retain(|network, failed| {
            (failed.with).retain(|member| owners.is_attached(*member, *network));
            !failed.with.is_empty() && store.replica(*network).is_some()
        });
    }

    /// Returns the oldest evidence for each network.
    pub(crate) fn lags(&self, store: &LogStore) -> Vec<ReplicaLag> {
        let announced = self.announced.iter();
        let missing = announced
            .filter(|(log, (oldest, _))| is_missing(store, log, oldest))
            .map(|(log, (oldest, _))| (oldest.at, log.network, oldest.by));
        let unconfirmed = self.unconfirmed.iter();
        let unconfirmed = unconfirmed
            .filter(|(_, failed)| failed.with.len() >= FAILED_MIN)
            .filter_map(|(network, failed)| Some((failed.since, *network, *failed.with.first()?)));
        let mut lags = BTreeMap::new();
        for (since, network, member) in inserted::<BTreeSet<_>, _>(missing.chain(unconfirmed)) {
            lags.entry(network).or_insert_with(|| ReplicaLag {
                is_members_fault: self.is_only_failing(store, member, since),
                network,
                member,
                since,
                failure: self.failures.get(&member).copied(),
            });
        }
        lags.into_values().collect()
    }

    /// Returns whether a member is the only one that this node has failed to sync with since that time. Of two nodes, either may be
    /// at fault.
    fn is_only_failing(&self, store: &LogStore, member: NodeId, since: Instant) -> bool {
        let is_other = |node: &NodeId| *node != member && !self.has_expired(*node);
        let has_others = store
            .owners()
            .alive()
            .filter(|node| *node != store.our_id())
            .any(|node| is_other(&node));
        let mut failed = self.failed_at.iter();
        (has_others || self.has_expired(member))
            && !failed.any(|(node, at)| is_other(node) && *at >= since)
    }
}

/// The entries of an owner that is down are hidden, so they are not missed.
fn is_missing(store: &LogStore, log: &LogId, entry: &AnnouncedEntry) -> bool {
    let owners = store.owners();
    store.position(log).0 < entry.seq
        && owners.is_alive(entry.by)
        && (log.owner == NodeId::CLUSTER || owners.is_alive(log.owner))
        && store.check_log(log).is_ok()
}
