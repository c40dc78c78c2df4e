//! Runs random everyday operations on Docker engines with Weft, and checks after each that all containers work.
//!
//! ```console
//! # cargo run -p cluster-tests --bin docker_soak -- --minutes 60
//! ```
//!
//! Needs root and Docker. `cluster_tests::soak` documents the rules and the time limits.

#![expect(clippy::print_stdout, reason = "it is a command line tool")]

use std::{collections::BTreeSet, path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use cluster_tests::{
    cluster::{build_daemon, interrupted},
    soak::{Plan, Rule, run},
};

/// Runs random everyday operations on Docker engines with Weft
///
/// Exits 1 if a rule is violated.
#[derive(Parser)]
struct Args {
    /// Duration of the run, in minutes
    #[arg(long, default_value_t = 60.0)]
    minutes: f64,
    /// Number of hosts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(2..=40))]
    hosts: u8,
    /// Also run containers of Podman on every second host; set WEFT_ENGINE_ROOT to the output of `.ci/engines trixie`
    #[arg(long)]
    podman: bool,
    /// Seed of the operations
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The daemon to test; built with the profile of this program if not given
    #[arg(long, value_name = "PATH")]
    weft: Option<PathBuf>,
    /// Start the hosts with this older version, and upgrade them
    #[arg(long, value_name = "PATH")]
    previous: Option<PathBuf>,
    /// Do not check this rule; may be given several times
    #[arg(long, value_name = "RULE")]
    skip: Vec<Rule>,
    /// Directory for the logs after a violation
    #[arg(long, default_value = "docker-soak-logs")]
    logs: PathBuf,
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    tracing_subscriber::fmt().init();
    let args = Args::parse();
    let program = match args.weft {
        Some(program) => program.canonicalize()?,
        None => build_daemon().await?,
    };
    let plan = Plan {
        program,
        previous: args.previous.map(|path| path.canonicalize()).transpose()?,
        hosts: args.hosts,
        has_podman: args.podman,
        seed: args.seed,
        duration: Duration::from_secs_f64(60.0 * args.minutes),
        skipped: BTreeSet::from_iter(args.skip),
        logs: args.logs,
    };
    let report = tokio::select! {
        report = run(&plan) => report?,
        // The hosts are stopped and removed when the run is dropped.
        interrupted = interrupted() => {
            interrupted?;
            return Ok(ExitCode::FAILURE);
        }
    };
    println!("seed {}, {} operations", plan.seed, report.operations.len());
    if report.violations.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    for (number, operation) in (1..).zip(&report.operations) {
        println!("{number:4}  {operation}");
    }
    println!("violated after the last operation:");
    for violation in &report.violations {
        println!("  {violation}");
    }
    println!("logs: {}", plan.logs.display());
    Ok(ExitCode::FAILURE)
}
