//! Sends datagrams on streams to members that UDP does not reach, because a firewall drops it in this direction.
//!
//! A member that answers on a stream although it did not acknowledge a ping may be such a member. This node then sends it
//! a few datagrams, and asks it on a stream when it last received one from here. So each direction is checked separately,
//! and the check does not depend on the path back. While UDP is blocked, the check is repeated with increasing delays.
//! Datagrams that are only late must not count as blocked, so a path is blocked after two checks without an arrival.
//! A member that is down here but continues to send datagrams is checked, too.
//!
//! Release 0.1.0 does not offer these requests. Its nodes get all datagrams over UDP, and this node requests the entries
//! of the network database from them if it receives none.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;

use crate::model::{Instant, NodeId};

/// Limit of members whose last datagram is remembered, and of those that are checked.
const PEERS_MAX: usize = 16_384;
/// Datagrams of one check, and the delay after each.
const CHECK_DATAGRAMS: u8 = 3;
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// A check starts at most this long after the first ping without an ack.
const PING_BEFORE: Duration = Duration::from_secs(2);
/// How long a member that is down may send datagrams before it is checked. If the notification that it is down reaches it, it
/// rejoins much earlier.
const REJOIN_WITHIN: Duration = Duration::from_secs(1);
/// Delay until the next check of a member that UDP reaches, or that does not answer.
const CHECK_AGAIN: Duration = Duration::from_secs(10);
/// The same while UDP is blocked. It doubles after each check.
const BLOCKED_AGAIN: Duration = Duration::from_secs(4);
const BLOCKED_AGAIN_MAX: Duration = Duration::from_secs(60);
/// Limit of datagrams that wait for a stream. Further ones are dropped, as on a congested network.
const QUEUE_MAX: usize = 512;
/// Limit of datagrams in one request.
const REQUEST_MAX: usize = 64;

/// The members that are affected by blocked UDP datagrams.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct BlockedUdp {
    /// Datagrams from this node do not reach them.
    pub to: Vec<NodeId>,
    /// Datagrams from them do not reach this node.
    pub from: Vec<NodeId>,
}

/// The next step of a check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CheckStep {
    /// Send a datagram over UDP.
    Send(NodeId),
    /// Ask the member on a stream when it received the last one.
    Ask(NodeId),
}

/// The path of datagrams from this node to one member.
#[derive(Debug)]
struct UdpPath {
    is_blocked: bool,
    /// Whether the current check repeats a failed one.
    is_repeated: bool,
    /// Start of the current check, and number of its datagrams.
    started: Instant,
    sent: u8,
    /// Time of the next step; `None` while an answer is pending.
    next: Option<Instant>,
    /// Delay until the next check.
    again: Duration,
    queue: VecDeque<Bytes>,
    is_sending: bool,
}

/// The UDP paths to members whose datagrams may be blocked.
#[derive(Debug, Default)]
pub(super) struct UdpPaths {
    /// The last datagram of each member that arrived over UDP.
    received: BTreeMap<NodeId, Instant>,
    /// Members that send their datagrams on streams, and when they last did.
    blocked_from: BTreeMap<NodeId, Instant>,
    paths: BTreeMap<NodeId, UdpPath>,
}

impl UdpPaths {
    /// Records a datagram that arrived over UDP.
    pub(super) fn record_datagram(&mut self, now: Instant, from: NodeId) {
        if self.received.len() < PEERS_MAX || self.received.contains_key(&from) {
            self.received.insert(from, now);
        }
        if self.blocked_from.remove(&from).is_some() {
            tracing::info!(node = %from, "UDP datagrams from this node arrive again");
        }
    }

    /// Records that a member has sent datagrams on a stream. A node of release 0.2.0 also does that if its datagrams are only late.
    pub(super) fn record_streamed(&mut self, now: Instant, from: NodeId) {
        if self
            .last_received(now, from)
            .is_none_or(|last| last > PING_BEFORE)
        {
            self.record_blocked_from(now, from);
        }
    }

    fn record_blocked_from(&mut self, now: Instant, from: NodeId) {
        if self.blocked_from.len() < PEERS_MAX && self.blocked_from.insert(from, now).is_none() {
            tracing::warn!(
                node = %from,
                "UDP datagrams from this node do not arrive, using TCP: open the UDP port on this host and on the way to it"
            );
        }
    }

    /// Returns how long ago the last datagram of a member arrived over UDP.
    pub(super) fn last_received(&self, now: Instant, from: NodeId) -> Option<Duration> {
        let at = self.received.get(&from)?;
        Some(now.saturating_duration_since(*at))
    }

    /// Starts a check of a member that was pinged on a stream at `pinged`, unless it was checked recently.
    pub(super) fn start_check(&mut self, now: Instant, pinged: Instant, node: NodeId) {
        self.schedule_check(now, pinged, node);
    }

    /// Handles a datagram of a member that is down here. Starts a check soon, unless the member rejoins: this node's datagrams may not
    /// reach it, so that it does not know that it is down.
    pub(super) fn handle_datagram_of_down_member(&mut self, now: Instant, node: NodeId) {
        self.schedule_check(now + REJOIN_WITHIN, now + REJOIN_WITHIN, node);
    }

    /// Cancels a check that has not started, because the member is alive again.
    pub(super) fn handle_rejoin(&mut self, node: NodeId) {
        let is_pending = |path: &UdpPath| path.sent == 0 && !path.is_blocked;
        if self.paths.get(&node).is_some_and(is_pending) {
            self.paths.remove(&node);
        }
    }

    fn schedule_check(&mut self, at: Instant, started: Instant, node: NodeId) {
        if self.paths.len() < PEERS_MAX {
            self.paths.entry(node).or_insert(UdpPath {
                is_blocked: false,
                is_repeated: false,
                started,
                sent: 0,
                next: Some(at),
                again: BLOCKED_AGAIN,
                queue: VecDeque::new(),
                is_sending: false,
            });
        }
    }

    /// Returns the next deadline for [`Self::poll_step`].
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.paths.values().filter_map(|path| path.next).min()
    }

    /// Returns the next step that is due.
    pub(super) fn poll_step(&mut self, now: Instant) -> Option<CheckStep> {
        let is_due = |path: &UdpPath| path.next.is_some_and(|at| at <= now);
        // A member that UDP reaches is forgotten, so that it can be checked again.
        self.paths
            .retain(|_, path| !is_due(path) || path.is_blocked || path.sent <= CHECK_DATAGRAMS);
        let (&node, path) = self.paths.iter_mut().find(|(_, path)| is_due(path))?;
        if path.sent > CHECK_DATAGRAMS {
            (path.started, path.sent, path.is_repeated) = (now, 0, false);
        }
        path.sent += 1;
        if path.sent > CHECK_DATAGRAMS {
            path.next = None;
            return Some(CheckStep::Ask(node));
        }
        path.next = Some(now + CHECK_EVERY);
        Some(CheckStep::Send(node))
    }

    /// Handles the answer of a member: how long ago the last datagram from here arrived over UDP.
    pub(super) fn handle_answer(&mut self, now: Instant, node: NodeId, last: Option<Duration>) {
        let Some(path) = self.paths.get_mut(&node).filter(|path| path.next.is_none()) else {
            return;
        };
        // The answer is a little older than `now`, so the datagram arrived at this time or earlier.
        let is_lost = last
            .is_none_or(|last| now.since_start().saturating_sub(last) < path.started.since_start());
        if is_lost && !path.is_blocked && !path.is_repeated {
            // The slower the member answers on streams, the longer its datagrams may wait.
            let took = now.saturating_duration_since(path.started);
            (path.is_repeated, path.sent) = (true, 0);
            path.next = Some(now + took.min(CHECK_AGAIN));
            return;
        }
        if path.is_blocked != is_lost {
            if is_lost {
                tracing::warn!(
                    %node,
                    "UDP datagrams to this node do not arrive, using TCP: open the UDP port on its host and on the way to it"
                );
            } else {
                tracing::info!(%node, "UDP datagrams to this node arrive again");
            }
        }
        path.is_blocked = is_lost;
        if is_lost {
            path.next = Some(now + path.again);
            path.again = (path.again * 2).min(BLOCKED_AGAIN_MAX);
        } else {
            path.next = Some(now + CHECK_AGAIN);
            path.queue.clear();
        }
    }

    /// Handles a failed request: the member is down or slow, or TCP is blocked too. It gets datagrams over UDP again.
    pub(super) fn handle_failed(&mut self, now: Instant, node: NodeId) {
        if let Some(path) = self.paths.get_mut(&node) {
            path.is_blocked = false;
            path.is_sending = false;
            path.queue.clear();
            path.sent = CHECK_DATAGRAMS + 1;
            path.next = Some(now + CHECK_AGAIN);
        }
    }

    /// Handles the answer of a member with a release that lacks these requests. Returns whether no datagrams arrive from it, although
    /// it was pinged and answers on streams.
    pub(super) fn handle_not_offered(&mut self, now: Instant, node: NodeId) -> bool {
        let last = self.received.get(&node);
        let is_silent = |path: &UdpPath| last.is_none_or(|last| *last + PING_BEFORE < path.started);
        let is_silent = self.paths.get(&node).is_some_and(is_silent);
        if is_silent {
            self.record_blocked_from(now, node);
        }
        is_silent
    }

    /// Takes a datagram if it must be sent on a stream. Returns it otherwise.
    pub(super) fn enqueue(&mut self, to: NodeId, datagram: Bytes) -> Option<Bytes> {
        match self.paths.get_mut(&to).filter(|path| path.is_blocked) {
            Some(path) if path.queue.len() < QUEUE_MAX => path.queue.push_back(datagram),
            Some(_) => {}
            None => return Some(datagram),
        }
        None
    }

    /// Returns the next datagrams to send on a stream. Each member gets one request at a time.
    pub(super) fn poll_request(&mut self) -> Option<(NodeId, Vec<Bytes>)> {
        let is_ready = |path: &UdpPath| !path.is_sending && !path.queue.is_empty();
        let (&to, path) = self.paths.iter_mut().find(|(_, path)| is_ready(path))?;
        path.is_sending = true;
        let count = path.queue.len().min(REQUEST_MAX);
        Some((to, path.queue.drain(..count).collect()))
    }

    /// Handles the confirmation of a request.
    pub(super) fn handle_delivered(&mut self, to: NodeId) {
        if let Some(path) = self.paths.get_mut(&to) {
            path.is_sending = false;
        }
    }

    /// Forgets a member that is down, has left, or has restarted.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.received.remove(&node);
        self.blocked_from.remove(&node);
        self.paths.remove(&node);
    }

    /// Forgets the members that have streamed datagrams while they were down, and have stopped. No event reports their end.
    pub(super) fn forget_ended(&mut self, now: Instant, is_alive: impl Fn(NodeId) -> bool) {
        self.blocked_from
            .retain(|node, last| is_alive(*node) || now < *last + CHECK_AGAIN);
    }

    /// Returns the affected members.
    pub(super) fn blocked(&self) -> BlockedUdp {
        let to = self.paths.iter().filter(|(_, path)| path.is_blocked);
        BlockedUdp {
            to: to.map(|(node, _)| *node).collect(),
            from: self.blocked_from.keys().copied().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    #[test]
    fn datagrams_that_arrive_after_the_first_question_are_not_blocked() {
        let mut paths = checked();

        let asked = until_question(&mut paths);
        paths.handle_answer(asked, PEER, None);
        let first = paths.blocked();
        let asked = until_question(&mut paths);
        paths.handle_answer(asked, PEER, Some(CHECK_EVERY * 5));

        assert_eq!([first, paths.blocked()], <[BlockedUdp; 2]>::default());
    }

    #[test]
    fn path_is_blocked_after_two_checks_without_an_arrival() {
        let mut paths = checked();

        for _ in 0..2 {
            let asked = until_question(&mut paths);
            paths.handle_answer(asked, PEER, None);
        }

        assert_eq!(paths.blocked().to, [PEER]);
    }

    #[test]
    fn silent_member_counts_as_blocked_only_if_it_answered_the_request() {
        let mut paths = checked();
        let asked = until_question(&mut paths);

        paths.handle_failed(asked, PEER);
        let after_timeout = paths.blocked();
        let is_silent = paths.handle_not_offered(asked, PEER);

        assert_eq!(after_timeout, BlockedUdp::default());
        assert_eq!((is_silent, paths.blocked().from), (true, vec![PEER]));
    }

    #[test]
    fn streamed_datagrams_are_no_fault_while_udp_arrives() {
        let mut paths = UdpPaths::default();
        paths.record_datagram(at(10), PEER);

        paths.record_streamed(at(11), PEER);
        let soon = paths.blocked();
        paths.record_streamed(at(13), PEER);

        assert_eq!((soon.from, paths.blocked().from), (vec![], vec![PEER]));
    }

    #[test]
    fn member_that_streams_while_it_is_down_is_forgotten_after_its_end() {
        let mut paths = UdpPaths::default();
        paths.record_streamed(at(10), PEER);

        paths.forget_ended(at(11), |_| false);
        paths.forget_ended(at(100), |_| true);
        let before = paths.blocked();
        paths.forget_ended(at(100), |_| false);

        assert_eq!((before.from, paths.blocked().from), (vec![PEER], vec![]));
    }

    fn checked() -> UdpPaths {
        let mut paths = UdpPaths::default();
        paths.start_check(at(10), at(10), PEER);
        paths
    }

    /// Runs a check until the member is asked, and returns that time.
    fn until_question(paths: &mut UdpPaths) -> Instant {
        loop {
            let now = paths.poll_timeout().unwrap();
            if paths.poll_step(now) == Some(CheckStep::Ask(PEER)) {
                return now;
            }
        }
    }

    fn at(second: u64) -> Instant {
        Instant::from_start(Duration::from_secs(second))
    }
}
