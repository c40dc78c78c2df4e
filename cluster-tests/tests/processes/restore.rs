//! Restores from a backup: the decisions that the backup lacks are repeated, or their endpoints are removed.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, CommandOutput, DEADLINE, FakeClock, Node, Observation, Underlay, until,
};
use tokio::time::timeout;
use weft::{
    core::overlay::is_encrypted,
    store::{FILE_NAME, Store},
    transport::clock,
};

use crate::{WEFT, plugin_faults::until_shown, released::until_entries};

#[tokio::test]
async fn second_host_repeats_the_encryption_and_drops_a_lost_network() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;
    cluster.create_network(0, "app").await?;
    cluster.create_network(0, "plain").await?;
    let kept = cluster.create_endpoint(1, "plain", "kept").await?;
    let token = cluster[0].client().token().await?;
    let file = back_up(&cluster, 1).await?;
    assert_eq!(fs::metadata(&file)?.permissions().mode() & 0o777, 0o600);
    let file = back_up(&cluster, 0).await?;
    let lost = cluster.create_network(0, "secret").await?;
    cluster.create_endpoint(1, "secret", "db").await?;
    cluster[0]
        .run(&["network", "encrypt", "app"])
        .await?
        .done()?;
    cluster[0]
        .run(&["keys", "rotate", "--retire"])
        .await?
        .done()?;

    cluster[0].kill().await?;
    restore(&cluster[0], &file, true)
        .await?
        .refused(5, &["has the data of node n1"])?;
    cluster[0].lose_data()?;
    assert_eq!(restore(&cluster[0], &file, false).await?.code, Some(2));
    restore(&cluster[0], &file, true).await?.done()?;
    cluster[0].start()?;

    until_healthy(&cluster).await?;
    assert!(is_encrypted(
        &cluster[0].client().network("app").await?.network.options
    ));
    assert!(cluster[0].client().token().await? != token);
    until_warning(&cluster[1], "network secret was removed").await?;
    let public = cluster.create_network(0, "public").await?;
    assert!(public.id != lost.id && public.subnets[0].vni != lost.subnets[0].vni);
    cluster.until_peer(&[0], "plain", kept.id, true).await?;
    cluster.create_endpoint(0, "plain", "new").await?;
    cluster.end().await
}

#[tokio::test]
async fn restore_and_recovery_warn_of_a_former_voter_that_runs() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;
    let file = back_up(&cluster, 0).await?;
    cluster[1].stop().await?;
    let warning = format!("n1 at {} accepts connections", cluster[0].address());
    let directory = cluster[1].data_dir().display().to_string();

    let recovery = format!("cluster recover --data-dir {directory}");
    let recovered = cluster[1].run_line(&recovery).await?;
    cluster[1].lose_data()?;
    let restored = restore(&cluster[1], &file, true).await?;

    ensure!(recovered.stderr.contains(&warning), "{recovered:?}");
    ensure!(restored.stderr.contains(&warning), "{restored:?}");
    restored.done()?;
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test]
async fn survivor_repeats_a_removal() -> anyhow::Result<()> {
    let [removed, survivor] = [3, 4];
    let mut cluster = Cluster::start(WEFT, 3).await?;
    for _ in [removed, survivor] {
        cluster.join().await?;
    }
    let file = back_up(&cluster, 0).await?;
    cluster[removed].stop().await?;
    cluster[survivor].run(&["node", "rm", "n4"]).await?.done()?;
    cluster[survivor].stop().await?;

    lose_voters(&mut cluster, &file).await?;

    // Without a pause between the requests, so that a short time of health is found.
    let until_named = async {
        loop {
            let Ok(status) = cluster[0].client().status().await else {
                tokio::task::yield_now().await;
                continue;
            };
            ensure!(!status.obstacles().is_empty(), "{status:?}");
            if status.problems.concat().contains("has reported its own") {
                return Ok(());
            }
        }
    };
    timeout(DEADLINE, until_named).await??;
    ensure!(cluster[0].client().healthy().await.is_err());
    cluster[survivor].start()?;
    until_problem(&cluster[0], "five minutes after the removal").await?;
    cluster[removed].start()?;
    ensure!(!cluster[removed].until_ended().await?.success());
    cluster.end().await
}

#[tokio::test]
async fn later_member_is_admitted_again_without_its_conflicting_endpoint() -> anyhow::Result<()> {
    let later = 3;
    let mut cluster = Cluster::start(WEFT, 3).await?;
    cluster.create_network(0, "app").await?;
    let file = back_up(&cluster, 0).await?;
    cluster.join().await?;
    let taken = cluster.create_endpoint(later, "app", "taken").await?;
    let kept = cluster.create_endpoint(later, "app", "kept").await?;
    cluster[later].stop().await?;

    lose_voters(&mut cluster, &file).await?;
    until_healthy(&cluster).await?;
    let address = taken.address.context("no address")?.0.addr().to_string();
    let create = [
        "endpoint",
        "create",
        "app",
        "new",
        "--join",
        "--address",
        &address,
    ];
    cluster[0].run(&create).await?.done()?;
    cluster[later].start()?;

    until("the later member has published its endpoint", async || {
        let endpoints = cluster[0].client().endpoints(Some("app")).await?;
        let has = |id| endpoints.iter().any(|endpoint| endpoint.id == id);
        assert!(!has(taken.id), "an address exists twice: {endpoints:?}");
        Ok(Observation::when(has(kept.id), || format!("{endpoints:?}")))
    })
    .await?;
    until_warning(
        &cluster[later],
        &format!("its address {address} was assigned on another node"),
    )
    .await?;
    until_healthy(&cluster).await?;
    cluster.create_endpoint(later, "app", "more").await?;
    cluster.end().await
}

#[tokio::test]
async fn copied_data_directory_is_recovered_at_the_start() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 1).await?;
    let copy = copy_data(&mut cluster, &[0]).await?;
    let lost = cluster.create_network(0, "secret").await?;

    cluster[0].stop().await?;
    fs::rename(&copy[0], cluster[0].data_dir().join(FILE_NAME))?;
    cluster[0].start()?;

    until_healthy(&cluster).await?;
    assert_ne!(cluster.create_network(0, "public").await?.id, lost.id);
    cluster.end().await
}

/// The file is overwritten in place, as by the rollback of a virtual machine. So only the other host can detect it.
#[tokio::test]
async fn endpoint_and_entry_stay_out_of_a_new_network_with_the_same_id() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;
    let copy = copy_data(&mut cluster, &[0]).await?;
    let lost = cluster.create_network(0, "secret").await?;
    cluster.create_endpoint(1, "secret", "db").await?;
    let put = cluster[1].run_line("table put secret t k v").await?;
    put.done()?;

    cluster[1].stop().await?;
    roll_back(&mut cluster, &[0], &copy).await?;
    assert_eq!(cluster.create_network(0, "public").await?.id, lost.id);
    cluster.create_network(0, "more").await?;
    cluster[1].start()?;

    until("the second host has the new network", async || {
        let endpoints = cluster[0].client().endpoints(Some("public")).await?;
        assert!(endpoints.is_empty(), "{endpoints:?}");
        cluster[1].client().healthy().await?;
        Ok(Observation::Satisfied(()))
    })
    .await?;
    until_warning(&cluster[1], "network secret was removed").await?;
    let new = cluster.create_endpoint(1, "public", "web").await?;
    cluster.until_peer(&[0], "public", new.id, true).await?;
    assert_eq!(cluster[1].client().endpoints(None).await?.len(), 1);
    ensure!(cluster[0].logged().contains("the cluster is recovered"));
    assert_eq!(cluster[1].client().entries("public", "t").await?, []);
    check_no_entry_was_restored(&cluster[1])?;
    cluster.end().await
}

#[tokio::test]
async fn crashed_learner_proves_a_rollback_with_its_raft_state() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;

    lose_network_after_a_crash(&mut cluster, 1).await?;

    check_no_entry_was_restored(&cluster[1])?;
    ensure!(cluster[0].logged().contains("the cluster is recovered"));
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow"]
async fn entries_stay_out_of_a_new_network_after_an_undetected_rollback() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;
    cluster.join().await?;

    lose_network_after_a_crash(&mut cluster, 3).await?;

    check_no_entry_was_restored(&cluster[3])?;
    cluster.end().await
}

#[tokio::test]
async fn rolled_back_voters_stop_deciding_until_they_are_recovered() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;
    cluster.join().await?;
    let copies = copy_data(&mut cluster, &[0, 1, 2]).await?;
    cluster.create_network(3, "lost").await?;

    roll_back(&mut cluster, &[0, 1, 2], &copies).await?;

    until_problem(&cluster[3], "weft cluster recover").await?;
    let refused = cluster[0].run(&["network", "create", "new"]).await?;
    assert_eq!(refused.code, Some(6), "{refused:?}");
    cluster[0].stop().await?;
    let directory = cluster[0].data_dir();
    let directory = directory.to_string_lossy();
    let recover = [
        "cluster",
        "recover",
        "--yes",
        "--keep",
        "n2",
        "--keep",
        "n3",
        "--data-dir",
        &directory,
    ];
    cluster[0].run(&recover).await?.done()?;
    cluster[0].start()?;
    for voter in [1, 2] {
        cluster[voter].stop().await?;
        cluster[voter].start()?;
    }
    until_healthy(&cluster).await?;
    cluster.create_network(3, "new").await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs faketime"]
async fn node_returns_from_a_snapshot_older_than_a_start_with_a_wrong_clock() -> anyhow::Result<()>
{
    let mut cluster = Cluster::start(WEFT, 2).await?;
    let _clock = lose_start_with_wrong_clock(&mut cluster).await?;

    cluster[1].start()?;

    cluster[1].until_ready().await?;
    cluster[1].run_line("table put app t k new").await?.done()?;
    until_entries(&cluster, "app", "t", &["k=new"]).await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root, ip and faketime"]
async fn node_returns_from_such_a_snapshot_although_its_link_comes_up_late() -> anyhow::Result<()> {
    let mut cluster =
        Cluster::start_without_dataplane_on(WEFT, (Underlay::create(2)?, None), 2).await?;
    let _clock = lose_start_with_wrong_clock(&mut cluster).await?;
    cluster.underlay()?.plug(0, false)?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;

    cluster.underlay()?.plug(0, true)?;

    // The daemon restarts by itself, before or after this write.
    until_shown(&cluster[1], "table put app t k new", 0, "").await?;
    until_entries(&cluster, "app", "t", &["k=new"]).await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and faketime"]
async fn boot_number_is_not_repeated_if_the_clock_was_ahead_before_the_snapshot()
-> anyhow::Result<()> {
    let mut cluster =
        Cluster::start_without_dataplane_on(WEFT, (Underlay::create(2)?, None), 2).await?;
    cluster.create_network(0, "app").await?;
    cluster[1].stop().await?;
    let clock = FakeClock::install(&mut cluster[1])?;
    clock.set(3_600)?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    cluster[1].stop().await?;
    clock.set(0)?;
    let file = cluster[1].data_dir().join(FILE_NAME);
    let snapshot = fs::read(&file)?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    let put = cluster[1].run_line("table put app t k lost --wait --min-nodes 1");
    put.await?.done()?;
    cluster[1].stop().await?;
    fs::write(&file, snapshot)?;
    cluster.underlay()?.plug(0, false)?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;

    cluster.underlay()?.plug(0, true)?;

    until_shown(&cluster[1], "table put app t k new", 0, "").await?;
    until_entries(&cluster, "app", "t", &["k=new"]).await?;
    cluster.end().await
}

#[tokio::test]
async fn boot_number_is_not_repeated_after_a_rollback_within_a_second() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 1).await?;
    cluster[0].stop().await?;
    // As after several quick starts, so that the test does not depend on its own speed.
    Store::open(cluster[0].data_dir().as_ref())?.start(clock::wall().0 / 1_000 + 8)?;
    let file = cluster[0].data_dir().join(FILE_NAME);
    let snapshot = fs::read(&file)?;

    let mut following = Vec::new();
    for _ in 0..2 {
        fs::write(&file, &snapshot)?;
        cluster[0].start()?;
        cluster[0].until_ready().await?;
        cluster[0].stop().await?;
        following.push(Store::open(cluster[0].data_dir().as_ref())?.start(0)?);
    }

    assert!(following[0] < following[1], "{following:?}");
    cluster.end().await
}

#[tokio::test]
async fn damaged_backup_is_refused() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 1).await?;
    let file = back_up(&cluster, 0).await?;
    let whole = fs::read(&file)?;
    cluster[0].stop().await?;
    cluster[0].lose_data()?;

    for (content, cause) in [
        (&whole[..whole.len() - 1], "incomplete or damaged"),
        (&whole[1..], "is no backup"),
    ] {
        fs::write(&file, content)?;
        restore(&cluster[0], &file, true)
            .await?
            .refused(2, &[cause])?;
    }
    assert_eq!(fs::read_dir(cluster[0].data_dir())?.count(), 0);
    Ok(())
}

/// Repeats the command, because a new learner receives the log after a moment.
pub(crate) async fn back_up(cluster: &Cluster, at: usize) -> anyhow::Result<PathBuf> {
    let file = cluster.place().join("backup");
    until("the backup is written", async || {
        cluster[at]
            .run(&["cluster", "backup", &file.to_string_lossy()])
            .await?
            .done()?;
        Ok(Observation::Satisfied(()))
    })
    .await?;
    Ok(file)
}

/// Stops the three voters, and restores the first.
async fn lose_voters(cluster: &mut Cluster, file: &Path) -> anyhow::Result<()> {
    for voter in 0..3 {
        cluster[voter].kill().await?;
    }
    cluster[0].lose_data()?;
    restore(&cluster[0], file, true).await?.done()?;
    cluster[0].start()
}

pub(crate) async fn restore(node: &Node, file: &Path, yes: bool) -> anyhow::Result<CommandOutput> {
    let (file, directory) = (file.to_string_lossy(), node.data_dir());
    let directory = directory.to_string_lossy();
    let mut command = vec!["cluster", "restore", &file, "--data-dir", &directory];
    command.extend(yes.then_some("--yes"));
    node.run(&command).await
}

async fn copy_data(cluster: &mut Cluster, nodes: &[usize]) -> anyhow::Result<Vec<PathBuf>> {
    let mut copies = Vec::new();
    for at in nodes {
        cluster[*at].stop().await?;
    }
    for at in nodes {
        let copy = cluster.place().join(format!("copy-{at}"));
        fs::copy(cluster[*at].data_dir().join(FILE_NAME), &copy)?;
        copies.push(copy);
        cluster[*at].start()?;
    }
    until_healthy(cluster).await?;
    Ok(copies)
}

async fn roll_back(
    cluster: &mut Cluster,
    nodes: &[usize],
    copies: &[PathBuf],
) -> anyhow::Result<()> {
    for at in nodes {
        cluster[*at].kill().await?;
    }
    for (at, copy) in nodes.iter().zip(copies) {
        fs::write(cluster[*at].data_dir().join(FILE_NAME), fs::read(copy)?)?;
        cluster[*at].start()?;
    }
    cluster[nodes[0]].until_ready().await.map(drop)
}

pub(crate) async fn until_healthy(cluster: &Cluster) -> anyhow::Result<()> {
    let is_healthy = async |node: &Node| {
        node.client().healthy().await?;
        let members = node.client().status().await?.members;
        Ok(Observation::when(
            members.alive == cluster.running().len() as u64,
            || format!("{members:?}"),
        ))
    };
    cluster
        .until_on(&cluster.running(), "all nodes are healthy", is_healthy)
        .await
}

async fn until_problem(node: &Node, text: &str) -> anyhow::Result<()> {
    until(text, async || {
        let problems = node.client().status().await?.problems.join("; ");
        Ok(Observation::when(problems.contains(text), || problems))
    })
    .await
}

async fn until_warning(node: &Node, text: &str) -> anyhow::Result<()> {
    until(text, async || {
        let warnings = node.client().status().await?.warnings.join("; ");
        Ok(Observation::when(warnings.contains(text), || warnings))
    })
    .await
}

/// The entry of a lost network would be visible only until the setup of the new one, so a read could miss it.
fn check_no_entry_was_restored(node: &Node) -> anyhow::Result<()> {
    let log = node.logged();
    let restored = log.lines().rfind(|line| line.contains("restored entries"));
    ensure!(
        restored.context("no restore")?.contains("entries=0"),
        "{log}"
    );
    Ok(())
}

/// Lets the second node run and write with a clock that is ahead. Then stops it, corrects the clock, and rolls its disk back.
async fn lose_start_with_wrong_clock(cluster: &mut Cluster) -> anyhow::Result<FakeClock> {
    cluster.create_network(0, "app").await?;
    let copy = copy_data(cluster, &[1]).await?;
    cluster[1].stop().await?;
    let clock = FakeClock::install(&mut cluster[1])?;
    clock.set(3_600)?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    let put = cluster[1].run_line("table put app t k lost --wait --min-nodes 1");
    put.await?.done()?;
    cluster[1].stop().await?;

    clock.set(0)?;
    fs::write(cluster[1].data_dir().join(FILE_NAME), fs::read(&copy[0])?)?;
    Ok(clock)
}

/// A node writes in a new network, and crashes before it has stored its position in the cluster log. It returns after all other nodes were
/// rolled back, and have assigned the id again.
async fn lose_network_after_a_crash(cluster: &mut Cluster, at: usize) -> anyhow::Result<()> {
    let voters = cluster.others(at);
    cluster[at].stop().await?;
    let received = Store::open(&cluster[at].data_dir())?.received_log()?;
    cluster[at].start()?;
    until_healthy(cluster).await?;
    let copies = copy_data(cluster, &voters).await?;
    let lost = cluster.create_network(0, "secret").await?;
    cluster.create_endpoint(at, "secret", "db").await?;
    cluster[at]
        .run_line("table put secret t k v")
        .await?
        .done()?;
    cluster[at].kill().await?;
    Store::open(&cluster[at].data_dir())?.set_received_log(received)?;

    roll_back(cluster, &voters, &copies).await?;
    cluster.until_leader().await?;
    assert_eq!(cluster.create_network(0, "public").await?.id, lost.id);
    // The new log must be longer than the lost one.
    for name in ["b", "c", "d"] {
        cluster.create_network(0, name).await?;
    }
    cluster[at].start()?;
    until_warning(&cluster[at], "network secret was removed").await?;
    until_healthy(cluster).await
}
