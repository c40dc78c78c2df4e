//! The result of an experiment: each single delay, its conditions, and the figures that follow from them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use weft_core::netdb::Delivery;

use super::{
    Target,
    papers::{Paper, PaperFigure, PaperParameters},
    plan::{Cell, ExperimentPlan, WorkloadKind},
    simulated,
};
use crate::{
    Threshold,
    comparison::{DelayGroups, MedianChange},
    conditions::{MachineLoad, ProgramBuild},
    delays::{Delays, show_delay},
    threshold::{KeyFigures, ThresholdResult},
};

/// The repetitions differ widely if the largest median is more than this multiple of the smallest.
const SPREAD_MAX: f64 = 2.0;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ExperimentResult {
    pub(super) title: String,
    pub(super) target: Target,
    pub(super) workload: WorkloadKind,
    /// The start, in milliseconds since 1970.
    pub(super) started_ms: u64,
    #[serde(default)]
    pub(super) seed: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) paper: Option<Paper>,
    pub(super) swept: Vec<String>,
    /// The thresholds of the description.
    require: Vec<String>,
    /// Why cells or repetitions are missing.
    pub(super) ended_early: Option<String>,
    pub(super) cells: Vec<CellResult>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CellResult {
    /// The value of each swept key.
    pub(super) values: Vec<String>,
    pub(super) nodes: usize,
    /// Which of them are behind NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) nat: Option<String>,
    pub(super) workload: String,
    pub(super) faults: String,
    /// Whether the faults stop or divide nodes.
    is_divided: bool,
    pub(super) settings: String,
    #[serde(default)]
    paper_parameters: Option<PaperParameters>,
    pub(super) program: Option<ProgramBuild>,
    /// Why repetitions are missing.
    pub(super) error: Option<String>,
    /// Why there is no prediction.
    pub(super) not_simulated: Option<String>,
    #[serde(skip_deserializing)]
    pub(super) analysis: CellAnalysis,
    pub(super) repetitions: Vec<Sample>,
    /// The prediction of the simulator.
    pub(super) simulated: Vec<Sample>,
}

/// One repetition.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Sample {
    /// Sent bytes and processor time, for each node and change. The simulator has no processor time.
    pub(super) bytes: f64,
    pub(super) processor_ms: Option<f64>,
    pub(super) load: Option<MachineLoad>,
    /// The largest possible error of a delay, if clocks were compared.
    pub(super) uncertainty_ms: Option<f64>,
    /// The simulator also counts datagrams and requests: for each node and change without idle traffic, and for each idle node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) messages: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) idle_messages_per_second: Option<f64>,
    /// For each simulated crash, the time until any node suspected the victim.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) first_suspicions_ms: Vec<Option<f64>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) false_reports: Option<FalseReports>,
    /// For each change, the nodes that should get it.
    pub(super) changes: Vec<Vec<Arrival>>,
}

/// How often any node has marked a running member as down.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct FalseReports {
    pub(super) of_healthy: u64,
    pub(super) of_slow: u64,
}

/// A change on one node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Arrival {
    /// The number of the node, from 1.
    pub(super) node: usize,
    /// `None` if the change never arrived.
    pub(super) delay_ms: Option<f64>,
    pub(super) delivery: Option<Delivery>,
}

/// What follows from the samples of a cell.
#[derive(Debug, Default, Serialize)]
pub(super) struct CellAnalysis {
    pub(super) measured: KeyFigures,
    pub(super) simulated: Option<KeyFigures>,
    pub(super) earlier: Option<KeyFigures>,
    /// The change of the median since the earlier result.
    pub(super) change: Option<MedianChange>,
    /// One for each measure of the paper.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) paper: Vec<PaperFigure>,
    /// The conditions in which the earlier result differs.
    pub(super) differences: Vec<String>,
    /// How many delays each mechanism has.
    pub(super) deliveries: BTreeMap<Delivery, usize>,
    pub(super) warnings: Vec<String>,
    pub(super) thresholds: Vec<ThresholdResult>,
}

impl ExperimentResult {
    pub(super) fn new(plan: &ExperimentPlan, target: Target, started_ms: u64) -> Self {
        Self {
            title: plan.title.clone(),
            target,
            workload: plan.cells[0].workload.kind,
            started_ms,
            seed: plan.cells[0].seed,
            paper: plan.paper,
            swept: plan.swept.clone(),
            require: plan.require.clone(),
            ended_early: None,
            cells: Vec::new(),
        }
    }

    /// Returns an error if a saved result contradicts itself.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.cells
                .iter()
                .all(|cell| cell.values.len() == self.swept.len()),
            "its cells do not match its swept keys"
        );
        for threshold in &self.require {
            threshold.parse::<Threshold>()?;
        }
        Ok(())
    }

    /// Returns why no cell of an earlier result corresponds to one of this.
    pub(super) fn incomparable(&self, earlier: &Self) -> Option<String> {
        if earlier.workload != self.workload {
            return Some(format!(
                "its workload is {}, not {}",
                earlier.workload.as_str(),
                self.workload.as_str()
            ));
        }
        (BTreeSet::from_iter(&earlier.swept) != BTreeSet::from_iter(&self.swept))
            .then(|| format!("it sweeps {:?}, not {:?}", earlier.swept, self.swept))
    }

    /// Computes the figures of each cell.
    pub(super) fn analyse(&mut self, require: &[Threshold], earlier: Option<&Self>) {
        let own = self
            .require
            .iter()
            .filter_map(|threshold| threshold.parse().ok());
        let thresholds: Vec<Threshold> = own.chain(require.iter().cloned()).collect();
        let of_paper = Vec::from_iter(self.cells.iter().map(|cell| self.paper_figures(cell)));
        for (cell, paper) in self.cells.iter_mut().zip(of_paper) {
            let measured = figures(&cell.repetitions);
            let checked = thresholds.iter().filter(|_| !cell.repetitions.is_empty());
            let mut analysis = CellAnalysis {
                simulated: (!cell.simulated.is_empty()).then(|| figures(&cell.simulated)),
                warnings: cell.warnings(&measured),
                thresholds: checked
                    .map(|threshold| threshold.check(&measured))
                    .collect(),
                measured,
                paper,
                ..CellAnalysis::default()
            };
            if analysis.thresholds.iter().any(|result| result.is_maximum) {
                let warning = "there are too few values for the percentile of a threshold, so it was compared with the maximum";
                analysis.warnings.push(warning.to_owned());
            }
            let model = self.paper.zip(cell.paper_parameters);
            let difference = model.and_then(|(paper, cell)| paper.other_protocol(cell));
            analysis.warnings.extend(difference);
            for delivery in cell.arrivals().filter_map(|arrival| arrival.delivery) {
                *analysis.deliveries.entry(delivery).or_default() += 1;
            }
            if let Some(earlier) = earlier {
                let same = earlier.cells.iter().find(|other| {
                    other.by_key(&earlier.swept) == cell.by_key(&self.swept)
                        && !other.repetitions.is_empty()
                });
                analysis.earlier = same.map(|same| figures(&same.repetitions));
                analysis.change = same.map(|same| cell.groups().change_since(&same.groups()));
                analysis.differences = match same {
                    Some(same) => differences(
                        cell.parameters(self.target),
                        same.parameters(earlier.target),
                    ),
                    None => vec!["it has no such cell".to_owned()],
                };
            }
            cell.analysis = analysis;
        }
    }

    fn paper_figures(&self, cell: &CellResult) -> Vec<PaperFigure> {
        let Some((paper, parameters)) = self.paper.zip(cell.paper_parameters) else {
            return Vec::new();
        };
        let mut values = cell.values.clone();
        if let Some(at) = self.swept.iter().position(|key| key == "protection") {
            values[at] = false.to_string();
        }
        let unprotected = self
            .cells
            .iter()
            .find(|other| other.values == values && values != cell.values);
        let unprotected = unprotected.map(|other| &other.repetitions[..]);
        let measures = paper.measures().iter();
        measures
            .map(|measure| measure.evaluate(&cell.repetitions, parameters, unprotected))
            .collect()
    }
}

impl CellResult {
    pub(super) fn new(cell: &Cell) -> Self {
        Self {
            values: cell.values.clone(),
            nodes: cell.nodes,
            nat: cell.nat_layout().describe(),
            workload: cell.workload.to_string(),
            faults: cell.describe_faults(),
            is_divided: cell.faults.iter().any(|(kind, _)| kind.is_detectable()),
            settings: cell.settings.to_string(),
            paper_parameters: Some(simulated::paper_parameters(cell)),
            program: None,
            error: None,
            not_simulated: None,
            analysis: CellAnalysis::default(),
            repetitions: Vec::new(),
            simulated: Vec::new(),
        }
    }

    /// Returns the swept keys with their values; without a sweep, the size of the cluster.
    pub(super) fn label(&self, swept: &[String]) -> String {
        if swept.is_empty() {
            return format!("nodes={}", self.nodes);
        }
        Vec::from_iter(
            swept
                .iter()
                .zip(&self.values)
                .map(|(key, value)| format!("{key}={value}")),
        )
        .join(" ")
    }

    fn by_key<'a>(&'a self, swept: &'a [String]) -> BTreeMap<&'a String, &'a String> {
        swept.iter().zip(&self.values).collect()
    }

    pub(super) fn arrivals(&self) -> impl Iterator<Item = &Arrival> {
        self.repetitions
            .iter()
            .flat_map(|sample| sample.changes.iter().flatten())
    }

    /// Returns the load of the busiest repetition.
    pub(super) fn load(&self) -> Option<MachineLoad> {
        let loads = self.repetitions.iter().filter_map(|sample| sample.load);
        loads.max_by(|one, other| one.busy.total_cmp(&other.busy))
    }

    /// Returns the median of each repetition.
    pub(super) fn medians(&self) -> Delays {
        Delays::new(
            self.repetitions
                .iter()
                .filter_map(|sample| sample.until_all().quantile(0.5)),
        )
    }

    fn groups(&self) -> DelayGroups {
        DelayGroups::new(&Vec::from_iter(
            self.repetitions.iter().map(Sample::until_all_in_order),
        ))
    }

    fn warnings(&self, measured: &KeyFigures) -> Vec<String> {
        let mut warnings = Vec::new();
        let medians = self.medians();
        if let Some((least, most)) = medians.quantile(0.0).zip(medians.quantile(1.0))
            && most > SPREAD_MAX * least
        {
            warnings.push(format!(
                "the repetitions differ widely: their medians are {} to {}",
                show_delay(Some(least)),
                show_delay(Some(most))
            ));
        }
        if self.is_divided {
            warnings.push(
                "only the largest group of nodes that the faults leave was measured".to_owned(),
            );
        }
        if measured.missing > 0 {
            warnings.push(format!(
                "{} times, a change did not reach a node before the timeout",
                measured.missing
            ));
        }
        if self.load().is_some_and(MachineLoad::is_overloaded) {
            warnings.push("the machine was overloaded, which adds to the delays".to_owned());
        }
        let uncertainty = self
            .repetitions
            .iter()
            .filter_map(|sample| sample.uncertainty_ms)
            .reduce(f64::max);
        if uncertainty.is_some() && uncertainty > measured.all_ms.quantile(0.5) {
            warnings.push(format!(
                "the comparison of the clocks may be wrong by up to {}, more than the median",
                show_delay(uncertainty)
            ));
        }
        warnings
    }

    /// Returns the conditions that must be equal for a comparison. The version is what a comparison is about, so it may differ.
    fn parameters(&self, target: Target) -> [(&'static str, String); 8] {
        let unknown = || "unknown".to_owned();
        [
            ("the target", target.as_str().to_owned()),
            ("the number of nodes", self.nodes.to_string()),
            (
                "the topology",
                self.nat.as_deref().unwrap_or("without NAT").to_owned(),
            ),
            ("the workload", self.workload.clone()),
            ("the fault", self.faults.clone()),
            ("the setting", self.settings.clone()),
            (
                "the build",
                self.program
                    .as_ref()
                    .and_then(|program| program.build.clone())
                    .unwrap_or_else(unknown),
            ),
            (
                "the number of cores",
                self.load()
                    .map_or_else(unknown, |load| load.cores.to_string()),
            ),
        ]
    }
}

impl Sample {
    /// Returns for each change the time until all nodes had it.
    pub(super) fn until_all(&self) -> Delays {
        Delays::new(self.until_all_in_order())
    }

    pub(super) fn until_all_in_order(&self) -> Vec<f64> {
        let last = |arrivals: &Vec<Arrival>| arrivals.iter().map(Arrival::delay).reduce(f64::max);
        self.changes.iter().filter_map(last).collect()
    }
}

impl Arrival {
    /// Creates the arrival on the node with this index.
    pub(super) fn new(index: usize, delay: Option<std::time::Duration>) -> Self {
        Self {
            node: index + 1,
            delay_ms: delay.map(|delay| delay.as_micros() as f64 / 1e3),
            delivery: None,
        }
    }

    pub(super) fn delay(&self) -> f64 {
        self.delay_ms.unwrap_or(f64::INFINITY)
    }
}

impl Target {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local processes",
            Self::Compose => "the Compose cluster",
            Self::Sim => "the simulator",
        }
    }
}

/// Returns the figures of some repetitions together.
pub(super) fn figures(samples: &[Sample]) -> KeyFigures {
    let mean = |value: fn(&Sample) -> Option<f64>| {
        let sum: Option<f64> = samples.iter().map(value).sum();
        sum.filter(|_| !samples.is_empty())
            .map(|sum| sum / samples.len() as f64)
    };
    let arrivals = samples
        .iter()
        .flat_map(|sample| sample.changes.iter().flatten());
    KeyFigures {
        all_ms: Delays::new(
            samples
                .iter()
                .flat_map(|sample| Vec::from_iter(sample.until_all().iter())),
        ),
        missing: arrivals
            .filter(|arrival| arrival.delay_ms.is_none())
            .count(),
        bytes: mean(|sample| Some(sample.bytes)),
        processor_ms: mean(|sample| sample.processor_ms),
        messages: mean(|sample| sample.messages),
    }
}

fn differences<const N: usize>(
    now: [(&str, String); N],
    earlier: [(&str, String); N],
) -> Vec<String> {
    let different = now
        .into_iter()
        .zip(earlier)
        .filter(|(now, earlier)| now != earlier);
    different
        .map(|((name, now), (_, earlier))| format!("{name} was \"{earlier}\", and is \"{now}\""))
        .collect()
}
