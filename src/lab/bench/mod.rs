//! `weft bench`: asks the daemon to run a benchmark, and presents the result.

mod html;
mod statistics;
mod terminal;
#[cfg(test)]
mod tests;

use std::{
    fs::{self, File},
    io::Read,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use indicatif::{ProgressBar, ProgressStyle};
use serde::{Deserialize, Serialize};
use weft_api::{
    client::Client,
    http::{
        bench::{BENCH_NETWORK, BenchKind, BenchPlan, BenchRun},
        types::{Encoding, WatchEvent, WatchQuery},
    },
};
use weft_output::Output;

use self::statistics::{Analysis, Prediction};
use crate::LabError;

/// Size limit of a saved result. The largest run needs about half of it.
const FILE_MAX: u64 = 64 << 20;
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
    run: &'a BenchRun,
}

/// The part of that output from which all others are computed.
#[derive(Deserialize)]
struct SavedResult {
    run: BenchRun,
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
}

/// Presents a result that was saved with `--json`.
pub fn show(output: Output, file: &Path, options: &BenchOptions) -> Result<(), LabError> {
    let run = read_result(file)?;
    let earlier = check_files(options, run.plan.kind)?;
    present(output, &run, earlier, options)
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
    let run = tokio::select! {
        run = client.bench(&plan) => run,
        never = show_progress(client, plan.kind, &progress) => match never {},
    };
    progress.finish_and_clear();
    present(output, &run?, earlier, options)
}

/// Checks the named files before the run, and returns the result to compare with.
fn check_files(args: &BenchOptions, kind: BenchKind) -> Result<Option<BenchRun>, LabError> {
    let directory = args.report.as_deref().and_then(Path::parent);
    if let Some(missing) = directory.filter(|it| !it.as_os_str().is_empty() && !it.is_dir()) {
        let message = format!("cannot write the report: {missing:?} is no directory");
        return Err(LabError::Usage(message));
    }
    let Some(path) = &args.compare else {
        return Ok(None);
    };
    let earlier = read_result(path)?;
    if earlier.plan.kind != kind {
        let (theirs, ours) = (command_name(earlier.plan.kind), command_name(kind));
        let message = format!("{path:?} is a result of `{theirs}`, not of `{ours}`");
        return Err(LabError::Usage(message));
    }
    Ok(Some(earlier))
}

fn read_result(path: &Path) -> Result<BenchRun, LabError> {
    let invalid = |why: String| {
        LabError::Usage(format!(
            "cannot read a result of `weft bench --json` from {path:?}: {why}"
        ))
    };
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| invalid(error.to_string()))? as u64 > FILE_MAX {
        return Err(invalid(format!("it exceeds {} MiB", FILE_MAX >> 20)));
    }
    // A byte-order mark selects UTF-16, as PowerShell writes it.
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
    let saved = serde_json::from_str(&text);
    let SavedResult { run } = saved.map_err(|error| invalid(error.to_string()))?;
    let nodes = run.nodes.len();
    let mut events = run.series.iter().flat_map(|series| &series.events);
    let is_valid = (2..=NODES_MAX).contains(&nodes)
        && (1..=COUNT_MAX).contains(&run.plan.count)
        && run.plan.rate > 0
        && !run.series.is_empty()
        && events.all(|event| event.writer < nodes && event.delays_us.len() == nodes);
    match is_valid {
        true => Ok(run),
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
    run: &BenchRun,
    earlier: Option<BenchRun>,
    args: &BenchOptions,
) -> Result<(), LabError> {
    if args.simulate.is_some() && run.plan.kind != BenchKind::Convergence {
        let message = "--simulate predicts only results of `weft bench convergence`";
        return Err(LabError::Usage(message.to_owned()));
    }
    let (now, earlier) = (Analysis::of(run), earlier.as_ref().map(Analysis::of));
    let simulated = args.simulate.map(|loss| Prediction::of(run, loss));
    let result = BenchOutput {
        now: &now,
        earlier: earlier.as_ref(),
        simulated: simulated.as_ref(),
        run,
    };
    // The report is written also if the reader of the output has ended.
    let printed = output.answer(&result, terminal::show);
    if let Some(path) = &args.report {
        fs::write(path, html::render(&result))
            .with_context(|| format!("cannot write the report to {path:?}"))?;
        output.print_line(&format!("report written to {}", path.display()))?;
    }
    printed?;
    match now.missing == 0 && run.errors.is_empty() {
        true => Ok(()),
        false => Err(LabError::Reported),
    }
}

fn command_name(kind: BenchKind) -> &'static str {
    match kind {
        BenchKind::Convergence => "weft bench convergence",
        BenchKind::Endpoints => "weft bench endpoints",
    }
}
