//! The logs of members that were down and have returned.
//!
//! Such a member may have written in a partition. Its log stays hidden until this node has the head that the member reports.
//! Otherwise the entries that it has deleted or replaced meanwhile would appear again for a moment.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::LogId;
use crate::model::{Instant, NetworkId};

/// Without a reported head, a log is shown after this time: a live member may be reachable only through other nodes.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// After this time a log is shown although it is outdated, so that reads and containers also work while streams fail.
const HIDDEN_MAX: Duration = Duration::from_secs(6);
/// Delay before the first repetition of a query. It doubles with each one.
const REPEAT_AFTER: Duration = Duration::from_millis(50);

/// The hidden logs of returned members.
#[derive(Default, Debug)]
pub(crate) struct ReturningLogs {
    logs: BTreeMap<LogId, ReturningLog>,
    timers: BTreeSet<(Instant, LogId)>,
}

#[derive(Debug)]
struct ReturningLog {
    since: Instant,
    timer: Instant,
    /// `None` until the owner has reported it.
    head: Option<u64>,
}

/// What to do for a log whose timer has expired.
pub(super) enum ReturnStep {
    QueryHead,
    Show,
}

impl ReturningLogs {
    /// Adds a log. Its first query is due immediately.
    pub(super) fn insert(&mut self, now: Instant, log: LogId) {
        self.remove(&log);
        let returning = ReturningLog {
            since: now,
            timer: now,
            head: None,
        };
        self.logs.insert(log, returning);
        self.timers.insert((now, log));
    }

    pub(super) fn remove(&mut self, log: &LogId) {
        if let Some(removed) = self.logs.remove(log) {
            self.timers.remove(&(removed.timer, *log));
        }
    }

    pub(crate) fn contains(&self, log: &LogId) -> bool {
        self.logs.contains_key(log)
    }

    /// Returns the networks with a log whose owner had returned at this time. A network can be repeated.
    pub(crate) fn networks_at(&self, time: Instant) -> impl Iterator<Item = NetworkId> {
        let logs = self.logs.iter();
        logs.filter(move |(_, returning)| returning.since <= time)
            .map(|(log, _)| log.network)
    }

    /// Records the first head that the owner reports. Later ones would keep the log of a busy writer hidden.
    pub(super) fn record_head(&mut self, log: &LogId, head: u64) {
        if let Some(returning) = self.logs.get_mut(log) {
            returning.head.get_or_insert(head);
        }
    }

    pub(super) fn head(&self, log: &LogId) -> Option<u64> {
        self.logs.get(log)?.head
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.timers.first().map(|(timer, _)| *timer)
    }

    /// Returns the next step that is due. `overload` is the time that a response waits for processors.
    pub(super) fn poll_step(
        &mut self,
        now: Instant,
        overload: Duration,
    ) -> Option<(LogId, ReturnStep)> {
        while self.poll_timeout()? <= now {
            let (_, log) = self.timers.pop_first()?;
            let returning = self.logs.get_mut(&log)?;
            let limit = returning.head.map_or(ANSWER_WITHIN, |_| HIDDEN_MAX);
            let deadline = returning.since + limit;
            if now >= deadline {
                self.logs.remove(&log);
                return Some((log, ReturnStep::Show));
            }
            let pause = REPEAT_AFTER + now.saturating_duration_since(returning.since) + overload;
            returning.timer = deadline.min(now + pause);
            self.timers.insert((returning.timer, log));
            if returning.head.is_none() {
                return Some((log, ReturnStep::QueryHead));
            }
        }
        None
    }
}
