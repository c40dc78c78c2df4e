//! Encodes queued messages as records.

use super::{
    super::{
        BODY_MAX, NetDbRecord,
        message::{Ihave, Pull, PushHead},
    },
    Gossip, LogId, LogStore,
    send_queues::QueuedMessage,
};
use crate::{
    model::{Mutation, NodeId},
    wire::{codec, record::RecordKind},
};

/// Limit of log entry bytes in one push. The rest is for the log id and the signed head.
const ENTRIES_LEN_MAX: usize = BODY_MAX - 160;
/// Initial buffer sizes: for one small log entry, and for a full record with one log entry too many.
const ONE_ENTRY: usize = 256;
const FULL: usize = ENTRIES_LEN_MAX + ONE_ENTRY;

impl Gossip {
    /// Returns the next record to send.
    pub(crate) fn poll_transmit(&mut self, store: &mut LogStore) -> Option<NetDbRecord> {
        while let Some((to, item)) = self.queues.pop() {
            tracing::trace!(node = %self.me, %to, ?item, "sending message");
            let log = match &item {
                QueuedMessage::Push(log, _) => Some(*log),
                QueuedMessage::Ihave(..)
                | QueuedMessage::Pull(..)
                | QueuedMessage::Digest(_)
                | QueuedMessage::ProgressQuery(_)
                | QueuedMessage::ProgressReport(_)
                | QueuedMessage::ChecksPushes => None,
            };
            let (kind, body) = match item {
                QueuedMessage::Push(log, seq) => match self.encode_push(store, to, log, seq) {
                    Some(encoded) => encoded,
                    None => continue,
                },
                QueuedMessage::Ihave(log, mut ranges) => {
                    if self.config.mutated.has(Mutation::DuplicateDigestItem) {
                        ranges.extend(ranges.last().copied());
                    }
                    let ihave = Ihave {
                        log,
                        ranges,
                        large: false,
                    };
                    (RecordKind::IHAVE, codec::encode(&ihave))
                }
                QueuedMessage::Pull(log, ranges) => {
                    (RecordKind::PULL, codec::encode(&Pull { log, ranges }))
                }
                QueuedMessage::Digest(digest) => (RecordKind::DIGEST, codec::encode(&digest)),
                QueuedMessage::ProgressQuery(ask) => {
                    (RecordKind::PROGRESS_QUERY, codec::encode(&ask))
                }
                QueuedMessage::ProgressReport(reached) => {
                    (RecordKind::PROGRESS_REPORT, codec::encode(&reached))
                }
                QueuedMessage::ChecksPushes => (RecordKind::CHECKS_PUSHES, Vec::new()),
            };
            if body.len() <= BODY_MAX {
                self.queues.record_sent(to, log, body.len());
                return Some(NetDbRecord { to, kind, body });
            }
        }
        None
    }

    /// Encodes a push with a log entry and as many of the following ones for the same node as fit. A log entry that
    /// is too large for a datagram is announced instead. The last push contains the signed head.
    fn encode_push(
        &mut self,
        store: &mut LogStore,
        to: NodeId,
        id: LogId,
        seq: u64,
    ) -> Option<(RecordKind, Vec<u8>)> {
        let replica = store.replica(id.network)?;
        let log = replica.log(&id)?;
        let is_alone = self.queues.peek_entry(to, id).is_none();
        let mut entries = Vec::with_capacity(if is_alone { ONE_ENTRY } else { FULL });
        let encode = |seq: u64, entries: &mut Vec<u8>| {
            replica.for_each_entry(log, (seq, seq), |entry| {
                codec::encode_into(entry, entries);
                false
            });
        };
        encode(seq, &mut entries);
        if entries.len() > ENTRIES_LEN_MAX {
            let ihave = Ihave {
                log: id,
                ranges: vec![(seq, seq)],
                large: true,
            };
            return Some((RecordKind::IHAVE, codec::encode(&ihave)));
        }
        let mut is_last = true;
        while let Some(seq) = self.queues.peek_entry(to, id) {
            let before = entries.len();
            encode(seq, &mut entries);
            if entries.len() > ENTRIES_LEN_MAX {
                entries.truncate(before);
                is_last = false;
                break;
            }
            self.queues.take_entry(to, id);
        }
        if is_last && let Some(query) = self.checks.take_query(to, id) {
            self.queues
                .send_control(to, QueuedMessage::ProgressQuery(query));
        }
        let signed_head = if is_last {
            store.signed_head(&id)
        } else {
            None
        };
        if entries.is_empty() && signed_head.is_none() {
            return None;
        }
        let mut body = codec::encode(&PushHead {
            log: id,
            signed_head,
        });
        body.extend_from_slice(&entries);
        Some((RecordKind::PUSH, body))
    }
}
