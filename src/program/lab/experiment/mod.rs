//! `weft experiment`: measures a workload for each combination of swept values, on real daemons or in the simulator.
//!
//! `description` reads the file, and `plan` turns it into cells: one for each combination. `daemons` and `simulated` execute a cell, and
//! return one sample for each repetition. `result` analyses the samples, and `papers` adds published
//! predictions; `terminal`, `html` and `csv` present them.
//!
//! **Invariant:** an invalid cell is refused before the first one runs. After that, the results are written also after an error or a
//! signal.

mod csv;
mod daemons;
mod description;
mod html;
mod papers;
mod plan;
mod result;
mod sightings;
mod simulated;
mod terminal;
#[cfg(test)]
mod tests;
mod usage;
mod workloads;

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_output::{Output, print_error};
use weft_transport::clock;

use self::{
    plan::{Cell, ExperimentPlan},
    result::{CellResult, ExperimentResult, Sample},
};
use crate::{
    LabError, Threshold,
    conditions::ProgramBuild,
    delays::show_delay,
    files::{self, TomlFile},
    local::Isolation,
    memory::ClusterSize,
    signals::cancel_on_signals,
};

/// The experiments that are part of the program.
const EXAMPLES: [(&str, &str); 8] = [
    ("loss", include_str!("examples/loss.toml")),
    ("fan-out", include_str!("examples/fan-out.toml")),
    ("detection", include_str!("examples/detection.toml")),
    ("join", include_str!("examples/join.toml")),
    ("partition", include_str!("examples/partition.toml")),
    ("swim", include_str!("examples/swim.toml")),
    ("epidemic", include_str!("examples/epidemic.toml")),
    ("lifeguard", include_str!("examples/lifeguard.toml")),
];
/// Size limit of a saved result, in MiB. That of the largest experiment needs less than half of it.
const RESULT_MAX: u64 = 512;

/// Where an experiment runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    /// Processes in network namespaces.
    Local,
    /// Containers of a Compose project.
    Compose,
    /// The simulator.
    Sim,
}

/// What is done with a result.
#[derive(Debug)]
pub struct ResultOptions {
    /// The file for the report in HTML.
    pub report: Option<PathBuf>,
    /// The file for each single delay.
    pub csv: Option<PathBuf>,
    /// The file with an earlier result.
    pub compare: Option<PathBuf>,
    /// Limits for the figures of each cell, besides those of the description.
    pub require: Vec<Threshold>,
}

/// Prints a line for each repetition, unless the output is JSON.
struct Progress {
    output: Output,
    began: Instant,
    done: usize,
    total: usize,
}

/// Prints the description of an example, or the names and titles of all.
pub fn example(output: Output, name: Option<&str>) -> Result<(), LabError> {
    let Some(name) = name else {
        let title = |text: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix("title = "))
                .unwrap_or_default()
                .trim_matches('"')
                .to_owned()
        };
        let listed =
            EXAMPLES.map(|(name, text)| serde_json::json!({ "name": name, "title": title(text) }));
        let lines = EXAMPLES.map(|(name, text)| format!("{name:<10} {}", title(text)));
        return Ok(output.answer(&listed, |_| lines.join("\n"))?);
    };
    let (_, text) = EXAMPLES
        .iter()
        .find(|(known, _)| *known == name)
        .ok_or_else(|| {
            LabError::Usage(format!(
                "there is no example {name:?}: `weft experiment example` lists them"
            ))
        })?;
    Ok(output.answer(text, |text| (*text).to_owned())?)
}

/// Runs an experiment. `program` is this program, and `isolated` the result of [`crate::local::isolate`].
pub async fn run(
    output: Output,
    file: &Path,
    target: Target,
    options: ResultOptions,
    program: PathBuf,
    isolated: Isolation,
) -> Result<(), LabError> {
    let file = TomlFile::read(file, "experiment", &EXAMPLES)?;
    let plan = ExperimentPlan::read(&file, target).map_err(|error| file.error(&error))?;
    check_memory(&plan, target)?;
    let mut result = ExperimentResult::new(&plan, target, clock::wall().0);
    let earlier = check_files(&file.path, &options, &result)?;
    let stop = CancellationToken::new();
    let _signals = cancel_on_signals(&stop, "ending the experiment")?;
    let mut progress = Progress {
        output,
        began: Instant::now(),
        done: 0,
        total: plan.cells.len() * plan.repetitions,
    };

    let usable = daemons::check_target(target, isolated);
    result.ended_early = usable.err().map(|error| format!("{error:#}"));
    for (number, cell) in plan.cells.iter().enumerate() {
        if result.ended_early.is_some() {
            break;
        }
        progress.done = number * plan.repetitions;
        let measured = Box::pin(run_cell(
            &plan,
            cell,
            target,
            &program,
            &mut progress,
            &stop,
        ))
        .await;
        result.cells.push(measured);
        result.ended_early = stop.is_cancelled().then(|| "interrupted".to_owned());
    }
    present(output, result, earlier, &options)
}

/// Presents a result that was saved with `--json`.
pub fn show(output: Output, file: &Path, options: &ResultOptions) -> Result<(), LabError> {
    let result = read_result(file)?;
    let earlier = check_files(file, options, &result)?;
    present(output, result, earlier, options)
}

async fn run_cell(
    plan: &ExperimentPlan,
    cell: &Cell,
    target: Target,
    this: &Path,
    progress: &mut Progress,
    stop: &CancellationToken,
) -> CellResult {
    let program = cell.program.as_deref().unwrap_or(this);
    let mut result = CellResult::new(cell);
    let label = result.label(&plan.swept);
    let measure = async {
        result.program = Some(ProgramBuild::of(program).await?);
        let mut keep = |sample: Sample| {
            progress.report(&label, &sample);
            result.repetitions.push(sample);
        };
        match target {
            Target::Local | Target::Compose => {
                daemons::run(cell, plan.repetitions, target, this, &mut keep, stop).await
            }
            Target::Sim => simulated::run(cell, plan.repetitions, &mut keep, stop).await,
        }
    };
    if let Err(error) = measure.await {
        result.error = Some(format!("{error:#}"));
        progress.print(&format!("{label}: failed: {error:#}"));
    }
    if target != Target::Sim && !result.repetitions.is_empty() {
        let predicted = match &cell.not_simulated {
            Some(reason) => Err(anyhow!("{}", reason.message)),
            None => {
                simulated::run(
                    cell,
                    plan.repetitions,
                    &mut |sample| result.simulated.push(sample),
                    stop,
                )
                .await
            }
        };
        result.not_simulated = predicted.err().map(|error| format!("{error:#}"));
    }
    result
}

fn check_memory(plan: &ExperimentPlan, target: Target) -> Result<(), LabError> {
    let mut sizes = plan.cells.iter().map(|cell| cell.size(target));
    sizes
        .try_for_each(ClusterSize::check_memory)
        .map_err(|error| LabError::Usage(format!("{error}: lower `nodes`, `count` or `size`")))
}

/// Checks the named files before the run, and returns the result to compare with.
fn check_files(
    input: &Path,
    options: &ResultOptions,
    result: &ExperimentResult,
) -> Result<Option<ExperimentResult>, LabError> {
    files::check_outputs(
        options.report.iter().chain(&options.csv),
        options.compare.iter().chain([&input.to_owned()]),
    )?;
    let Some(path) = &options.compare else {
        return Ok(None);
    };
    let earlier = read_result(path)?;
    match result.incomparable(&earlier) {
        Some(reason) => Err(LabError::Usage(format!(
            "cannot compare with {}: {reason}",
            path.display()
        ))),
        None => Ok(Some(earlier)),
    }
}

fn read_result(path: &Path) -> Result<ExperimentResult, LabError> {
    let read = || {
        let result: ExperimentResult = serde_json::from_str(&files::read_text(path, RESULT_MAX)?)?;
        result.check()?;
        anyhow::Ok(result)
    };
    read().map_err(|error| {
        LabError::Usage(format!(
            "cannot read a result of `weft experiment run --json` from {}: {error}",
            path.display()
        ))
    })
}

/// Writes the files and prints the result. A threshold that a measured cell has missed has priority over a failure of the tool.
fn present(
    output: Output,
    mut result: ExperimentResult,
    earlier: Option<ExperimentResult>,
    options: &ResultOptions,
) -> Result<(), LabError> {
    result.analyse(&options.require, earlier.as_ref());
    let page = options
        .report
        .as_ref()
        .map_or(Ok(()), |path| files::write(path, html::render(&result)));
    let table = options
        .csv
        .as_ref()
        .map_or(Ok(()), |path| files::write(path, csv::render(&result)));
    let printed = output
        .answer(&result, terminal::show)
        .map_err(LabError::from);
    page.and(table)
        .map_err(LabError::from)
        .and(printed)
        .map_err(LabError::into_incomplete)?;
    if let Some(path) = &options.report {
        output.print_line(&format!("report written to {}", path.display()))?;
    }
    let mut thresholds = result
        .cells
        .iter()
        .flat_map(|cell| &cell.analysis.thresholds);
    if thresholds.any(|threshold| !threshold.is_met) {
        return Err(LabError::Reported);
    }
    let mut errors = result.cells.iter().filter_map(|cell| cell.error.as_ref());
    match result.ended_early.as_ref().or(errors.next()) {
        Some(reason) => Err(LabError::Incomplete(anyhow!(
            "the experiment is incomplete: {reason}"
        ))),
        None => Ok(()),
    }
}

impl Progress {
    fn report(&mut self, label: &str, sample: &Sample) {
        self.done += 1;
        self.print(&format!(
            "{label}: median {}",
            show_delay(sample.until_all().quantile(0.5))
        ));
    }

    fn print(&self, line: &str) {
        if !self.output.is_json() {
            let seconds = self.began.elapsed().as_secs();
            let line = line.replace(char::is_control, " ");
            print_error(&format!(
                "[{}/{}, {}:{:02}] {line}",
                self.done,
                self.total,
                seconds / 60,
                seconds % 60
            ));
        }
    }
}
