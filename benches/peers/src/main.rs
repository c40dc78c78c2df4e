//! Compares Weft, chitchat and memberlist, and prints the results.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it is a command line tool"
)]

use std::time::Duration;

use anyhow::ensure;
use clap::Parser;
use peers::{
    figures::SystemResults,
    measure::{Plan, Sample, sample},
    report,
    systems::contenders,
};

/// Compares Weft, chitchat and memberlist: the time until a write on one node reaches all others
#[derive(Debug, Parser)]
struct Args {
    /// Numbers of nodes; each value is a separate measurement
    #[arg(long, value_delimiter = ',', default_value = "16,64", value_parser = clap::value_parser!(u16).range(2..=200))]
    nodes: Vec<u16>,
    /// Number of writes for each system
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Number of turns in which the systems alternate; the writes are divided among them
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..))]
    turns: u16,
    /// Duration of the idle measurement in each turn, in seconds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    idle: u64,
    /// Time after which a write counts as lost, in seconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    /// Measure only systems whose name contains this text
    #[arg(long, value_name = "NAME")]
    only: Option<String>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let mut rows = Vec::new();
    for nodes in &args.nodes {
        rows.extend(measure(&args, usize::from(*nodes)).await?);
    }
    ensure!(!rows.is_empty(), "no system matches --only");
    println!("{}", report::table(&rows));
    Ok(())
}

async fn measure(args: &Args, nodes: usize) -> anyhow::Result<Vec<SystemResults>> {
    let is_wanted = |name: String| args.only.as_ref().is_none_or(|only| name.contains(only));
    let mut contenders: Vec<_> = contenders(nodes)
        .into_iter()
        .filter(|contender| is_wanted(contender.to_string()))
        .map(|contender| (contender, Vec::<Sample>::new()))
        .collect();
    let limit = Duration::from_secs(args.limit);
    let turns = args.turns.min(args.rounds);
    for turn in 0..turns {
        let rounds = args.rounds / turns + u16::from(turn < args.rounds % turns);
        let plan = Plan {
            nodes,
            rounds: usize::from(rounds),
            idle: Duration::from_secs(args.idle),
            limit,
            seed: u64::from(turn),
        };
        for (contender, samples) in &mut contenders {
            eprintln!("{nodes} nodes, turn {} of {turns}: {contender}", turn + 1);
            samples.push(sample(*contender, plan).await?);
        }
    }
    let figures = contenders
        .iter()
        .map(|(contender, samples)| SystemResults::of(*contender, nodes, samples));
    Ok(figures.collect())
}
