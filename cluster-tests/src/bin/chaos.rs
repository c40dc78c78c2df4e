//! Runs a cluster of real daemons under real faults, and checks that all allocations are linearizable.
//!
//! ```console
//! # cargo run -p cluster-tests --bin chaos -- --minutes 60
//! ```
//!
//! Needs root, for network namespaces. `cluster_tests::chaos` documents the checks.

#![expect(clippy::print_stdout, reason = "it is a command line tool")]

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use cluster_tests::{
    chaos::{HostOperation, HostPlan, Limit, Plan, Report, run, run_on_hosts},
    cluster::{build_daemon, interrupted},
};

/// Runs a cluster of real daemons under faults, and checks that allocation was linearizable
///
/// Exits 1 on a violation, or if the cluster does not recover in time after a fault.
#[derive(Parser)]
struct Args {
    /// Duration of the run, in minutes
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// End after this number of client calls instead of a time
    #[arg(long, requires = "episodes", conflicts_with = "minutes")]
    calls: Option<u64>,
    /// End after this number of fault episodes instead of a time
    #[arg(long, requires = "calls")]
    episodes: Option<u64>,
    /// Maximum duration of a fault, in seconds
    #[arg(long, default_value_t = 20.0)]
    longest: f64,
    /// Seed of the random decisions
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of nodes; three of them are voters
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(3..=7))]
    nodes: u8,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
    /// Write every call and its result to this file, as one JSON object per line
    #[arg(long)]
    history: Option<PathBuf>,
    /// Change the hosts instead, without clients: addresses, interfaces, firewalls, clocks, power failures, daemons that are away
    #[arg(long, conflicts_with_all = ["calls", "longest", "history"])]
    hosts: bool,
    /// With --hosts: run only these types of operations
    #[arg(long, requires = "hosts", value_delimiter = ',')]
    only: Vec<HostOperation>,
    /// The daemon to test; built with the profile of this program if not given
    #[arg(long)]
    program: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> anyhow::Result<ExitCode> {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    tokio::select! {
        ended = execute(Args::parse()) => ended,
        // The nodes and their namespaces are removed when the run is dropped.
        interrupted = interrupted() => {
            interrupted?;
            Ok(ExitCode::FAILURE)
        }
    }
}

async fn execute(args: Args) -> anyhow::Result<ExitCode> {
    let program = match args.program {
        Some(program) => program,
        None => build_daemon().await?,
    };
    if args.hosts {
        let plan = HostPlan {
            program,
            hosts: args.nodes,
            seed: args.seed,
            time: Duration::from_secs(60 * args.minutes),
            count: usize::MAX,
            only: args.only,
        };
        return change_hosts(&plan).await;
    }
    let limit = match (args.calls, args.episodes) {
        (Some(calls), Some(episodes)) => Limit::Count { calls, episodes },
        _ => Limit::Time(Duration::from_secs(60 * args.minutes)),
    };
    let plan = Plan {
        program,
        nodes: args.nodes,
        seed: args.seed,
        limit,
        longest: Duration::from_secs_f64(args.longest),
        history: args.history,
    };
    let report = run(&plan).await?;
    match args.json {
        true => println!("{}", serde_json::to_string_pretty(&report)?),
        false => show(&report),
    }
    Ok(match report.violations.is_empty() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    })
}

async fn change_hosts(plan: &HostPlan) -> anyhow::Result<ExitCode> {
    let report = run_on_hosts(plan).await?;
    println!("{}", serde_json::to_string_pretty(&report)?);
    Ok(match report.violation {
        None => ExitCode::SUCCESS,
        Some(_) => ExitCode::FAILURE,
    })
}

fn show(report: &Report) {
    println!(
        "seed {}, {} nodes, {:.0} s, {} episodes",
        report.seed, report.nodes, report.seconds, report.episodes
    );
    println!("\n| call | outcome | times |\n|---|---|---:|");
    for (call, outcomes) in &report.calls {
        for (outcome, times) in outcomes {
            println!("| {call} | {outcome} | {times} |");
        }
    }
    println!("\n| fault | times |\n|---|---:|");
    for (fault, times) in &report.faults {
        println!("| {fault} | {times} |");
    }
    let (median, most) = report.whole_ms;
    println!("\nrecovery after the end of a fault: median {median} ms, maximum {most} ms");
    println!(
        "{} names, VNIs, subnets and addresses were checked",
        report.locks
    );
    for violation in &report.violations {
        println!("VIOLATION: {violation}");
    }
    println!("{} violations", report.violations.len());
    if let Some(logs) = &report.logs {
        println!("logs of the nodes: {}", logs.display());
    }
}
