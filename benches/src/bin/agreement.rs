//! Raft performance of three real daemons on loopback: the time to create a network, compared with an fsync of the disk,
//! and the time without a leader after the leader was killed or stopped.
//!
//! Each result has the median and the 99th percentile. The output contains the load of the machine, which increases all
//! times.
#![expect(clippy::print_stdout, reason = "it is a command line tool")]

use std::{
    fs::{self, File},
    io::Write,
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, ensure};
use benches::cluster::{Cluster, build};
use clap::Parser;
use nix::sys::signal::Signal;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use weft::{api::http::types::CreateNetwork, core::model::Name};

/// Limits of the medians.
const CREATE_MAX_MS: f64 = 15.0;
const FAILOVER_MAX_MS: f64 = 1_500.0;

/// Number of voters.
const VOTERS: usize = 3;
/// Number of bytes per fsync: about the size of a log entry on disk.
const WRITE_BYTES: usize = 4_096;
/// Pause between two attempts.
const ASK_EVERY: Duration = Duration::from_millis(5);

/// Measures the performance of Raft
#[derive(Debug, Parser)]
struct Args {
    /// The program [default: build it in release mode]
    #[arg(long, value_name = "PATH")]
    weft: Option<PathBuf>,
    /// Number of networks to create
    #[arg(long, default_value_t = 200)]
    networks: u32,
    /// Number of times that the leader is killed, and that it is stopped
    #[arg(long, default_value_t = 5)]
    turns: u32,
    /// Print one line of JSON
    #[arg(long)]
    json: bool,
    /// Exit 1 if a median exceeds its limit
    #[arg(long)]
    check: bool,
}

/// Median and 99th percentile, in milliseconds.
#[derive(Clone, Copy, Debug, Serialize)]
struct Percentiles {
    median: f64,
    p99: f64,
}

#[derive(Clone, Debug, Serialize)]
struct Report {
    load: String,
    fsync_ms: Percentiles,
    create_ms: Percentiles,
    killed_ms: Percentiles,
    stopped_ms: Percentiles,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let program = match &args.weft {
        Some(program) => program.clone(),
        None => build()?,
    };
    let mut cluster = Cluster::start(&program, VOTERS, "lan").await?;
    cluster.until_leader(VOTERS).await?;
    let mut named = 0;
    let create_ms = create(&cluster, args.networks, &mut named).await?;
    let killed_ms = without(&mut cluster, Signal::SIGKILL, args.turns, &mut named).await?;
    let stopped_ms = without(&mut cluster, Signal::SIGTERM, args.turns, &mut named).await?;
    let report = Report {
        load: fs::read_to_string("/proc/loadavg")?.trim().to_owned(),
        fsync_ms: fsync(&cluster, args.networks)?,
        create_ms,
        killed_ms,
        stopped_ms,
    };
    cluster.end().await?;
    show(&report, args.json)?;
    if args.check {
        let (create, killed) = (report.create_ms.median, report.killed_ms.median);
        ensure!(
            create <= CREATE_MAX_MS,
            "creating a network takes {create:.1} ms"
        );
        ensure!(
            killed <= FAILOVER_MAX_MS,
            "electing a new leader takes {killed:.0} ms"
        );
    }
    Ok(())
}

fn show(report: &Report, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", serde_json::to_string(report)?);
        return Ok(());
    }
    let rows = [
        ("fsync", report.fsync_ms, None),
        (
            "create network, 3 voters",
            report.create_ms,
            Some(CREATE_MAX_MS),
        ),
        (
            "recovery, leader killed",
            report.killed_ms,
            Some(FAILOVER_MAX_MS),
        ),
        ("recovery, leader stopped", report.stopped_ms, None),
    ];
    for (what, spread, most) in rows {
        let most = most.map_or(String::new(), |most| format!(" (at most {most} ms)"));
        let Percentiles { median, p99 } = spread;
        println!("{what:<28} median {median:>8.1} ms, p99 {p99:>8.1} ms{most}");
    }
    println!("load: {}", report.load);
    Ok(())
}

/// Creates networks one after the other, alternating between the nodes.
async fn create(cluster: &Cluster, count: u32, named: &mut u32) -> anyhow::Result<Percentiles> {
    let mut took = Vec::new();
    for turn in 0..count {
        let client = &cluster.members[turn as usize % VOTERS].client;
        let requested = next_request(named)?;
        let begun = Instant::now();
        client.network_create(&requested).await?;
        took.push(begun.elapsed());
    }
    spread(took)
}

/// Sends a signal to the leader, and measures the time until another node can create a network.
async fn without(
    cluster: &mut Cluster,
    signal: Signal,
    turns: u32,
    named: &mut u32,
) -> anyhow::Result<Percentiles> {
    let mut took = Vec::new();
    for _ in 0..turns {
        let leader = cluster.until_leader(VOTERS).await?;
        let asked = (leader + 1) % VOTERS;
        let client = cluster.members[asked].client.clone();
        let requested = next_request(named)?;
        cluster.signal(leader, signal)?;
        let begun = Instant::now();
        while client.network_create(&requested).await.is_err() {
            let there = client.networks().await?;
            if there.iter().any(|network| network.name == requested.name) {
                break;
            }
            sleep(ASK_EVERY).await;
        }
        took.push(begun.elapsed());
        cluster.restart(leader).await?;
    }
    spread(took)
}

fn next_request(named: &mut u32) -> anyhow::Result<CreateNetwork> {
    *named += 1;
    Ok(CreateNetwork::overlay(Name::new(&format!("net{named}"))?))
}

/// Measures the disk of the daemons.
fn fsync(cluster: &Cluster, count: u32) -> anyhow::Result<Percentiles> {
    let mut file = File::create(cluster.directory().join("fsync"))?;
    let mut took = Vec::new();
    for _ in 0..count {
        file.write_all(&[7; WRITE_BYTES])?;
        let begun = Instant::now();
        file.sync_data()?;
        took.push(begun.elapsed());
    }
    spread(took)
}

fn spread(mut took: Vec<Duration>) -> anyhow::Result<Percentiles> {
    took.sort();
    let at = |part: usize| took.get((took.len() * part / 100).min(took.len().saturating_sub(1)));
    let millis = |part| -> anyhow::Result<f64> {
        Ok(at(part).context("no measurements")?.as_secs_f64() * 1e3)
    };
    Ok(Percentiles {
        median: millis(50)?,
        p99: millis(99)?,
    })
}
