//! Barriers: wait until every live member of a network has a write.
//!
//! Members that have not acknowledged the write are asked repeatedly, until they have it, leave, or the deadline
//! passes. A member that lacks the write pulls it from the node that asks.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use super::{
    WriteId,
    logs::Owners,
    message::{LogId, ProgressQuery},
};
use crate::model::{Instant, NodeId};

/// Limit of waiting barriers. At the limit a new barrier fails immediately.
const BARRIERS_MAX: usize = 1024;
/// Delay before members are asked, because the write may arrive by itself; and the longest delay between two queries.
const ASK_FIRST: Duration = Duration::from_millis(3);
const ASK_AGAIN_MAX: Duration = Duration::from_millis(500);

/// Identifies a barrier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BarrierId(u64);

/// The result of a barrier.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BarrierResult {
    /// Every live member of the network has the write.
    Everywhere,
    /// The deadline passed first, or too many barriers are waiting. These members may lack the write.
    TimedOut(BTreeSet<NodeId>),
}

#[derive(Debug)]
struct Barrier {
    log: LogId,
    seq: u64,
    deadline: Instant,
    lagging: BTreeSet<NodeId>,
    ask_at: Instant,
    pause: Duration,
}

/// Waiting barriers, and finished ones that have not been polled yet.
#[derive(Default, Debug)]
pub(super) struct Barriers {
    last: u64,
    waiting: BTreeMap<BarrierId, Barrier>,
    ended: VecDeque<(BarrierId, BarrierResult)>,
}

impl Barriers {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let waiting = self.waiting.values();
        waiting
            .map(|barrier| barrier.ask_at.min(barrier.deadline))
            .min()
    }

    /// Starts a barrier for a write. `lagging` are the members that have not acknowledged it yet.
    pub(super) fn start(
        &mut self,
        now: Instant,
        write: WriteId,
        lagging: BTreeSet<NodeId>,
        deadline: Instant,
    ) -> BarrierId {
        self.last += 1;
        let id = BarrierId(self.last);
        if self.waiting.len() >= BARRIERS_MAX {
            self.ended.push_back((id, BarrierResult::TimedOut(lagging)));
            return id;
        }
        let barrier = Barrier {
            log: write.log,
            seq: write.seq,
            deadline,
            lagging,
            ask_at: now + ASK_FIRST,
            pause: ASK_FIRST,
        };
        self.waiting.insert(id, barrier);
        id
    }

    /// Ends a barrier without a result.
    pub(super) fn cancel(&mut self, id: BarrierId) {
        self.waiting.remove(&id);
    }

    /// Returns the next finished barrier.
    pub(super) fn poll(&mut self) -> Option<(BarrierId, BarrierResult)> {
        self.ended.pop_front()
    }

    /// Finishes the barriers whose members all have the write, and the expired ones.
    pub(super) fn finish(&mut self, owners: &Owners, now: Instant) {
        let mut ended = Vec::new();
        for (id, barrier) in &mut self.waiting {
            let network = barrier.log.network;
            barrier
                .lagging
                .retain(|node| owners.is_attached(*node, network));
            if barrier.lagging.is_empty() {
                ended.push((*id, BarrierResult::Everywhere));
            } else if barrier.deadline <= now {
                let lagging = std::mem::take(&mut barrier.lagging);
                ended.push((*id, BarrierResult::TimedOut(lagging)));
            }
        }
        for (id, result) in ended {
            self.waiting.remove(&id);
            self.ended.push_back((id, result));
        }
    }

    /// Records that a member has a log up to an entry number.
    pub(super) fn record_progress(&mut self, node: NodeId, log: LogId, prefix: u64) {
        for barrier in self.waiting.values_mut() {
            if barrier.log == log && barrier.seq <= prefix {
                barrier.lagging.remove(&node);
            }
        }
    }

    /// Returns the due queries to members that have not acknowledged a write.
    pub(super) fn due_queries(&mut self, now: Instant) -> Vec<(NodeId, ProgressQuery)> {
        let mut queries = Vec::new();
        for barrier in self.waiting.values_mut() {
            if barrier.ask_at > now {
                continue;
            }
            let query = ProgressQuery {
                log: barrier.log,
                seq: barrier.seq,
            };
            queries.extend(barrier.lagging.iter().map(|node| (*node, query)));
            barrier.pause = (barrier.pause * 2).min(ASK_AGAIN_MAX);
            barrier.ask_at = now + barrier.pause;
        }
        queries
    }
}
