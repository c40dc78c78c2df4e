//! The check "last write wins": of the entries of a key, that with the greatest time is visible, and a restart changes no time.
//!
//! The times are those that the nodes report, so the check does not depend on the clocks of the clients. The API rounds them to
//! milliseconds; within one, either entry may win. Each put has a unique value.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};

use crate::chaos::report::FaultReport;

/// The writes of one key, and the times with which its values were read.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyHistory {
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
    pub(super) fn check_times(&self) -> anyhow::Result<()> {
        for (value, seen) in &self.values {
            if let Some(rewritten_ms) = seen.rewritten_ms {
                bail!(
                    "the time of {value:?} changed from {} to {rewritten_ms} without a write",
                    seen.written_ms
                );
            }
        }
        Ok(())
    }

    /// Checks the value that a recovered cluster shows. Returns whether its time was compared with that of another entry.
    pub(super) fn check_winner(&self, visible: Option<&str>) -> anyhow::Result<bool> {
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
        let Some(visible_ms) = time(visible) else {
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

    /// Returns whether the owner of a value has restarted since that was first read.
    pub(super) fn is_restored(&self, value: &str, faults: &[FaultReport]) -> bool {
        let Some((owner, seen)) = self.owner_of(value).zip(self.values.get(value)) else {
            return false;
        };
        let is_restart =
            |fault: &FaultReport| fault.restarts(owner) && seen.first_ms < fault.end_ms;
        faults.iter().any(is_restart)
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
    use crate::faults::FaultKind;

    #[test]
    fn only_the_newest_entry_may_be_visible() {
        let history = takeover();

        assert_eq!(allowed(&history), [Some("new")]);
        assert!(history.check_winner(Some("new")).unwrap());
    }

    #[test]
    fn removal_or_loss_of_the_winner_shows_the_next_entry() {
        let mut removed = takeover();
        let mut lost = takeover();

        removed.record_write(1, None, true);
        lost.record_loss(1);

        assert_eq!(allowed(&removed), [Some("old")]);
        assert_eq!(allowed(&lost), [Some("old")]);
        assert!(!removed.check_winner(Some("old")).unwrap());
    }

    #[test]
    fn write_without_a_response_may_or_may_not_take_effect() {
        let mut history = takeover();

        history.record_write(1, None, false);
        history.record_write(2, Some("other".to_owned()), false);

        assert_eq!(allowed(&history), [Some("old"), Some("new"), Some("other")]);
    }

    #[test]
    fn either_entry_of_one_millisecond_may_win() {
        let mut history = takeover();

        put(&mut history, 2, "other", 200);

        assert_eq!(allowed(&history), [Some("new"), Some("other")]);
    }

    #[test]
    fn new_time_after_a_restart_is_detected() {
        let mut history = takeover();
        let faults = [fault(FaultKind::Kill, &[0])];
        assert!(history.check_times().is_ok());

        history.record_read(6_000, "old".to_owned(), 300);

        assert!(history.check_times().is_err());
        assert_eq!(allowed(&history), [Some("new")]);
        assert!(history.is_restored("old", &faults));
        assert!(!history.is_restored("new", &faults));
    }

    fn takeover() -> KeyHistory {
        let mut history = KeyHistory::default();
        put(&mut history, 0, "old", 100);
        put(&mut history, 1, "new", 200);
        history
    }

    fn put(history: &mut KeyHistory, node: usize, value: &str, written_ms: u64) {
        history.record_write(node, Some(value.to_owned()), true);
        history.record_read(0, value.to_owned(), written_ms);
    }

    fn allowed(history: &KeyHistory) -> Vec<Option<&'static str>> {
        let mut values = vec![None, Some("old"), Some("new"), Some("other")];
        values.retain(|value| history.check_winner(*value).is_ok());
        values
    }
}
