//! Received records of the network DB that wait for their turn. They cost much more than probes, which must not wait for them.

use std::collections::VecDeque;

use super::Node;
use crate::{
    model::{NodeId, Now},
    wire::record::RecordKind,
};

/// Limit of waiting records. Further ones are dropped, as by a full socket buffer; the comparison of digests repairs that.
const RECORDS_MAX: usize = 4_096;
/// Capacity that the empty queue keeps.
const RECORDS_KEPT: usize = 64;

/// Records with their senders, in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct Backlog(VecDeque<(NodeId, RecordKind, Vec<u8>)>);

impl Backlog {
    pub(super) fn push(&mut self, from: NodeId, kind: RecordKind, body: &[u8]) {
        if self.0.len() < RECORDS_MAX {
            self.0.push_back((from, kind, body.to_vec()));
        }
    }
}

impl Node {
    /// Returns the number of records that wait for [`Self::handle_backlog`].
    pub fn backlog(&self) -> usize {
        self.backlog.0.len()
    }

    /// Handles at most `limit` of the records that [`Self::receive_datagram`] has queued.
    pub fn handle_backlog(&mut self, now: Now, limit: usize) {
        if self.backlog.0.is_empty() {
            return;
        }
        for _ in 0..limit {
            let Some((from, kind, body)) = self.backlog.0.pop_front() else {
                self.backlog.0.shrink_to(RECORDS_KEPT);
                break;
            };
            if !self.membership.is_removed(from)
                && let Err(refusal) = self.netdb.handle_record(now, from, kind, &body)
            {
                tracing::trace!(%from, ?refusal, "invalid network DB record, rejected");
            }
        }
        self.process_outputs(now);
    }
}
