//! Measures clusters of up to 250 real daemons on one machine: several programs of Weft, and Serf.
//!
//! ```console
//! # cargo run --release -p benches --bin large-cluster -- --nodes 25,100 --secret now=target/release/weft --serf
//! ```
//!
//! Each cluster runs in mount, network and process namespaces of its own, which end with it. Needs root, `ip`, `nft` and
//! util-linux. The exit code is 1 if Weft did not complete a workload, or if `--max-slowdown` was exceeded.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it is a command line tool"
)]

mod cost;
mod hosts;
mod observations;
mod system;
mod traffic;
mod workloads;

use std::{
    path::PathBuf,
    process::{ExitCode, Stdio},
};

use anyhow::Context;
use clap::Parser;
use report::{Figure, Results};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

use self::{system::System, workloads::Workload};

/// The figures of the plot, by the beginning of their title.
const PLOTTED: [&str; 6] = [
    "all start at once: until all see all",
    "all start at once: processor time",
    "all start at once: sent",
    "one write until all show it, 0 %",
    "one write until all show it, 30 %",
    "kill -9 until hidden",
];
/// The figure that `--max-slowdown` compares. With packet loss, the delay depends on the timers and varies too much.
const WRITE: &str = "one write until all show it, 0 % loss, ms";

/// The variable with the [`Run`] of a process that is inside the namespaces.
const RUN: &str = "WEFT_LARGE_CLUSTER_RUN";

/// Measures clusters of real daemons in network namespaces
#[derive(Parser)]
struct Args {
    /// Sizes of the clusters
    #[arg(long, value_delimiter = ',', default_value = "100", value_parser = clap::value_parser!(u8).range(4..=250))]
    nodes: Vec<u8>,
    /// A program of Weft and the title of its column, for a cluster from a secret without a data plane; may be repeated
    #[arg(long, value_name = "TITLE=PATH", value_parser = titled)]
    secret: Vec<(String, PathBuf)>,
    /// The same for a cluster with tokens and a network
    #[arg(long, value_name = "TITLE=PATH", value_parser = titled)]
    weft: Vec<(String, PathBuf)>,
    /// Also measure the program `serf`
    #[arg(long)]
    serf: bool,
    /// The workloads after the join; all if not given
    #[arg(long, value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// Number of writes for each loss rate
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    writes: u32,
    /// Shares of the packets that are lost during the writes, in percent
    #[arg(long, value_delimiter = ',', default_value = "0,30", value_parser = clap::value_parser!(u8).range(..100))]
    loss: Vec<u8>,
    /// Number of runs with the last size. The results are their medians
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    runs: u8,
    /// Fail if a write takes more than this many times as long as with the first program
    #[arg(long, value_name = "FACTOR")]
    max_slowdown: Option<f64>,
    /// Draw the main figures over the number of nodes. All sizes except the last then run only the workloads of the plot
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
    /// Write the logs of the daemons into this directory
    #[arg(long, value_name = "DIRECTORY")]
    logs: Option<PathBuf>,
}

/// The measurement of one cluster.
#[derive(Serialize, Deserialize)]
struct Run {
    system: System,
    nodes: u8,
    workloads: Vec<Workload>,
    writes: u32,
    loss: Vec<u8>,
    logs: Option<PathBuf>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<ExitCode> {
    if let Ok(run) = std::env::var(RUN) {
        workloads::run(serde_json::from_str(&run)?).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let args = Args::parse();
    let with_tokens = args.weft.into_iter();
    let systems: Vec<(String, System)> = (args.secret.into_iter())
        .map(|(title, program)| (title, System::WeftWithSecret(program)))
        .chain(with_tokens.map(|(title, program)| (title, System::WeftWithTokens(program))))
        .chain(args.serf.then(|| ("Serf".to_owned(), System::Serf)))
        .collect();
    anyhow::ensure!(
        !systems.is_empty(),
        "name a program with --secret, --weft or --serf"
    );
    let titles = systems.iter().map(|(title, _)| title.clone());
    let (mut results, mut code) = (Results::new(titles.collect()), ExitCode::SUCCESS);
    for &nodes in &args.nodes {
        let is_last = args.nodes.last() == Some(&nodes);
        let workloads = if args.plot.is_some() && !is_last {
            vec![Workload::Write, Workload::Kill]
        } else {
            args.workloads.clone()
        };
        let runs = 0..if is_last { args.runs } else { 1 };
        for (column, (title, system)) in runs.flat_map(|_| systems.iter().enumerate()) {
            let logs = args.logs.as_ref();
            let run = Run {
                system: system.clone(),
                nodes,
                workloads: workloads.clone(),
                writes: args.writes,
                loss: args.loss.clone(),
                logs: logs.map(|logs| logs.join(format!("{title}-{nodes}"))),
            };
            let record = |figure: Figure| {
                eprintln!("{title}, {nodes} nodes: {figure}");
                results.insert(nodes.into(), column, figure);
            };
            if !isolated(&run, record).await? {
                println!("{title} has not completed a run with {nodes} nodes.\n");
                if *system != System::Serf {
                    code = ExitCode::FAILURE;
                }
            }
        }
        println!("{}", results.table(nodes.into()));
        if let Some(factor) = args.max_slowdown
            && let Err(error) = results.check(WRITE, nodes.into(), factor)
        {
            eprintln!("{nodes} nodes: {error}");
            code = ExitCode::FAILURE;
        }
    }
    if let Some(path) = args.plot {
        results.plot(&path, PLOTTED)?;
    }
    Ok(code)
}

/// Starts this program again in new namespaces, with a higher priority than the daemons. Returns whether it succeeded.
async fn isolated(run: &Run, mut record: impl FnMut(Figure)) -> anyhow::Result<bool> {
    let mut child = Command::new("nice")
        .args(["-n", "-10", "setpriv", "--pdeathsig", "KILL"])
        .args(["prlimit", "--nofile=16384", "unshare"])
        .args(["--mount", "--net", "--pid", "--kill-child", "--mount-proc"])
        .arg(std::env::current_exe()?)
        .env(RUN, serde_json::to_string(run)?)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("no output")?).lines();
    while let Some(line) = lines.next_line().await? {
        record(serde_json::from_str(&line)?);
    }
    Ok(child.wait().await?.success())
}

fn titled(text: &str) -> anyhow::Result<(String, PathBuf)> {
    let (title, path) = text.split_once('=').context("expected TITLE=PATH")?;
    Ok((title.to_owned(), std::fs::canonicalize(path)?))
}
