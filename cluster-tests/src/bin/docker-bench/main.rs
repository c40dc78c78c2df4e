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
mod gone;
mod manual_vxlan;
mod memory;
mod nat;
mod net;
mod plugin_client;
mod policy;
mod probe;
mod report;
mod services;
mod traffic;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use clap::{Parser, ValueEnum};
use cluster_tests::cluster::{Engines, PublicDns};
use tokio::process::Command;

use self::report::{Report, Row};

/// Compares the performance of Weft and Docker Swarm
#[derive(Debug, Parser)]
struct Args {
    /// Measurements to run, in this order [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    rows: Vec<Row>,
    /// Number of containers that are created and removed for each system
    #[arg(long, default_value_t = 10)]
    rounds: usize,
    /// Number of times that a host is disconnected and connected again, or of clusters in the row `nat`
    #[arg(long, default_value_t = 5)]
    cuts: usize,
    /// Number of endpoints during the memory measurement
    #[arg(long, default_value_t = 200)]
    endpoints: usize,
    /// Number of short traffic measurements for each system
    #[arg(long, default_value_t = 30)]
    flows: usize,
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
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if args.part.run()? {
        return Ok(());
    }
    let rows = match args.rows.is_empty() {
        true => Row::value_variants().to_vec(),
        false => args.rows.clone(),
    };
    let mut report = Report::new(args.json);
    let program = program(&args).await?;
    for row in rows {
        measure(row, &program, &args, &mut report).await?;
    }
    report.end(args.check)
}

/// Each row has hosts of its own.
async fn measure(row: Row, program: &str, args: &Args, report: &mut Report) -> anyhow::Result<()> {
    let start = async || {
        let mut engines = Engines::start(program, 3).await?;
        let dns = PublicDns::start(&engines)?;
        engines.start_weft().await?;
        net::create(&engines).await?;
        anyhow::Ok((engines, dns))
    };
    report.begin(row);
    let (engines, _dns) = match row {
        Row::Policy => return policy::measure(program, args, report).await,
        Row::Nat => return nat::measure(program, args, report).await,
        Row::IdleHomes => return nat::measure_idle(program, report).await,
        Row::Appear | Row::Gone | Row::Traffic | Row::Memory | Row::Services | Row::Replacement => {
            start().await?
        }
    };
    let hosts = engines.hosts();
    match row {
        Row::Appear => appear::measure(hosts, args.rounds, report).await?,
        Row::Gone => gone::measure(&engines, args.cuts, report).await?,
        Row::Traffic => traffic::measure(hosts, args.flows, report).await?,
        Row::Memory => memory::measure(&hosts[0], args.endpoints, report).await?,
        Row::Services => services::measure(hosts, args, report).await?,
        Row::Replacement => services::measure_replacement(hosts, report).await?,
        Row::Policy | Row::Nat | Row::IdleHomes => {}
    }
    engines.end()
}

impl Part {
    /// Runs the selected function. Returns whether one was selected.
    fn run(&self) -> anyhow::Result<bool> {
        if let Some(name) = &self.probe {
            probe::watch_for(name)?;
        } else if self.answer {
            traffic::answer()?;
        } else if let Some(to) = self.stream {
            traffic::stream(to)?;
        } else if let Some(to) = self.ping {
            traffic::ping(to)?;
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
