//! Random everyday operations on hosts with Docker engines and Weft daemons. After each operation, all [rules](Rule)
//! must be satisfied within a time limit.
//!
//! | operation | time limit |
//! |---|---:|
//! | run, stop, start, restart, rename, remove, move, connect or disconnect a container; Compose up and down; short-lived containers; reload of the host firewall | 20 s |
//! | restart of an engine; return of one or all daemons that were stopped, killed or frozen | 30 s |
//! | power failure of one or all hosts, after the last one has started | 60 s |
//!
//! The limits are much longer than an idle machine needs, but shorter than the faults that they must detect: for example,
//! a stale neighbour entry lasts 30 s.
//!
//! From before daemons are away until all rules are satisfied again, containers have open connections and send queries. Any loss is a
//! violation.
//!
//! Weft and the engines have no DNS settings, and Compose creates the networks.
//!
//! The seed determines all operations. They are chosen by the expected state, not by the actual one.

mod first_queries;
mod load;
mod model;
mod names;
mod observe;
mod operation;
mod perform;
mod podman;
mod probe;
mod rules;
mod services;

use std::{
    collections::BTreeSet,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::Duration,
};

use rand::{SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep, timeout};

pub use self::rules::{Rule, Violation};
use self::{
    model::{Container, Model, RunningContainer},
    observe::observe,
    operation::Operation,
    perform::{perform, prepare},
    rules::Comparison,
};
use crate::cluster::{Engines, PublicDns};

/// Pause between two checks.
const BETWEEN_CHECKS: Duration = Duration::from_millis(200);
/// Time for which the load continues after all rules are satisfied: a daemon that has returned still removes stale state.
const LOAD_AFTER_RETURN: Duration = Duration::from_secs(4);
/// The rules that an older version does not satisfy without DNS settings.
const NAME_RULES: [Rule; 2] = [Rule::Names, Rule::FirstQuery];

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The daemon to test.
    pub program: PathBuf,
    /// An older version. If it is given, the hosts start with it, and are then upgraded one after the other.
    pub previous: Option<PathBuf>,
    /// Number of hosts.
    pub hosts: u8,
    /// Whether every second host also runs containers of Podman.
    pub has_podman: bool,
    /// Seed of the operations.
    pub seed: u64,
    /// Time after which no further random operation begins.
    pub duration: Duration,
    /// Rules that are not checked.
    pub skipped: BTreeSet<Rule>,
    /// Directory for the logs after a violation.
    pub logs: PathBuf,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The executed operations.
    pub operations: Vec<String>,
    /// The violated rules after the last operation.
    pub violations: Vec<Violation>,
}

/// Executes operations until a rule is violated or the time has passed.
pub async fn run(plan: &Plan) -> anyhow::Result<Report> {
    let begun = Instant::now();
    let first_program = plan.previous.as_ref().unwrap_or(&plan.program);
    let mut engines = Engines::start(&first_program.to_string_lossy(), plan.hosts).await?;
    let _dns = PublicDns::start(&engines)?;
    engines.start_weft().await?;
    prepare(&engines, plan.previous.is_some()).await?;
    let mut model = Model::new(plan.hosts.into());
    if plan.previous.is_none() {
        model.service = Some(services::create(&engines).await?);
    }
    let mut rng = StdRng::seed_from_u64(plan.seed);
    let mut report = Report::default();
    let mut first = first_operations(plan).into_iter();
    while (first.len() > 0 || begun.elapsed() < plan.duration) && report.violations.is_empty() {
        let mut skipped = plan.skipped.clone();
        if plan.previous.is_some() && first.len() > 1 {
            skipped.extend(NAME_RULES);
        }
        let operation = match first.next() {
            Some(operation) => operation,
            None => Operation::choose(&model, &mut rng),
        };
        tracing::info!(number = report.operations.len() + 1, %operation);
        report.operations.push(operation.to_string());
        report.violations = execute(&mut engines, &mut model, &operation, &skipped).await;
    }
    if report.violations.is_empty() {
        engines.end()?;
    } else {
        keep_logs(&engines, &plan.logs)?;
    }
    Ok(report)
}

/// Returns the operations that do not depend on the seed: containers on each host, and the upgrade.
fn first_operations(plan: &Plan) -> Vec<Operation> {
    let hosts = 0..usize::from(plan.hosts);
    let agents = hosts.clone().map(Container::agent).map(Operation::Run);
    let podman = hosts.clone().skip(1).step_by(2).filter(|_| plan.has_podman);
    let podman = podman.map(|host| Operation::InstallPodman { host });
    let upgrades = hosts.filter(|_| plan.previous.is_some());
    let upgrades = upgrades.map(|host| Operation::Upgrade {
        host,
        program: plan.program.clone(),
    });
    podman.chain(agents).chain(upgrades).collect()
}

/// Executes an operation, under load if it affects only daemons, and returns the violated rules.
async fn execute(
    engines: &mut Engines,
    model: &mut Model,
    operation: &Operation,
    skipped: &BTreeSet<Rule>,
) -> Vec<Violation> {
    if !matches!(operation, Operation::DaemonsAway { .. }) {
        return perform_and_check(engines, model, operation, skipped).await;
    }
    let load = match load::start(&model.last_running).await {
        Ok(load) => load,
        Err(error) => return vec![Violation::new(Rule::Reachability, format!("{error:#}"))],
    };
    let mut violations = perform_and_check(engines, model, operation, skipped).await;
    sleep(LOAD_AFTER_RETURN).await;
    violations.extend(load::end(load).await);
    violations.retain(|it| it.rule == Rule::Commands || !skipped.contains(&it.rule));
    violations
}

/// Executes an operation, and returns the rules that are still violated after its time limit.
async fn perform_and_check(
    engines: &mut Engines,
    model: &mut Model,
    operation: &Operation,
    skipped: &BTreeSet<Rule>,
) -> Vec<Violation> {
    if let Err(error) = perform(engines, model, operation).await {
        let violation = Violation::not_started(Rule::Commands, format!("{error:#}"));
        let is_conflict =
            violation.rule == Rule::FreeAddresses && is_in_use(engines, &violation.what).await;
        if !is_conflict && !skipped.contains(&violation.rule) {
            return vec![violation];
        }
        tracing::warn!(%violation, is_conflict, "skipped rule");
        if let Err(error) = perform::give_up(engines, model, operation).await {
            return vec![Violation::new(Rule::Commands, format!("{error:#}"))];
        }
    } else {
        model.apply(operation);
    }
    let ended = Instant::now();
    let limit = operation.settled_within();
    let mut violations = Vec::new();
    loop {
        let left = limit.saturating_sub(ended.elapsed());
        let found = match timeout(left, check(engines, model)).await {
            Ok(Ok(found)) => found,
            Ok(Err(error)) => CheckResult {
                violations: vec![Violation::new(Rule::Commands, format!("{error:#}"))],
                ..CheckResult::default()
            },
            // The result of the last complete check applies.
            Err(_elapsed) if !violations.is_empty() => return violations,
            Err(elapsed) => {
                let what = format!("the state cannot be read in time: {elapsed}");
                return vec![Violation::new(Rule::Commands, what)];
            }
        };
        let current = found.violations.into_iter();
        let current: Vec<_> = current.filter(|it| !skipped.contains(&it.rule)).collect();
        if current.is_empty() {
            let last = violations.first().map(tracing::field::display);
            tracing::info!(after = ?ended.elapsed(), last, "all rules are satisfied");
            for container in found.blocked {
                model.set_stopped(&container);
            }
            model.last_running = found.running;
            return current;
        }
        violations = current;
        sleep(BETWEEN_CHECKS).await;
    }
}

/// Returns whether a container has the address that an error message contains. Docker's bridge has the same conflict.
async fn is_in_use(engines: &Engines, message: &str) -> bool {
    let addresses: Vec<Ipv4Addr> = message
        .split_whitespace()
        .filter_map(|word| word.parse().ok())
        .collect();
    for host in engines.hosts() {
        let containers = observe::containers(host).await.unwrap_or_default();
        let mut used = containers.iter().flat_map(|it| it.addresses.values());
        if used.any(|address| addresses.contains(address)) {
            return true;
        }
    }
    false
}

/// Result of a check.
#[derive(Default)]
struct CheckResult {
    violations: Vec<Violation>,
    /// Containers that did not start because another one has or had their fixed address.
    blocked: Vec<Container>,
    running: Vec<RunningContainer>,
}

/// Checks all rules once.
async fn check(engines: &Engines, model: &Model) -> anyhow::Result<CheckResult> {
    let hosts = observe(engines, model).await?;
    let comparison = Comparison::new(model, &hosts);
    let (blocked, running) = (comparison.blocked(), comparison.running());
    let mut violations = comparison.finish().await?;
    if let Some(service) = model.service {
        violations.extend(services::check(engines, service, &running).await?);
    }
    Ok(CheckResult {
        violations,
        blocked,
        running,
    })
}

fn keep_logs(engines: &Engines, to: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(to)?;
    for host in engines.hosts() {
        for log in ["weft.log", "engine.log"] {
            let copy = to.join(format!("{}-{log}", host.name()));
            std::fs::copy(host.directory().join(log), copy)?;
        }
    }
    Ok(())
}
