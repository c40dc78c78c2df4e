//! In a large network, the owner of a log checks that its pushes arrive.
//!
//! It adds a [`ProgressQuery`] to the datagrams for a sample of the receivers. If a few of them do not confirm, the owner asks all, and
//! repeats that for those that do not confirm. A receiver that lacks the log entry pulls it. A node that has seen such a loss asks all at
//! once for a while. A lost push that the sample misses is found by the next digest.
//!
//! A missing confirmation may also mean a busy receiver. So the interval of the queries doubles until a report proves a loss, and they
//! pause while many nodes write.
//!
//! This replaces the announcements of the receivers, which cost each of them a timer and two datagrams, and twenty datagrams with packet
//! loss. Releases before 0.4.0 do not check, so their pushes are still announced.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use rand::RngExt;

use super::{Gossip, LogId, LogStore, QueuedMessage, Ring};
use crate::{
    model::{Instant, NodeId},
    netdb::{
        message::{ProgressQuery, ProgressReport},
        sync::DELAYS_PER_RESPONSE,
    },
};

/// Number of receivers that are asked while no packet loss is known. With a loss of 10 %, one sample in 850 misses it.
const SAMPLE: usize = 32;
/// Up to this many missing confirmations of a sample suggest packet loss. With more, either a report proves it, or the receivers are busy
/// or do not know this node yet.
const MISSING_MAX: usize = SAMPLE / 4;
/// How often a query is repeated, without and with known packet loss. The remaining receivers are left to the digests.
const REPETITIONS_MAX: u32 = 3;
const REPETITIONS_MAX_LOSSY: u32 = 12;
/// For how long all receivers are asked after a lost push, and after a lost probe. Probes are regular, so they also show slight loss.
const AFTER_LOST_PUSH: Duration = Duration::from_mins(1);
const AFTER_LOST_PROBE: Duration = Duration::from_mins(5);
/// Limit of the doublings of the interval without a known loss.
const DOUBLINGS_MAX: u32 = 5;
/// If this many nodes have written within this time, repetitions pause for as long.
const MANY_WRITERS: usize = 8;
const WRITERS_WITHIN: Duration = Duration::from_millis(500);

/// The checks of this node, and the members that make their own.
#[derive(Debug, Default)]
pub(super) struct PushChecks {
    /// At most one for each log that this node writes.
    logs: BTreeMap<LogId, PushCheck>,
    asks_all_until: Instant,
    /// Live members that check their pushes.
    checking: BTreeSet<NodeId>,
    /// The owners whose pushes have arrived since a time.
    writers: (BTreeSet<NodeId>, Instant),
    many_write_until: Instant,
}

/// The check of the newest entry of a log. An earlier entry that is missing shows as a gap.
#[derive(Debug, Default)]
struct PushCheck {
    seq: u64,
    /// The position on the ring at which the sample begins.
    first: usize,
    scope: CheckScope,
    /// The receivers that have not confirmed.
    waiting: BTreeSet<NodeId>,
    /// Those of them that get their query with the push.
    unasked: BTreeSet<NodeId>,
    repeat_at: Instant,
    repetitions: u32,
    /// Whether a report has proved that a push was lost.
    has_loss: bool,
}

/// The receivers that a check asks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum CheckScope {
    #[default]
    Sample,
    /// The next repetition adds the other receivers.
    Growing,
    All,
}

impl PushChecks {
    pub(super) fn record_lost_probe(&mut self, now: Instant) {
        self.asks_all_until = now + AFTER_LOST_PROBE;
    }

    pub(super) fn record_lost_push(&mut self, now: Instant) {
        self.asks_all_until = self.asks_all_until.max(now + AFTER_LOST_PUSH);
    }

    /// Returns whether a member checks its pushes.
    pub(super) fn is_checking(&self, node: NodeId) -> bool {
        self.checking.contains(&node)
    }

    /// Returns the query that follows the last push of a log to a node, if the node is asked.
    pub(super) fn take_query(&mut self, to: NodeId, log: LogId) -> Option<ProgressQuery> {
        let check = self.logs.get_mut(&log)?;
        let seq = check.seq;
        check
            .unasked
            .remove(&to)
            .then_some(ProgressQuery { log, seq })
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.logs.values().map(|check| check.repeat_at).min()
    }
}

impl Gossip {
    /// Sets whether a member checks its pushes. It may run another release after a restart.
    pub(crate) fn set_checking(&mut self, node: NodeId, is_checking: bool) {
        if is_checking {
            self.checks.checking.insert(node);
        } else {
            self.checks.checking.remove(&node);
        }
    }

    /// Records the owner of a log entry that has arrived.
    pub(super) fn record_writer(&mut self, now: Instant, owner: NodeId) {
        let within = WRITERS_WITHIN + DELAYS_PER_RESPONSE * self.delay();
        let (writers, since) = &mut self.checks.writers;
        if writers.len() >= MANY_WRITERS || *since + within <= now {
            writers.clear();
            *since = now;
        }
        writers.insert(owner);
        if writers.len() >= MANY_WRITERS {
            self.checks.many_write_until = now + within;
        }
    }

    fn knows_loss(&self, now: Instant) -> bool {
        self.is_lossy || now < self.checks.asks_all_until
    }

    /// Returns whether many nodes write. While datagrams are being lost, the checks are still needed.
    fn are_checks_paused(&self, now: Instant) -> bool {
        now < self.checks.many_write_until && !self.is_lossy()
    }

    /// Pushes a log entry of this node to all others on the ring, and starts its check.
    pub(super) fn push_and_check(&mut self, now: Instant, ring: &Ring, log: LogId, seq: u64) {
        for node in ring.others() {
            if self.queue_entry(node, log, seq) == 1 {
                self.queues.send_control(node, QueuedMessage::ChecksPushes);
            }
        }
        if seq == 0 {
            return;
        }
        let asks_all = self.knows_loss(now) && !self.are_checks_paused(now);
        let (scope, count, patience) = if asks_all {
            (CheckScope::All, ring.len(), Duration::ZERO)
        } else {
            (CheckScope::Sample, SAMPLE, self.config.second_ihave)
        };
        let repeat_at = now + patience + self.response_time();
        let check = self.checks.logs.entry(log).or_insert_with(|| PushCheck {
            first: self.rng.random_range(0..ring.len()),
            ..PushCheck::default()
        });
        check.seq = seq;
        check.scope = scope;
        check.repeat_at = repeat_at;
        check.repetitions = 0;
        check.has_loss = false;
        for node in (check.first..check.first + count).map(|at| ring.get(at % ring.len())) {
            if node != self.me && check.waiting.insert(node) {
                check.unasked.insert(node);
            }
        }
    }

    /// Handles the progress of a receiver.
    pub(crate) fn handle_progress(&mut self, now: Instant, from: NodeId, report: ProgressReport) {
        let response_time = self.response_time();
        let Some(check) = self.checks.logs.get_mut(&report.log) else {
            return;
        };
        if report.prefix >= check.seq {
            // While confirmations arrive, the missing ones are probably just late.
            if check.waiting.remove(&from) && check.scope != CheckScope::Growing {
                check.repeat_at = check.repeat_at.max(now + response_time);
            }
            if check.waiting.is_empty() && check.scope != CheckScope::Growing {
                self.checks.logs.remove(&report.log);
            }
        } else if check.repetitions > 0 && check.waiting.contains(&from) {
            // The response to the first query is no proof: it may concern an earlier log entry.
            if check.scope == CheckScope::Sample {
                check.scope = CheckScope::Growing;
                check.repeat_at = now;
            }
            check.has_loss = true;
            check.repeat_at = check.repeat_at.min(now + response_time);
            self.checks.record_lost_push(now);
        }
    }

    /// Repeats the queries that were not confirmed in time.
    pub(crate) fn repeat_checks(&mut self, now: Instant, store: &mut LogStore) {
        let (response_time, is_lossy) = (self.response_time(), self.is_lossy());
        let (is_overloaded, knows_loss) = (self.is_overloaded(), self.knows_loss(now));
        let paused_until = (self.are_checks_paused(now)).then_some(self.checks.many_write_until);
        self.checks.logs.retain(|&log, check| {
            if check.repeat_at <= now {
                check.repeat_at = paused_until.unwrap_or(now);
            }
            if check.repeat_at > now {
                return true;
            }
            let limit = if check.has_loss || (check.scope == CheckScope::All && knows_loss) {
                REPETITIONS_MAX_LOSSY
            } else {
                REPETITIONS_MAX
            };
            if check.repetitions >= limit || store.position(&log).0 == 0 {
                return false;
            }
            let missing = check.waiting.difference(&self.silent).count();
            let suggests_loss = check.scope == CheckScope::Sample
                && (1..=MISSING_MAX).contains(&missing)
                && !is_overloaded;
            if check.scope == CheckScope::Growing || suggests_loss {
                check.scope = CheckScope::All;
                check.waiting.extend(store.ring(log.network).others());
            }
            // A member that is silent is also asked. With packet loss, a healthy one often is.
            (check.waiting).retain(|node| store.owners().is_attached(*node, log.network));
            for &node in &check.waiting {
                let seq = check.seq;
                let query = QueuedMessage::ProgressQuery(ProgressQuery { log, seq });
                self.queues.send_control(node, query);
            }
            check.unasked.clear();
            let doublings = if check.has_loss || is_lossy {
                0
            } else {
                check.repetitions.min(DOUBLINGS_MAX)
            };
            check.repeat_at = now + response_time * (1 << doublings);
            check.repetitions += 1;
            !check.waiting.is_empty()
        });
    }

    /// Returns how long the response to a datagram may take.
    fn response_time(&self) -> Duration {
        self.config.pull_again + DELAYS_PER_RESPONSE * self.delay()
    }
}
