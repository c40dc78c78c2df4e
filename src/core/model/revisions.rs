//! Numbered events, which watchers follow.

use std::collections::VecDeque;

use super::Boot;

/// Revisions reserved per second of uptime. Boot numbers grow by at least one per second.
const REVISIONS_PER_SECOND: u64 = 1 << 20;

// Revisions must also be exact in languages that store all numbers as doubles.
const _: () = assert!(u32::MAX as u64 * REVISIONS_PER_SECOND < 1 << 53);

/// The newest events of one program start, each with a revision. The state of a watcher is the revision of the last event that it has
/// seen, so a slow watcher needs no memory.
#[derive(Debug)]
pub(crate) struct RevisedEvents<T> {
    events: VecDeque<T>,
    /// Revision of the newest event. Without events, the revision at which they start.
    newest: u64,
}

impl<T> RevisedEvents<T> {
    /// Creates an empty list. Its revisions are higher than those of all former starts, so that a watcher from a former start must
    /// list again.
    pub(crate) fn of_boot(boot: Boot) -> Self {
        Self {
            events: VecDeque::new(),
            newest: u64::from(boot.0) * REVISIONS_PER_SECOND,
        }
    }

    /// Appends an event, and returns its revision.
    pub(crate) fn push(&mut self, event: T) -> u64 {
        self.events.push_back(event);
        self.newest += 1;
        self.newest
    }

    /// Drops the oldest event.
    pub(crate) fn pop_oldest(&mut self) -> Option<T> {
        self.events.pop_front()
    }

    /// Drops all events.
    pub(crate) fn clear(&mut self) {
        self.events = VecDeque::new();
    }

    pub(crate) fn len(&self) -> usize {
        self.events.len()
    }

    /// Returns the newest revision. A watcher that has just listed the current state starts there.
    pub(crate) fn newest(&self) -> u64 {
        self.newest
    }

    /// Returns the events after a revision with their revisions. If some of them were dropped, returns the oldest revision from which
    /// a watcher can resume as the error.
    pub(crate) fn after(&self, revision: u64) -> Result<impl Iterator<Item = (u64, &T)>, u64> {
        let oldest = self.newest - self.events.len() as u64;
        if !(oldest..=self.newest).contains(&revision) {
            return Err(oldest);
        }
        let skipped = usize::try_from(revision - oldest).unwrap_or(usize::MAX);
        Ok((revision + 1..).zip(self.events.range(skipped..)))
    }
}
