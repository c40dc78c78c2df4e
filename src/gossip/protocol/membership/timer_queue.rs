//! A queue of actions, ordered by deadline.

use std::{collections::BTreeMap, time::Duration};

use crate::model::{Instant, inserted};

/// Actions in the order of their deadlines. Actions with the same deadline keep the order in which they were added.
#[derive(Debug)]
pub(super) struct TimerQueue<T> {
    due: BTreeMap<(Instant, u64), T>,
    added: u64,
}

impl<T> TimerQueue<T> {
    pub(super) fn new() -> Self {
        Self {
            due: BTreeMap::new(),
            added: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.due.len()
    }

    pub(super) fn add(&mut self, at: Instant, item: T) {
        self.added += 1;
        self.due.insert((at, self.added), item);
    }

    /// Returns the earliest deadline.
    pub(super) fn next(&self) -> Option<Instant> {
        self.due.first_key_value().map(|((at, _), _)| *at)
    }

    /// Removes the first action whose deadline has passed.
    pub(super) fn take(&mut self, now: Instant) -> Option<T> {
        let first = self.due.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }

    /// Postpones the actions that `is_selected` selects by `delay`. They keep their order.
    pub(super) fn postpone(&mut self, delay: Duration, is_selected: impl Fn(&T) -> bool) {
        let due = std::mem::take(&mut self.due);
        self.due = inserted(due.into_iter().map(|((at, added), item)| {
            let later = if is_selected(&item) { at + delay } else { at };
            ((later, added), item)
        }));
    }

    pub(super) fn clear(&mut self) {
        self.due.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant::from_start(Duration::from_millis(millis))
    }

    #[test]
    fn actions_are_ordered_by_deadline_then_insertion() {
        let mut schedule = TimerQueue::new();
        schedule.add(at(2), 'c');
        schedule.add(at(1), 'a');
        schedule.add(at(1), 'b');
        schedule.add(at(9), 'd');

        let due: String = std::iter::from_fn(|| schedule.take(at(2))).collect();

        assert_eq!(due, "abc");
        assert_eq!(schedule.next(), Some(at(9)));
    }

    #[test]
    fn postponed_actions_keep_their_order() {
        let mut schedule = TimerQueue::new();
        schedule.add(at(1), 'a');
        schedule.add(at(2), 'b');

        schedule.postpone(Duration::from_millis(10), |_| true);

        assert_eq!(schedule.take(at(10)), None);
        assert_eq!(schedule.take(at(12)), Some('a'));
        assert_eq!(schedule.take(at(12)), Some('b'));
    }
}
