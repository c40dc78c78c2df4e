//! Runs many seeds of the address simulation and prints the event counts and the failed seeds.

#![expect(clippy::print_stdout, reason = "it is a command line tool")]

use std::process::ExitCode;

use clap::Parser;
use simulation::addresses::{AddressCounts, RUN_SECONDS, run};

/// Simulates address allocation for one hour of virtual time per seed, and prints the seeds that violate a property
#[derive(Parser)]
struct Args {
    /// Number of seeds
    #[arg(long, default_value_t = 2000)]
    seeds: u64,
    /// First seed
    #[arg(long, default_value_t = 0)]
    from: u64,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let (mut total, mut failed) = (AddressCounts::default(), 0);
    for seed in args.from..args.from + args.seeds {
        match run(seed, None) {
            Ok(tally) => total += &tally,
            Err(violation) => {
                failed += 1;
                println!("seed {seed}: {violation}");
            }
        }
    }
    println!("{total:#?}");
    println!("{} seeds of {RUN_SECONDS} s, {failed} failed", args.seeds);
    if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
