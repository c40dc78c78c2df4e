//! Networks, endpoints, services, entries and nodes come and go for an hour. The resources of the other nodes must level off.
//!
//! `WEFT_MINUTES` sets another duration.

#![expect(clippy::print_stderr, reason = "`--nocapture` shows the measurements")]

use std::{fs, os::unix::fs::MetadataExt, time::Duration};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Node, Observation, Sandbox, Underlay, until};
use serde_json::json;
use tokio::time::{Instant, sleep_until};
use weft::api::http::types::{Blob, PutEntry};

use crate::WEFT;

/// Number of the nodes that stay. The next one is replaced again and again.
const STAYING: usize = 3;
/// The minimum duration of a round.
const ROUND: Duration = Duration::from_secs(4);
/// The host of the replicas, which have a secret and no data directory.
const REPLICA: usize = STAYING + 1;
/// Number of the entries that each round writes and removes.
const ENTRIES: usize = 50;
/// For memory, descriptors and the data file: by how much the maximum may grow in the last quarter. A steady leak that doubles the
/// value during the run adds 14 %.
const RESOURCES: [(&str, f64); 3] = [
    ("bytes of memory", 1.05),
    ("descriptors", 1.1),
    ("bytes of the data file", 1.05),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and an hour; .ci/release runs it"]
async fn before_release_memory_descriptors_and_data_file_level_off() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(4)?, STAYING).await?;

    check_resources(cluster, async |_, _| Ok(())).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and an hour; .ci/release runs it"]
async fn before_release_resources_level_off_with_a_secret_and_changing_replicas()
-> anyhow::Result<()> {
    let cluster = Cluster::start_with_secret_on(WEFT, Underlay::create(5)?, STAYING).await?;

    check_resources(cluster, run_replica).await
}

async fn check_resources(
    mut cluster: Cluster,
    after_round: impl AsyncFn(&mut Cluster, usize) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let minutes = std::env::var("WEFT_MINUTES").map_or(Ok(60), |text| text.parse())?;
    cluster.until_leader().await?;
    cluster.join().await?;
    cluster.create_network(0, "app").await?;
    let _server = Sandbox::join(&cluster[0], "app", "server").await?;

    let mut maxima = [[[0_u64; 3]; STAYING]; 4];
    let mut round = 0;
    for of_quarter in &mut maxima {
        let end = Instant::now() + Duration::from_mins(minutes) / 4;
        while Instant::now() < end {
            let next = Instant::now() + ROUND;
            let done = Box::pin(async {
                run_round(&mut cluster, round).await?;
                after_round(&mut cluster, round).await
            });
            let done = done.await;
            done.with_context(|| format!("round {round}"))?;
            sleep_until(next).await;
            for (at, of_node) in of_quarter.iter_mut().enumerate() {
                for (most, now) in of_node.iter_mut().zip(resources(&cluster[at])?) {
                    *most = now.max(*most);
                }
            }
            round += 1;
        }
        eprintln!("after {round} rounds, maxima of each node: {of_quarter:?}");
    }

    for at in 0..STAYING {
        for (resource, (name, factor)) in RESOURCES.into_iter().enumerate() {
            let quarters = maxima.map(|of_quarter| of_quarter[at][resource]);
            let [first, second, third, last] = quarters;
            let is_level = last as f64 <= first.max(second).max(third) as f64 * factor;
            ensure!(is_level, "node {at} still grows: {quarters:?} {name}");
        }
    }
    cluster.end().await
}

async fn run_round(cluster: &mut Cluster, round: usize) -> anyhow::Result<()> {
    let (first, second) = (&cluster[round % 4], &cluster[(round + 1) % 4]);
    let network = format!("net{round}");
    let options = ["", " --encrypted", " -o weft.policy=audit", " --ipv6"][round / 4 % 4];
    run(first, &format!("network create {network}{options}")).await?;
    run(second, &format!("network applied {network}")).await?;
    for network in [&network, "app"] {
        use_endpoints([first, second], network, round).await?;
        use_entries([first, second], network, round).await?;
    }
    run(second, &format!("network rm {network}")).await?;

    first.client().metrics().await?;
    if round.is_multiple_of(7) {
        // A finding is no subject of this test.
        first.run_line("status --all").await?;
    }
    if round % 5 == 4 {
        replace_node(cluster, round.is_multiple_of(2)).await?;
    }
    Ok(())
}

async fn use_endpoints(nodes: [&Node; 2], network: &str, round: usize) -> anyhow::Result<()> {
    let names = [format!("client{round}"), format!("web{round}")];
    let client = Sandbox::join(nodes[0], network, &names[0]).await?;
    let web = Sandbox::join(nodes[1], network, &names[1]).await?;
    let service = format!("{network} {}", names[1]);
    until("the endpoints reach each other", async || {
        Ok(Observation::Satisfied(client.check(&web).await?))
    })
    .await?;

    run(
        nodes[0],
        &format!("service create {service} -p {}:80", 10_000 + round),
    )
    .await?;
    run(nodes[1], &format!("service rm {service}")).await?;

    for (node, name) in nodes.into_iter().zip(&names) {
        node.client().endpoint_remove(network, name).await?;
    }
    run(nodes[0], &format!("network applied {network}")).await
}

/// The last entry expires, and the others are removed.
async fn use_entries(nodes: [&Node; 2], network: &str, round: usize) -> anyhow::Result<()> {
    let [writer, reader] = nodes.map(Node::client);
    let table = format!("table{round}");
    let query = serde_json::from_value(json!({ "network": network, "table": table }))?;
    let mut watch = reader.watch(&query).await?;
    let entry: PutEntry = serde_json::from_value(json!({ "value": "v".repeat(100) }))?;
    for number in 0..ENTRIES {
        let key: Blob = serde_json::from_value(json!(format!("key{round}-{number}")))?;
        writer.put_with(network, &table, &key, &entry).await?;
        writer.remove(network, &table, &key).await?;
    }
    run(
        nodes[0],
        &format!("table put {network} {table} key{round} value --ttl 10s"),
    )
    .await?;
    watch.next().await.context("the watch has ended")??;
    Ok(())
}

/// The last node leaves or fails, and its host joins as a new member.
async fn replace_node(cluster: &mut Cluster, has_failed: bool) -> anyhow::Result<()> {
    if has_failed {
        cluster.power_off(STAYING).await?;
        cluster.until_members(STAYING).await?;
        run(&cluster[0], &format!("node rm {}", cluster[STAYING].name())).await?;
    } else {
        run(&cluster[STAYING], "leave").await?;
        cluster[STAYING].until_ended().await?;
    }
    cluster[STAYING].lose_data()?;
    cluster.join_at(STAYING, 0).await?;
    cluster.until_members(STAYING + 1).await
}

/// A replica with a new name starts, writes an entry, and leaves or crashes.
async fn run_replica(cluster: &mut Cluster, round: usize) -> anyhow::Result<()> {
    if round == 0 {
        cluster.add()?;
        cluster[REPLICA].disable_dataplane();
        cluster[REPLICA].set("WEFT_EPHEMERAL", "true");
    }
    let seed = cluster[round % STAYING].address().to_string();
    let name = format!("replica{round}");
    let replica = &mut cluster[REPLICA];
    replica.set("WEFT_JOIN", &seed);
    replica.start_as(replica.up_as(&name))?;
    replica.until_ready().await?;
    run(
        replica,
        &format!("table put _cluster workers {name} idle --wait"),
    )
    .await?;
    if round.is_multiple_of(2) {
        replica.kill().await?;
    } else {
        replica.stop().await?;
    }
    cluster.until_members(STAYING + 1).await
}

async fn run(node: &Node, line: &str) -> anyhow::Result<()> {
    node.run_line(line).await?.done().map(drop)
}

/// Returns the values of [`RESOURCES`].
fn resources(node: &Node) -> anyhow::Result<[u64; 3]> {
    let pid = node.pid().context("the daemon has ended")?;
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.count();
    let file = fs::metadata(node.data_dir().join("weft.redb"))?;
    Ok([node.allocated()?, descriptors as u64, file.size()])
}
