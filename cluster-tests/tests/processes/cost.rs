//! The work for a new endpoint, a new network or a start must not grow with unrelated things. Counts operations instead of time, which
//! depends on the machine.

use std::{path::Path, time::Duration};

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Release, Strace, SystemCalls, Underlay};
use tokio::time::sleep;
use weft::core::model::EndpointId;

use crate::{WEFT, tables::succeed};

/// Number of endpoints of the small network.
const FEW: usize = 10;
/// Number of endpoints that are created while the operations are counted.
const CHANGES: usize = 30;
/// Number of measurements. On a busy machine, some contain more periodic work than others.
const ATTEMPTS: usize = 3;
/// Time after which the second node has received an endpoint.
const RECEIVED_AFTER: Duration = Duration::from_millis(500);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and strace"]
async fn system_calls_for_a_new_endpoint_do_not_depend_on_the_number_of_endpoints()
-> anyhow::Result<()> {
    compare([FEW, 1_000], &[0, 1]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; needs root, ip and strace"]
async fn before_release_system_calls_are_the_same_with_ten_thousand_endpoints() -> anyhow::Result<()>
{
    // Only the receiver. The creating node has ten times the endpoints of a full bridge, more than its data file caches.
    compare([FEW, 10_000], &[1]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn threads_of_the_daemon_share_one_heap() -> anyhow::Result<()> {
    /// glibc reserves this many bytes for each further heap, at a multiple of that size.
    const ARENA: u64 = 64 << 20;
    let cluster = Cluster::start(WEFT, 1).await?;
    let pid = cluster[0].pid().context("the daemon has ended")?;
    let read = |file| std::fs::read_to_string(format!("/proc/{pid}/{file}"));

    for mapping in read("maps")?.lines().filter(|it| it.contains(" ---p ")) {
        let mut words = mapping.split(['-', ' ']);
        let mut next = || u64::from_str_radix(words.next().unwrap_or_default(), 16);
        let (start, end) = (next()?, next()?);
        assert!(end % ARENA != 0 || end - start < ARENA / 2, "{mapping}");
    }
    assert!(read("comm")?.starts_with("weft"), "the name was lost");
    cluster.end().await
}

#[test]
#[cfg(all(target_arch = "x86_64", not(target_feature = "crt-static")))]
fn limit_of_the_heaps_does_not_prevent_a_start_through_the_loader() -> anyhow::Result<()> {
    let mut loader = std::process::Command::new("/lib64/ld-linux-x86-64.so.2");
    let output = loader.args([WEFT, "up", "--help"]).output()?;

    assert!(output.status.success(), "{output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_networks_cost_at_most_two_signature_checks_for_each_node() -> anyhow::Result<()> {
    const NODES: usize = 5;
    const NETWORKS: usize = 8;
    let cluster = Cluster::start(WEFT, NODES).await?;
    create_synced_network(&cluster, "first").await?;
    let before = sum(&cluster, "signature_checks_total").await?;

    for number in 0..NETWORKS {
        create_synced_network(&cluster, &format!("empty{number}")).await?;
    }

    let checks = sum(&cluster, "signature_checks_total").await? - before;
    assert!(checks <= (2 * NODES * NETWORKS) as u64, "{checks}");
    cluster.end().await
}

/// The node asks further members if an answer takes more than 50 ms, so `.config/nextest.toml` runs this test alone.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an otherwise idle machine"]
async fn restarted_node_opens_at_most_twelve_connections() -> anyhow::Result<()> {
    const NODES: usize = 20;
    const LAST: usize = NODES - 1;
    let mut cluster = Cluster::start(WEFT, NODES).await?;
    for network in ["a", "b", "c", "d"] {
        cluster.create_network(0, network).await?;
        for at in [1, 5, 9, LAST] {
            succeed(
                &cluster[at],
                &format!("table put {network} t n{at} value --wait"),
            )
            .await?;
        }
    }

    cluster[LAST].restart_with(Path::new(WEFT)).await?;
    for network in ["a", "b", "c", "d"] {
        succeed(&cluster[LAST], &format!("network inspect {network} --wait")).await?;
    }

    let status = cluster[LAST].client().status().await?;
    let dialed = status.counters["stream_connections_dialed_total"];
    assert!(dialed <= 12, "{dialed}");
    cluster.end().await
}

/// That release knows only explicit attachments.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the program of release 0.4.0"]
async fn before_release_rolled_back_node_reaches_the_nodes_without_entries() -> anyhow::Result<()> {
    let previous = Release("0.4.0").program()?;
    let mut cluster = Cluster::start(WEFT, 3).await?;
    create_synced_network(&cluster, "app").await?;

    cluster[2].restart_with(Path::new(&previous)).await?;
    cluster.until_members(3).await?;
    succeed(&cluster[2], "network inspect app --wait").await?;
    succeed(&cluster[2], "table put app t key old --wait").await?;

    for at in [0, 1] {
        assert_eq!(cluster[at].client().entries("app", "t").await?.len(), 1);
    }
    cluster.end().await
}

async fn create_synced_network(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    cluster.create_network(0, name).await?;
    for at in cluster.running() {
        succeed(&cluster[at], &format!("network inspect {name} --wait")).await?;
    }
    Ok(())
}

/// Returns the sum of a counter over all nodes.
async fn sum(cluster: &Cluster, counter: &str) -> anyhow::Result<u64> {
    let mut sum = 0;
    for at in cluster.running() {
        sum += cluster[at].client().status().await?.counters[counter];
    }
    Ok(sum)
}

/// Compares the cost on these nodes: 0 creates the endpoints, 1 receives them.
async fn compare(sizes: [usize; 2], nodes: &[usize]) -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let mut cluster = Cluster::empty_on(WEFT, underlay)?;
    // The creating node has no data plane: a bridge has 1,023 ports.
    let first = cluster.add()?;
    cluster[first].disable_dataplane();
    cluster.init_at(first).await?;
    cluster.join().await?;
    let create_network = ["network", "create", "app", "--subnet", "10.64.0.0/16"];
    cluster[0].run(&create_network).await?.done()?;
    cluster.create_endpoint(1, "app", "other").await?;

    let mut created = 0;
    let mut costs = Vec::new();
    for size in sizes {
        let last = create(&cluster, &mut created, size).await?;
        cluster.until_peer(&[1], "app", last, true).await?;
        let mut least: Option<[SystemCalls; 2]> = None;
        for _ in 0..ATTEMPTS {
            let cost = measure(&cluster, &mut created).await?;
            least = Some(least.map_or(cost, |least| [0, 1].map(|at| smaller(least[at], cost[at]))));
        }
        costs.extend(least);
    }

    for &node in nodes {
        let (few, many) = (costs[0][node], costs[1][node]);
        let grows = |few: u64, many: u64| many * 10 > few * 13;
        let has_grown = grows(few.count, many.count) || grows(few.read, many.read);
        assert!(
            !has_grown,
            "node {node}: {few:?} with {} endpoints, {many:?} with {}",
            sizes[0], sizes[1]
        );
    }
    cluster.end().await
}

/// Counts the system calls of the creating and of the receiving node.
async fn measure(cluster: &Cluster, created: &mut usize) -> anyhow::Result<[SystemCalls; 2]> {
    let first = Strace::recording(&cluster[0]).await?;
    let second = Strace::recording(&cluster[1]).await?;
    let last = create(cluster, created, *created + CHANGES).await?;
    // A check whether the second node has received the last endpoint would read all entries.
    sleep(RECEIVED_AFTER).await;
    let cost = [first.end().await?, second.end().await?];
    cluster.until_peer(&[1], "app", last, true).await?;
    Ok(cost)
}

/// Creates endpoints on the first node until there are `count`, and returns the last one.
async fn create(
    cluster: &Cluster,
    created: &mut usize,
    count: usize,
) -> anyhow::Result<EndpointId> {
    let mut last = None;
    while *created < count {
        *created += 1;
        let name = format!("e{created}");
        last = Some(cluster.create_endpoint(0, "app", &name).await?.id);
    }
    last.context("no endpoint was created")
}

fn smaller(one: SystemCalls, other: SystemCalls) -> SystemCalls {
    SystemCalls {
        count: one.count.min(other.count),
        read: one.read.min(other.read),
    }
}
