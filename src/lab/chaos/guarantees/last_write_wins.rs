//! The check "last write wins": of the entries of a key, that with the greatest time is visible, and a restart changes no time.
//!
//! The times are those that the nodes report, so the check does not depend on the clocks of the clients. The API rounds them to
//! milliseconds; within one, either entry may win. Each put has a unique value.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use weft_core::model::Hlc;

use crate::{chaos::report::FaultReport, faults::FaultKind};

/// How long a node uses its measurement of another node's clock.
const CLOCKS_REMEMBERED_MS: u64 = 5 * 60_000;

/// The writes of one key, and the times with which its values were read.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyHistory {
    created_ms: u64,
    owners: BTreeMap<usize, OwnerWrites>,
    values: BTreeMap<String, ValueSightings>,
}

/// The states that the entry of one node may have; `None` is no entry.
#[derive(Clone, Debug, Default)]
struct OwnerWrites {
    confirmed: Option<String>,
    /// Writes without a response. Each may take effect at any later time.
    unknown: Vec<Option<String>>,
}

#[derive(Clone, Debug)]
struct ValueSightings {
    first_ms: u64,
    /// The time of the entry at its first read, and a different one of a later read.
    written_ms: u64,
    rewritten_ms: Option<u64>,
}

impl KeyHistory {
    pub(super) fn new(created_ms: u64) -> Self {
        Self {
            created_ms,
            ..Self::default()
        }
    }

    /// Records a put, or with `None` a delete, that was not rejected.
    pub(super) fn record_write(&mut self, node: usize, value: Option<String>, is_confirmed: bool) {
        let writes = self.owners.entry(node).or_default();
        if is_confirmed {
            writes.confirmed = value;
        } else {
            writes.unknown.push(value);
        }
    }

    pub(super) fn record_read(&mut self, at_ms: u64, value: String, written_ms: u64) {
        let first = ValueSightings {
            first_ms: at_ms,
            written_ms,
            rewritten_ms: None,
        };
        let known = self.values.entry(value).or_insert(first);
        if known.written_ms != written_ms {
            known.rewritten_ms = Some(written_ms);
        }
    }

    /// Records that a node was lost with its entry.
    pub(super) fn record_loss(&mut self, node: usize) {
        self.owners.remove(&node);
    }

    /// Checks that each value was always read with the same time.
    pub(super) fn check_times(&self, faults: &[FaultReport]) -> anyhow::Result<()> {
        for (value, seen) in &self.values {
            if let Some(rewritten_ms) = seen.rewritten_ms
                && !self.may_be_republished(faults)
            {
                bail!(
                    "the time of {value:?} changed from {} to {rewritten_ms} without a write",
                    seen.written_ms
                );
            }
        }
        Ok(())
    }

    /// Checks the value that a recovered cluster shows. Returns whether its time was compared with that of another entry.
    pub(super) fn check_winner(
        &self,
        visible: Option<&str>,
        faults: &[FaultReport],
    ) -> anyhow::Result<bool> {
        let Some(visible) = visible else {
            for writes in self.owners.values() {
                if let Some(value) = &writes.confirmed {
                    ensure!(
                        writes.unknown.contains(&None),
                        "it is absent, although the write of {value:?} was confirmed"
                    );
                }
            }
            return Ok(false);
        };
        let Some(winner) = self.owner_of(visible) else {
            bail!("it is {visible:?}, which was rejected, replaced or deleted");
        };
        let time = |value: &str| Some(self.values.get(value)?.written_ms);
        let Some(visible_ms) = time(visible).filter(|_| !self.may_be_republished(faults)) else {
            return Ok(false);
        };
        let mut is_compared = false;
        for (_, writes) in self.owners.iter().filter(|(node, _)| **node != winner) {
            // `None` is the minimum: the node may have no entry, or one with an unknown time.
            let times = writes
                .possible()
                .map(|value| value.and_then(time).zip(value));
            if let Some((hidden_ms, hidden)) = times.min().flatten() {
                ensure!(
                    hidden_ms <= visible_ms,
                    "it is {visible:?}, although {hidden:?} was written {} ms later",
                    hidden_ms - visible_ms
                );
                is_compared = true;
            }
        }
        Ok(is_compared)
    }

    /// Returns whether the time of a value is judged, and its owner has restarted since it was first read.
    pub(super) fn is_restored(&self, value: &str, faults: &[FaultReport]) -> bool {
        let Some((owner, seen)) = self.owner_of(value).zip(self.values.get(value)) else {
            return false;
        };
        let is_restart =
            |fault: &FaultReport| fault.restarts(owner) && seen.first_ms < fault.end_ms;
        faults.iter().any(is_restart) && !self.may_be_republished(faults)
    }

    /// Returns the node whose entry may have this value.
    pub(super) fn owner_of(&self, value: &str) -> Option<usize> {
        self.owners.iter().find_map(|(node, writes)| {
            writes
                .possible()
                .any(|possible| possible == Some(value))
                .then_some(*node)
        })
    }

    /// Returns whether an entry may have been so far ahead of its owner's clock that it got a new time. That needs a large step
    /// of a clock while the key existed, or two recent steps in one direction, which a node may still regard as the majority.
    fn may_be_republished(&self, faults: &[FaultReport]) -> bool {
        let mut recent = [0, 0];
        for fault in faults {
            if let FaultKind::Clock { step_ms } = fault.kind
                && u128::from(step_ms.unsigned_abs()) >= Hlc::DRIFT_MAX.as_millis() / 4
            {
                if fault.end_ms >= self.created_ms {
                    return true;
                }
                if fault.end_ms + CLOCKS_REMEMBERED_MS >= self.created_ms {
                    recent[usize::from(step_ms > 0)] += fault.nodes.len();
                }
            }
        }
        recent.iter().any(|clocks| *clocks >= 2)
    }
}

impl OwnerWrites {
    fn possible(&self) -> impl Iterator<Item = Option<&str>> {
        self.unknown
            .iter()
            .chain([&self.confirmed])
            .map(Option::as_deref)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::fixtures::fault, *};

    #[test]
    fn only_the_newest_entry_may_be_visible() {
        let history = takeover(0);

        assert_eq!(allowed(&history, &[]), [Some("new")]);
        assert!(history.check_winner(Some("new"), &[]).unwrap());
    }

    #[test]
    fn removal_or_loss_of_the_winner_shows_the_next_entry() {
        let mut removed = takeover(0);
        let mut lost = takeover(0);

        removed.record_write(1, None, true);
        lost.record_loss(1);

        assert_eq!(allowed(&removed, &[]), [Some("old")]);
        assert_eq!(allowed(&lost, &[]), [Some("old")]);
        assert!(!removed.check_winner(Some("old"), &[]).unwrap());
    }

    #[test]
    fn write_without_a_response_may_or_may_not_take_effect() {
        let mut history = takeover(0);

        history.record_write(1, None, false);
        history.record_write(2, Some("other".to_owned()), false);

        assert_eq!(
            allowed(&history, &[]),
            [Some("old"), Some("new"), Some("other")]
        );
    }

    #[test]
    fn either_entry_of_one_millisecond_may_win() {
        let mut history = takeover(0);

        put(&mut history, 2, "other", 200);

        assert_eq!(allowed(&history, &[]), [Some("new"), Some("other")]);
    }

    #[test]
    fn new_time_after_a_restart_is_detected() {
        let mut history = takeover(0);
        let faults = [fault(FaultKind::Kill, &[0])];
        assert!(history.check_times(&faults).is_ok());

        history.record_read(6_000, "old".to_owned(), 300);

        assert!(history.check_times(&faults).is_err());
        assert_eq!(allowed(&history, &faults), [Some("new")]);
        assert!(history.is_restored("old", &faults));
        assert!(!history.is_restored("new", &faults));
    }

    #[test]
    fn only_a_large_and_recent_step_of_clocks_explains_a_new_time() {
        let is_explained = |created_ms, step_ms, nodes: &[usize]| {
            let mut history = takeover(created_ms);
            history.record_read(created_ms, "new".to_owned(), 50);
            history
                .check_times(&[fault(FaultKind::Clock { step_ms }, nodes)])
                .is_ok()
        };

        assert!(is_explained(0, 600_000, &[1]));
        assert!(is_explained(6_000, -600_000, &[0, 2]));
        assert!(!is_explained(0, 2_000, &[1]));
        assert!(!is_explained(6_000, 600_000, &[1]));
        assert!(!is_explained(400_000, -600_000, &[0, 2]));
    }

    fn takeover(created_ms: u64) -> KeyHistory {
        let mut history = KeyHistory::new(created_ms);
        put(&mut history, 0, "old", 100);
        put(&mut history, 1, "new", 200);
        history
    }

    fn put(history: &mut KeyHistory, node: usize, value: &str, written_ms: u64) {
        history.record_write(node, Some(value.to_owned()), true);
        history.record_read(0, value.to_owned(), written_ms);
    }

    fn allowed(history: &KeyHistory, faults: &[FaultReport]) -> Vec<Option<&'static str>> {
        let mut values = vec![None, Some("old"), Some("new"), Some("other")];
        values.retain(|value| history.check_winner(*value, faults).is_ok());
        values
    }
}
