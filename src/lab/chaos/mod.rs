//! `weft chaos`: injects faults into real daemons from outside, and checks what their clients observe.
//!
//! A seed (`fault`) or a file (`scenario`) gives rounds of faults. `nemesis` applies each round to the `cluster`, while
//! `entries`, `allocations` and `traffic` use it. After each round, `run` waits for the `recovery` and checks.
//!
//! **Invariant:** every fault is undone, and the networks and local nodes are removed, also after an error or a signal. Once a
//! round has begun, the report is written in these cases too.

mod allocations;
mod clients;
mod cluster;
mod detection;
mod entries;
mod fault;
mod history;
mod html;
mod linear;
mod nemesis;
mod networks;
mod recovery;
mod report;
mod run;
mod scenario;
mod traffic;
mod user_command;

use std::{
    ffi::OsString,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, anyhow};
use tokio::{
    signal::unix::{SignalKind, signal},
    task::JoinSet,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

pub use scenario::parse_time;

use weft_output::{self as output, Output};
use weft_transport::clock;

use self::{
    cluster::ChaosCluster,
    fault::Round,
    history::Recorder,
    report::{ChaosCheck, ChaosReport, ChaosViolation, NodeReport},
    run::ChaosRun,
    user_command::UserCommand,
};
use crate::{LabError, local::quote};

/// Log texts that always indicate a defect.
const NEVER_LOGGED: [&str; 2] = ["panicked at", "ERROR"];

/// Options of a run.
#[derive(Debug)]
pub struct ChaosOptions {
    /// Number of nodes to start on this machine.
    pub nodes: u8,
    /// Use a running Compose cluster instead, optionally with the name of its project.
    pub compose: Option<Option<String>>,
    /// The faults: a TOML file, or one of the examples loss, leader and wan.
    pub scenario: Option<PathBuf>,
    /// Seed of the faults and of the clients.
    pub seed: Option<u64>,
    /// Number of rounds, each with up to three random faults.
    pub rounds: u32,
    /// Begin new rounds for this time instead.
    pub duration: Option<Duration>,
    /// After the last round, continue until the clients have made this number of calls about networks and endpoints.
    pub calls: u64,
    /// Maximum length of a random fault.
    pub longest: Duration,
    /// Time that replicas and traffic have to become correct after the recovery of the nodes.
    pub converge_within: Duration,
    /// Write a report with a time line, as one HTML file.
    pub report: Option<PathBuf>,
    /// Write each call about networks and endpoints with its result, as one JSON object per line.
    pub history: Option<PathBuf>,
    /// Run this command instead of the clients, with WEFT_SOCKET set. The faults of each round last until it ends.
    pub command: Vec<OsString>,
}

/// Runs the test with `program` as local nodes. `isolated` is the result of [`crate::local::isolate`].
pub async fn run(
    output: Output,
    args: ChaosOptions,
    program: PathBuf,
    isolated: Result<(), String>,
) -> Result<(), LabError> {
    let stop = CancellationToken::new();
    let _signals = cancel_on_signals(&stop)?;
    // Before the run, which may take hours.
    for path in args.report.iter().chain(&args.history) {
        let opened = match fs::File::create_new(path) {
            Ok(_new) => fs::remove_file(path),
            Err(_) => fs::File::options().append(true).open(path).map(drop),
        };
        opened.map_err(|error| {
            LabError::Usage(format!("cannot write {}: {error}", path.display()))
        })?;
    }
    let mut cluster = match &args.compose {
        Some(project) => {
            let project = project
                .clone()
                .or_else(|| std::env::var("COMPOSE_PROJECT_NAME").ok());
            ChaosCluster::compose(project.as_deref().filter(|name| !name.is_empty())).await?
        }
        None => {
            isolated.map_err(|reason| anyhow!("the nodes need namespaces: {reason}"))?;
            ChaosCluster::local(program.clone(), args.nodes.into()).await?
        }
    };
    let node = |slot: &cluster::NodeSlot| NodeReport {
        name: slot.name.clone(),
        ..NodeReport::default()
    };
    let mut report = ChaosReport {
        seed: args
            .seed
            .unwrap_or_else(|| rand::RngExt::random_range(&mut clock::entropy(), 0..1_000_000)),
        has_clients: args.command.is_empty(),
        nodes: cluster.slots.iter().map(node).collect(),
        ..ChaosReport::default()
    };
    let rounds = rounds(&args, &cluster, report.seed)?;
    output.print_line(&format!(
        "{} nodes, seed {}",
        report.nodes.len(),
        report.seed
    ))?;

    let mut recorder = Recorder::begin();
    let start = ChaosRun::start(
        &mut cluster,
        &mut report,
        &mut recorder,
        args.converge_within,
    );
    let command = UserCommand::new(&args.command, &program, output.is_json());
    let result = match stop.run_until_cancelled(start).await {
        Some(Ok(run)) => run.run(rounds, args.calls, command, output, &stop).await,
        Some(Err(error)) => Err(error.into()),
        None => Ok(()),
    };
    let was_interrupted = stop.is_cancelled();
    if cluster.project().is_some()
        && report.has_clients
        && let Err(error) = networks::remove_all(&cluster.slots).await
    {
        report.violations.push(ChaosViolation::new(
            ChaosCheck::Recovery,
            format!("{error:#}"),
        ));
    }
    cluster.end().await;
    let result = if was_interrupted && report.violations.is_empty() {
        Err(anyhow!("interrupted; all faults are undone").into())
    } else {
        result
    };
    if report.rounds == 0 && report.violations.is_empty() && result.is_err() {
        return result;
    }
    report.ended_early = if was_interrupted {
        Some("interrupted".to_owned())
    } else {
        result.as_ref().err().map(ToString::to_string)
    };
    check_logs(&cluster, &mut report).await?;
    report.repeat = repeat(&args, &cluster, &report);
    write_files(&args, &report, &recorder)?;
    let printed = output.answer(&report, ChaosReport::summary);
    if report.violations.is_empty() {
        result?;
        return Ok(printed?);
    }
    if let Err(error) = result {
        output::print_error(&format!("weft: {error}"));
    }
    printed?;
    Err(LabError::Reported)
}

fn cancel_on_signals(stop: &CancellationToken) -> io::Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        let (mut signal, stop) = (signal(kind)?, stop.clone());
        tasks.spawn(async move {
            signal.recv().await;
            stop.cancel();
            output::print_error("undoing the faults");
        });
    }
    Ok(tasks)
}

fn rounds(
    args: &ChaosOptions,
    cluster: &ChaosCluster,
    seed: u64,
) -> Result<Box<dyn Iterator<Item = Round>>, LabError> {
    if let Some(path) = &args.scenario {
        let rounds = scenario::load(path, cluster.limits()).map_err(LabError::Usage)?;
        return Ok(Box::new(rounds.into_iter()));
    }
    let random = fault::random_rounds(seed, cluster.limits(), args.longest);
    let Some(duration) = args.duration else {
        return Ok(Box::new(random.take(args.rounds as usize)));
    };
    let mut first = None;
    let is_early = move |_: &Round| first.get_or_insert_with(Instant::now).elapsed() < duration;
    Ok(Box::new(random.take_while(is_early)))
}

/// Searches the logs for errors, and keeps them if there is any violation.
async fn check_logs(cluster: &ChaosCluster, report: &mut ChaosReport) -> anyhow::Result<()> {
    let mut logs = Vec::new();
    for slot in &cluster.slots {
        let log = cluster.log(slot.node).await;
        let log = log.unwrap_or_else(|error| format!("ERROR: no log: {error:#}"));
        if let Some(line) = log
            .lines()
            .find(|line| NEVER_LOGGED.iter().any(|never| line.contains(never)))
        {
            report.violations.push(ChaosViolation::new(
                ChaosCheck::Logs,
                format!("{}: {line}", slot.name),
            ));
        }
        logs.push((&slot.name, log));
    }
    if !report.violations.is_empty() {
        let directory = tempfile::TempDir::with_prefix("weft-chaos-logs-")?.keep();
        for (name, log) in logs {
            write(&directory.join(format!("{name}.log")), log.as_bytes())?;
        }
        report.logs = Some(directory);
    }
    Ok(())
}

/// Returns the command that repeats the faults up to the last round.
fn repeat(args: &ChaosOptions, cluster: &ChaosCluster, report: &ChaosReport) -> String {
    let mut line = match cluster.project() {
        Some(project) => format!("weft chaos --compose {}", quote(project)),
        None => format!("weft chaos --nodes {}", args.nodes),
    };
    line += &format!(" --seed {}", report.seed);
    line += &match &args.scenario {
        Some(path) => format!(" --scenario {}", quote(&path.to_string_lossy())),
        None => format!(
            " --rounds {} --longest {}s",
            report.rounds.max(1),
            args.longest.as_secs_f64()
        ),
    };
    line += &format!(" --converge-within {}s", args.converge_within.as_secs_f64());
    if !args.command.is_empty() {
        let words = args
            .command
            .iter()
            .map(|word| quote(&word.to_string_lossy()));
        line += &format!(" -- {}", Vec::from_iter(words).join(" "));
    }
    line
}

fn write_files(
    args: &ChaosOptions,
    report: &ChaosReport,
    recorder: &Recorder,
) -> anyhow::Result<()> {
    if let Some(path) = &args.report {
        write(path, html::render(report).as_bytes())?;
    }
    if let Some(path) = &args.history {
        let mut lines = Vec::new();
        for record in recorder.records() {
            writeln!(lines, "{}", serde_json::to_string(&record)?)?;
        }
        write(path, &lines)?;
    }
    Ok(())
}

fn write(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))
}
