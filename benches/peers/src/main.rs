//! Compares Weft, chitchat and memberlist, and prints the results. It needs root, `ip` and util-linux.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it is a command line tool"
)]

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{self, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, ensure};
use clap::Parser;
use peers::{
    measure::{RUN, Run},
    systems::{CONTENDERS, System},
};
use report::{Figure, Results};

/// The figures of the plot, by the beginning of their title.
const PLOTTED: [&str; 6] = [
    "start: until all know all",
    "start: processor time",
    "start: traffic per pair",
    "write: until all have it",
    "idle: all nodes",
    "crash: until all know it",
];
/// Prepares the network namespace of a run, which ends with this process. The time limit also ends a run whose runtime is too busy for
/// its own timers.
const IN_NAMESPACE: &str = r#"ip link set lo up && ulimit -n "$(ulimit -Hn)" &&
    exec setpriv --pdeathsig TERM timeout --signal KILL 300 "$0""#;

/// Compares Weft, chitchat and memberlist: their start, a write, their idle cost, and the detection of a crash
#[derive(Debug, Parser)]
struct Args {
    /// Sizes of the clusters, in ascending order. A system that fails at one size is left out of the larger ones
    #[arg(long, value_delimiter = ',', default_value = "16", value_parser = clap::value_parser!(u16).range(2..=2_000))]
    nodes: Vec<u16>,
    /// Number of runs of each system, in which the systems alternate. The results are their medians
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Number of writes in each run
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u16).range(1..))]
    writes: u16,
    /// Duration of the idle measurements before and after the writes, in seconds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    idle: u64,
    /// Give each node the addresses of all others as seeds, as a name in DNS does, instead of only that of the first one
    #[arg(long)]
    all_seeds: bool,
    /// Do not measure the detection of a crash
    #[arg(long)]
    no_crash: bool,
    /// Measure only systems whose name contains one of these texts
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    only: Vec<String>,
    /// Draw the main figures over the number of nodes
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

fn main() -> anyhow::Result<()> {
    if let Ok(run) = std::env::var(RUN) {
        let run: Run = serde_json::from_str(&run)?;
        let runtime = tokio::runtime::Runtime::new()?;
        let result = runtime.block_on(run.execute());
        process::exit(
            result
                .inspect_err(|error| eprintln!("{error:#}"))
                .is_err()
                .into(),
        );
    }
    let args = Args::parse();
    let mut contenders = CONTENDERS.to_vec();
    contenders.retain(|contender| {
        let name = contender.to_string();
        args.only.is_empty() || args.only.iter().any(|only| name.contains(only))
    });
    ensure!(!contenders.is_empty(), "no system matches --only");
    let mut results = Results::new(contenders.iter().map(ToString::to_string).collect());
    let mut failed = BTreeSet::new();
    for &nodes in &args.nodes {
        for seed in 0..args.runs.into() {
            for (column, &contender) in contenders.iter().enumerate() {
                let run = Run {
                    contender,
                    nodes,
                    seeds: if args.all_seeds { nodes } else { 1 },
                    writes: args.writes,
                    idle: Duration::from_secs(args.idle),
                    seed,
                    has_crash: !args.no_crash,
                    is_victim: false,
                };
                let record = |figure: Figure| {
                    eprintln!("{contender}, {nodes} nodes: {figure}");
                    results.insert(nodes, column, figure);
                };
                if !failed.contains(&contender) && !isolated(&run, record)? {
                    println!("{contender} has not completed a run with {nodes} nodes.\n");
                    failed.insert(contender);
                }
            }
        }
        println!("{}", results.table(nodes));
    }
    if let Some(path) = args.plot {
        results.plot(&path, PLOTTED)?;
    }
    let has_weft_failed = failed.iter().any(|failed| failed.system == System::Weft);
    ensure!(!has_weft_failed, "Weft has not completed a run");
    Ok(())
}

/// Starts this program again in a new network namespace. Returns whether it succeeded.
fn isolated(run: &Run, mut record: impl FnMut(Figure)) -> anyhow::Result<bool> {
    let mut child = Command::new("unshare")
        .args(["--net", "sh", "-c", IN_NAMESPACE])
        .arg(std::env::current_exe()?)
        .env(RUN, serde_json::to_string(run)?)
        .stdout(Stdio::piped())
        .spawn()?;
    for line in BufReader::new(child.stdout.take().context("no output")?).lines() {
        record(serde_json::from_str(&line?)?);
    }
    Ok(child.wait()?.success())
}
