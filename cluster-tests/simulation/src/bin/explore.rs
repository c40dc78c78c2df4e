//! Runs many seeds of the chaos simulation and prints the failed ones with a minimal schedule. Start several processes to
//! use several cores.

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "it is a command line tool"
)]

use std::{
    fmt::Display,
    io::{IsTerminal, stderr},
    process::ExitCode,
    time::Duration,
};

use clap::Parser;
use simulation::{Chaos, Report, Violation, allocators, bursts, clock, shrink::shrink};
use tracing::Level;
use tracing_subscriber::{
    filter::Targets,
    fmt::{format::Writer, time::FormatTime},
    prelude::*,
};

/// Number of seeds between two progress updates on a terminal.
const PROGRESS_EVERY: u64 = 100;

/// Runs seeds of the chaos simulation and prints those that violate a property, each with the shortest schedule found
#[derive(Parser)]
struct Args {
    /// Number of seeds
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Run only this seed
    #[arg(long, conflicts_with_all = ["seeds", "from"])]
    seed: Option<u64>,
    /// Run only part I of N (I starts at 1), so that N processes can share the seeds
    #[arg(long, value_name = "I/N", default_value = "1/1", value_parser = part)]
    part: (u64, u64),
    /// Number of machines instead of two to seven. Above 32, the protocols avoid redundant messages
    #[arg(long, value_parser = clap::value_parser!(u8).range(2..))]
    machines: Option<u8>,
    /// Put the machines into a random topology with NAT and missing links
    #[arg(long)]
    nat: bool,
    /// Let each node attach to networks and detach on its own, instead of implicitly as daemons do
    #[arg(long)]
    explicit: bool,
    /// Start allocators in a cluster with a shared secret instead
    #[arg(long, conflicts_with_all = ["machines", "nat", "explicit", "trace"])]
    allocators: bool,
    /// Start many nodes with a shared secret at once instead
    #[arg(long, conflicts_with_all = ["machines", "nat", "explicit", "trace", "allocators"])]
    bursts: bool,
    /// Maximum number of runs to shorten a failing schedule; 0 does not shorten it
    #[arg(long, default_value_t = 400)]
    shrink: usize,
    /// Print the events of the shortest failing schedule, or of the seed given with --seed
    #[arg(long)]
    trace: bool,
}

impl Args {
    fn seeds(&self) -> impl Iterator<Item = u64> {
        let (part, parts) = self.part;
        let all = self
            .seed
            .map_or(self.from..self.from + self.seeds, |seed| seed..seed + 1);
        all.filter(move |seed| seed % parts == part - 1)
    }

    fn chaos(&self, seed: u64) -> Chaos {
        let mut size = Chaos::new(seed).size;
        size.machines = self.machines.map_or(size.machines, usize::from);
        let mut chaos = Chaos::sized(seed, size);
        if self.explicit {
            chaos = chaos.with_explicit_attachments();
        }
        if self.nat { chaos.with_nat() } else { chaos }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    if args.allocators {
        let run = |seed| allocators::run(seed, true).map(|groups| groups > 1);
        return other_seeds(&args, run, "ended with several allocators");
    }
    if args.bursts {
        return other_seeds(&args, bursts::run, "had a burst");
    }
    if let Some(seed) = args.seed {
        return one(&args, seed);
    }
    let (mut failed, mut ran, mut worst) = (0, 0, Duration::ZERO);
    for seed in args.seeds() {
        ran += 1;
        let chaos = args.chaos(seed);
        match chaos.run() {
            Ok(report) => worst = worst.max(report.converged_after),
            Err(violation) => {
                failed += 1;
                println!("seed {seed} ({}): {violation}", chaos.faults);
                explain(&args, &chaos);
            }
        }
        if ran % PROGRESS_EVERY == 0 && stderr().is_terminal() {
            eprint!("\r{ran} seeds, {failed} failed ");
        }
    }
    println!(
        "{ran} seeds, {failed} failed, slowest convergence {:.1} s",
        worst.as_secs_f64()
    );
    if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs another simulation. `run` returns whether the seed has reached the case that `reached` describes.
fn other_seeds<E: Display>(
    args: &Args,
    run: fn(u64) -> Result<bool, E>,
    reached: &str,
) -> ExitCode {
    let (mut failed, mut ran, mut count) = (0, 0, 0);
    for seed in args.seeds() {
        ran += 1;
        match run(seed) {
            Ok(has_reached) => count += usize::from(has_reached),
            Err(violation) => {
                failed += 1;
                println!("seed {seed}: {violation}");
            }
        }
    }
    println!("{ran} seeds, {failed} failed, {count} {reached}");
    ExitCode::from(u8::from(failed > 0))
}

/// Runs one seed and prints its report.
fn one(args: &Args, seed: u64) -> ExitCode {
    let chaos = args.chaos(seed);
    println!(
        "seed {seed}: {} machines, {} networks, {}",
        chaos.size.machines, chaos.size.networks, chaos.faults
    );
    if let Some(topology) = &chaos.topology {
        println!("{topology:?}");
    }
    match chaos.run() {
        Ok(report) => {
            println!("{report:#?}");
            if args.trace {
                drop(traced(&chaos));
            }
            ExitCode::SUCCESS
        }
        Err(violation) => {
            println!("{violation}");
            explain(args, &chaos);
            ExitCode::FAILURE
        }
    }
}

/// Prints the shortest schedule that violates the same property, and its events with `--trace`.
fn explain(args: &Args, chaos: &Chaos) {
    let Some((shortest, violation)) = shrink(chaos, args.shrink) else {
        return;
    };
    println!(
        "  {} of {} actions reproduce it: {violation}",
        shortest.schedule.len(),
        chaos.schedule.len()
    );
    for (at, action) in &shortest.schedule {
        println!("  {:10.6} {action}", at.as_secs_f64());
    }
    if args.trace {
        drop(traced(&shortest));
    }
}

/// Repeats a run and prints its events with virtual time: messages, state changes of members, visible entries.
fn traced(chaos: &Chaos) -> Result<Report, Violation> {
    let lines = tracing_subscriber::fmt::layer()
        .with_timer(VirtualTime)
        .with_level(false)
        .with_target(false)
        .with_ansi(false);
    let filter = Targets::new()
        .with_target("weft_protocol::netdb", Level::TRACE)
        .with_target("weft_protocol::paths", Level::TRACE)
        .with_target("simulation", Level::INFO);
    let printed = tracing_subscriber::registry().with(lines.with_filter(filter));
    tracing::subscriber::with_default(printed, || chaos.run())
}

struct VirtualTime;

impl FormatTime for VirtualTime {
    fn format_time(&self, w: &mut Writer<'_>) -> std::fmt::Result {
        write!(w, "{:10.6}", clock::now().as_secs_f64())
    }
}

/// Parses `I/N`.
fn part(text: &str) -> Result<(u64, u64), String> {
    let parsed = text
        .split_once('/')
        .and_then(|(part, parts)| Some((part.parse().ok()?, parts.parse().ok()?)));
    parsed
        .filter(|(part, parts)| (1..=*parts).contains(part))
        .ok_or_else(|| "expected I/N with I from 1 to N".to_owned())
}
