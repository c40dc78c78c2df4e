//! A cluster can go back to the previous release as long as it has used no new feature.

use std::path::Path;

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Observation, Release};
use serde_json::Value;
use tokio::task::JoinSet;
use weft::{api::http::pools::SetPools, raft::RaftTimings};

use crate::{WEFT, released::until_entries};

/// Number of concurrent clients that fill the Raft log.
const WRITERS: u64 = 20;

#[tokio::test]
#[ignore = "needs the program of the previous release"]
async fn previous_release_reads_everything_that_ordinary_operation_stores() -> anyhow::Result<()> {
    let previous = Release::PREVIOUS.program()?;
    let mut cluster = Cluster::start(&previous, 3).await?;
    cluster.create_network(0, "old").await?;
    cluster.create_endpoint(1, "old", "old").await?;
    replace_programs(&mut cluster, WEFT).await?;

    // The first round ends up in the snapshot, the second one stays in the log.
    operate(&mut cluster, 1).await?;
    write_snapshot(&cluster).await?;
    operate(&mut cluster, 2).await?;
    let stored = state(&cluster).await?;
    replace_programs(&mut cluster, &previous).await?;

    cluster
        .until_on(&[0], "the previous release lists the same", async |_| {
            let found = state(&cluster).await?;
            Ok(Observation::when(found == stored, || {
                format!("{found:#?} instead of {stored:#?}")
            }))
        })
        .await?;
    until_entries(&cluster, "app2", "notes", &["kept=value"]).await?;
    until_entries(
        &cluster,
        "app2",
        "lives",
        &["timed=value", "with-web=value"],
    )
    .await?;
    operate(&mut cluster, 3).await?;
    cluster.end().await
}

/// Uses the features that the previous release also has.
async fn operate(cluster: &mut Cluster, round: u8) -> anyhow::Result<()> {
    let network = format!("app{round}");
    let script = format!(
        "0 network create {network} --subnet 10.{round}.0.0/24 --ipv6 -o mtu=1400
        0 network create secret{round} --encrypted
        0 network create later{round}
        0 network encrypt later{round}
        0 network create removed --driver null
        0 network rm removed
        0 ipam pools --set base=10.10{round}.0.0/16,size=24
        0 endpoint create {network} web --join
        1 endpoint create {network} fixed --address 10.{round}.0.7 --join
        1 endpoint create {network} removed --join
        1 endpoint rm {network} removed
        2 endpoint create {network} db --join
        2 endpoint create {network} left --join
        2 endpoint leave {network} left
        0 table put {network} notes kept value
        0 table put {network} notes removed value
        0 table rm {network} notes removed
        0 table put {network} lives timed value --ttl 1h
        0 table put {network} lives with-web value --endpoint web
        0 node label round={round}
        0 network create inner{round} --internal
        0 network update {network} -o mtu=1380
        0 service create {network} web --port 80:8080 --sticky
        0 service create {network} removed
        0 service rm {network} removed
        2 endpoint drain {network} db
        0 network update {network} -o weft.policy=enforce
        2 endpoint label {network} db weft.allow=web:5432
        0 token --rotate
        0 keys rotate"
    );
    for line in script.lines() {
        let words: Vec<_> = line.split_whitespace().collect();
        let node = &cluster[words[0].parse()?];
        node.run(&words[1..]).await?.done()?;
    }

    // A host joins and leaves. It runs the same program as the others.
    let at = cluster.add()?;
    let program = cluster[0].weft().get_program().to_owned();
    cluster[at].run_program(Path::new(&program));
    cluster.join_at(at, 0).await?;
    cluster.until_members(4).await?;
    cluster[at].run(&["leave"]).await?.done()?;
    cluster[at].until_ended().await?;
    cluster.until_members(3).await?;
    cluster.until_leader().await.map(drop)
}

/// Appends as many entries to the Raft log as the voters need to write a snapshot.
async fn write_snapshot(cluster: &Cluster) -> anyhow::Result<()> {
    let leader = cluster.until_leader().await?;
    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        let client = cluster[leader].client().clone();
        let pool = "base=10.200.0.0/16,size=24"
            .parse()
            .map_err(anyhow::Error::msg)?;
        let pools = SetPools { pools: vec![pool] };
        writers.spawn(async move {
            for _ in 0..RaftTimings::default().snapshot_every.div_ceil(WRITERS) {
                client.set_default_pools(&pools).await?;
            }
            anyhow::Ok(())
        });
    }
    writers.join_all().await.into_iter().collect()
}

/// Returns what each node lists.
async fn state(cluster: &Cluster) -> anyhow::Result<Vec<Value>> {
    let mut state = Vec::new();
    for at in cluster.running() {
        let client = cluster[at].client();
        for network in client.networks().await? {
            state.push(serde_json::to_value(network)?);
        }
        let id = cluster[at].id().await?;
        let endpoints = client.endpoints(None).await?;
        for own in endpoints.iter().filter(|endpoint| endpoint.node == id) {
            state.push(serde_json::to_value(own)?);
        }
        let services = cluster[at].run(&["--json", "service", "ls"]).await?;
        for mut service in services.json::<Vec<Value>>()? {
            // Newer releases may list more fields.
            let fields = ["name", "network", "addresses", "ports", "sticky"];
            state.extend(fields.map(|field| service[field].take()));
        }
        state.push(serde_json::to_value(client.labels().await?)?);
        state.push(serde_json::to_value(client.default_pools().await?)?);
    }
    Ok(state)
}

/// Restarts one node after the other with a program.
async fn replace_programs(cluster: &mut Cluster, program: &str) -> anyhow::Result<()> {
    for at in cluster.running() {
        let restarted = cluster[at].restart_with(Path::new(program)).await;
        restarted.with_context(|| format!("cannot start {program}"))?;
        cluster.until_members(3).await?;
        cluster.until_leader().await?;
    }
    Ok(())
}
