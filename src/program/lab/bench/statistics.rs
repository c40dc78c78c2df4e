//! The figures of a result. Times are milliseconds; a change that never arrived takes infinitely long, which is `null` in JSON.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;
use weft_api::http::bench::{BenchEvent, BenchRun, BenchSeries};
use weft_sim::{DelayHistogram, LoadSimulation, SimulationSettings};

use crate::{
    comparison::{DelayGroups, MedianChange},
    delays::Delays,
    threshold::KeyFigures,
};

/// The figures of a run.
#[derive(Debug, Serialize)]
pub(super) struct Analysis {
    /// The size and load of the run.
    #[serde(skip)]
    pub(super) title: String,
    pub(super) series: Vec<SeriesAnalysis>,
    /// The slowest first.
    pub(super) nodes: Vec<NodeAnalysis>,
    /// Number of pairs of an event and a node that it never reached.
    pub(super) missing: usize,
    /// The largest possible error of a delay, from the comparison of the clocks.
    pub(super) uncertainty_ms: f64,
    /// The series that users wait for: entries, or the names of new endpoints.
    #[serde(skip)]
    pub(super) main: usize,
}

/// For each event of a series, the time until a share of the other nodes had it.
#[derive(Debug, Serialize)]
pub(super) struct SeriesAnalysis {
    pub(super) name: String,
    pub(super) half_ms: Delays,
    pub(super) most_ms: Delays,
    pub(super) all_ms: Delays,
    /// One delay for each event and node.
    pub(super) each_ms: Delays,
    /// The times until all nodes had an event, for a comparison.
    #[serde(skip)]
    pub(super) groups: DelayGroups,
}

#[derive(Debug, Serialize)]
pub(super) struct NodeAnalysis {
    /// Its place in the nodes of the run.
    #[serde(skip)]
    pub(super) index: usize,
    pub(super) name: String,
    /// Of the main series. Empty for the only writer.
    pub(super) delays_ms: Delays,
    /// Of all series.
    pub(super) missing: usize,
}

/// The result of `weft sim` for the size and load of a run.
#[derive(Debug, Serialize)]
pub(super) struct Prediction {
    pub(super) command: String,
    pub(super) all_ms: Delays,
    pub(super) each_ms: Delays,
}

impl Delays {
    /// Returns the delays of an event to the other nodes.
    pub(super) fn of_event(event: &BenchEvent) -> Self {
        Self::new((0..event.delays_us.len()).filter_map(|node| delay(event, node)))
    }

    fn of_histogram(histogram: &DelayHistogram) -> Self {
        let mut delays = Vec::new();
        for (count, delay) in histogram.shares() {
            delays.resize(count as usize, delay.as_micros() as f64 / 1e3);
        }
        Self::new(delays)
    }
}

/// Returns the delay of an event to a node; `None` for its writer.
pub(super) fn delay(event: &BenchEvent, node: usize) -> Option<f64> {
    let micros = event.delays_us.get(node).filter(|_| node != event.writer)?;
    Some(micros.map_or(f64::INFINITY, |micros| f64::from(micros) / 1e3))
}

impl Analysis {
    pub(super) fn of(run: &BenchRun) -> Self {
        let main = main_series(run);
        let events = || run.series.iter().flat_map(|series| &series.events);
        let node = |(index, name): (usize, String)| {
            let of_main = run.series.get(main).into_iter().flat_map(|it| &it.events);
            let of_all = events().filter_map(|event| delay(event, index));
            NodeAnalysis {
                index,
                name,
                delays_ms: Delays::new(of_main.filter_map(|event| delay(event, index))),
                missing: of_all.filter(|delay| delay.is_infinite()).count(),
            }
        };
        let names = run.nodes.iter().map(|node| node.name.to_string());
        let mut nodes: Vec<NodeAnalysis> = names.enumerate().map(node).collect();
        let slowness = |node: &NodeAnalysis| node.delays_ms.quantile(0.9).unwrap_or(-1.0);
        nodes.sort_by(|one, other| {
            let missing = other.missing.cmp(&one.missing);
            missing.then(slowness(other).total_cmp(&slowness(one)))
        });
        Self {
            title: title(run),
            series: run.series.iter().map(SeriesAnalysis::of).collect(),
            missing: nodes.iter().map(|node| node.missing).sum(),
            nodes,
            uncertainty_ms: uncertainty_ms(run),
            main,
        }
    }

    /// Returns the change of each series that an earlier run has too.
    pub(super) fn changes_since(&self, earlier: &Self) -> BTreeMap<String, MedianChange> {
        let change = |series: &SeriesAnalysis| {
            let same = earlier.series.iter().find(|it| it.name == series.name)?;
            Some((
                series.name.clone(),
                series.groups.change_since(&same.groups),
            ))
        };
        self.series.iter().filter_map(change).collect()
    }

    /// Returns the figures of the main series, for thresholds. The costs of the `failed` nodes are unknown.
    pub(super) fn key_figures(&self, run: &BenchRun, failed: &[usize]) -> KeyFigures {
        let (bytes, processor_ms) = costs(run, failed);
        KeyFigures {
            all_ms: self
                .series
                .get(self.main)
                .map(|main| main.all_ms.clone())
                .unwrap_or_default(),
            missing: self.missing,
            bytes: Some(bytes),
            processor_ms: Some(processor_ms),
            messages: None,
        }
    }
}

/// Returns the index of the series that users wait for: entries, or the names of new endpoints.
pub(crate) fn main_series(run: &BenchRun) -> usize {
    let names = run
        .series
        .iter()
        .position(|series| series.name == "join: name");
    names.unwrap_or(0)
}

/// Returns the largest possible error of a delay.
pub(crate) fn uncertainty_ms(run: &BenchRun) -> f64 {
    let uncertainty = |node: usize| run.nodes.get(node).map_or(0, |node| node.uncertainty_us);
    let events = run.series.iter().flat_map(|series| &series.events);
    let of_writers = events.map(|event| uncertainty(event.writer)).max();
    let of_all = (0..run.nodes.len()).map(uncertainty).max();
    (f64::from(of_writers.unwrap_or(0)) + f64::from(of_all.unwrap_or(0))) / 1e3
}

/// Returns the sent bytes and the milliseconds of processor time, for each node and change.
pub(crate) fn costs(run: &BenchRun, failed: &[usize]) -> (f64, f64) {
    let nodes = run.nodes.len().saturating_sub(failed.len()).max(1) as f64;
    let shares = nodes * f64::from(run.plan.count * run.plan.phases());
    let bytes: f64 = run.nodes.iter().map(|node| node.sent_bytes as f64).sum();
    let micros: f64 = run.nodes.iter().map(|node| node.processor_us as f64).sum();
    (bytes / shares, micros / 1e3 / shares)
}

impl SeriesAnalysis {
    fn of(series: &BenchSeries) -> Self {
        let events: Vec<Delays> = series.events.iter().map(Delays::of_event).collect();
        let until = |share| Delays::new(events.iter().filter_map(|event| event.quantile(share)));
        let until_all = events.iter().filter_map(|event| event.quantile(1.0));
        Self {
            name: series.name.clone(),
            groups: DelayGroups::new(&[until_all.collect()]),
            half_ms: until(0.5),
            most_ms: until(0.99),
            all_ms: until(1.0),
            each_ms: Delays::new(events.iter().flat_map(|event| event.iter())),
        }
    }
}

impl Prediction {
    /// Runs the simulation, with the default links of `weft sim`.
    pub(super) fn of(run: &BenchRun, loss_percent: f64) -> Self {
        let (nodes, plan) = (run.nodes.len(), run.plan);
        let simulation = LoadSimulation {
            nodes,
            entries: 0,
            events: plan.count.into(),
            rate: plan.rate.into(),
            loss: loss_percent / 100.0,
            delay: Duration::from_micros(200)..Duration::from_millis(1),
            seed: 0,
            settings: SimulationSettings::lan(),
        };
        let report = simulation.run(|_| {});
        Self {
            command: format!(
                "weft sim --nodes {nodes} --events {} --rate {} --entries 0 --loss {loss_percent}",
                plan.count, plan.rate
            ),
            all_ms: Delays::of_histogram(&report.all),
            each_ms: Delays::of_histogram(&report.each),
        }
    }
}

fn title(run: &BenchRun) -> String {
    let plan = run.plan;
    let changes = match plan.phases() {
        1 => format!("{} entries of {} B", plan.count, plan.size),
        _ => format!("{} endpoints", plan.count),
    };
    let writers = if plan.all_nodes {
        "all nodes"
    } else {
        "one node"
    };
    let (nodes, rate) = (run.nodes.len(), plan.rate);
    format!("{nodes} nodes, {changes} at {rate} per second from {writers}")
}
