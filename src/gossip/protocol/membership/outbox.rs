//! Records to send, and their second copies. Limits how often a node is corrected.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    time::Duration,
};

use bytes::Bytes;
use rand::{RngExt, rngs::StdRng};

use super::{
    Identity, MemberUpdate, MembershipConfig, OutgoingRecord, packet, timer_queue::TimerQueue,
};
use crate::{
    model::{Instant, NodeId},
    wire::record::RecordKind,
};

/// Limit of the send queue and of the queue of copies. Further records are dropped and counted, like packets on a
/// congested network.
const OUTGOING_MAX: usize = 32_768;

/// Minimum interval between two corrections to the same node.
const CORRECTION_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of remembered corrections, one for each node. At the limit, no other node gets a correction until entries
/// expire.
const CORRECTED_MAX: usize = 1_024;

/// The send queue.
#[derive(Debug)]
pub(super) struct Outbox {
    records: VecDeque<OutgoingRecord>,
    /// Copies to send later, each with the number of copies that follow it.
    copies: TimerQueue<(OutgoingRecord, u8)>,
    /// How often each record is sent.
    times: u8,
    /// Delay between two copies.
    gap: Range<Duration>,
    /// When each node was last sent a correction.
    corrected: BTreeMap<NodeId, Instant>,
    overflows: u64,
}

impl Outbox {
    pub(super) fn new(config: &MembershipConfig) -> Self {
        Self {
            records: VecDeque::new(),
            copies: TimerQueue::new(),
            times: config.copies,
            gap: config.copy_gap.clone(),
            corrected: BTreeMap::new(),
            overflows: 0,
        }
    }

    /// Sends a record, and schedules its copies.
    pub(super) fn send(&mut self, now: Instant, rng: &mut StdRng, record: OutgoingRecord) {
        self.schedule_copy(now, rng, &record, self.times.saturating_sub(1));
        self.send_once(record);
    }

    /// Sends a record without copies.
    pub(super) fn send_once(&mut self, record: OutgoingRecord) {
        if self.records.len() >= OUTGOING_MAX {
            self.overflows += 1;
            return;
        }
        self.records.push_back(record);
    }

    /// Sends a list of member updates.
    pub(super) fn send_members(
        &mut self,
        now: Instant,
        rng: &mut StdRng,
        to: Identity,
        members: &[MemberUpdate],
    ) {
        self.send(now, rng, members_record(to, members));
    }

    /// Returns whether a node may be sent a correction now. The next one is allowed a second later.
    pub(super) fn may_correct(&mut self, now: Instant, node: NodeId) -> bool {
        let recent = |at: &Instant| now.saturating_duration_since(*at) < CORRECTION_INTERVAL;
        if self.corrected.get(&node).is_some_and(recent) {
            return false;
        }
        if self.corrected.len() >= CORRECTED_MAX {
            self.corrected.retain(|_, at| recent(at));
        }
        if self.corrected.len() >= CORRECTED_MAX {
            return false;
        }
        self.corrected.insert(node, now);
        true
    }

    /// Returns when the next copy is due.
    pub(super) fn next_copy(&self) -> Option<Instant> {
        self.copies.next()
    }

    /// Sends the copies that are due.
    pub(super) fn send_copies(&mut self, now: Instant, rng: &mut StdRng) {
        while let Some((record, more)) = self.copies.take(now) {
            self.schedule_copy(now, rng, &record, more);
            self.send_once(record);
        }
    }

    /// Returns the next record to send.
    pub(super) fn poll_transmit(&mut self) -> Option<OutgoingRecord> {
        self.records.pop_front()
    }

    /// Returns the number of records dropped because a queue was full.
    pub(super) fn overflows(&self) -> u64 {
        self.overflows
    }

    fn schedule_copy(&mut self, now: Instant, rng: &mut StdRng, record: &OutgoingRecord, more: u8) {
        let Some(left) = more.checked_sub(1) else {
            return;
        };
        if self.copies.len() >= OUTGOING_MAX {
            self.overflows += 1;
            return;
        }
        let after = if self.gap.is_empty() {
            self.gap.start
        } else {
            rng.random_range(self.gap.clone())
        };
        self.copies.add(now + after, (record.clone(), left));
    }
}

/// Returns a record with a list of member updates.
pub(super) fn members_record(to: Identity, members: &[MemberUpdate]) -> OutgoingRecord {
    OutgoingRecord {
        to: to.node,
        addr: to.addr,
        kind: RecordKind::MEMBERS,
        body: Bytes::from(packet::write_members(members)),
    }
}

/// Returns a record with a SWIM packet that has no preamble.
pub(super) fn swim_record(to: Identity, body: Bytes) -> OutgoingRecord {
    OutgoingRecord {
        to: to.node,
        addr: to.addr,
        kind: RecordKind::FOCA,
        body,
    }
}
