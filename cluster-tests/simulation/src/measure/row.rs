//! A row: the summary of a cell's samples.

use std::{collections::BTreeSet, time::Duration};

use super::{Cell, Measure, Sample, limits::limits};

/// The result of a cell or of one of its cases. Values that do not apply are `None`.
#[derive(Clone, PartialEq, Debug)]
pub struct Row {
    /// The case; `None` for the summary.
    pub case: Option<&'static str>,
    /// Median time until all nodes showed a change, in milliseconds.
    pub p50_ms: Option<f64>,
    /// Maximum of the same, without the late ones, which are counted in `violations`.
    pub max_ms: Option<f64>,
    /// Average bytes sent by a node, without UDP, TCP and IP headers: for a change or a burst the bytes above its idle
    /// traffic; for `idle` the bytes per second.
    pub bytes_per_node: Option<f64>,
    /// Average bytes that a node sent per second without any changes.
    pub bytes_per_node_s: Option<f64>,
    /// Median time until the first node showed a change, in milliseconds.
    pub first_ms: Option<f64>,
    /// How often a healthy node was marked as down.
    pub false_downs: Option<u64>,
    /// Total bytes sent, as a multiple of the keys and values that each node needed once.
    pub times_content: Option<f64>,
    /// Number of samples after which nodes had different data.
    pub diverged: Option<u64>,
    /// Number of late changes and violated properties.
    pub violations: u64,
    /// Exceeded limits.
    pub missed: Vec<String>,
}

impl Row {
    /// Creates the summary row, then one row for each case if there are several. For [`Measure::Return`] the summary
    /// contains only the time until a crash is hidden.
    pub(super) fn all(cell: &Cell, samples: &[Sample]) -> Vec<Self> {
        let cases: BTreeSet<&str> = samples.iter().map(|sample| sample.case).collect();
        let whole = match cell.measure {
            // The other cases measure different things.
            Measure::Return => Self::of(cell, None, &by_case(samples, "crash hidden")),
            Measure::Change
            | Measure::Unnoticed
            | Measure::Burst
            | Measure::Churn
            | Measure::Idle
            | Measure::Crash
            | Measure::FalseDown
            | Measure::Hardship
            | Measure::Join
            | Measure::Conflict => Self::of(cell, None, samples),
        };
        let mut rows = vec![whole];
        if cases.len() > 1 {
            let part = |case| Self::of(cell, Some(case), &by_case(samples, case));
            // In their order of execution.
            let mut seen = BTreeSet::new();
            let cases = samples.iter().map(|sample| sample.case);
            rows.extend(cases.filter(|case| seen.insert(*case)).map(part));
        }
        rows
    }

    fn of(cell: &Cell, case: Option<&'static str>, samples: &[Sample]) -> Self {
        let mut took: Vec<Duration> = samples.iter().filter_map(|sample| sample.took).collect();
        took.sort_unstable();
        let mean = |of: fn(&Sample) -> Option<f64>| {
            let found: Vec<f64> = samples.iter().filter_map(of).collect();
            (!found.is_empty()).then(|| found.iter().sum::<f64>() / found.len() as f64)
        };
        let mut first: Vec<Duration> = samples.iter().filter_map(|sample| sample.first).collect();
        first.sort_unstable();
        let diverged = samples.iter().filter_map(|sample| sample.diverged);
        let false_downs = samples.iter().filter_map(|sample| sample.false_downs);
        let mut row = Self {
            case,
            p50_ms: millis(&took, 0.5),
            max_ms: millis(&took, 1.0),
            bytes_per_node: mean(|sample| sample.bytes_per_node),
            bytes_per_node_s: mean(|sample| sample.bytes_per_node_s),
            first_ms: millis(&first, 0.5),
            false_downs: false_downs.fold(None, |sum, more| Some(sum.unwrap_or(0) + more)),
            times_content: mean(|sample| sample.times_content),
            diverged: diverged.fold(None, |sum, one| Some(sum.unwrap_or(0) + u64::from(one))),
            violations: samples.iter().map(|sample| sample.violations).sum(),
            missed: Vec::new(),
        };
        row.missed = limits(cell, case).missed_by(&row);
        row
    }

    /// Returns whether all required results were reached.
    pub fn is_good(&self) -> bool {
        self.missed.is_empty() && self.violations == 0 && self.diverged.unwrap_or(0) == 0
    }
}

fn by_case(samples: &[Sample], case: &str) -> Vec<Sample> {
    let of_it = samples.iter().filter(|sample| sample.case == case);
    of_it.copied().collect()
}

/// Returns a quantile of the sorted durations, in milliseconds.
fn millis(sorted: &[Duration], share: f64) -> Option<f64> {
    let rank = (share * sorted.len() as f64).ceil().max(1.0) as usize;
    let found = sorted.get(rank - 1)?;
    Some(found.as_micros() as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_values_of_the_samples() {
        let sorted: Vec<Duration> = (1..=10).map(Duration::from_millis).collect();

        let found = [0.0, 0.5, 0.9, 0.91, 1.0].map(|share| millis(&sorted, share));

        assert_eq!(found, [1.0, 5.0, 9.0, 10.0, 10.0].map(Some));
        assert_eq!(millis(&[], 0.5), None);
    }
}
