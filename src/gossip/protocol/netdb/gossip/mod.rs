//! Sends new log entries to other nodes: pushes them at once, and announces them later. In a large network their owner checks
//! their arrival instead (`push_checks.rs`).
//!
//! Members that do not answer may stay on the ring for a while. Log entries are therefore also pushed to the next
//! nodes behind them.

mod push_checks;
mod reannounce;
mod send_queues;
mod timer_delay;
mod transmit;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};

#[cfg(test)]
pub(super) use self::send_queues::QUEUE_MAX;
use self::{
    push_checks::PushChecks,
    reannounce::RecentWrites,
    send_queues::{
        IhaveRound::{self, First, Late, Second},
        Overflow, SendQueues,
    },
    timer_delay::TimerDelay,
};
pub(super) use self::{reannounce::FEW_ENTRIES, send_queues::QueuedMessage};
use super::{
    NetDbConfig, PUSHES_MAX, PushScheme, RANDOM_MAX,
    logs::{LogStore, NewEntry, Ring},
    message::{LogId, ProgressReport},
    settings::DIRECT_UP_TO,
};
use crate::model::{Instant, Mutation, NodeId};

/// This many consecutive entries of a log are pushed to the same random nodes: they fill a few datagrams.
const ENTRIES_PER_SELECTION: u64 = 32;
/// In a large ring, a log entry that its owner has pushed to all without a check is announced this much later, and only to the two
/// neighbours. Each announcement costs as much as a push, and the owner needs some time to reach all nodes.
const LATE_IHAVE_FACTOR: u32 = 4;
/// In a ring of at most this many nodes, log entries are also announced to the push targets. Otherwise one lost push
/// would go unnoticed, because the ring has hardly any other nodes.
const SMALL_RING: usize = 4;
/// If more log entries than this are queued for a node, a new one belongs to a burst. It is not urgent, so its last
/// push target is skipped.
const BURST: usize = 16;

/// Pushes and announces log entries, and queues all messages to other nodes.
#[derive(Debug)]
pub(crate) struct Gossip {
    me: NodeId,
    config: Arc<NetDbConfig>,
    direct_up_to: usize,
    rng: StdRng,
    queues: SendQueues,
    checks: PushChecks,
    /// Random numbers that select the push targets for one block of log entries.
    picks: (Option<(LogId, u64)>, [u64; RANDOM_MAX]),
    /// Packet loss: as reported by membership; assumed until then after a lost push; log entries to re-announce
    /// because of it.
    is_lossy: bool,
    lossy_until: Instant,
    recent_writes: Option<RecentWrites>,
    timer_delay: TimerDelay,
    /// Members that do not answer or are suspected.
    silent: BTreeSet<NodeId>,
    /// Nodes whose queue was dropped at its limit. They need a digest.
    overflowed: BTreeSet<NodeId>,
    overflows: u64,
}

impl Gossip {
    pub(crate) fn new(config: Arc<NetDbConfig>, me: NodeId, seed: u64, now: Instant) -> Self {
        Self {
            me,
            config,
            direct_up_to: DIRECT_UP_TO,
            rng: StdRng::seed_from_u64(seed),
            queues: SendQueues::new(me),
            checks: PushChecks::default(),
            picks: (None, [0; RANDOM_MAX]),
            is_lossy: false,
            lossy_until: now,
            recent_writes: None,
            timer_delay: TimerDelay::default(),
            silent: BTreeSet::new(),
            overflowed: BTreeSet::new(),
            overflows: 0,
        }
    }

    /// Changes the delay of announcements.
    #[cfg(test)]
    pub(crate) fn announce_after(&mut self, delay: Duration) {
        let config = Arc::make_mut(&mut self.config);
        (config.first_ihave, config.second_ihave) = (delay, delay);
    }

    #[cfg(test)]
    pub(crate) fn is_reannouncing(&self) -> bool {
        self.recent_writes.is_some()
    }

    pub(crate) fn direct_up_to(&self) -> usize {
        self.direct_up_to
    }

    pub(crate) fn set_direct_up_to(&mut self, members: usize) {
        self.direct_up_to = members;
    }

    pub(crate) fn rng(&mut self) -> &mut StdRng {
        &mut self.rng
    }

    pub(crate) fn queues(&mut self) -> &mut SendQueues {
        &mut self.queues
    }

    /// Returns the time of the last input.
    pub(crate) fn now(&self) -> Instant {
        self.queues.now()
    }

    /// Records that the timer for `deadline` has expired now.
    pub(crate) fn record_wake(&mut self, now: Instant, deadline: Instant) {
        if !self.config.mutated.has(Mutation::IgnoreOverload) {
            self.timer_delay.record(now, deadline, self.is_lossy);
            self.queues.set_delay(self.delay());
        }
    }

    /// Returns how long this node waits for a processor; zero unless it is overloaded.
    pub(crate) fn delay(&self) -> Duration {
        self.timer_delay.get()
    }

    pub(crate) fn is_overloaded(&self) -> bool {
        !self.delay().is_zero()
    }

    /// Returns the number of queued messages, and of queues that were dropped at their limit.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.queues.len() as u64, self.overflows)
    }

    /// Returns the nodes that need a digest because their queue was dropped.
    pub(crate) fn take_overflowed(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.overflowed)
    }

    /// Queues a response to a [`ProgressQuery`](super::message::ProgressQuery).
    pub(crate) fn report_progress(&mut self, to: NodeId, report: ProgressReport) {
        let report = QueuedMessage::ProgressReport(report);
        self.queues.send_control(to, report);
    }

    /// Sets the members that do not answer or are suspected.
    pub(crate) fn set_silent(&mut self, silent: BTreeSet<NodeId>) {
        if !self.config.mutated.has(Mutation::KeepSilentNeighbours) {
            self.silent = silent;
        }
    }

    /// Returns whether a member does not answer or is suspected.
    pub(crate) fn has_silent_members(&self) -> bool {
        !self.silent.is_empty()
    }

    /// Returns a random node of a ring that is neither this node nor `but`.
    pub(crate) fn pick_other(&mut self, ring: &Ring, but: Option<NodeId>) -> Option<NodeId> {
        let pick: u64 = self.rng.random();
        let len = u64::try_from(ring.len()).expect("a length fits into 64 bits");
        let at = |step: u64| {
            usize::try_from((pick % len + step) % len).expect("less than the ring length")
        };
        (0..len.min(3))
            .map(|step| ring.get(at(step)))
            .find(|node| *node != self.me && Some(*node) != but)
    }

    /// Pushes a new log entry to nodes of the ring, and schedules its announcements.
    pub(crate) fn push_entry(&mut self, now: Instant, ring: &Ring, new: NewEntry) {
        let NewEntry { log, seq, from } = new;
        self.queues.set_now(now);
        let is_due = |node: NodeId| Some(node) != from && node != log.owner;
        // The leader sends the log of the cluster.
        let is_ours = from.is_none();
        let is_from_writer = from == Some(log.owner) || log.owner == NodeId::CLUSTER;
        if self.is_checked(ring) {
            if !is_ours {
                self.record_writer(now, log.owner);
            }
            match from {
                None => return self.push_and_check(now, ring, log, seq),
                Some(from) if is_from_writer && self.checks.is_checking(from) => return,
                Some(_) => {}
            }
        }
        self.schedule_reannounce(now, ring, log, seq);
        let is_expected = self.is_overloaded() || (is_from_writer && !self.is_lossy());
        let goes_to_all = ring.len() <= self.direct_up_to && (is_ours || is_expected);
        let mut pushed = [None; PUSHES_MAX];
        if !goes_to_all {
            pushed = self.push_to_ring(ring, log, seq, is_due);
        } else if is_ours {
            for node in ring.others() {
                self.queue_entry(node, log, seq);
            }
        }
        // An overloaded node leaves lost pushes to the digests.
        let is_enough = (is_ours || self.is_overloaded()) && goes_to_all && ring.len() > SMALL_RING;
        if seq == 0 || is_enough {
            return;
        }
        let mut announce = |round: IhaveRound, node: NodeId| {
            let after = match round {
                First => self.config.first_ihave,
                Second => self.config.second_ihave,
                Late => LATE_IHAVE_FACTOR * self.config.second_ihave,
            };
            self.queues
                .schedule_ihave(round, now + after, node, log, seq);
        };
        if ring.len() <= SMALL_RING {
            for node in ring.others().filter(|node| is_due(*node)) {
                announce(First, node);
                announce(Second, node);
            }
        } else {
            let near = self.config.scheme.near;
            // A busy node may need some milliseconds to read the push of the owner.
            let announced: &[(IhaveRound, usize)] = match goes_to_all {
                true if ring.is_large() => &[(Late, 1)],
                true => &[(Second, 1), (Second, 2)],
                false => &[(First, near + 1), (Second, near + 2)],
            };
            for &(round, distance) in announced {
                let announced = ring.past(&self.silent, distance);
                for node in announced.filter(|node| is_due(*node) && !pushed.contains(&Some(*node)))
                {
                    announce(round, node);
                }
            }
        }
    }

    /// Forwards a log entry that was pulled or fetched. Where owners check their pushes, few nodes lack it, so it is only announced.
    pub(crate) fn forward_repaired(&mut self, now: Instant, ring: &Ring, new: NewEntry) {
        let NewEntry { log, seq, from } = new;
        if seq == 0 || !self.is_checked(ring) {
            return self.push_entry(now, ring, new);
        }
        let me = self.me;
        let is_due = |node: NodeId| Some(node) != from && node != log.owner && node != me;
        let at = now + self.config.first_ihave;
        let targets = self.select_push_targets(ring, log, seq, is_due);
        for node in targets.into_iter().flatten() {
            self.queues.schedule_ihave(First, at, node, log, seq);
        }
    }

    /// Returns whether the owners of a ring push to all nodes, and check that.
    fn is_checked(&self, ring: &Ring) -> bool {
        ring.is_large() && ring.len() <= self.direct_up_to
    }

    /// Pushes a log entry to ring neighbours and random nodes. Returns these nodes.
    fn push_to_ring(
        &mut self,
        ring: &Ring,
        log: LogId,
        seq: u64,
        is_due: impl Fn(NodeId) -> bool,
    ) -> [Option<NodeId>; PUSHES_MAX] {
        let pushed = self.select_push_targets(ring, log, seq, is_due);
        let PushScheme { near, random } = self.config.scheme;
        let last = (2 * near + random).saturating_sub(1);
        let mut waiting = 0;
        for (at, node) in pushed.into_iter().enumerate() {
            let Some(node) = node.filter(|node| *node != self.me) else {
                continue;
            };
            if at != last || waiting <= BURST {
                waiting = waiting.max(self.queue_entry(node, log, seq));
            }
        }
        pushed
    }

    /// Returns the push targets of a log entry: ring neighbours, random nodes, and the nearest nodes behind members
    /// that do not answer.
    fn select_push_targets(
        &mut self,
        ring: &Ring,
        log: LogId,
        seq: u64,
        is_due: impl Fn(NodeId) -> bool,
    ) -> [Option<NodeId>; PUSHES_MAX] {
        let picks = self.select_random_targets(log, seq);
        let PushScheme { near, random } = self.config.scheme;
        let has_others = ring.len() > 2 * near + 1;
        let at_random = picks.into_iter().take(random).filter(|_| has_others);
        let at_random = at_random.map(|pick| {
            let len = ring.len() as u64;
            ring.get(usize::try_from(pick % len).expect("less than the ring length"))
        });
        let neighbours = (1..=near).flat_map(|distance| ring.at_distance(distance));
        let past = (1..=near).filter(|_| !self.silent.is_empty());
        let past = past.flat_map(|distance| ring.past(&self.silent, distance));
        // An array, because a list on the heap would be allocated for every log entry.
        let mut push = [None; PUSHES_MAX];
        let all = neighbours.chain(at_random).chain(past);
        for (at, node) in all.take(PUSHES_MAX).enumerate() {
            if is_due(node) && !push.contains(&Some(node)) {
                push[at] = Some(node);
            }
        }
        push
    }

    /// Selects the random nodes for a log entry. Consecutive ones get the same nodes, so that a burst arrives as a
    /// few long ranges in full datagrams.
    fn select_random_targets(&mut self, log: LogId, seq: u64) -> [u64; RANDOM_MAX] {
        let block = (log, seq / ENTRIES_PER_SELECTION);
        if seq == 0 || self.picks.0 != Some(block) {
            let mut picks = [0; RANDOM_MAX];
            for pick in picks.iter_mut().take(self.config.scheme.random) {
                *pick = self.rng.random();
            }
            self.picks = (Some(block).filter(|_| seq > 0), picks);
        }
        self.picks.1
    }

    /// Queues a log entry for a node. Returns the number of log entries in its queue.
    pub(crate) fn queue_entry(&mut self, to: NodeId, log: LogId, seq: u64) -> usize {
        self.queues.push(to, log, seq).unwrap_or_else(|Overflow| {
            self.overflows += 1;
            self.overflowed.insert(to);
            0
        })
    }
}
