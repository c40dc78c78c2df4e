//! The summary of the samples of one system.

use std::time::Duration;

use crate::{
    measure::{ResourceUse, Sample},
    systems::Contender,
};

/// The results of one system with one number of nodes. Times are in milliseconds; they are `None` if they fall on a
/// lost write, which counts as slower than all others.
#[derive(Clone, PartialEq, Debug)]
pub struct SystemResults {
    /// The system and its settings.
    pub system: String,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of writes.
    pub rounds: usize,
    /// Number of writes that did not reach all nodes within the limit.
    pub lost: usize,
    /// Median time until a write reached all nodes.
    pub median_ms: Option<f64>,
    /// Maximum time.
    pub max_ms: Option<f64>,
    /// Average bytes that a node sends per write, above its idle traffic; `None` if that varies too much to measure them.
    pub bytes_per_update: Option<f64>,
    /// Variation of this value between the turns: half the difference of maximum and minimum.
    pub bytes_per_update_spread: f64,
    /// Bytes that a node sends per second without writes.
    pub idle_bytes_per_second: f64,
    /// Processor use of all nodes together without writes, in percent of a core.
    pub idle_cpu_percent: f64,
}

impl SystemResults {
    /// Computes the results.
    pub fn of(contender: Contender, nodes: usize, samples: &[Sample]) -> Self {
        let rounds: Vec<_> = samples.iter().flat_map(|sample| &sample.rounds).collect();
        let mut times: Vec<Option<Duration>> = rounds.iter().map(|round| **round).collect();
        times.sort_unstable_by_key(|time| time.unwrap_or(Duration::MAX));
        let at = |quantile| Some(1e3 * percentile(&times, quantile)?.as_secs_f64());
        let idle = sum(samples.iter().map(|sample| sample.idle));
        let busy = sum(samples.iter().map(|sample| sample.busy));
        let turns = samples.iter().map(|sample| {
            let writes = sample.rounds.len() * nodes;
            beyond_idle(sample.idle, sample.busy) / writes as f64
        });
        let (least, most) = turns.fold((f64::MAX, f64::MIN), |(least, most), bytes| {
            (bytes.min(least), bytes.max(most))
        });
        let bytes = beyond_idle(idle, busy) / (rounds.len() * nodes) as f64;
        let spread = (most - least) / 2.0;
        Self {
            system: contender.to_string(),
            nodes,
            rounds: rounds.len(),
            lost: rounds.iter().filter(|round| round.is_none()).count(),
            median_ms: at(0.5),
            max_ms: at(1.0),
            bytes_per_update: (least > 0.0 && bytes > spread).then_some(bytes),
            bytes_per_update_spread: spread,
            idle_bytes_per_second: per_second(idle) / nodes as f64,
            idle_cpu_percent: 100.0 * idle.processor.as_secs_f64() / idle.time.as_secs_f64(),
        }
    }
}

fn per_second(used: ResourceUse) -> f64 {
    used.bytes as f64 / used.time.as_secs_f64()
}

/// Returns the bytes sent above the idle traffic of the same duration.
fn beyond_idle(idle: ResourceUse, busy: ResourceUse) -> f64 {
    busy.bytes as f64 - per_second(idle) * busy.time.as_secs_f64()
}

fn sum(used: impl Iterator<Item = ResourceUse>) -> ResourceUse {
    used.fold(ResourceUse::default(), |sum, used| sum + used)
}

/// Returns a quantile of the sorted times (nearest rank); `None` if it is a lost write, or there are no times.
pub fn percentile(sorted: &[Option<Duration>], quantile: f64) -> Option<Duration> {
    let rank = (quantile * sorted.len() as f64).ceil() as usize;
    let place = rank.clamp(1, sorted.len().max(1)) - 1;
    *sorted.get(place)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::systems::{Settings, System};

    const WEFT: Contender = Contender {
        system: System::Weft,
        settings: Settings::Default,
    };

    #[test]
    fn percentiles_are_values_of_the_samples() {
        let times: Vec<_> = (1..=20).map(Duration::from_millis).map(Some).collect();

        let at = |quantile| percentile(&times, quantile).unwrap().as_millis();

        assert_eq!([at(0.0), at(0.5), at(0.99), at(1.0)], [1, 10, 20, 20]);
        assert_eq!(percentile(&times[..1], 0.5), times[0]);
        assert_eq!(percentile(&[], 0.5), None);
    }

    #[test]
    fn idle_traffic_is_not_counted_for_writes() {
        let turn = |bytes_per_update: u64| Sample {
            rounds: vec![Some(Duration::from_millis(3)); 5],
            idle: used(2, 2_000),
            busy: used(10, 10_000 + 5 * 4 * bytes_per_update),
        };

        let figures = SystemResults::of(WEFT, 4, &[turn(600), turn(800)]);

        assert_eq!(figures.bytes_per_update, Some(700.0));
        assert_eq!(figures.bytes_per_update_spread, 100.0);
        assert_eq!(figures.idle_bytes_per_second, 250.0);
        assert_eq!(figures.idle_cpu_percent, 1.0);
        assert_eq!(figures.rounds, 10);
    }

    #[test]
    fn cost_of_a_write_is_unknown_if_idle_traffic_hides_it() {
        let turn = |busy_bytes| Sample {
            rounds: vec![Some(Duration::from_millis(3))],
            idle: used(2, 2_000),
            busy: used(10, busy_bytes),
        };

        for turns in [[turn(8_000), turn(9_000)], [turn(9_000), turn(20_000)]] {
            assert_eq!(SystemResults::of(WEFT, 4, &turns).bytes_per_update, None);
        }
    }

    #[test]
    fn lost_write_has_no_time_but_moves_the_median() {
        let after = |seconds| Some(Duration::from_secs(seconds));
        let sample = Sample {
            rounds: vec![None, after(2), after(1)],
            idle: ResourceUse::default(),
            busy: ResourceUse::default(),
        };

        let figures = SystemResults::of(WEFT, 4, &[sample]);

        assert_eq!((figures.lost, figures.max_ms), (1, None));
        assert_eq!(figures.median_ms, Some(2_000.0));
    }

    fn used(seconds: u64, bytes: u64) -> ResourceUse {
        ResourceUse {
            time: Duration::from_secs(seconds),
            processor: Duration::from_millis(10 * seconds),
            bytes,
        }
    }
}
