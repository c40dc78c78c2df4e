//! Arguments of `weft bench`.

use std::{path::PathBuf, time::Duration};

use clap::Subcommand;
use weft_lab::{Threshold, parse_millis};

use super::sim::percent;

#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    /// Measure the time from the write of an entry until the other nodes have it
    #[command(after_help = "\
The run needs no leader. It uses a network of its own, weft-bench, and removes it, also after ctrl-C or a crash. Each node records when the \
entries arrive. The differences between the clocks are measured and corrected. Exits 1 if an entry did not arrive, or a node \
stopped answering. \
Exits 6 during another run, or with fewer than two nodes.

Examples:
  weft bench convergence
  weft bench convergence --all-nodes --count 1000 --rate 200 --report convergence.html
  weft bench convergence --json > before.json
  weft bench convergence --compare before.json --simulate")]
    Convergence {
        /// Number of entries, at most 10000
        #[arg(long, value_name = "N", default_value_t = 100)]
        count: u32,
        /// Entries per second, at most 1000
        #[arg(long, value_name = "N", default_value_t = 20)]
        rate: u32,
        /// Size of each value in bytes
        #[arg(long, value_name = "BYTES", default_value_t = 100)]
        size: u32,
        #[command(flatten)]
        run: BenchRunArgs,
        #[command(flatten)]
        simulate: SimulateArgs,
    },
    /// Measure the time from the join and the leave of an endpoint until its entry, route and name have changed on the other nodes
    #[command(after_help = "\
The run uses an overlay network of its own, weft-bench, with one further endpoint on each node. It removes them, also after \
ctrl-C or a crash. Exits 1 if a change did not arrive, or a node stopped answering. \
Exits 6 during another run, or with fewer than two nodes.

Examples:
  weft bench endpoints
  weft bench endpoints --all-nodes --count 100 --report endpoints.html")]
    Endpoints {
        /// Number of endpoints, at most 200
        #[arg(long, value_name = "N", default_value_t = 20)]
        count: u32,
        /// Joins, and then leaves, per second, at most 50
        #[arg(long, value_name = "N", default_value_t = 10)]
        rate: u32,
        #[command(flatten)]
        run: BenchRunArgs,
    },
    /// Show a result that was saved with --json
    #[command(after_help = "\
Needs no daemon. The exit code follows the same rules as that of the run.

Examples:
  weft bench show after.json --compare before.json --report comparison.html")]
    Show {
        /// The saved result
        file: PathBuf,
        #[command(flatten)]
        report: BenchReportArgs,
        #[command(flatten)]
        simulate: SimulateArgs,
    },
}

/// Options of every run.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchRunArgs {
    /// Let all nodes make the changes in turn, not only this one
    #[arg(long)]
    pub(crate) all_nodes: bool,
    /// How long to wait for the last change, at most 60s
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_millis)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) report: BenchReportArgs,
}

/// Options for the output.
#[derive(Debug, clap::Args)]
pub(crate) struct BenchReportArgs {
    /// Write a report with figures, as one HTML file
    #[arg(long, value_name = "FILE")]
    pub(crate) report: Option<PathBuf>,
    /// Compare with a result that was saved with --json
    #[arg(long, value_name = "FILE")]
    pub(crate) compare: Option<PathBuf>,
    /// Exit 1 unless the result meets this threshold, for example 'p99 < 50ms' (repeatable)
    #[arg(long, value_name = "THRESHOLD")]
    pub(crate) require: Vec<Threshold>,
}

/// The option for a prediction.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct SimulateArgs {
    /// Also show the prediction of `weft sim` for the same size, optionally with packet loss in percent: --simulate=30
    #[arg(long, value_name = "LOSS", num_args = 0..=1, require_equals = true, default_missing_value = "0", value_parser = percent)]
    pub(crate) simulate: Option<f64>,
}
