//! Re-announces recent writes in a lossy network. All pushes and announcements of a log entry may be lost, and the
//! next digest follows only after a second.
//!
//! A node that has a new log entry announces it repeatedly for a short time to both ring neighbours and a random
//! node. A node that lacks the entry pulls it. If the digest of a node shows a different state of a small network,
//! all log entries of that network are announced to it. All this uses datagrams, because a stream that loses its last
//! segment waits for a timer of at least 200 ms.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use super::{Gossip, LogId, LogStore, Ring, SMALL_RING};
use crate::model::{Instant, NetworkId, NodeId};

/// Delay before a new log entry is announced again, and how long that continues.
const REANNOUNCE_DELAY: Duration = Duration::from_millis(20);
const REANNOUNCE_DURATION: Duration = Duration::from_millis(70);
/// Interval between these announcements. It is shorter in a small ring, where hardly any other node can send the same
/// announcement.
const GAP: Duration = Duration::from_millis(15);
const GAP_IN_SMALL_RING: Duration = Duration::from_millis(7);
/// Limit of re-announced log entries. At the limit the oldest is dropped; it has been announced most often.
const ENTRIES_MAX: usize = 4096;
/// How long packet loss is assumed after a lost push. Membership detects packet loss too, but needs some seconds.
const LOSSY_DURATION: Duration = Duration::from_secs(1);
/// Limit of logs whose entries are announced individually. Above it, a digest is sent.
const LOGS_MAX: usize = 64;
/// A network is small if it has at most this many logs, and this many log entries in all of them.
const FEW_LOGS: usize = 16;
pub(crate) const FEW_ENTRIES: usize = 128;

/// Recent log entries that are announced again.
#[derive(Debug)]
pub(super) struct RecentWrites {
    /// When to announce them.
    at: Instant,
    gap: Duration,
    entries: VecDeque<(Instant, LogId, u64)>,
}

impl Gossip {
    /// Sets whether membership has detected packet loss.
    pub(crate) fn set_lossy(&mut self, is_lossy: bool) {
        if is_lossy && !self.is_lossy && !self.is_overloaded() {
            self.checks.record_lost_probe(self.queues.now());
        }
        self.is_lossy = is_lossy;
    }

    /// Returns whether datagrams are being lost, according to membership or to a recently lost push. With overload,
    /// they are more likely late.
    pub(crate) fn is_lossy(&self) -> bool {
        (self.is_lossy || self.queues.now() < self.lossy_until) && !self.is_overloaded()
    }

    /// Records the loss of a push: a log entry had to be pulled.
    pub(crate) fn record_loss(&mut self) {
        self.lossy_until = self.queues.now() + LOSSY_DURATION;
        self.checks.record_lost_push(self.queues.now());
    }

    /// Schedules announcements of a new log entry, if datagrams are being lost.
    pub(super) fn schedule_reannounce(&mut self, now: Instant, ring: &Ring, log: LogId, seq: u64) {
        if !self.is_lossy() || seq == 0 {
            return;
        }
        let is_small = ring.len() <= SMALL_RING;
        let gap = if is_small { GAP_IN_SMALL_RING } else { GAP };
        let writes = self.recent_writes.get_or_insert_with(|| RecentWrites {
            at: now + REANNOUNCE_DELAY,
            gap,
            entries: VecDeque::new(),
        });
        writes.gap = gap;
        if writes.entries.len() >= ENTRIES_MAX {
            writes.entries.pop_front();
        }
        writes.entries.push_back((now, log, seq));
    }

    /// Returns when announcements, checks or queued messages are due.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let reannounce = self.recent_writes.as_ref().map(|writes| writes.at);
        let timeouts = [
            reannounce,
            self.checks.poll_timeout(),
            self.timer_delay.poll_timeout(),
            self.queues.poll_timeout(),
        ];
        timeouts.into_iter().flatten().min()
    }

    /// Announces the recent log entries again, if the interval has passed. Returns `false` if there are so many that
    /// the caller must send digests instead.
    pub(crate) fn reannounce(&mut self, now: Instant, store: &mut LogStore) -> bool {
        let Some(mut writes) = self.recent_writes.take_if(|writes| writes.at <= now) else {
            return true;
        };
        let is_old =
            |arrived: Instant| now.saturating_duration_since(arrived) > REANNOUNCE_DURATION;
        while writes
            .entries
            .pop_front_if(|(arrived, ..)| is_old(*arrived))
            .is_some()
        {}
        if writes.entries.is_empty() {
            return true;
        }
        let mut logs: BTreeMap<LogId, Vec<(u64, u64)>> = BTreeMap::new();
        for (_, log, seq) in &writes.entries {
            if store.entry_exists(log, *seq) {
                logs.entry(*log).or_default().push((*seq, *seq));
            }
        }
        writes.at = now + writes.gap;
        self.recent_writes = Some(writes);
        if logs.len() > LOGS_MAX {
            return false;
        }
        for (log, ranges) in logs {
            self.reannounce_log(store.ring(log.network), log, &ranges);
        }
        true
    }

    /// Announces all log entries of a small network to a node whose state differs, so that it need not wait for a
    /// stream.
    pub(crate) fn announce_all(&mut self, store: &LogStore, to: NodeId, network: NetworkId) {
        let Some(replica) = store.replica(network) else {
            return;
        };
        let is_little = replica.logs().nth(FEW_LOGS).is_none()
            && replica.logs().map(|log| log.entries.len()).sum::<usize>() <= FEW_ENTRIES;
        if !is_little {
            return;
        }
        let others = replica
            .logs()
            .filter(|log| log.id.owner != to && store.is_passed_on(&log.id));
        for log in others.filter(|log| !log.entries.is_empty()) {
            let ranges = log.entries.keys().map(|seq| (*seq, *seq)).collect();
            self.queues.queue_ihave(to, log.id, ranges);
        }
    }

    fn reannounce_log(&mut self, ring: &Ring, log: LogId, ranges: &[(u64, u64)]) {
        let mut targets: BTreeSet<_> = ring.at_distance(1).collect();
        targets.extend(self.pick_other(ring, None));
        targets.remove(&log.owner);
        for to in targets {
            self.queues.queue_ihave(to, log, ranges.to_vec());
        }
    }
}
