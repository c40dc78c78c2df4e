//! Changes the hosts of real daemons at random, and checks the cluster after each change.
//!
//! ```console
//! # cargo run -p cluster-tests --bin chaos -- --hosts --minutes 60
//! ```
//!
//! Needs root, for network namespaces. `cluster_tests::chaos` documents the checks.

#![expect(clippy::print_stdout, reason = "it is a command line tool")]

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use cluster_tests::{
    chaos::{HostOperation, HostPlan, run_on_hosts},
    cluster::{build_daemon, interrupted},
};

/// Changes the hosts of real daemons, and checks the cluster. For faults of nodes and links, use `weft chaos`
///
/// Exits 1 on a violation, or if the cluster does not recover in time after a fault.
#[derive(Parser)]
struct Args {
    /// Duration of the run, in minutes
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// Seed of the random decisions
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of nodes; three of them are voters
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(3..=7))]
    nodes: u8,
    /// Change the hosts: addresses, interfaces, MTUs, links, firewalls, clocks, power failures, daemons that are away, restores
    #[arg(long, required = true)]
    hosts: bool,
    /// Run only these types of operations
    #[arg(long, value_delimiter = ',')]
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
    let plan = HostPlan {
        program,
        hosts: args.nodes,
        seed: args.seed,
        time: Duration::from_secs(60 * args.minutes),
        count: usize::MAX,
        only: args.only,
    };
    let report = run_on_hosts(&plan).await?;
    println!("{}", serde_json::to_string_pretty(&report)?);
    Ok(match report.violation {
        None => ExitCode::SUCCESS,
        Some(_) => ExitCode::FAILURE,
    })
}
