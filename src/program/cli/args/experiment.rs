//! Arguments of `weft experiment`.

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use weft_lab::Threshold;

#[derive(Debug, Subcommand)]
pub(crate) enum ExperimentCommand {
    /// Measure a workload for each combination of the values that a file sweeps
    #[command(after_help = "\
Each combination gets a new cluster. Exits 1 if a threshold is not met, 2 if the target cannot execute a key of the file, and 7 if \
the experiment is incomplete. The results are also written after ctrl-C.

Examples:
  weft experiment run loss --report loss.html          an example; needs no root
  weft experiment run swim --target sim --report swim.html
  weft experiment run my.toml --target sim --csv my.csv
  sudo weft experiment run my.toml --target compose
  weft experiment run my.toml --json > before.json")]
    Run {
        /// A TOML file, or the name of an example
        file: PathBuf,
        /// Where the nodes run
        #[arg(long, value_enum, default_value_t = TargetArg::Local, ignore_case = true)]
        target: TargetArg,
        #[command(flatten)]
        result: ResultArgs,
    },
    /// Show a result that was saved with --json
    #[command(after_help = "\
Examples:
  weft experiment show after.json --compare before.json --report comparison.html")]
    Show {
        /// The saved result
        file: PathBuf,
        #[command(flatten)]
        result: ResultArgs,
    },
    /// List the examples, or print the file of one
    #[command(after_help = "\
Examples:
  weft experiment example
  weft experiment example loss > my.toml")]
    Example {
        /// Name of the example
        name: Option<String>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum TargetArg {
    /// Processes on this machine
    Local,
    /// Containers of a new Compose project; needs root
    Compose,
    /// The simulator
    Sim,
}

/// Options for the output.
#[derive(Debug, clap::Args)]
pub(crate) struct ResultArgs {
    /// Write a report with plots, as one HTML file
    #[arg(long, value_name = "FILE")]
    pub(crate) report: Option<PathBuf>,
    /// Write each single delay as CSV
    #[arg(long, value_name = "FILE")]
    pub(crate) csv: Option<PathBuf>,
    /// Compare with a result that was saved with --json
    #[arg(long, value_name = "FILE")]
    pub(crate) compare: Option<PathBuf>,
    /// Exit 1 unless each combination meets this threshold, for example 'p99 < 50ms' (repeatable)
    #[arg(long, value_name = "THRESHOLD")]
    pub(crate) require: Vec<Threshold>,
}
