//! Measured delays in milliseconds. A change that never arrived takes infinitely long, which is `null` in JSON.

use serde::{Serialize, Serializer, ser::SerializeMap};

/// Shorter delays are drawn as this one on logarithmic scales.
pub(crate) const DELAY_MIN: f64 = 0.1;

/// Sorted delays.
#[derive(Clone, Debug, Default)]
pub(crate) struct Delays(Vec<f64>);

impl Delays {
    /// The quantiles in tables and in JSON.
    pub(crate) const QUANTILES: [(&str, f64); 4] =
        [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("max", 1.0)];

    pub(crate) fn new(delays: impl IntoIterator<Item = f64>) -> Self {
        let mut delays: Vec<f64> = delays.into_iter().collect();
        delays.sort_by(f64::total_cmp);
        Self(delays)
    }

    /// Returns the smallest delay that this share of all does not exceed; `None` if there are none.
    pub(crate) fn quantile(&self, share: f64) -> Option<f64> {
        let rank = (share * self.0.len() as f64).ceil() as usize;
        self.0.get(rank.max(1) - 1).copied()
    }

    /// As [`Self::quantile`], but `None` if there are too few delays to estimate it.
    pub(crate) fn percentile(&self, share: f64) -> Option<f64> {
        self.quantile(share)
            .filter(|_| self.len() >= values_needed(share))
    }

    /// Returns the delays of the changes that arrived.
    pub(crate) fn finite(&self) -> &[f64] {
        &self.0[..self.0.partition_point(|delay| delay.is_finite())]
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = f64> {
        self.0.iter().copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the points of a step function: the percentage of `total` changes that have arrived after each delay. Consecutive delays
    /// share a step, so that there are at most `steps`.
    pub(crate) fn cumulative(&self, total: usize, steps: usize) -> Vec<(f64, f64)> {
        let finite = self.finite();
        let percent = |count: usize| 100.0 * count as f64 / total.max(1) as f64;
        let mut points = vec![(0.0, 0.0)];
        let mut count = 0;
        for step in finite.chunks(finite.len().div_ceil(steps).max(1)) {
            let delay = step[step.len() - 1];
            points.extend([
                (delay, percent(count)),
                (delay, percent(count + step.len())),
            ]);
            count += step.len();
        }
        points.push((f64::INFINITY, percent(count)));
        points
    }
}

impl Serialize for Delays {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for (name, share) in Self::QUANTILES {
            map.serialize_entry(name, &self.quantile(share))?;
        }
        map.serialize_entry("count", &self.len())?;
        map.end()
    }
}

/// Returns how many values a quantile needs. With fewer, a high percentile would only be another name for the maximum.
pub(crate) fn values_needed(share: f64) -> usize {
    if share <= 0.5 || share >= 1.0 {
        return 1;
    }
    (1.0 - share).recip().round() as usize
}

/// Formats a delay with about three digits.
pub(crate) fn show_delay(millis: Option<f64>) -> String {
    match millis {
        None => "-".to_owned(),
        Some(millis @ ..10.0) => format!("{millis:.2} ms"),
        Some(millis @ ..100.0) => format!("{millis:.1} ms"),
        Some(millis) if millis.is_finite() => format!("{millis:.0} ms"),
        Some(_) => "never".to_owned(),
    }
}

/// Returns the smallest and the largest finite delay, for a logarithmic axis.
pub(crate) fn range(delays: impl Iterator<Item = f64>) -> (f64, f64) {
    let finite = delays.filter(|delay| delay.is_finite());
    let both = finite.map(|delay| (delay.max(DELAY_MIN), delay.max(DELAY_MIN)));
    let range = both.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)));
    range.unwrap_or((1.0, 10.0))
}
