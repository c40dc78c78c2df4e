//! Measures nodes of the library that form their cluster from a secret: the first read of a new node, and the meeting of two groups.
#![expect(clippy::print_stdout, reason = "it reports its results")]

use std::{net::SocketAddr, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use clap::Parser;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::{
    process::{Child, Command},
    time::{Instant, sleep, timeout},
};
use weft_node::{MemberState, Node, NodeBuilder};

/// All nodes listen only on the loopback interface.
const SECRET: &str = "3c9e71b4d0a85f26e7c13b98f4602da5b71e8c4f09d36a27e5b8c1f07d94a362";
const TABLE: &str = "bench";
const LIMIT: Duration = Duration::from_mins(2);
/// The time after which a node has ended the first round of its search.
const FIRST_ROUND: Duration = Duration::from_secs(7);

#[derive(Parser)]
struct Args {
    /// Number of measurements of each kind
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Run one node with this seed, until the process is killed
    #[arg(long, hide = true)]
    member: Option<SocketAddr>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if let Some(seed) = args.member {
        return Ok(start_writer(local().seed(seed)).await?.stopped().await?);
    }
    let (_, files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files, files)?;
    measure("first read", args.runs, async || first_read(false).await).await?;
    measure("first read after a crash", args.runs, async || {
        first_read(true).await
    })
    .await?;
    measure("groups of 3 and 3", args.runs, async || meeting(3).await).await?;
    measure("groups of 50 and 50", args.runs, async || meeting(50).await).await
}

async fn measure(
    name: &str,
    runs: usize,
    run: impl AsyncFn() -> anyhow::Result<Duration>,
) -> anyhow::Result<()> {
    let mut times = Vec::new();
    for _ in 0..runs {
        times.push(
            timeout(LIMIT, run())
                .await
                .context("the nodes do not converge")??,
        );
    }
    times.sort();
    let longest = times.last().context("no runs")?;
    println!(
        "{name}: median {:.3?}, maximum {longest:.3?}",
        times[runs / 2]
    );
    Ok(())
}

/// Returns the time from the start of a node until it has the entries of five others, which are its seeds.
async fn first_read(after_crash: bool) -> anyhow::Result<Duration> {
    let group = start_group(4).await?;
    let mut fifth = start_process(group[0].address())?;
    until_all_have(&group, 5).await?;
    let members = group[0].members().await?;
    if after_crash {
        fifth.kill().await?;
    }

    let begun = Instant::now();
    let node = members
        .iter()
        .fold(local(), |builder, member| builder.seed(member.address))
        .start()
        .await?;
    let entries = node.table(TABLE)?.list("").await?;
    let took = begun.elapsed();

    ensure!(
        entries.len() + usize::from(after_crash) >= 5,
        "the first read has {entries:?}"
    );
    Ok(took)
}

/// Returns the time from the start of a node of one group, at a seed address of one node of another group, until all agree.
async fn meeting(size: usize) -> anyhow::Result<Duration> {
    let mut nodes = start_group(size).await?;
    let others = start_group(size - 1).await?;
    let address = local().start().await?.address();
    nodes[size - 1].set_seeds([address]).await?;
    sleep(FIRST_ROUND).await;

    let begun = Instant::now();
    nodes.push(start_writer(local().listen(address).seed(others[0].address())).await?);
    nodes.extend(others);
    until_all_have(&nodes, 2 * size).await?;
    Ok(begun.elapsed())
}

async fn start_group(size: usize) -> anyhow::Result<Vec<Node>> {
    let mut nodes = vec![start_writer(local()).await?];
    while nodes.len() < size {
        nodes.push(start_writer(local().seed(nodes[0].address())).await?);
    }
    until_all_have(&nodes, size).await?;
    Ok(nodes)
}

async fn start_writer(builder: NodeBuilder) -> anyhow::Result<Node> {
    let node = builder.start().await?;
    node.table(TABLE)?.put(node.name(), "idle").await?;
    Ok(node)
}

fn start_process(seed: SocketAddr) -> anyhow::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(format!("--member={seed}")).stdin(Stdio::null());
    Ok(command.kill_on_drop(true).spawn()?)
}

fn local() -> NodeBuilder {
    Node::builder().secret(SECRET).listen("127.0.0.1:0")
}

/// Waits until each node has this number of entries and of live members.
async fn until_all_have(nodes: &[Node], count: usize) -> anyhow::Result<()> {
    for node in nodes {
        while node.table(TABLE)?.list("").await?.len() != count
            || node
                .members()
                .await?
                .iter()
                .filter(|member| member.state == MemberState::Alive)
                .count()
                != count
        {
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}
