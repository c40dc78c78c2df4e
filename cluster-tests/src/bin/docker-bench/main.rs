//! Compares Weft with Docker Swarm on the same three engines, measured alternately in one run.
//!
//! ```console
//! # cargo run --release -p cluster-tests --bin docker-bench
//! # cargo run --release -p cluster-tests --bin docker-bench -- --rows gone,traffic --json
//! ```
//!
//! The hosts are the same as in the tests. This program runs in the network namespace of a container to measure from its
//! view. Some measurements include a reference: a local bridge, or a manually configured VXLAN. Needs root.

#![expect(clippy::print_stdout, reason = "it is a command line tool")]

mod appear;
mod away;
mod batch;
mod creation;
mod entries;
mod external;
mod first_query;
mod footprint;
mod gone;
mod joins;
mod manual_vxlan;
mod memory;
mod nat;
mod net;
mod policy;
mod probe;
mod queries;
mod report;
mod services;
mod traffic;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use clap::Parser;
use cluster_tests::cluster::{Engines, PublicDns};
use tokio::process::Command;

use self::report::{Report, Row};

/// Compares the performance of Weft and Docker Swarm
#[derive(Debug, Parser)]
struct Args {
    /// Measurements to run, in this order [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    rows: Vec<Row>,
    /// Number of containers that are created and removed for each system, or of networks in the row `creation`
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Number of times that a host is disconnected and connected again, that an endpoint ends in the row `away`, or of
    /// clusters in the row `nat`
    #[arg(long, default_value_t = 5)]
    cuts: usize,
    /// Time for which daemons are away in the row `away`
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    outage: u64,
    /// Number of endpoints that are created and joined through the plugin socket alone
    #[arg(long, default_value_t = 200)]
    joins: usize,
    /// Number of containers that run on one host, in the rows `others` and `footprint`
    #[arg(long, default_value_t = 500)]
    others: usize,
    /// Number of endpoints during the memory measurement
    #[arg(long, default_value_t = 200)]
    endpoints: usize,
    /// Number of short traffic measurements for each system
    #[arg(long, default_value_t = 30)]
    flows: usize,
    /// Number of new containers that send a first query, or open a first connection in the row `policy`
    #[arg(long, default_value_t = 1000)]
    starts: usize,
    /// Number of queries for each name and system
    #[arg(long, default_value_t = 10_000)]
    queries: usize,
    /// Number of hosts that create a network at the same time
    #[arg(long, default_value_t = 10)]
    creators: u8,
    /// Number of services among which a backend changes
    #[arg(long, default_value_t = 5_000)]
    services: usize,
    /// Time after which a request counts as lost in the row `services`; more on an emulated processor
    #[arg(long, default_value_t = 20, value_name = "MILLISECONDS")]
    request_limit: u64,
    /// Print JSON: one object for each line of the table
    #[arg(long)]
    json: bool,
    /// Exit 1 if a target is missed
    #[arg(long)]
    check: bool,
    /// The program to measure; built if not given
    #[arg(long)]
    program: Option<PathBuf>,
    #[command(flatten)]
    part: Part,
}

/// The functions of this program inside a namespace.
#[derive(Debug, clap::Args)]
#[group(multiple = false)]
struct Part {
    /// Probe this name
    #[arg(long, hide = true)]
    probe: Option<String>,
    /// Respond to traffic measurements
    #[arg(long, hide = true)]
    answer: bool,
    /// Measure throughput to this address
    #[arg(long, hide = true)]
    stream: Option<SocketAddr>,
    /// Measure round trips to this address
    #[arg(long, hide = true)]
    ping: Option<SocketAddr>,
    /// Measure requests over one connection to this address
    #[arg(long, hide = true)]
    request: Option<SocketAddr>,
    /// Measure new connections to this address
    #[arg(long, hide = true)]
    connect: Option<SocketAddr>,
    /// Measure kernel entries in this namespace
    #[arg(long, hide = true)]
    entries: bool,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if args.part.run().await? {
        return Ok(());
    }
    let rows = match args.rows.is_empty() {
        true => Row::ALL.to_vec(),
        false => args.rows.clone(),
    };
    let mut report = Report::new(args.json);
    let (on_engines, alone): (Vec<Row>, Vec<Row>) =
        rows.into_iter().partition(|row| row.needs_engines());
    if !on_engines.is_empty() {
        on_three_engines(&args, &on_engines, &mut report).await?;
    }
    for row in alone {
        report.begin(row);
        if row == Row::Away {
            away::measure(&program(&args).await?, &args, &mut report).await?;
        } else if row == Row::Ports {
            services::ports::measure(&program(&args).await?, args.flows, &mut report).await?;
        } else if row == Row::Queries {
            queries::measure(&program(&args).await?, args.queries, &mut report).await?;
        } else if row == Row::Policy {
            policy::measure(&program(&args).await?, &args, &mut report).await?;
        } else if row == Row::Nat {
            nat::measure(&program(&args).await?, &args, &mut report).await?;
        } else if row == Row::IdleHomes {
            nat::measure_idle(&program(&args).await?, &mut report).await?;
        } else if row == Row::Creation {
            creation::measure(&program(&args).await?, &args, &mut report).await?;
        } else {
            entries::measure(&mut report).await?;
        }
    }
    report.end(args.check)
}

async fn on_three_engines(args: &Args, rows: &[Row], report: &mut Report) -> anyhow::Result<()> {
    let mut engines = Engines::start(&program(args).await?, 3).await?;
    let _dns = PublicDns::start(&engines).await?;
    engines.start_weft().await?;
    net::create(&engines).await?;
    for row in rows {
        report.begin(*row);
        match row {
            Row::Appear => appear::measure(engines.hosts(), args.rounds, report).await?,
            Row::Others => appear::measure_among_others(engines.hosts(), args, report).await?,
            Row::Encrypted => {
                appear::measure_encrypted(engines.hosts(), args.rounds, report).await?;
            }
            Row::Gone => gone::measure(&engines, args.cuts, report).await?,
            Row::Traffic => traffic::measure(engines.hosts(), args.flows, report).await?,
            Row::Joins => joins::measure(engines.hosts(), args, report).await?,
            Row::Memory => memory::measure(&engines.hosts()[0], args.endpoints, report).await?,
            Row::First => first_query::measure(engines.hosts(), args.starts, report).await?,
            Row::External => external::measure(&engines.hosts()[1], args.queries, report).await?,
            Row::Footprint => footprint::measure(&engines.hosts()[1], args.others, report).await?,
            Row::Services => services::measure(engines.hosts(), args, report).await?,
            Row::Replacement => services::measure_replacement(engines.hosts(), report).await?,
            Row::ManyServices => {
                services::many::measure(engines.hosts(), args.services, report).await?;
            }
            Row::Away
            | Row::Ports
            | Row::Queries
            | Row::Policy
            | Row::Nat
            | Row::IdleHomes
            | Row::Creation
            | Row::Entries => {}
        }
    }
    engines.end()
}

impl Part {
    /// Runs the selected function. Returns whether one was selected.
    async fn run(&self) -> anyhow::Result<bool> {
        if let Some(name) = &self.probe {
            probe::watch_for(name)?;
        } else if self.answer {
            services::ports::answer()?;
            traffic::answer()?;
        } else if let Some(to) = self.stream {
            traffic::stream(to)?;
        } else if let Some(to) = self.ping {
            traffic::ping(to)?;
        } else if let Some(to) = self.request {
            services::ports::request(to)?;
        } else if let Some(to) = self.connect {
            services::ports::connect(to)?;
        } else if self.entries {
            entries::in_this_namespace().await?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}

/// Returns the path of the program to measure.
async fn program(args: &Args) -> anyhow::Result<String> {
    let program = match &args.program {
        Some(program) => program
            .canonicalize()
            .context("cannot find the program to measure")?,
        None => build().await?,
    };
    Ok(program.to_string_lossy().into_owned())
}

/// Builds the static release binary, as users install it.
async fn build() -> anyhow::Result<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut build = Command::new("cargo");
    build.args(["static", "--locked"]).current_dir(&root);
    ensure!(build.status().await?.success(), "cannot build the program");
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
    Ok(target.join("x86_64-unknown-linux-gnu/release/weft"))
}
