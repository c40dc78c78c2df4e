//! The send queues: log entries and control messages that wait to be sent to each node.
//!
//! The owner pushes a new log entry immediately: to all nodes of a network of up to 256, otherwise to ring ±1 and two random
//! nodes, which forward it. It is announced to the next two steps of the ring after 5 and 20 ms. The two ring
//! neighbours guarantee coverage if no datagram is lost; the later announcements repair losses. The entries of a
//! burst go to only one random node. In a very small ring they are also announced to the nodes to which they were
//! pushed.
//!
//! - Each node gets one flush per millisecond, or fewer while this node is overloaded. The first log entry after an
//!   idle time is sent immediately; the following ones share datagrams.
//! - Control messages are sent first, then own writes, then forwarded ones. Networks share the bandwidth by bytes.
//! - A flush is limited to [`FLUSH_BYTES`], so that a burst does not overload the receiver.
//! - A queue that reaches [`QUEUE_MAX`] is dropped, and its node gets a digest instead. So the cost of a slow node
//!   depends on the difference, not on the number of events.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use super::super::{
    logs::join,
    message::{Digest, LogId, ProgressQuery, ProgressReport},
};
use crate::model::{Instant, NetworkId, NodeId};

/// Limit of log entries in the queue of one node. At the limit the queue is replaced by a digest.
pub(crate) const QUEUE_MAX: usize = 16_384;
/// Limit of control messages in the queue of one node. Further ones are dropped, because anti-entropy repeats their
/// content.
const CONTROL_MAX: usize = 1024;
/// Shortest interval between two flushes to one node.
const FLUSH_EVERY: Duration = Duration::from_millis(1);
/// Limit of bytes in one flush: half of what a link of 1 Gbit/s transmits in this interval.
const FLUSH_BYTES: usize = 64 * 1024;
/// Lowest number of recently flushed nodes at which expired ones are removed.
const FLUSHED_MIN: usize = 64;
/// Limits of scheduled announcements, and of ranges in one record. Further log entries are left to anti-entropy.
const IHAVES_MAX: usize = 65_536;
const RANGES_PER_RECORD: usize = 64;

/// A message in the queue of a node.
#[derive(Debug)]
pub(crate) enum QueuedMessage {
    /// A log entry, by number. With number 0 only the signed head is sent.
    Push(LogId, u64),
    Ihave(LogId, Vec<(u64, u64)>),
    Pull(LogId, Vec<(u64, u64)>),
    Digest(Digest),
    ProgressQuery(ProgressQuery),
    ProgressReport(ProgressReport),
    ChecksPushes,
}

/// The delay after which a log entry is announced.
#[derive(Clone, Copy, Debug)]
pub(crate) enum IhaveRound {
    First,
    Second,
    Late,
}

/// The queued log entries of one network.
#[derive(Default, Debug)]
struct NetworkQueue {
    entries: VecDeque<(LogId, u64)>,
    /// Bytes sent for this network, adjusted as if its queue had never been idle.
    spent: u64,
}

/// The queued log entries by network. The network with the fewest sent bytes is next (start-time fair queueing, Goyal
/// et al., 1996).
#[derive(Default, Debug)]
struct FairQueue {
    queues: BTreeMap<NetworkId, NetworkQueue>,
    /// The `spent` value of the network that was served last, before it was served.
    now: u64,
}

impl FairQueue {
    fn push(&mut self, log: LogId, seq: u64) {
        let network_queue = self.queues.entry(log.network).or_default();
        if network_queue.entries.is_empty() {
            // An idle queue accumulates no credit.
            network_queue.spent = network_queue.spent.max(self.now);
        }
        network_queue.entries.push_back((log, seq));
    }

    /// Returns the next log entry of the network that is next.
    fn pop(&mut self) -> Option<(LogId, u64)> {
        let waiting = self
            .queues
            .iter()
            .filter(|(_, network_queue)| !network_queue.entries.is_empty());
        let (spent, network) = waiting
            .map(|(network, network_queue)| (network_queue.spent, *network))
            .min()?;
        self.now = spent;
        // An idle network is forgotten when the others have caught up with it.
        self.queues.retain(|_, network_queue| {
            !network_queue.entries.is_empty() || network_queue.spent > spent
        });
        self.take(network)
    }

    fn peek(&self, network: NetworkId) -> Option<(LogId, u64)> {
        self.queues.get(&network)?.entries.front().copied()
    }

    fn take(&mut self, network: NetworkId) -> Option<(LogId, u64)> {
        self.queues.get_mut(&network)?.entries.pop_front()
    }
}

#[derive(Default, Debug)]
struct NodeQueue {
    control: VecDeque<QueuedMessage>,
    own: FairQueue,
    forwarded: FairQueue,
    /// Number of log entries in the queues of both kinds.
    entries: usize,
    /// Log entries that the node has sent to this one meanwhile. They are not sent back.
    received: BTreeSet<(LogId, u64)>,
    /// Bytes that may still be sent in this flush.
    budget: usize,
    /// Whether the node is being flushed or is in the `ready` list.
    is_ready: bool,
}

impl NodeQueue {
    fn queues(&mut self, own: bool) -> &mut FairQueue {
        if own {
            &mut self.own
        } else {
            &mut self.forwarded
        }
    }

    fn is_empty(&self) -> bool {
        self.control.is_empty() && self.entries == 0
    }
}

/// The send queues of all nodes.
#[derive(Debug)]
pub(crate) struct SendQueues {
    me: NodeId,
    now: Instant,
    /// Additional time between two flushes to one node.
    delay: Duration,
    queues: BTreeMap<NodeId, NodeQueue>,
    /// Nodes that are being flushed, in round-robin order.
    ready: VecDeque<NodeId>,
    /// The earliest next flush of recently flushed nodes. Expired ones with empty queues are removed later.
    flushed: BTreeMap<NodeId, Instant>,
    /// Size of `flushed` at which expired nodes are removed.
    flushed_max: usize,
    wakeups: BTreeSet<(Instant, NodeId)>,
    /// Scheduled announcements for each [`IhaveRound`], sorted by time.
    ihaves: [VecDeque<(Instant, NodeId, LogId, u64)>; 3],
}

/// The queue of a node reached its limit and was dropped.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Overflow;

impl SendQueues {
    pub(crate) fn new(me: NodeId) -> Self {
        Self {
            me,
            now: Instant::default(),
            delay: Duration::ZERO,
            queues: BTreeMap::new(),
            ready: VecDeque::new(),
            flushed: BTreeMap::new(),
            flushed_max: FLUSHED_MIN,
            wakeups: BTreeSet::new(),
            ihaves: Default::default(),
        }
    }

    /// Returns the time of the last input.
    pub(crate) fn now(&self) -> Instant {
        self.now
    }

    /// Sets the current time.
    pub(crate) fn set_now(&mut self, now: Instant) {
        self.now = self.now.max(now);
    }

    /// Sets the additional time between two flushes to one node.
    pub(super) fn set_delay(&mut self, delay: Duration) {
        self.delay = delay;
    }

    fn queue(&mut self, to: NodeId) -> &mut NodeQueue {
        let queue = self.queues.entry(to).or_default();
        if queue.is_empty() && !queue.is_ready {
            match self.flushed.get(&to) {
                Some(until) if *until > self.now => {
                    self.wakeups.insert((*until, to));
                }
                Some(_) | None => {
                    queue.budget = FLUSH_BYTES;
                    queue.is_ready = true;
                    self.ready.push_back(to);
                }
            }
        }
        queue
    }

    /// Queues a log entry for a node. Returns the number of log entries in its queue.
    pub(crate) fn push(&mut self, to: NodeId, log: LogId, seq: u64) -> Result<usize, Overflow> {
        let own = log.owner == self.me;
        let queue = self.queue(to);
        if queue.entries >= QUEUE_MAX {
            self.forget(to);
            return Err(Overflow);
        }
        queue.entries += 1;
        queue.queues(own).push(log, seq);
        Ok(queue.entries)
    }

    /// Queues a control message. If the queue is full the message is dropped, because anti-entropy repeats its
    /// content.
    pub(crate) fn send_control(&mut self, to: NodeId, item: QueuedMessage) {
        let queue = self.queue(to);
        if queue.control.len() < CONTROL_MAX {
            queue.control.push_back(item);
        }
    }

    /// Schedules an announcement of a log entry to a node.
    pub(crate) fn schedule_ihave(
        &mut self,
        round: IhaveRound,
        at: Instant,
        to: NodeId,
        log: LogId,
        seq: u64,
    ) {
        let list = &mut self.ihaves[round as usize];
        if list.len() < IHAVES_MAX {
            list.push_back((at, to, log, seq));
        }
    }

    /// Queues the announcements that are due, and starts the flushes whose interval has passed.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.set_now(now);
        while let Some(&(until, node)) = self.wakeups.first().filter(|(until, _)| *until <= now) {
            self.wakeups.remove(&(until, node));
            if let Some(queue) = self.queues.get_mut(&node) {
                queue.budget = FLUSH_BYTES;
                queue.is_ready = true;
                self.ready.push_back(node);
            }
        }
        let mut due: BTreeMap<(NodeId, LogId), Vec<(u64, u64)>> = BTreeMap::new();
        for list in &mut self.ihaves {
            while let Some((_, to, log, seq)) = list.pop_front_if(|(at, ..)| *at <= now) {
                // After a delay both announcements of a log entry may be due; one is enough.
                due.entry((to, log)).or_default().push((seq, seq));
            }
        }
        for ((to, log), ranges) in due {
            self.queue_ihave(to, log, ranges);
        }
    }

    /// Queues announcements of log entries, which may be unsorted and contain duplicates.
    pub(crate) fn queue_ihave(&mut self, to: NodeId, log: LogId, mut ranges: Vec<(u64, u64)>) {
        join(&mut ranges);
        for chunk in ranges.chunks(RANGES_PER_RECORD) {
            self.send_control(to, QueuedMessage::Ihave(log, chunk.to_vec()));
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let ihaves = self.ihaves.iter().filter_map(VecDeque::front);
        let ihaves = ihaves.map(|(at, ..)| *at);
        ihaves
            .chain(self.wakeups.first().map(|(until, _)| *until))
            .min()
    }

    /// Returns the next message to send, and its receiver.
    pub(crate) fn pop(&mut self) -> Option<(NodeId, QueuedMessage)> {
        loop {
            let to = *self.ready.front()?;
            let Some(queue) = self.queues.get_mut(&to) else {
                self.ready.pop_front();
                continue;
            };
            if queue.is_empty() || queue.budget == 0 {
                self.end_flush(to);
                continue;
            }
            if let Some(item) = queue.control.pop_front() {
                return Some((to, item));
            }
            let entry = queue.own.pop().or_else(|| queue.forwarded.pop());
            queue.entries -= 1;
            let (log, seq) = entry?;
            if !queue.received.remove(&(log, seq)) {
                return Some((to, QueuedMessage::Push(log, seq)));
            }
        }
    }

    /// Records that a node has sent these log entries, so that they are not sent back.
    pub(crate) fn mark_received(
        &mut self,
        from: NodeId,
        log: LogId,
        seqs: impl Iterator<Item = u64>,
    ) {
        if let Some(queue) = self.queues.get_mut(&from)
            && queue.entries > 0
        {
            for seq in seqs {
                if queue.received.len() < QUEUE_MAX {
                    queue.received.insert((log, seq));
                }
            }
        }
    }

    /// Returns the next log entry for `to` if it belongs to `log`.
    pub(crate) fn peek_entry(&mut self, to: NodeId, log: LogId) -> Option<u64> {
        loop {
            let queue = self.queues.get_mut(&to)?;
            let queues = queue.queues(log.owner == self.me);
            let (next, seq) = queues.peek(log.network)?;
            if next != log {
                return None;
            }
            if !queue.received.remove(&(log, seq)) {
                return Some(seq);
            }
            self.take_entry(to, log);
        }
    }

    /// Removes the log entry that [`Self::peek_entry`] returned.
    pub(crate) fn take_entry(&mut self, to: NodeId, log: LogId) {
        let Some(queue) = self.queues.get_mut(&to) else {
            return;
        };
        let queues = queue.queues(log.owner == self.me);
        if queues.take(log.network).is_some() {
            queue.entries -= 1;
        }
    }

    /// Accounts for bytes that were sent to a node: log entries of `log`, or a control message.
    pub(crate) fn record_sent(&mut self, to: NodeId, log: Option<LogId>, bytes: usize) {
        let Some(queue) = self.queues.get_mut(&to) else {
            return;
        };
        queue.budget = queue.budget.saturating_sub(bytes);
        if let Some(log) = log
            && let Some(network_queue) = queue
                .queues(log.owner == self.me)
                .queues
                .get_mut(&log.network)
        {
            network_queue.spent += bytes as u64;
        }
    }

    /// Ends the flush of the first node in the `ready` list.
    fn end_flush(&mut self, to: NodeId) {
        self.ready.pop_front();
        let until = self.now + FLUSH_EVERY + self.delay;
        self.flushed.insert(to, until);
        match self.queues.get_mut(&to) {
            Some(queue) if !queue.is_empty() => {
                queue.is_ready = false;
                self.wakeups.insert((until, to));
            }
            Some(_) | None => drop(self.queues.remove(&to)),
        }
        if self.flushed.len() > self.flushed_max {
            let now = self.now;
            self.flushed.retain(|_, until| *until > now);
            self.flushed_max = 2 * self.flushed.len() + FLUSHED_MIN;
        }
    }

    /// Drops the queue of a node.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.queues.remove(&node);
        self.ready.retain(|ready| *ready != node);
        self.wakeups.retain(|(_, wakeups)| *wakeups != node);
    }

    /// Returns the number of queued log entries and control messages, for all nodes.
    pub(crate) fn len(&self) -> usize {
        let queues = self.queues.values();
        queues
            .map(|queue| queue.entries + queue.control.len())
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Generation;

    const ME: NodeId = NodeId(1);
    const PEER: NodeId = NodeId(2);

    fn log(owner: u64, network: u32) -> LogId {
        LogId {
            network: NetworkId(network),
            owner: NodeId(owner),
            generation: Generation(1),
            epoch: 1,
        }
    }

    /// Pops all messages that may be sent now, as (owner, network, seq). Each record has `bytes` bytes.
    fn flush(queues: &mut SendQueues, bytes: usize) -> Vec<(u64, u32, u64)> {
        flush_sized(queues, |_| bytes)
    }

    /// The same, with a record size for each network.
    fn flush_sized(
        queues: &mut SendQueues,
        bytes: impl Fn(NetworkId) -> usize,
    ) -> Vec<(u64, u32, u64)> {
        let mut popped = Vec::new();
        while let Some((to, item)) = queues.pop() {
            let QueuedMessage::Push(log, seq) = item else {
                continue;
            };
            queues.record_sent(to, Some(log), bytes(log.network));
            popped.push((log.owner.0, log.network.0, seq));
        }
        popped
    }

    fn after(millis: u64) -> Instant {
        Instant::default() + Duration::from_millis(millis)
    }

    #[test]
    fn own_writes_go_first_and_networks_take_turns() {
        let mut queues = SendQueues::new(ME);
        for seq in 1..=3 {
            queues.push(PEER, log(3, 1), seq).unwrap();
        }
        queues.push(PEER, log(3, 2), 1).unwrap();
        queues.push(PEER, log(1, 2), 9).unwrap();

        let popped = flush(&mut queues, 1);

        assert_eq!(
            popped,
            [(1, 2, 9), (3, 1, 1), (3, 2, 1), (3, 1, 2), (3, 1, 3)]
        );
    }

    #[test]
    fn networks_share_a_flush_by_bytes() {
        let mut queues = SendQueues::new(ME);
        for seq in 1..=1_000 {
            queues.push(PEER, log(3, 1), seq).unwrap();
            queues.push(PEER, log(3, 2), seq).unwrap();
        }

        let popped = flush_sized(&mut queues, |of| if of.0 == 1 { 1_000 } else { 100 });

        let count = |network| popped.iter().filter(|entry| entry.1 == network).count();
        assert!(count(1).abs_diff(33) <= 1, "{}", count(1));
        assert!(count(2).abs_diff(330) <= 10, "{}", count(2));
    }

    #[test]
    fn idle_network_has_neither_credit_nor_debt() {
        let mut queues = SendQueues::new(ME);
        for seq in 1..=4 {
            queues.push(PEER, log(3, 1), seq).unwrap();
        }
        let next = |queues: &mut SendQueues| {
            let (to, item) = queues.pop().unwrap();
            let QueuedMessage::Push(log, _) = item else {
                panic!("{item:?}");
            };
            queues.record_sent(to, Some(log), 100);
            log.network.0
        };
        assert_eq!([next(&mut queues), next(&mut queues)], [1, 1]);

        for seq in 1..=4 {
            queues.push(PEER, log(3, 2), seq).unwrap();
        }

        assert_eq!([(); 5].map(|()| next(&mut queues)), [2, 1, 2, 1, 2]);
    }

    #[test]
    fn idle_networks_are_forgotten_while_another_sends() {
        let mut queues = FairQueue::default();
        for network in 2..1_000 {
            queues.push(log(3, 1), network.into());
            queues.push(log(3, network), 1);
            for _log_entry in 0..2 {
                let (log, _) = queues.pop().unwrap();
                queues.queues.get_mut(&log.network).unwrap().spent += 100;
            }
        }

        assert!(queues.queues.len() <= 3, "{}", queues.queues.len());
    }

    #[test]
    fn first_entry_after_idle_time_is_sent_immediately() {
        let mut queues = SendQueues::new(ME);
        queues.push(PEER, log(1, 1), 1).unwrap();
        assert_eq!(flush(&mut queues, 100).len(), 1);

        queues.push(PEER, log(1, 1), 2).unwrap();
        queues.push(PEER, log(1, 1), 3).unwrap();

        assert!(flush(&mut queues, 100).is_empty());
        assert_eq!(queues.poll_timeout(), Some(after(1)));
        queues.handle_timeout(after(1));
        assert_eq!(flush(&mut queues, 100).len(), 2);
    }

    #[test]
    fn flush_is_limited_by_bytes() {
        let mut queues = SendQueues::new(ME);
        for seq in 1..=100 {
            queues.push(PEER, log(1, 1), seq).unwrap();
        }

        let first = flush(&mut queues, FLUSH_BYTES / 4).len();

        assert_eq!(first, 4);
        queues.handle_timeout(after(1));
        assert_eq!(flush(&mut queues, 1).len(), 96);
        queues.handle_timeout(after(2));
        assert_eq!(queues.poll_timeout(), None);
    }

    #[test]
    fn entries_received_from_a_node_are_not_sent_back() {
        let mut queues = SendQueues::new(ME);
        for seq in 1..=4 {
            queues.push(PEER, log(3, 1), seq).unwrap();
        }
        queues.mark_received(PEER, log(3, 1), [1, 3].into_iter());

        let (_, item) = queues.pop().unwrap();

        assert!(matches!(item, QueuedMessage::Push(_, 2)));
        assert_eq!(queues.peek_entry(PEER, log(3, 1)), Some(4));
        assert_eq!(queues.len(), 1);
    }

    #[test]
    fn overdue_announcements_are_merged() {
        let mut queues = SendQueues::new(ME);
        let (first, second) = (IhaveRound::First, IhaveRound::Second);
        for (round, millis, seq) in [(first, 2, 1), (first, 2, 2), (second, 1, 1), (second, 2, 5)] {
            queues.schedule_ihave(round, after(millis), PEER, log(1, 1), seq);
        }

        queues.handle_timeout(after(9));

        let (_, item) = queues.pop().unwrap();
        assert!(
            matches!(&item, QueuedMessage::Ihave(_, ranges) if *ranges == [(1, 2), (5, 5)]),
            "{item:?}"
        );
        assert!(queues.pop().is_none());
    }

    #[test]
    fn full_queue_is_dropped_with_an_error() {
        let mut queues = SendQueues::new(ME);
        for seq in 0..QUEUE_MAX as u64 {
            queues.push(PEER, log(1, 1), seq + 1).unwrap();
        }

        assert_eq!(queues.push(PEER, log(1, 1), 1), Err(Overflow));
        assert_eq!(queues.len(), 0);
        assert!(flush(&mut queues, 1).is_empty());
    }
}
