//! `weft chaos`: injects faults into real daemons from outside, and checks what their clients observe.
//!
//! `nemesis` applies each round of faults to the cluster, while `entries`, `endpoints`, `allocations` and `traffic` use it, and
//! `subscriber` is a table driver of each node. `failures` checks during the faults; `run` waits for the recovery after each round, and
//! checks then. `guarantees` has the clients and checks for the contract of tables, and `routes` abandons requests.
//!
//! **Invariant:** every fault is undone, the networks and local nodes are removed, and the report is written, also after an error or a
//! signal.

mod allocations;
mod clients;
mod detection;
mod endpoints;
mod entries;
mod failures;
mod guarantees;
mod history;
mod html;
mod impatience;
mod latency;
mod linear;
mod nemesis;
mod networks;
mod report;
mod routes;
mod run;
mod subscriber;
mod traffic;
mod user_command;

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, anyhow};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_output as output;
use weft_output::Output;
use weft_transport::clock;

use crate::local::Isolation;

pub(crate) use self::user_command::FAULTS_VARIABLE;
use self::{
    history::Recorder,
    nemesis::RunPrograms,
    report::{ChaosCheck, ChaosReport, ChaosViolation, NodeReport},
    run::ChaosRun,
    subscriber::Subscribers,
    user_command::UserCommand,
};
use crate::{
    LabError,
    cluster::{LabCluster, NodeSlot, recovery::VOTERS},
    compose,
    conditions::{LoadMeter, ProgramBuild},
    error::ToolFailure,
    faults::{FaultKind, FaultLimits, Round, random::random_rounds, scenario},
    files::{self, TomlFile},
    local::{quote, settings::NodeSettings},
    nat::NatLayout,
    signals::cancel_on_signals,
};

/// Log texts that always indicate a defect.
const NEVER_LOGGED: [&str; 2] = ["panicked at", "ERROR"];

/// Options of a run.
#[derive(Debug)]
pub struct ChaosOptions {
    /// Number of nodes to start on this machine.
    pub nodes: u8,
    /// The numbers of those that are each behind a NAT of their own, from 1.
    pub nat: Vec<u8>,
    /// Whether these NATs choose a random port for each flow.
    pub has_random_ports: bool,
    /// Use a running Compose cluster instead, optionally with the name of its project.
    pub compose: Option<Option<String>>,
    /// The program with which the nodes start, instead of this one.
    pub program: Option<PathBuf>,
    /// The configuration file of all nodes.
    pub config: Option<PathBuf>,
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
    isolated: Isolation,
) -> Result<(), LabError> {
    run_with(output, args, Some(ChaosTrust::Tokens), 0, program, isolated).await
}

/// How the local nodes form their cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub enum ChaosTrust {
    Tokens,
    Secret,
    SecretWithAllocator,
}

impl ChaosTrust {
    /// Returns an error if too few nodes remain for the checks that need a daemon.
    fn check_daemons(self, nodes: u8, light_nodes: u8) -> Result<(), LabError> {
        let needed = usize::from(light_nodes) + if self == Self::Secret { 1 } else { VOTERS };
        if light_nodes > 0 && usize::from(nodes) < needed {
            return Err(LabError::Usage(format!(
                "--light {light_nodes} needs --nodes {needed} or more: {VOTERS} nodes must be daemons, or one with --secret"
            )));
        }
        Ok(())
    }

    /// The files, programs and commands of a user may need tokens.
    fn of_seed(seed: u64, args: &ChaosOptions) -> Self {
        let is_plain = args.compose.is_none()
            && args.scenario.is_none()
            && args.config.is_none()
            && args.program.is_none()
            && args.command.is_empty();
        if is_plain && seed % 2 == 1 {
            Self::SecretWithAllocator
        } else {
            Self::Tokens
        }
    }
}

/// As [`run`]. Without `trust`, the seed chooses it. The last `light_nodes` of the nodes run the library `weft-gossip`.
#[doc(hidden)]
pub async fn run_with(
    output: Output,
    args: ChaosOptions,
    trust: Option<ChaosTrust>,
    light_nodes: u8,
    program: PathBuf,
    isolated: Isolation,
) -> Result<(), LabError> {
    let stop = CancellationToken::new();
    let _signals = cancel_on_signals(&stop, "undoing the faults")?;
    files::check_outputs(
        args.report.iter().chain(&args.history),
        args.scenario.iter().chain(&args.config),
    )?;
    let programs = RunPrograms {
        first: args
            .program
            .as_deref()
            .map_or(Ok(program.clone()), files::find_program)?,
        this: program,
    };
    let mut settings = args.config.as_deref().map(read_settings).transpose()?;
    let shown_settings = settings.as_ref().map(ToString::to_string);
    let seed = args
        .seed
        .unwrap_or_else(|| rand::RngExt::random_range(&mut clock::entropy(), 0..1_000_000));
    let trust = trust
        .or((light_nodes > 0).then_some(ChaosTrust::SecretWithAllocator))
        .unwrap_or_else(|| ChaosTrust::of_seed(seed, &args));
    trust.check_daemons(args.nodes, light_nodes)?;
    let has_secret = trust != ChaosTrust::Tokens;
    if has_secret {
        let defaults = NodeSettings::new(BTreeMap::new()).map_err(anyhow::Error::from)?;
        settings.get_or_insert(defaults).has_secret = true;
    }
    let nat = NatLayout::new(
        args.nat.iter().copied().map(i64::from),
        args.has_random_ports,
        args.nodes.into(),
        settings.as_ref(),
    );
    let mut report = ChaosReport {
        nat: nat.map_err(|error| LabError::Usage(format!("invalid --nat: {error}")))?,
        seed,
        has_clients: args.command.is_empty(),
        has_secret,
        has_allocator: trust != ChaosTrust::Secret,
        light_nodes: light_nodes.into(),
        settings: shown_settings,
        ..ChaosReport::default()
    };
    let mut recorder = Recorder::begin();
    let meter = LoadMeter::start();

    let mut project = args.compose.clone().flatten();
    let result =
        match open_cluster(&args, &programs, settings.as_ref(), isolated, &mut report).await {
            Ok(mut cluster) => {
                project = cluster.project().map(str::to_owned);
                let tested = test(
                    &args,
                    &programs,
                    &mut cluster,
                    &mut report,
                    &mut recorder,
                    output,
                    &stop,
                )
                .await;
                cluster.end().await;
                tested.and(
                    check_logs(&cluster, &mut report, stop.is_cancelled())
                        .await
                        .map_err(LabError::from),
                )
            }
            Err(error) => Err(error.into()),
        };
    if let Err(error @ LabError::Usage(_)) = result {
        return Err(error);
    }

    let is_empty = report.rounds > 0 && report.faults.is_empty() && !stop.is_cancelled();
    let injected = if is_empty {
        Err(anyhow!("all faults were skipped").into())
    } else {
        Ok(())
    };
    let result = result.and(injected).map_err(LabError::into_incomplete);
    let reason = result.as_ref().err().map(ToString::to_string);
    let interrupted = stop.is_cancelled().then(|| "interrupted".to_owned());
    let not_judged = (!report.not_judged.is_empty()).then(|| "a check was not judged".to_owned());
    report.ended_early = interrupted
        .or(report.ended_early.take())
        .or(reason)
        .or(not_judged);
    report.load = meter.finish();
    report.repeat = repeat(&args, project.as_deref(), &report);
    let written = write_files(&args, &report, &recorder).map_err(LabError::from);
    let printed = output
        .answer(&report, ChaosReport::summary)
        .map_err(LabError::from);
    let result = result
        .and(written)
        .and(printed)
        .map_err(LabError::into_incomplete);
    conclude(&report, result, stop.is_cancelled())
}

/// Returns the result of the command. A violation has priority over a failure of the tool.
fn conclude(
    report: &ChaosReport,
    result: Result<(), LabError>,
    was_interrupted: bool,
) -> Result<(), LabError> {
    if !report.violations.is_empty() {
        if let Err(error) = result {
            output::print_error(&format!("weft: {error}"));
        }
        return Err(LabError::Reported);
    }
    result?;
    match &report.ended_early {
        Some(_) if !report.not_judged.is_empty() && !was_interrupted => Err(LabError::Incomplete(
            anyhow!("a check was not judged: {}", report.not_judged[0].message),
        )),
        Some(_) if was_interrupted => Err(anyhow!("interrupted; all faults are undone").into()),
        Some(reason) => Err(anyhow!("{reason}").into()),
        None => Ok(()),
    }
}

fn read_settings(path: &Path) -> Result<NodeSettings, LabError> {
    let file = TomlFile::read(path, "configuration", &[])?;
    let table = toml::from_str(&file.text).map_err(|error| file.error(&error.into()))?;
    NodeSettings::new(NodeSettings::flatten(table))
        .map_err(|error| LabError::Usage(format!("{}: {error}", path.display())))
}

async fn open_cluster(
    args: &ChaosOptions,
    programs: &RunPrograms,
    settings: Option<&NodeSettings>,
    isolated: Isolation,
    report: &mut ChaosReport,
) -> anyhow::Result<LabCluster> {
    if let Some(project) = &args.compose {
        let project = project
            .clone()
            .filter(|name| !name.is_empty())
            .or_else(compose::chosen_name);
        return LabCluster::compose(project.as_deref()).await;
    }
    isolated.map_err(|reason| anyhow!("the nodes need namespaces: {reason}"))?;
    report.program = Some(ProgramBuild::of(&programs.first).await?);
    let mut cluster = LabCluster::local(
        &programs.this,
        programs.first.clone(),
        args.nodes.into(),
        settings,
        &report.nat,
    )
    .await?;
    if report.has_secret {
        cluster
            .as_local()?
            .name_seeds()
            .context("cannot replace /etc/hosts for the nodes")?;
        if report.has_allocator {
            cluster.use_allocator();
        }
        cluster.use_light_nodes(report.light_nodes)?;
    }
    Ok(cluster)
}

/// Executes the rounds, and removes the networks from a cluster that continues to run.
async fn test(
    args: &ChaosOptions,
    programs: &RunPrograms,
    cluster: &mut LabCluster,
    report: &mut ChaosReport,
    recorder: &mut Recorder,
    output: Output,
    stop: &CancellationToken,
) -> Result<(), LabError> {
    let node = |slot: &NodeSlot| NodeReport {
        name: slot.name.clone(),
        ..NodeReport::default()
    };
    report.nodes = cluster.slots.iter().map(node).collect();
    report.has_allocator = cluster.has_allocator();
    report.has_secret |= !report.has_allocator;
    let limits = FaultLimits {
        has_allocator: report.has_allocator,
        has_secret: report.has_secret,
        nodes: cluster.slots.len(),
        is_local: cluster.project().is_none(),
        has_two_programs: programs.first != programs.this,
    };
    let scenario = args.scenario.as_ref();
    let scenario = scenario
        .map(|path| scenario::load(path, limits))
        .transpose()?;
    let faults = || scenario.iter().flatten().flatten();
    let changes_programs = (scenario.is_none() && limits.has_two_programs)
        || faults().any(|fault| matches!(fault.kind, FaultKind::Upgrade | FaultKind::Rollback));
    if changes_programs {
        let named = faults().filter_map(|fault| fault.program.as_ref());
        let all = named.chain([&programs.first]).collect();
        report.guarantees_skipped =
            guarantees::reason_to_skip(&all, &guarantees::RELEASES_WITHOUT).await;
        report.claims_skipped =
            guarantees::reason_to_skip(&all, &guarantees::RELEASES_WITHOUT_CLAIMS).await;
    }
    if limits.has_two_programs || faults().any(|fault| fault.program.is_some()) {
        let reason =
            "the nodes change their program, and an older one refuses to start with a policy";
        report.policy_skipped = Some(reason.to_owned());
    }
    let rounds = match scenario {
        Some(rounds) => Box::new(rounds.into_iter()),
        None => rounds(args, limits, report.seed),
    };
    let nat = report.nat.describe().map(|nat| format!(" ({nat})"));
    let light =
        (report.light_nodes > 0).then(|| format!(" (the last {} are light)", report.light_nodes));
    output.print_line(&format!(
        "{} nodes{}, seed {}",
        report.nodes.len(),
        nat.or(light).unwrap_or_default(),
        report.seed
    ))?;

    // It must outlive its network, and is also needed to remove that of an earlier run.
    let mut subscribers = Subscribers::listen(cluster)?;
    let start = ChaosRun::start(
        cluster,
        report,
        recorder,
        &mut subscribers,
        args.converge_within,
    );
    let command = UserCommand::new(&args.command, &programs.this, output.is_json());
    let result = match stop.run_until_cancelled(Box::pin(start)).await {
        Some(Ok(run)) => {
            Box::pin(run.run(rounds, programs, args.calls, command, output, stop)).await
        }
        Some(Err(error)) => Err(error.into()),
        None => Ok(()),
    };
    if cluster.project().is_some() && report.has_clients && report.has_allocator {
        subscribers.follow_restarts(cluster)?;
        let removed = networks::remove_all(&cluster.slots).await;
        return result.and(removed.map_err(LabError::from));
    }
    result
}

fn rounds(args: &ChaosOptions, limits: FaultLimits, seed: u64) -> Box<dyn Iterator<Item = Round>> {
    let random = random_rounds(seed, limits, args.longest);
    let Some(duration) = args.duration else {
        return Box::new(random.take(args.rounds as usize));
    };
    let mut first = None;
    let is_early = move |_: &Round| first.get_or_insert_with(Instant::now).elapsed() < duration;
    Box::new(random.take_while(is_early))
}

/// Searches the logs for errors, and keeps them if a check has not passed, or if the nodes have not started.
async fn check_logs(
    cluster: &LabCluster,
    report: &mut ChaosReport,
    was_interrupted: bool,
) -> anyhow::Result<()> {
    let mut logs = Vec::new();
    for slot in &cluster.slots {
        let log = cluster.log(slot.node).await.unwrap_or_else(|error| {
            let reason = ToolFailure(format!("cannot read the log of {}", slot.name));
            report.add_error(ChaosCheck::Logs, &error.context(reason));
            String::new()
        });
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
    report.has_logs = logs.iter().any(|(_, log)| !log.is_empty());
    if !report.is_clean()
        || (report.has_logs
            && !report.has_started
            && !was_interrupted
            && cluster.project().is_none())
    {
        let directory = tempfile::TempDir::with_prefix("weft-chaos-logs-")?.keep();
        for (name, log) in logs {
            files::write(&directory.join(format!("{name}.log")), log.as_bytes())?;
        }
        report.logs = Some(directory);
    }
    Ok(())
}

/// Returns the command that repeats the faults up to the last round.
fn repeat(args: &ChaosOptions, project: Option<&str>, report: &ChaosReport) -> String {
    let mut line = match project {
        Some(project) => format!("weft chaos --compose {}", quote(project)),
        None if args.compose.is_some() => "weft chaos --compose".to_owned(),
        None if report.has_secret && report.has_allocator => {
            format!("weft chaos --nodes {} --allocator", args.nodes)
        }
        None if report.has_secret => format!("weft chaos --nodes {} --secret", args.nodes),
        None => format!("weft chaos --nodes {}", args.nodes),
    };
    if report.light_nodes > 0 {
        line += &format!(" --light {}", report.light_nodes);
    }
    if !report.nat.is_empty() {
        line += &format!(" --nat {}", report.nat.numbers());
    }
    if report.nat.has_random_ports {
        line += " --random-ports";
    }
    for (option, path) in [("program", &args.program), ("config", &args.config)] {
        line.extend(
            path.iter()
                .map(|path| format!(" --{option} {}", quote(&path.to_string_lossy()))),
        );
    }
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
    let page = args
        .report
        .as_ref()
        .map_or(Ok(()), |path| files::write(path, html::render(report)));
    if let Some(path) = &args.history {
        let mut lines = Vec::new();
        for record in recorder.records() {
            writeln!(lines, "{}", serde_json::to_string(&record)?)?;
        }
        files::write(path, &lines)?;
    }
    page
}
