//! Numbered events, which watchers follow.

use std::collections::VecDeque;

use super::{Boot, NodeId, mix};

/// The lowest revision at which a history begins. Releases before 0.5.0 use only lower ones.
const FIRST_MIN: u64 = 1 << 52;
/// Number of revisions at which a history can begin. As many remain below 2^53, so a revision is exact as a double.
const FIRST_COUNT: u64 = 1 << 51;

/// Returns the revision at which a history begins: a random one, so that a revision of another history is not valid in it. With
/// 2^14 stored events, the chance of that is 2^-37.
pub(crate) fn first_revision(node: NodeId, boot: Boot, seed: u64) -> u64 {
    let random = mix(mix(mix(seed) ^ node.0) ^ u64::from(boot.0));
    FIRST_MIN + random % FIRST_COUNT
}

/// The newest events of one program start, each with a revision. The state of a watcher is the revision of the last event that it has
/// seen, so a slow watcher needs no memory.
#[derive(Debug)]
pub(crate) struct RevisedEvents<T> {
    events: VecDeque<T>,
    /// Revision of the newest event. Without events, the revision at which they start.
    newest: u64,
}

impl<T> RevisedEvents<T> {
    /// Creates an empty list that begins at a revision.
    pub(crate) fn new(first: u64) -> Self {
        Self {
            events: VecDeque::new(),
            newest: first,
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
