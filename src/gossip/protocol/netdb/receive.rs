//! Routes the messages of other nodes to the parts of the database.

use super::{
    Delivery, LogId, NetDb, RejectReason,
    logs::{HashedEntry, LogUpdateSource, SignedUpdate, UpdateResult, read_entries},
    message::{
        Digest, Ihave, ProgressQuery, ProgressReport, Pull, PushHead, SEQ_MAX, SyncRequest,
        are_valid_ranges, decode_entries,
    },
    sync::answer,
};
use crate::{
    model::{Instant, NodeId, Now},
    wire::{codec, record::RecordKind},
};

/// Limit of log entries that are sent in response to one pull.
const PULL_ENTRIES: usize = 1024;

impl NetDb {
    /// Handles a record of another node. An error has been counted already; the parts of the record before it were
    /// applied.
    pub fn handle_record(
        &mut self,
        now: Now,
        from: NodeId,
        kind: RecordKind,
        body: &[u8],
    ) -> Result<(), RejectReason> {
        self.gossip.queues().set_now(now.instant);
        self.store.rejections.set_peer(now.instant, from);
        let result = match kind {
            RecordKind::PUSH if self.deliveries.is_some() => {
                self.handle_recorded_push(now, from, body)
            }
            RecordKind::PUSH => self.handle_push(now, from, body),
            RecordKind::IHAVE => {
                decode(body).and_then(|ihave| self.handle_ihave(now.instant, from, &ihave))
            }
            RecordKind::PULL => decode(body).and_then(|pull| self.handle_pull(from, &pull)),
            RecordKind::DIGEST => decode::<Digest>(body).map(|digest| {
                let (sync, mut parts) = self.sync_parts();
                sync.handle_digest(&mut parts, now.instant, from, &digest);
            }),
            RecordKind::CHECKS_PUSHES => {
                let is_member = self.store.owners().is_alive(from);
                self.gossip.set_checking(from, is_member);
                Ok(())
            }
            RecordKind::PROGRESS_QUERY => {
                decode(body).and_then(|query| self.handle_progress_query(now.instant, from, query))
            }
            RecordKind::PROGRESS_REPORT => decode(body)
                .and_then(|report| self.handle_progress_report(now.instant, from, report)),
            _ => Err(RejectReason::Malformed),
        };
        self.push_new_entries(now.instant);
        self.attach_for_older_members(now);
        result.inspect_err(|reason| self.store.rejections.count(*reason))
    }

    /// Handles a push, and records how its entries have arrived. The response to a pull is a push, too.
    fn handle_recorded_push(
        &mut self,
        now: Now,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), RejectReason> {
        let is_pulled =
            codec::decode_borrowed::<PushHead>(body).is_ok_and(|(PushHead { log, .. }, _)| {
                let requested = self
                    .deliveries
                    .as_ref()
                    .and_then(|deliveries| deliveries.pulled_up_to(from, log));
                requested > Some(self.store.position(&log).0)
            });
        let known = self.store.changes().len();
        let result = self.handle_push(now, from, body);
        self.record_delivery(known, |owner| {
            if is_pulled {
                Delivery::Pulled
            } else if owner == from {
                Delivery::Direct
            } else {
                Delivery::Forwarded
            }
        });
        result
    }

    fn handle_push(&mut self, now: Now, from: NodeId, body: &[u8]) -> Result<(), RejectReason> {
        let (PushHead { log, signed_head }, used) =
            codec::decode_borrowed::<PushHead>(body).map_err(|_counted| RejectReason::Malformed)?;
        if log.owner == self.store.our_id() {
            let seqs =
                decode_entries(&body[used..]).map_while(|entry| entry.ok().map(|entry| entry.seq));
            let signed = signed_head.map_or(0, |signed_head| signed_head.head.through);
            let newest = seqs.max().unwrap_or(0).max(signed);
            return Err(self.store.own_log_reject_reason(&log, newest));
        }
        self.store.check_log(&log)?;
        let entries = read_entries(&body[used..])?;
        let seqs = entries.iter().map(|entry| entry.seq);
        self.gossip.queues().mark_received(from, log, seqs);
        let (through, floor) = self.store.position(&log);
        let known = entries.partition_point(|entry| entry.seq <= through);
        self.store.stats.duplicates += known as u64;
        let signed_head =
            signed_head.filter(|signed_head| signed_head.head.is_after(through, floor));
        if signed_head.is_none() && known == entries.len() {
            return Ok(());
        }
        let entries = HashedEntry::all(&entries[known..]);
        let source = LogUpdateSource {
            from,
            is_forwarded: true,
        };
        let mut is_checked = false;
        if let Some(signed_head) = &signed_head {
            is_checked = self.store.verify_head(&log, &entries, signed_head)?;
            let update = SignedUpdate {
                log,
                signed_head,
                entries: &entries,
                kept: None,
            };
            // The usual case. Buffered log entries are not needed, and they may be forged.
            if is_checked
                && self
                    .pending
                    .advance(&mut self.store, now.instant, source, update)?
                    == UpdateResult::Advanced
            {
                self.pending.trim(&self.store, now.instant, log);
                return Ok(());
            }
        }
        let newest = entries.last().map_or(0, |hashed| hashed.entry.seq);
        let newest = newest.max(signed_head.map_or(0, |signed_head| signed_head.head.through));
        self.pending.buffer(
            &mut self.store,
            now.instant,
            log,
            &entries,
            signed_head.map(|signed_head| (signed_head, is_checked)),
        );
        if !self
            .pending
            .apply(&mut self.store, now.instant, source, log)
        {
            self.record_gap(now.instant, from, log, newest);
        }
        Ok(())
    }

    /// Schedules a pull for the missing log entries up to `up_to`, because `from` has them.
    fn record_gap(&mut self, now: Instant, from: NodeId, log: LogId, up_to: u64) {
        if up_to > self.store.position(&log).0 {
            let at = now + self.config.pull_after + self.gossip.delay();
            self.gaps.record(at, from, log, up_to);
            self.sync.lag.handle_announcement(now, from, log, up_to);
        }
    }

    fn handle_ihave(
        &mut self,
        now: Instant,
        from: NodeId,
        ihave: &Ihave,
    ) -> Result<(), RejectReason> {
        if !are_valid_ranges(&ihave.ranges) {
            return Err(RejectReason::Malformed);
        }
        if ihave.log.owner == self.store.our_id() {
            let up_to = ihave.ranges.last().map_or(0, |range| range.1);
            return Err(self.store.own_log_reject_reason(&ihave.log, up_to));
        }
        self.store.check_log(&ihave.log)?;
        let lacks = |&(first, last): &(u64, u64)| {
            let missing = self
                .pending
                .missing(&self.store, &ihave.log, last, usize::MAX);
            missing.iter().any(|range| range.1 >= first)
        };
        let not_received = ihave.ranges.iter().filter(|range| lacks(range));
        match not_received.map(|range| range.1).max() {
            Some(up_to) if ihave.large => {
                (self.sync.lag).handle_announcement(now, from, ihave.log, up_to);
                let (sync, mut parts) = self.sync_parts();
                sync.fetch_log(&mut parts, now, from, ihave.log);
            }
            Some(up_to) => self.record_gap(now, from, ihave.log, up_to),
            None => {}
        }
        Ok(())
    }

    fn handle_pull(&mut self, from: NodeId, pull: &Pull) -> Result<(), RejectReason> {
        if !are_valid_ranges(&pull.ranges) {
            return Err(RejectReason::Malformed);
        }
        let replica = self
            .store
            .replica(pull.log.network)
            .ok_or(RejectReason::NotCarried)?;
        let log = replica.log(&pull.log).ok_or(RejectReason::Over)?;
        let mut seqs = Vec::new();
        for &range in &pull.ranges {
            replica.for_each_entry(log, range, |entry| {
                seqs.push(entry.seq);
                seqs.len() < PULL_ENTRIES
            });
        }
        if seqs.is_empty() {
            // All missing log entries have been superseded or signed meanwhile: send only the signed head.
            seqs.push(0);
        }
        for seq in seqs {
            self.gossip.queue_entry(from, pull.log, seq);
        }
        Ok(())
    }

    fn handle_progress_query(
        &mut self,
        now: Instant,
        from: NodeId,
        query: ProgressQuery,
    ) -> Result<(), RejectReason> {
        let log = query.log;
        if query.seq > SEQ_MAX {
            return Err(RejectReason::Malformed);
        }
        let is_ours = log.owner == self.store.our_id();
        if !is_ours {
            self.store.check_log(&log)?;
        }
        let replica = self
            .store
            .replica(log.network)
            .ok_or(RejectReason::NotCarried)?;
        let prefix = replica.log(&log).map_or(0, |log| log.through);
        if prefix < query.seq && !is_ours {
            self.record_gap(now, from, log, query.seq);
        }
        // The report may end a barrier, so the entries must be visible. The sender repeats its query.
        if !self.store.returning().contains(&log) {
            self.gossip
                .report_progress(from, ProgressReport { log, prefix });
        }
        Ok(())
    }

    fn handle_progress_report(
        &mut self,
        now: Instant,
        from: NodeId,
        report: ProgressReport,
    ) -> Result<(), RejectReason> {
        let ProgressReport { log, prefix } = report;
        if self.store.our_log(log.network) == Some(log) {
            if prefix > self.store.position(&log).0 {
                return Err(RejectReason::Inconsistent);
            }
            self.store.record_progress(log.network, from, prefix);
        }
        self.store.handle_reported_head(from, &log, prefix);
        self.gossip.handle_progress(now, from, report);
        self.barriers.record_progress(from, log, prefix);
        self.barriers.finish(self.store.owners(), now);
        Ok(())
    }

    /// Answers a request that a node sent on a stream.
    pub fn handle_stream(&mut self, from: NodeId, request: &[u8]) -> Result<Vec<u8>, RejectReason> {
        self.store.rejections.set_peer(self.gossip.now(), from);
        let answered = decode::<SyncRequest>(request).and_then(|request| {
            let is_synced = self.sync.is_synced(request.network);
            answer(&self.config, &mut self.store, request, is_synced)
        });
        let reply = answered.inspect_err(|reason| self.store.rejections.count(*reason))?;
        Ok(codec::encode(&reply))
    }
}

fn decode<T: bincode::Decode<()>>(body: &[u8]) -> Result<T, RejectReason> {
    codec::decode(body).map_err(|_counted| RejectReason::Malformed)
}
