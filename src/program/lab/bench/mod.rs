//! `weft bench`: asks the daemon to run a benchmark, and presents the result.
//!
//! The time of a join or leave starts before the operation, so it includes the kernel and the disk. An entry has arrived when a watcher
//! in the other daemon has it, and a route when the overlay driver has changed the kernel. A name has arrived when the daemon would pass
//! it to the DNS process; that message is not measured.

mod conditions;
mod html;
pub(crate) mod statistics;
mod terminal;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use indicatif::{ProgressBar, ProgressStyle};
use serde::{Deserialize, Serialize};
use weft_api::{
    client::Client,
    http::{
        bench::{BENCH_NETWORK, BenchKind, BenchPlan, DetailedBenchRun},
        types::{Encoding, WatchEvent, WatchQuery},
    },
};
use weft_output::Output;

use self::{
    conditions::BenchConditions,
    statistics::{Analysis, Prediction},
};
use crate::{
    LabError, Threshold, comparison::MedianChange, conditions::LoadMeter, files,
    memory::ClusterSize, threshold::ThresholdResult,
};

/// Size limit of a saved result in MiB. The largest run needs less than half of it.
const FILE_MAX: u64 = 128;
/// Limits of a saved result: a simulation of more would take very long.
const NODES_MAX: usize = 10_000;
const COUNT_MAX: u32 = 10_000;
/// Interval at which the progress bar is drawn, and the network is looked for.
const TICK: Duration = Duration::from_millis(100);

/// The output with `--json`.
#[derive(Serialize)]
struct BenchOutput<'a> {
    #[serde(flatten)]
    now: &'a Analysis,
    #[serde(skip_serializing_if = "Option::is_none")]
    earlier: Option<&'a Analysis>,
    #[serde(skip_serializing_if = "Option::is_none")]
    simulated: Option<&'a Prediction>,
    /// The change of each series since the earlier run.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    changes: BTreeMap<String, MedianChange>,
    /// The parameters in which the earlier run differs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    differences: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    thresholds: Vec<ThresholdResult>,
    conditions: &'a BenchConditions,
    run: &'a DetailedBenchRun,
}

/// The part of that output from which all others are computed.
#[derive(Deserialize)]
struct SavedResult {
    run: DetailedBenchRun,
    #[serde(default)]
    conditions: BenchConditions,
}

/// What is printed and written besides the figures of a run.
#[derive(Debug)]
pub struct BenchOptions {
    /// The file for the report in HTML.
    pub report: Option<PathBuf>,
    /// The file with an earlier result.
    pub compare: Option<PathBuf>,
    /// The packet loss in percent with which the simulator predicts the result.
    pub simulate: Option<f64>,
    /// Limits for the figures.
    pub require: Vec<Threshold>,
}

/// Presents a result that was saved with `--json`.
pub fn show(output: Output, file: &Path, options: &BenchOptions) -> Result<(), LabError> {
    let saved = read_result(file)?;
    let earlier = check_files(options, saved.run.run.plan.kind)?;
    present(output, &saved, earlier, options)
}

/// Runs a benchmark, and presents its result.
pub async fn run(
    client: &Client,
    output: Output,
    plan: BenchPlan,
    options: &BenchOptions,
) -> Result<(), LabError> {
    let earlier = check_files(options, plan.kind)?;
    // indicatif draws only if standard error is a terminal.
    let progress = ProgressBar::new(u64::from(plan.count) * u64::from(plan.phases()));
    let meter = LoadMeter::start();
    let run = tokio::select! {
        run = client.bench_detailed(&plan) => run,
        never = show_progress(client, plan.kind, &progress) => match never {},
    };
    progress.finish_and_clear();
    let run = run?;
    let conditions = BenchConditions::find(client, meter.finish()).await;
    present(output, &SavedResult { run, conditions }, earlier, options)
}

/// Checks the named files before the run, and returns the result to compare with.
fn check_files(args: &BenchOptions, kind: BenchKind) -> Result<Option<SavedResult>, LabError> {
    let directory = args.report.as_deref().and_then(Path::parent);
    if let Some(missing) = directory.filter(|it| !it.as_os_str().is_empty() && !it.is_dir()) {
        let message = format!("cannot write the report: {missing:?} is no directory");
        return Err(LabError::Usage(message));
    }
    let Some(path) = &args.compare else {
        return Ok(None);
    };
    let earlier = read_result(path)?;
    if earlier.run.run.plan.kind != kind {
        let theirs = command_name(earlier.run.run.plan.kind);
        let ours = command_name(kind);
        let message = format!("{path:?} is a result of `{theirs}`, not of `{ours}`");
        return Err(LabError::Usage(message));
    }
    Ok(Some(earlier))
}

fn read_result(path: &Path) -> Result<SavedResult, LabError> {
    let invalid = |why: String| {
        LabError::Usage(format!(
            "cannot read a result of `weft bench --json` from {path:?}: {why}"
        ))
    };
    let text = files::read_text(path, FILE_MAX).map_err(|error| invalid(error.to_string()))?;
    let saved: SavedResult =
        serde_json::from_str(&text).map_err(|error| invalid(error.to_string()))?;
    let run = &saved.run.run;
    let nodes = run.nodes.len();
    let mut events = run.series.iter().flat_map(|series| &series.events);
    let is_valid = (2..=NODES_MAX).contains(&nodes)
        && (1..=COUNT_MAX).contains(&run.plan.count)
        && run.plan.rate > 0
        && !run.series.is_empty()
        && events.all(|event| event.writer < nodes && event.delays_us.len() == nodes);
    match is_valid {
        true => Ok(saved),
        false => Err(invalid(
            "its plan, nodes and series do not match".to_owned(),
        )),
    }
}

/// Counts the changes that arrive on this node. The watch is omitted without a terminal.
async fn show_progress(
    client: &Client,
    kind: BenchKind,
    progress: &ProgressBar,
) -> std::convert::Infallible {
    if let Ok(style) =
        ProgressStyle::with_template("{bar:32} {pos} of {len} changes, {elapsed}: {msg}")
    {
        progress.set_style(style);
    }
    let table = match kind {
        BenchKind::Convergence => "bench",
        BenchKind::Endpoints => "endpoints",
    };
    let query = WatchQuery {
        network: BENCH_NETWORK.to_owned(),
        table: None,
        prefix: None,
        encoding: Encoding::Utf8,
        from: None,
    };
    if !progress.is_hidden() {
        progress.set_message("preparing the nodes");
        progress.enable_steady_tick(TICK);
    }
    while !progress.is_hidden() && Some(progress.position()) < progress.length() {
        tokio::time::sleep(TICK).await;
        let Ok(mut watch) = client.watch(&query).await else {
            continue;
        };
        let mut has_started = false;
        while let Some(Ok(event)) = watch.next().await {
            if let WatchEvent::Change(change) = &event {
                has_started |= change.table.as_str() == "start";
                if has_started && change.table.as_str() == table {
                    progress.inc(1);
                    progress.set_message("measuring");
                }
            }
            let is_removed = has_started && matches!(event, WatchEvent::State { sync: None, .. });
            if is_removed || Some(progress.position()) >= progress.length() {
                progress.set_message("collecting the times");
                break;
            }
        }
    }
    std::future::pending().await
}

fn present(
    output: Output,
    saved: &SavedResult,
    earlier: Option<SavedResult>,
    args: &BenchOptions,
) -> Result<(), LabError> {
    let run = &saved.run.run;
    if args.simulate.is_some() && run.plan.kind != BenchKind::Convergence {
        let message = "--simulate predicts only results of `weft bench convergence`";
        return Err(LabError::Usage(message.to_owned()));
    }
    if args.simulate.is_some() {
        let size = ClusterSize {
            nodes: run.nodes.len(),
            is_simulated: true,
            entries: run.plan.count.into(),
            ..ClusterSize::default()
        };
        size.check_memory()
            .map_err(|error| LabError::Usage(format!("cannot simulate the run: {error}")))?;
    }
    let now = Analysis::of(run);
    let differences = earlier
        .iter()
        .flat_map(|earlier| conditions::differences(saved, earlier))
        .collect();
    let earlier = earlier.map(|earlier| Analysis::of(&earlier.run.run));
    let figures = now.key_figures(run, &saved.run.details.failed);
    let simulated = args.simulate.map(|loss| Prediction::of(run, loss));
    let result = BenchOutput {
        now: &now,
        earlier: earlier.as_ref(),
        simulated: simulated.as_ref(),
        changes: earlier
            .iter()
            .flat_map(|it| now.changes_since(it))
            .collect(),
        differences,
        thresholds: args
            .require
            .iter()
            .map(|threshold| threshold.check(&figures))
            .collect(),
        conditions: &saved.conditions,
        run: &saved.run,
    };
    // The report is written also if the reader of the output has ended.
    let printed = output.answer(&result, terminal::show);
    if let Some(path) = &args.report {
        fs::write(path, html::render(&result))
            .with_context(|| format!("cannot write the report to {path:?}"))?;
        output.print_line(&format!("report written to {}", path.display()))?;
    }
    printed?;
    let is_good = terminal::verdicts(&result)
        .iter()
        .all(|(is_good, _)| *is_good);
    if is_good {
        Ok(())
    } else {
        Err(LabError::Reported)
    }
}

fn command_name(kind: BenchKind) -> &'static str {
    match kind {
        BenchKind::Convergence => "weft bench convergence",
        BenchKind::Endpoints => "weft bench endpoints",
    }
}
