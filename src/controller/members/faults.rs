//! Faults that background tasks of this node find. They are logged when they begin and end, and shown by `weft status`.

use std::{collections::BTreeMap, sync::PoisonError};

use tracing_mutex::stdsync::Mutex;
use weft_core::diagnosis::{Check, Finding, Severity};

/// The current faults that one task has found. Each text states what failed and the command or setting that helps.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Faults {
    /// Faults that an operator must fix for this node to work. `weft status --check` fails.
    pub problems: Vec<String>,
    /// Faults of other nodes, and those that this node tolerates.
    pub warnings: Vec<String>,
}

impl Faults {
    pub(crate) fn into_findings(self, check: Check) -> impl Iterator<Item = Finding> {
        let problems = self.problems.into_iter().map(move |it| check.problem(it));
        problems.chain(self.warnings.into_iter().map(move |it| check.warning(it)))
    }

    /// Adds the texts of findings.
    #[doc(hidden)]
    pub fn add(&mut self, findings: Vec<Finding>) {
        for finding in findings {
            match finding.severity {
                Severity::Problem => self.problems.push(finding.text),
                Severity::Warning => self.warnings.push(finding.text),
            }
        }
    }

    fn texts(&self) -> impl Iterator<Item = &String> {
        self.problems.iter().chain(&self.warnings)
    }
}

/// The faults of all tasks, by the name of the task.
#[derive(Debug, Default)]
pub(crate) struct FaultTable(Mutex<BTreeMap<&'static str, Faults>>);

impl FaultTable {
    fn replace(&self, source: &'static str, found: Faults) -> Faults {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        table.insert(source, found).unwrap_or_default()
    }

    /// Replaces the faults that the task `source` reported before.
    pub(crate) fn report(&self, source: &'static str, found: Faults) {
        let before = self.replace(source, found.clone());
        for text in found
            .texts()
            .filter(|text| !before.texts().any(|old| old == *text))
        {
            tracing::warn!("{text}");
        }
        for text in before
            .texts()
            .filter(|text| !found.texts().any(|new| new == *text))
        {
            tracing::info!("no longer the case: {text}");
        }
    }

    pub(crate) fn by_source(&self) -> BTreeMap<&'static str, Faults> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns the faults of all tasks.
    pub(crate) fn all(&self) -> Faults {
        let table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut all = Faults::default();
        for faults in table.values() {
            all.problems.extend(faults.problems.iter().cloned());
            all.warnings.extend(faults.warnings.iter().cloned());
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_task_replaces_only_its_own_faults() {
        let table = FaultTable::default();
        let faults = |problem: &str| Faults {
            problems: vec![problem.to_owned()],
            warnings: Vec::new(),
        };

        table.replace("address", faults("no address"));
        table.replace("clock", faults("wrong clock"));
        table.replace("address", Faults::default());

        assert_eq!(table.all(), faults("wrong clock"));
    }
}
