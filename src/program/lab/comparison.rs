//! Compares the median delay of a run with that of an earlier one: an interval for the change, and a verdict.
//!
//! Consecutive delays are not independent, so the error is estimated from the medians of groups: the repetitions of an experiment, or
//! consecutive parts of a single run. The interval is Welch's, for the logarithms of the medians.

use std::fmt;

use distrs::StudentsT;
use serde::Serialize;

use crate::delays::Delays;

const CONFIDENCE: f64 = 0.95;
/// Runs differ in ways that their own groups do not show, so a change up to this share is noise.
const NOISE: f64 = 0.05;
/// Number of groups into which a single run is divided.
const PARTS: usize = 5;

/// The delays of a run, in independent groups.
#[derive(Clone, Debug, Default)]
pub(crate) struct DelayGroups(Vec<Delays>);

/// The change of the median since an earlier run.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct MedianChange {
    percent: Option<f64>,
    /// The confidence interval.
    interval_percent: Option<[f64; 2]>,
    pub(crate) verdict: ChangeVerdict,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ChangeVerdict {
    Better,
    Worse,
    WithinNoise,
    /// A run has too few values, or medians that are zero or infinite.
    NotJudged,
}

/// The mean of independent values, and the square of its standard error.
pub(crate) struct MeanEstimate {
    pub(crate) mean: f64,
    variance: f64,
    degrees_of_freedom: f64,
}

impl DelayGroups {
    /// Takes the delays of each repetition, in the order of their changes.
    pub(crate) fn new(repetitions: &[Vec<f64>]) -> Self {
        let groups: Vec<&[f64]> = match repetitions {
            [only] if only.len() >= PARTS => {
                let bound = |part: usize| part * only.len() / PARTS;
                Vec::from_iter((0..PARTS).map(|part| &only[bound(part)..bound(part + 1)]))
            }
            several => several.iter().map(Vec::as_slice).collect(),
        };
        let sorted = |group: &[f64]| Delays::new(group.iter().copied());
        Self(groups.into_iter().map(sorted).collect())
    }

    pub(crate) fn change_since(&self, earlier: &Self) -> MedianChange {
        let percent = |logarithm: f64| logarithm.exp_m1() * 100.0;
        let change = Some(self.log_median() - earlier.log_median()).filter(|it| it.is_finite());
        let margin = self.estimate().minus(&earlier.estimate()).margin();
        let interval = change.zip(margin);
        let interval = interval.map(|(change, margin)| [change - margin, change + margin]);
        let verdict = match interval {
            None if self.is_mostly_missing() && earlier.is_measured() => ChangeVerdict::Worse,
            None if earlier.is_mostly_missing() && self.is_measured() => ChangeVerdict::Better,
            None => ChangeVerdict::NotJudged,
            Some([low, _]) if low > NOISE.ln_1p() => ChangeVerdict::Worse,
            Some([_, high]) if high < -NOISE.ln_1p() => ChangeVerdict::Better,
            Some(_) => ChangeVerdict::WithinNoise,
        };
        MedianChange {
            percent: change.map(percent),
            interval_percent: interval.map(|ends| ends.map(percent)),
            verdict,
        }
    }

    /// Returns whether there are several groups, and most of their changes never arrived.
    fn is_mostly_missing(&self) -> bool {
        self.0.len() > 1 && self.log_median() == f64::INFINITY
    }

    fn is_measured(&self) -> bool {
        self.estimate().margin().is_some()
    }

    fn log_median(&self) -> f64 {
        log_median(&Delays::new(self.0.iter().flat_map(Delays::iter)))
    }

    fn estimate(&self) -> MeanEstimate {
        MeanEstimate::of(&Vec::from_iter(self.0.iter().map(log_median)))
    }
}

impl MeanEstimate {
    pub(crate) fn of(values: &[f64]) -> Self {
        let count = values.len() as f64;
        let mean = values.iter().sum::<f64>() / count;
        let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
        Self {
            mean,
            variance: squares / (count - 1.0) / count,
            degrees_of_freedom: count - 1.0,
        }
    }

    /// Returns half the width of the confidence interval; `None` for fewer than two values, or for an infinite one.
    pub(crate) fn margin(&self) -> Option<f64> {
        let factor = StudentsT::ppf(
            f64::midpoint(CONFIDENCE, 1.0),
            self.degrees_of_freedom.max(1.0),
        );
        Some(factor * self.variance.sqrt()).filter(|margin| margin.is_finite())
    }

    /// Returns the difference, with the degrees of freedom of Welch and Satterthwaite.
    fn minus(&self, other: &Self) -> Self {
        let variance = self.variance + other.variance;
        let term = |of: &Self| of.variance.powi(2) / of.degrees_of_freedom;
        Self {
            mean: self.mean - other.mean,
            variance,
            degrees_of_freedom: variance.powi(2) / (term(self) + term(other)),
        }
    }
}

impl MedianChange {
    /// Returns the change with its interval.
    pub(crate) fn amount(&self) -> String {
        match (self.percent, self.interval_percent) {
            (Some(change), Some([low, high])) => {
                format!("{change:+.0} % ({low:+.0} to {high:+.0})")
            }
            (Some(change), None) => format!("{change:+.0} %"),
            (None, _) => "-".to_owned(),
        }
    }

    /// Returns how a verdict comes about.
    pub(crate) fn method() -> String {
        format!(
            "the change of the median has a {:.0} % confidence interval; it is better or worse if the whole interval is beyond ±{:.0} %, \
             or if most changes of one run are missing; it is not judged with too few values, or if a group of them has no finite median",
            CONFIDENCE * 100.0,
            NOISE * 100.0
        )
    }
}

impl fmt::Display for ChangeVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Better => "better",
            Self::Worse => "worse",
            Self::WithinNoise => "within the noise",
            Self::NotJudged => "not judged",
        })
    }
}

fn log_median(delays: &Delays) -> f64 {
    delays.quantile(0.5).map_or(f64::NAN, f64::ln)
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn interval_equals_that_of_welch() {
        let groups = |logarithms: [f64; 3]| DelayGroups::new(&logarithms.map(|it| vec![it.exp()]));

        let change = groups([1.1, 1.2, 1.3]).change_since(&groups([0.9, 1.0, 1.1]));

        // The standard error is 0.1 × √(2/3), and the quantile for four degrees of freedom is 2.776.
        assert_eq!(change.amount(), "+22 % (-3 to +53)");
        assert_eq!(change.verdict, ChangeVerdict::WithinNoise);
    }

    #[test]
    fn repeated_run_is_noise_and_a_real_change_is_found() {
        for repetitions in [1, 3, 10] {
            let mut rng = StdRng::seed_from_u64(1);
            let mut count = |factor, verdict| {
                let mut compare = || {
                    run(&mut rng, repetitions, factor).change_since(&run(
                        &mut rng,
                        repetitions,
                        1.0,
                    ))
                };
                (0..100).filter(|_| compare().verdict == verdict).count()
            };

            assert!(count(1.0, ChangeVerdict::WithinNoise) >= 95);
            assert!(count(2.0, ChangeVerdict::Worse) >= 95);
            assert!(count(0.5, ChangeVerdict::Better) >= 95);
        }
    }

    #[test]
    fn few_values_are_not_judged() {
        let usual = DelayGroups::new(&[vec![5.0; 10]]);

        for delays in [vec![], vec![50.0], vec![f64::INFINITY], vec![0.0; 10]] {
            let change = DelayGroups::new(&[delays]).change_since(&usual);

            assert_eq!(change.verdict, ChangeVerdict::NotJudged);
        }
        assert_eq!(usual.change_since(&usual).amount(), "+0 % (+0 to +0)");
    }

    #[test]
    fn run_whose_changes_are_missing_is_worse() {
        let [usual, lost] = [5.0, f64::INFINITY].map(|delay| DelayGroups::new(&[vec![delay; 10]]));

        assert_eq!(lost.change_since(&usual).verdict, ChangeVerdict::Worse);
        assert_eq!(usual.change_since(&lost).verdict, ChangeVerdict::Better);
        assert_eq!(lost.change_since(&lost).verdict, ChangeVerdict::NotJudged);
    }

    fn run(rng: &mut StdRng, repetitions: usize, factor: f64) -> DelayGroups {
        let mut repeat = |_| Vec::from_iter((0..50).map(|_| factor * rng.random_range(5.0..15.0)));
        DelayGroups::new(&Vec::from_iter((0..repetitions).map(&mut repeat)))
    }
}
