//! Recovery with one of three voters: the survivor keeps all data, and the lost voters are rejected if they return.

use std::fs;

use cluster_tests::cluster::{Cluster, Observation, run};
use nix::sys::signal::Signal;
use serde_json::Value;
use weft::{
    api::http::{
        cluster::{RoleReason, VoterRole, WaitCondition},
        types::Endpoint,
    },
    store::FILE_NAME,
};

use crate::WEFT;

#[tokio::test]
async fn last_voter_recovers_the_cluster_with_all_data() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 4).await?;
    let app = cluster.create_network(0, "app").await?;
    let silent = voterless(&cluster).await?;
    let mut voters = cluster.others(silent);
    let survivor = voters.pop().expect("there are three voters");
    let kept = cluster.create_endpoint(survivor, "app", "kept").await?;
    let keys = cluster[survivor].client().keys().await?;
    let token = cluster[survivor].client().token().await?;
    let term = cluster[survivor].client().status().await?.raft.term;
    let running = recover(&cluster, survivor, &["--yes"]).await?;
    running.refused(5, &["is in use"])?;
    // The paused survivor does not receive the following changes.
    cluster[survivor].signal(Signal::SIGSTOP)?;
    let far = cluster.create_endpoint(silent, "app", "far").await?;

    // A regular stop lets these nodes store their member lists.
    for at in &voters {
        cluster[*at].stop().await?;
    }
    cluster[survivor].kill().await?;
    recover_from_its_disk(&cluster, survivor).await?;
    cluster[survivor].start()?;
    cluster[survivor].until_ready().await?;
    cluster.until_members(2).await?;
    unused_address_is_leased(&cluster, survivor, [&far, &kept]).await?;
    let more = cluster.create_network(silent, "more").await?;
    assert!(more.id > app.id && more.subnets != app.subnets);
    let status = cluster[survivor].client().status().await?;
    assert!(status.raft.term >> 32 > term >> 32, "{status:?}");
    assert_eq!(status.raft.voters, [status.node]);
    cluster
        .until_on(
            &[survivor, silent],
            "the keyring is newer than those of the lost nodes",
            async |node| {
                let ours = node.client().keys().await?;
                let good = ours.version > keys.version;
                Ok(Observation::when(good, || format!("{ours:?}")))
            },
        )
        .await?;
    assert!(cluster[silent].client().token().await? != token);
    until_both_are_listed(&cluster, survivor, silent, &far, &kept).await?;

    // They are a majority of the previous voters, and start with their old data.
    for at in &voters {
        cluster[*at].start()?;
    }
    for at in &voters {
        assert!(!cluster[*at].until_ended().await?.success());
        let logged = cluster[*at].logged();
        assert!(
            logged.contains("this node was removed from the cluster"),
            "{logged}"
        );
    }
    let after = cluster[survivor].client().status().await?;
    assert_eq!(after.raft.term, status.raft.term);

    cluster.join_through(survivor).await?;
    cluster.until_members(3).await?;
    cluster.until_leader().await?;
    cluster.create_network(silent, "grown").await?;
    cluster.end().await
}

/// Without `--yes` the command only prints its actions. It executes them once; a repetition has no effect.
async fn recover_from_its_disk(cluster: &Cluster, survivor: usize) -> anyhow::Result<()> {
    let asked = recover(cluster, survivor, &[]).await?;
    let done = recover(cluster, survivor, &["--yes", "--json"]).await?;
    let again = recover(cluster, survivor, &["--yes"]).await?;

    assert_eq!(asked.code, Some(2), "{asked:?}");
    assert!(
        asked.stdout.contains("would become the only voter"),
        "{asked:?}"
    );
    let done: Value = done.json()?;
    assert_eq!(done["removed"].as_array().map(Vec::len), Some(2));
    assert_eq!(
        (&done["networks"], &done["done"]),
        (&1.into(), &true.into())
    );
    assert!(again.done()?.contains("no recovery is needed"));
    Ok(())
}

async fn unused_address_is_leased(
    cluster: &Cluster,
    survivor: usize,
    had: [&Endpoint; 2],
) -> anyhow::Result<()> {
    // The lost voters had leased the block that contains its address.
    let create = ["endpoint", "create", "app", "next"];
    cluster
        .until_on(&[survivor], "new addresses can be leased", async |node| {
            let ran = node.run(&create).await?;
            Ok(Observation::when(ran.code == Some(0), || {
                format!("{ran:?}")
            }))
        })
        .await?;
    let endpoints = cluster[survivor].client().endpoints(Some("app")).await?;
    let next = endpoints.iter().find(|made| made.name.as_str() == "next");
    let next = next.expect("the endpoint exists").address;
    assert!(next.is_some() && had.iter().all(|had| had.address != next));
    let remove = ["endpoint", "rm", "app", "next"];
    cluster[survivor].run(&remove).await?.done()?;
    Ok(())
}

async fn until_both_are_listed(
    cluster: &Cluster,
    survivor: usize,
    silent: usize,
    far: &Endpoint,
    kept: &Endpoint,
) -> anyhow::Result<()> {
    cluster
        .until_on(
            &[survivor, silent],
            "both endpoints are listed",
            async |node| {
                let mut there = node.client().endpoints(Some("app")).await?;
                there.sort_by_key(|endpoint| endpoint.name.clone());
                let found: Vec<_> = there
                    .iter()
                    .map(|endpoint| (endpoint.id, endpoint.address))
                    .collect();
                let good = found == [(far.id, far.address), (kept.id, kept.address)];
                Ok(Observation::when(good, || format!("{there:?}")))
            },
        )
        .await
}

#[tokio::test]
async fn voters_are_listed_with_the_reason_of_their_role() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 4).await?;
    let silent = voterless(&cluster).await?;
    let leader = cluster.until_leader().await?;
    let down = (0..4)
        .find(|at| ![silent, leader].contains(at))
        .expect("four nodes");

    // Every node forwards the request to the leader.
    cluster
        .until_on(&[silent], "all voters are ready", async |node| {
            let voters = node.client().voters().await?;
            let good = (voters.wanted, voters.waits.what) == (3, WaitCondition::Nothing);
            Ok(Observation::when(good, || format!("{voters:?}")))
        })
        .await?;
    let voters = cluster[silent].client().voters().await?;
    let roles = |role| {
        voters
            .nodes
            .iter()
            .filter(|voter| voter.role == role)
            .count()
    };
    assert_eq!(
        [VoterRole::Leader, VoterRole::Voter, VoterRole::None].map(roles),
        [1, 2, 1]
    );
    let spare = voters
        .nodes
        .iter()
        .find(|voter| voter.why == RoleReason::Spare);
    assert_eq!(
        spare.map(|voter| voter.node),
        Some(cluster[silent].id().await?)
    );
    let shown = cluster[silent].run(&["cluster", "voters"]).await?;
    assert!(shown.done()?.contains("3 of 3 voters in term"), "{shown:?}");
    let json: Value = cluster[silent]
        .run(&["cluster", "voters", "--json"])
        .await?
        .json()?;
    assert_eq!(json["waits"]["for"], "nothing");

    let backup = back_up(&mut cluster, down).await?;
    for name in ["first", "second"] {
        cluster.create_network(silent, name).await?;
    }
    cluster.until_leader().await?;
    cluster[down].kill().await?;
    let name = cluster[down].name().to_owned();
    cluster
        .until_on(&[silent], "the failed voter is reported", async |node| {
            let voters = node.client().voters().await?;
            let waits = &voters.waits;
            let says = waits.what == WaitCondition::Return
                && waits
                    .name
                    .as_ref()
                    .is_some_and(|known| known.as_str() == name)
                && voters
                    .nodes
                    .iter()
                    .any(|voter| voter.why == RoleReason::Down && !voter.up);
            Ok(Observation::when(says, || format!("{voters:?}")))
        })
        .await?;
    let status = cluster[silent].run(&["status"]).await?;
    let says = format!("{name} is down: it is replaced unless it returns");
    assert!(status.done()?.contains(&says), "{status:?}");

    restore(&mut cluster, down, &backup).await?;
    cluster.end().await
}

/// Returns a copy of a node's data file, made while the daemon is stopped.
async fn back_up(cluster: &mut Cluster, at: usize) -> anyhow::Result<Vec<u8>> {
    cluster[at].stop().await?;
    let backup = fs::read(cluster[at].data_dir().join(FILE_NAME))?;
    cluster[at].start()?;
    cluster[at].until_ready().await?;
    cluster.until_leader().await?;
    Ok(backup)
}

/// Starts a voter on an older data file. It detects this, and receives the missing entries from the leader.
async fn restore(cluster: &mut Cluster, at: usize, backup: &[u8]) -> anyhow::Result<()> {
    fs::write(cluster[at].data_dir().join(FILE_NAME), backup)?;
    cluster[at].start()?;
    cluster[at].until_ready().await?;
    cluster
        .until_on(&[at], "the older data is detected", async |node| {
            let logged = node.logged();
            let detected = logged.contains("the data directory was restored or rolled back");
            Ok(Observation::when(detected, || {
                "it is not logged".to_owned()
            }))
        })
        .await?;
    cluster.until_leader().await?;
    Ok(())
}

async fn recover(
    cluster: &Cluster,
    at: usize,
    more: &[&str],
) -> anyhow::Result<cluster_tests::cluster::CommandOutput> {
    let mut command = cluster[at].weft();
    command
        .args(["cluster", "recover", "--data-dir"])
        .arg(cluster[at].data_dir())
        .args(more);
    run(command.into(), b"").await
}

/// Returns the index of a node without a vote.
async fn voterless(cluster: &Cluster) -> anyhow::Result<usize> {
    let status = cluster[0].client().status().await?;
    for at in 0..4 {
        if !status.raft.voters.contains(&cluster[at].id().await?) {
            return Ok(at);
        }
    }
    anyhow::bail!("all nodes are voters")
}
