//! Recently returned prefixes. They are reused only when nothing else is free.

use std::collections::VecDeque;

use super::{AddressSpace, block::COOL_DOWN};
use crate::model::{Prefix, UnixMillis};

/// Maximum number of prefixes in cool-down; above it, the oldest one is available early.
pub const QUARANTINE_MAX: usize = 4_096;

/// The prefixes in cool-down, each with its start. The time comes from the Raft commands, so that every voter computes the same
/// state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Quarantine {
    /// The oldest first. Prefixes may contain each other: a block is returned, then a part of it is leased and returned, too.
    queue: VecDeque<(UnixMillis, Prefix, bool)>,
}

impl Quarantine {
    /// Starts the cool-down of a prefix. If it is `fenced`, a removed node may still use it.
    pub fn add(&mut self, since: UnixMillis, prefix: Prefix, fenced: bool) {
        self.queue.push_back((since, prefix, fenced));
        if self.queue.len() > QUARANTINE_MAX {
            self.queue.pop_front();
        }
    }

    /// Removes the prefixes whose cool-down has ended.
    pub fn end_cool_downs(&mut self, now: UnixMillis) {
        self.queue
            .retain(|(since, ..)| !cool_down_ended(*since, now));
    }

    /// Returns all prefixes in cool-down.
    pub fn prefixes(&self) -> AddressSpace {
        let mut space = AddressSpace::default();
        for (_, prefix, _) in &self.queue {
            space.cover(*prefix);
        }
        space
    }

    /// Returns the prefixes that a removed node may still use.
    pub fn fenced_prefixes(&self) -> AddressSpace {
        let mut space = AddressSpace::default();
        for (_, prefix, _) in self.queue.iter().filter(|(.., fenced)| *fenced) {
            space.cover(*prefix);
        }
        space
    }

    /// Returns the prefixes that started their cool-down after `time`, and those that a removed node may still use.
    pub fn prefixes_after(&self, time: UnixMillis) -> AddressSpace {
        let mut space = AddressSpace::default();
        let newer = |(since, _, fenced): &&(UnixMillis, Prefix, bool)| *fenced || *since > time;
        for (_, prefix, _) in self.queue.iter().filter(newer) {
            space.cover(*prefix);
        }
        space
    }

    /// Returns the start of the cool-down, if a removed node may still use a part of `prefix`.
    pub fn fenced_since(&self, prefix: Prefix) -> Option<UnixMillis> {
        let overlaps = |other: Prefix| {
            other.0.contains(&prefix.0.network()) || prefix.0.contains(&other.0.network())
        };
        let fenced = self.queue.iter().rev();
        let mut fenced = fenced.filter(|(_, other, fenced)| *fenced && overlaps(*other));
        fenced.next().map(|(since, ..)| *since)
    }

    /// Returns the prefixes in cool-down, the oldest first: start, prefix, and whether a removed node may still use it.
    pub fn iter(&self) -> impl Iterator<Item = (UnixMillis, Prefix, bool)> {
        self.queue.iter().copied()
    }

    /// Returns whether no prefix is in cool-down.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}

/// Returns whether a cool-down that started at `since` has ended.
pub fn cool_down_ended(since: UnixMillis, now: UnixMillis) -> bool {
    u128::from(now.0.saturating_sub(since.0)) >= COOL_DOWN.as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prefix(text: &str) -> Prefix {
        Prefix(text.parse().unwrap())
    }

    #[test]
    fn returned_prefix_is_unavailable_for_five_minutes() {
        let mut quarantine = Quarantine::default();
        quarantine.add(UnixMillis(1_000), prefix("10.0.0.0/28"), false);
        quarantine.add(UnixMillis(2_000), prefix("10.0.0.3/32"), true);

        assert_eq!(
            quarantine.fenced_prefixes().iter().collect::<Vec<_>>(),
            [prefix("10.0.0.3/32")]
        );
        quarantine.end_cool_downs(UnixMillis(300_999));
        assert_eq!(
            quarantine.prefixes().iter().collect::<Vec<_>>(),
            [prefix("10.0.0.0/28")]
        );
        assert_eq!(
            quarantine.fenced_since(prefix("10.0.0.0/24")),
            Some(UnixMillis(2_000))
        );
        assert_eq!(quarantine.fenced_since(prefix("10.0.0.4/32")), None);
        quarantine.end_cool_downs(UnixMillis(301_000));
        assert_eq!(
            quarantine.prefixes().iter().collect::<Vec<_>>(),
            [prefix("10.0.0.3/32")]
        );
        quarantine.end_cool_downs(UnixMillis(302_000));
        assert!(quarantine.is_empty());
    }

    #[test]
    fn clock_that_steps_back_does_not_end_a_cool_down() {
        let mut quarantine = Quarantine::default();
        quarantine.add(UnixMillis(1_000_000), prefix("10.0.0.0/28"), false);

        quarantine.end_cool_downs(UnixMillis(5));

        assert!(!quarantine.is_empty());
    }

    #[test]
    fn number_of_prefixes_in_cool_down_is_limited() {
        let mut quarantine = Quarantine::default();
        for n in 0..=QUARANTINE_MAX as u64 {
            quarantine.add(UnixMillis(n), prefix("10.0.0.0/28"), false);
        }

        assert_eq!(quarantine.iter().count(), QUARANTINE_MAX);
        assert_eq!(
            quarantine.iter().next().map(|(since, ..)| since),
            Some(UnixMillis(1))
        );
    }
}
