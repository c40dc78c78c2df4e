//! Arguments of `weft chaos`.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use weft_lab::parse_time;

pub(super) const EXAMPLES: &str = "\
Clients write entries, create networks and endpoints, and send pings. After each round of faults the cluster must recover, \
all replicas and kernels must be correct, no acknowledged change may be lost, no address may be used twice, and all \
endpoints must reach each other, by name and through a service.

Exits 1 on a violation, after a signal or if COMMAND fails, and 7 if the test itself fails. All faults are undone and the \
report is written, also after ctrl-C. Without root, the nodes need user namespaces.

Examples:
  weft chaos --nodes 10                         random faults; needs no root
  weft chaos --seed 7 --duration 60m            repeatable, for an hour
  weft chaos --scenario leader --report chaos.html
  weft chaos --secret                           equal nodes without a leader
  weft chaos --nodes 10 --light 7               seven programs with the library, and three daemons
  sudo weft chaos --nat 3,4,5                   three of the five nodes are behind NAT
  sudo weft chaos --compose                     in the cluster of `weft compose up`
  weft chaos --scenario loss -- weft bench convergence     run a command during the faults";

#[derive(Debug, clap::Args)]
pub(crate) struct ChaosArgs {
    /// Number of nodes to start on this machine
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(3..=200))]
    pub(crate) nodes: u8,
    /// Form the cluster from a secret. It has only tables, and gets further faults: all nodes lose their data, start in a partition or
    /// without valid seeds, or replace the secret
    #[arg(long, conflicts_with = "compose")]
    pub(crate) secret: bool,
    /// Form the cluster from a secret, and start its allocator. Without --scenario, --config, --program or a command, an odd seed does so too
    #[arg(long, conflicts_with = "compose")]
    pub(crate) allocator: bool,
    /// Let the last N of the nodes run the library weft-gossip instead of a daemon. Implies --allocator, unless --secret is given
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u8).range(1..),
        conflicts_with_all = ["compose", "nat", "program", "config", "command"]
    )]
    pub(crate) light: Option<u8>,
    /// Put each of these nodes behind a NAT of its own, such as 3,4,5. Node 1 stays public; needs root on some kernels
    #[arg(
        long,
        value_name = "NODES",
        value_delimiter = ',',
        conflicts_with = "compose"
    )]
    pub(crate) nat: Vec<u8>,
    /// Let the NATs of --nat choose a random port for each flow, so the nodes behind them need a relay
    #[arg(long, requires = "nat", conflicts_with = "compose")]
    pub(crate) random_ports: bool,
    /// Use the running Compose cluster instead of new nodes; needs root [default: $COMPOSE_PROJECT_NAME, or the only one]
    #[arg(long, value_name = "PROJECT", conflicts_with = "nodes")]
    pub(crate) compose: Option<Option<String>>,
    /// Start the nodes with another weft program, such as an earlier release. Upgrades and rollbacks switch nodes between FILE
    /// and the program that runs the test
    #[arg(long, value_name = "FILE", conflicts_with = "compose")]
    pub(crate) program: Option<PathBuf>,
    /// Configuration file of all nodes, with any setting that they can share
    #[arg(long, value_name = "FILE", conflicts_with = "compose")]
    pub(crate) config: Option<PathBuf>,
    /// The faults: a TOML file, or one of the examples loss, leader, wan and secret [default: random faults]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["rounds", "duration", "longest"])]
    pub(crate) scenario: Option<PathBuf>,
    /// Seed of the faults and of the clients [default: a random one]
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Number of rounds, each with up to three random faults
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
    /// Begin new rounds until this time has passed, instead of a fixed number of rounds
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "rounds")]
    pub(crate) duration: Option<Duration>,
    /// After the last round, continue until the clients have made this number of calls about networks and endpoints
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub(crate) calls: u64,
    /// Maximum length of a random fault
    #[arg(long, value_name = "TIME", default_value = "8s", value_parser = parse_time)]
    pub(crate) longest: Duration,
    /// Time that replicas and traffic have to become correct after the recovery of the nodes
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_time)]
    pub(crate) converge_within: Duration,
    /// Write a report with a time line, as one HTML file
    #[arg(long, value_name = "FILE")]
    pub(crate) report: Option<PathBuf>,
    /// Write each call about networks and endpoints with its result, as one JSON object per line
    #[arg(long, value_name = "FILE")]
    pub(crate) history: Option<PathBuf>,
    /// Run this command instead of the clients, with WEFT_SOCKET set. The faults of each round last until it ends
    #[arg(last = true, value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
}
