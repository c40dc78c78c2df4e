//! Measures the processor time for a new endpoint in small and large networks, and the idle cost of many networks.
//!
//! ```console
//! # cargo run --release -p benches --bin scale
//! ```
//!
//! Two nodes run in network namespaces of this machine. Needs root.
#![expect(clippy::print_stdout, reason = "it is a command line tool")]

use std::{path::PathBuf, time::Duration};

use anyhow::Context;
use clap::Parser;
use cluster_tests::cluster::{Cluster, Observation, Underlay, build_daemon, until_within};
use futures_util::{StreamExt, TryStreamExt, stream};
use nix::{time::clock_getcpuclockid, unistd::Pid};
use tokio::time::{Instant, sleep};

/// Number of endpoints that are created for each measurement.
const CHANGES: usize = 100;
/// Number of endpoints that are created concurrently in a burst.
const AT_ONCE: usize = 50;
/// Duration of an idle measurement.
const IDLE: Duration = Duration::from_secs(20);
/// Time for background work after many changes.
const PAUSE: Duration = Duration::from_secs(5);
/// Time limit for a node that joins a large network.
const JOIN_MAX: Duration = Duration::from_secs(60);
const NETWORK: &str = "app";

/// Measures the cost of changes in networks of different sizes
#[derive(Parser)]
struct Args {
    /// Numbers of local endpoints; a bridge has 1,023 ports
    #[arg(long, value_delimiter = ',', default_values_t = [10, 600])]
    local: Vec<usize>,
    /// Numbers of endpoints on another node
    #[arg(long, value_delimiter = ',', default_values_t = [10, 10_000])]
    remote: Vec<usize>,
    /// Numbers of networks
    #[arg(long, value_delimiter = ',', default_values_t = [10, 200])]
    networks: Vec<usize>,
    /// The daemon to measure; built with the profile of this program if not given
    #[arg(long, value_name = "PATH")]
    weft: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let program = match args.weft {
        Some(program) => program.canonicalize()?,
        None => build_daemon().await?,
    };
    let program = program.to_string_lossy();
    println!("| measured | processor time or memory |\n|---|---:|");
    local(&program, &args.local).await?;
    remote(&program, &args.remote).await?;
    networks(&program, &args.networks).await
}

/// Measures `create` and `join` on the creating node, which has a data plane.
async fn local(program: &str, sizes: &[usize]) -> anyhow::Result<()> {
    let cluster = start(program, true).await?;
    let mut created = 0;
    for size in sizes {
        create(&cluster, &mut created, *size, AT_ONCE).await?;
        let [creator, _] = changes(&cluster, &mut created, 1).await?;
        println!("| create and join, {size} local endpoints | {creator:.1} ms |");
    }
    cluster.stop_quietly();
    Ok(())
}

/// Measures the node that receives entries, and a node that joins the network at the end.
async fn remote(program: &str, sizes: &[usize]) -> anyhow::Result<()> {
    let mut cluster = start(program, false).await?;
    let mut created = 0;
    for size in sizes {
        create(&cluster, &mut created, *size, AT_ONCE).await?;
        let [creator, receiver] = changes(&cluster, &mut created, 1).await?;
        println!("| the same without a data plane, {size} endpoints | {creator:.1} ms |");
        println!("| received entry, {size} endpoints | {receiver:.2} ms |");
        let [_, receiver] = changes(&cluster, &mut created, AT_ONCE).await?;
        println!("| received entry in a burst, {size} endpoints | {receiver:.2} ms |");
    }
    let began = Instant::now();
    cluster.join().await?;
    cluster.create_endpoint(2, NETWORK, "new").await?;
    let last = cluster[0].client().endpoints(Some(NETWORK)).await?.len();
    let joined = until_within(JOIN_MAX, "the new node has all endpoints", async || {
        let listed = cluster[2].client().endpoints(Some(NETWORK)).await?.len();
        Ok(Observation::when(listed >= last, || listed.to_string()))
    });
    joined.await?;
    let (took, memory) = (began.elapsed().as_secs_f64(), megabytes(&cluster, 2)?);
    println!(
        "| a node starts and joins a network of {last} endpoints | {took:.1} s, {memory} MB |"
    );
    cluster.stop_quietly();
    Ok(())
}

/// Measures an idle node with an endpoint in each network.
async fn networks(program: &str, sizes: &[usize]) -> anyhow::Result<()> {
    let cluster = start(program, true).await?;
    let (mut created, mut endpoints) = (0, 0);
    for size in sizes {
        while created < *size {
            created += 1;
            let network = format!("w{created}");
            cluster.create_network(0, &network).await?;
            for node in [0, 1] {
                cluster
                    .create_endpoint(node, &network, &format!("e{node}"))
                    .await?;
            }
        }
        sleep(PAUSE).await;
        let before = processor_ms(&cluster, 0)?;
        sleep(IDLE).await;
        let percent = (processor_ms(&cluster, 0)? - before) / IDLE.as_secs_f64() / 10.0;
        let memory = megabytes(&cluster, 0)?;
        println!("| idle node, {size} networks | {percent:.2} % of a core, {memory} MB |");
        let [_, receiver] = changes(&cluster, &mut endpoints, 1).await?;
        println!("| received entry, {size} networks | {receiver:.2} ms |");
    }
    cluster.stop_quietly();
    Ok(())
}

/// Starts two nodes with an endpoint on the second one. The first one has a data plane if `carries` is true.
async fn start(program: &str, carries: bool) -> anyhow::Result<Cluster> {
    let underlay = Underlay::create(3)?;
    let mut cluster = Cluster::empty_on(program, underlay)?;
    let first = cluster.add()?;
    if !carries {
        cluster[first].disable_dataplane();
    }
    cluster.init_at(first).await?;
    cluster.join().await?;
    let create = ["network", "create", NETWORK, "--subnet", "10.64.0.0/12"];
    cluster[0].run(&create).await?.done()?;
    cluster.create_endpoint(1, NETWORK, "other").await?;
    Ok(cluster)
}

/// Creates endpoints on the first node until there are `count`, some of them concurrently.
async fn create(
    cluster: &Cluster,
    created: &mut usize,
    count: usize,
    concurrently: usize,
) -> anyhow::Result<()> {
    let names = (*created + 1..=count).map(|number| format!("e{number}"));
    let requests = names.map(|name| async move {
        cluster.create_endpoint(0, NETWORK, &name).await?;
        anyhow::Ok(())
    });
    let requests = stream::iter(requests).buffer_unordered(concurrently);
    requests.try_collect::<()>().await?;
    *created = count.max(*created);
    Ok(())
}

/// Returns the processor time of both nodes for one new endpoint, in milliseconds.
async fn changes(
    cluster: &Cluster,
    created: &mut usize,
    concurrently: usize,
) -> anyhow::Result<[f64; 2]> {
    sleep(PAUSE).await;
    let times = || anyhow::Ok([processor_ms(cluster, 0)?, processor_ms(cluster, 1)?]);
    let before = times()?;
    let count = *created + CHANGES;
    create(cluster, created, count, concurrently).await?;
    sleep(Duration::from_millis(500)).await;
    let after = times()?;
    Ok([0, 1].map(|at| (after[at] - before[at]) / CHANGES as f64))
}

/// Returns the processor time that a node has used, including threads that have ended, in milliseconds.
fn processor_ms(cluster: &Cluster, at: usize) -> anyhow::Result<f64> {
    let pid = cluster[at].pid().context("the node does not run")?;
    let time = clock_getcpuclockid(Pid::from_raw(pid.try_into()?))?.now()?;
    Ok(Duration::from(time).as_secs_f64() * 1_000.0)
}

fn megabytes(cluster: &Cluster, at: usize) -> anyhow::Result<u64> {
    Ok(cluster[at].resident()? / 1_000_000)
}
