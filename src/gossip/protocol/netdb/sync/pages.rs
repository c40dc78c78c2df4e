//! Anti-entropy, client side: applies a page of missing log entries.

use super::{
    super::{
        logs::{BucketSet, HashedEntry, LogUpdateSource, SignedUpdate, UpdateResult, read_entries},
        message::{Deltas, LogDelta, are_valid_below, last_entry, ranges_contain},
    },
    LogId, RejectReason, SyncContext,
    client::SyncClient,
};
use crate::model::{NetworkId, NodeId, Now};

/// Limit of consecutive pages without new data. Such pages are valid, because other peers may have sent the same data
/// meanwhile.
const EMPTY_PAGES_MAX: u32 = 256;

/// A page of missing log entries, and the logs that its request covered.
#[derive(Clone, Copy)]
pub(crate) struct RequestedPage<'a> {
    pub(crate) deltas: &'a Deltas,
    pub(crate) network: NetworkId,
    pub(crate) scope: &'a BucketSet,
    pub(crate) from: Option<LogId>,
    pub(crate) through: Option<LogId>,
}

impl RequestedPage<'_> {
    fn names(&self, log: &LogId) -> bool {
        let in_range = self.from.is_none_or(|from| from <= *log)
            && self.through.is_none_or(|through| *log <= through);
        log.network == self.network && in_range && self.scope.contains(log)
    }
}

/// The result of applying a page, or the part of a page for one log.
pub(crate) struct PageResult {
    /// Some of the data was new.
    pub(crate) is_new_data: bool,
    /// No part was rejected.
    pub(crate) is_complete: bool,
}

/// The first log entries of a log that continues on the next page.
#[derive(Debug)]
pub(crate) struct PartialLog {
    pub(crate) log: LogId,
    /// Encoded log entries.
    entries: Vec<u8>,
    pub(crate) through: u64,
}

impl SyncClient {
    /// Applies a page of the requested logs.
    pub(super) fn apply_page(
        &mut self,
        parts: &mut SyncContext<'_>,
        now: Now,
        source: LogUpdateSource,
        page: RequestedPage<'_>,
    ) -> Result<PageResult, RejectReason> {
        let mut taken = PageResult {
            is_new_data: false,
            is_complete: true,
        };
        let mut last = None;
        for delta in &page.deltas.logs {
            if !page.names(&delta.log) || last.is_some_and(|last| delta.log <= last) {
                return Err(RejectReason::Inconsistent);
            }
            last = Some(delta.log);
            match self.apply_delta(parts, now, source, delta) {
                Ok(delta) => {
                    taken.is_new_data |= delta.is_new_data;
                    taken.is_complete &= delta.is_complete;
                }
                Err(RejectReason::Malformed) => return Err(RejectReason::Malformed),
                Err(refusal) => {
                    parts.store.rejections.count(refusal);
                    // Data of an expired log is not missing.
                    taken.is_complete &= refusal == RejectReason::Over;
                }
            }
        }
        Ok(taken)
    }

    /// Limits the number of consecutive pages that neither contain new data nor finish the request.
    pub(crate) fn check_progress(
        &mut self,
        from: NodeId,
        has_progress: bool,
    ) -> Result<(), RejectReason> {
        if has_progress {
            self.empty_pages.remove(&from);
            return Ok(());
        }
        let empty_pages = self.empty_pages.entry(from).or_default();
        *empty_pages += 1;
        if *empty_pages <= EMPTY_PAGES_MAX {
            return Ok(());
        }
        self.empty_pages.remove(&from);
        Err(RejectReason::Endless)
    }

    /// Applies the part of a page for one log.
    fn apply_delta(
        &mut self,
        SyncContext { store, pending, .. }: &mut SyncContext<'_>,
        now: Now,
        source: LogUpdateSource,
        delta: &LogDelta,
    ) -> Result<PageResult, RejectReason> {
        let log = delta.log;
        let cut = self.cut.remove(&source.from);
        if store.our_id() == log.owner {
            let through = delta.whole.as_ref();
            let through = through.map_or(0, |whole| whole.signed_head.head.through);
            return Err(store.own_log_reject_reason(&log, through));
        }
        store.check_log(&log)?;
        let mut bytes = cut.filter(|cut| cut.log == log).map(|cut| cut.entries);
        if let Some(bytes) = &mut bytes {
            bytes.extend_from_slice(&delta.entries);
        }
        let bytes = bytes.as_ref().unwrap_or(&delta.entries);
        let Some(whole) = &delta.whole else {
            let through = last_entry(&delta.entries).ok_or(RejectReason::Malformed)?;
            let entries = bytes.clone();
            let cut = PartialLog {
                log,
                entries,
                through,
            };
            self.cut.insert(source.from, cut);
            return Ok(PageResult {
                is_new_data: true,
                is_complete: true,
            });
        };
        let kept = whole.kept.as_deref();
        let mut entries = read_entries(bytes)?;
        if let Some(kept) = kept {
            let floor = whole.signed_head.head.floor;
            if !are_valid_below(kept, floor) {
                return Err(RejectReason::Malformed);
            }
            // A log entry from an earlier page may have been deleted and garbage-collected since.
            entries.retain(|entry| entry.seq > floor || ranges_contain(kept, entry.seq));
        }
        let (through, floor) = store.position(&log);
        if !whole.signed_head.head.is_after(through, floor) {
            // It has arrived meanwhile, so its signature does not matter.
            return Ok(PageResult {
                is_new_data: false,
                is_complete: true,
            });
        }
        let entries = HashedEntry::all(&entries);
        if !store.verify_head(&log, &entries, &whole.signed_head)? {
            pending.buffer(
                store,
                now.instant,
                log,
                &entries,
                Some((whole.signed_head, false)),
            );
            return Ok(PageResult {
                is_new_data: false,
                is_complete: false,
            });
        }
        let update = SignedUpdate {
            log,
            signed_head: &whole.signed_head,
            entries: &entries,
            kept,
        };
        match pending.advance(store, now.instant, source, update)? {
            UpdateResult::HeadMismatch => Err(RejectReason::Inconsistent),
            UpdateResult::Advanced | UpdateResult::AlreadyKnown => {
                pending.trim(store, now.instant, log);
                Ok(PageResult {
                    is_new_data: true,
                    is_complete: true,
                })
            }
        }
    }
}
