//! Full disks: the daemon continues to run, writes are rejected with an error that tells the operator what to do, and the
//! node recovers automatically when there is free space.

use std::time::Duration;

use cluster_tests::cluster::{Cluster, Observation, OnDisk, Strace, until};
use serde_json::Value;
use tokio::time::sleep;
use weft::{api::http::types::CreateNetwork, core::model::Name};

use crate::{WEFT, secret::until_fault};

/// Disk size in bytes, several times the minimum that a node needs to start.
const DISK: u64 = 16 * 1024 * 1024;
/// Time after which a node has repeated a failed write of its member list.
const MEMBERS_RETRIED_WITHIN: Duration = Duration::from_secs(12);

#[tokio::test]
#[ignore = "needs root"]
async fn leader_with_full_disk_is_replaced_and_recovers_with_free_space() -> anyhow::Result<()> {
    let cluster = Cluster::start_on_disks(WEFT, 3, (OnDisk::Data, DISK)).await?;
    let full = cluster.until_leader().await?;
    let others = cluster.others(full);
    cluster.create_network(full, "app").await?;
    let web = cluster.create_endpoint(full, "app", "web").await?;
    let pid = cluster[full].pid();

    cluster[full].fill_disk()?;
    until_disk_full(&cluster, full, others[0]).await?;

    cluster.create_network(others[0], "meanwhile").await?;
    cluster
        .until_on(&cluster.running(), "another node leads", async |node| {
            let leader = node.client().status().await?.leader;
            let led = leader.is_some() && leader != Some(cluster[full].id().await?);
            Ok(Observation::when(led, || format!("{leader:?}")))
        })
        .await?;
    let listed = cluster[full].run(&["endpoint", "ls", "app", "--json"]);
    assert_eq!(listed.await?.json::<Value>()?[0]["name"], "web");
    cluster.until_peer(&others, "app", web.id, true).await?;
    reports_full_disk(&cluster, full).await?;

    cluster[full].free_disk()?;
    cluster.until_leader().await?;
    cluster.create_endpoint(full, "app", "more").await?;
    let status = cluster[full].client().status().await?;
    assert!(!status.disk.full, "{status:?}");
    assert_eq!(cluster[full].pid(), pid);
    let logged = cluster[full].logged();
    for once in ["disk full: cannot write", "the disk has space again"] {
        let lines = logged.lines().filter(|line| line.contains(once));
        assert_eq!(lines.count(), 1, "{once}: {logged}");
    }
    cluster.end().await
}

/// The log is written continuously to the same disk.
#[tokio::test]
#[ignore = "needs root"]
async fn node_whose_log_is_on_the_full_disk_continues_and_restarts() -> anyhow::Result<()> {
    let disk = (OnDisk::Everything, DISK);
    let mut cluster = Cluster::start_on_disks(WEFT, 1, disk).await?;
    cluster[0].set("WEFT_LOG", "trace");
    cluster[0].stop().await?;
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster.create_network(0, "app").await?;
    cluster.create_endpoint(0, "app", "web").await?;

    cluster[0].fill_disk()?;
    until_disk_full(&cluster, 0, 0).await?;
    let listed = cluster[0].run(&["endpoint", "ls", "app", "--json"]);
    assert_eq!(listed.await?.json::<Value>()?[0]["name"], "web");
    let refused = cluster[0].run(&["network", "create", "more"]).await?;
    refused.refused(6, &["disk full", "free some disk space"])?;
    cluster[0].stop().await?;
    // The daemon either waits for free space or finds enough to start.
    cluster[0].start()?;
    cluster[0].free_disk()?;

    cluster[0].until_ready().await?;
    cluster.create_network(0, "more").await?;
    let listed = cluster[0].run(&["endpoint", "ls", "app", "--json"]);
    assert_eq!(listed.await?.json::<Value>()?[0]["name"], "web");
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and strace"]
async fn raft_continues_after_the_file_system_was_read_only() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let syncs = Strace::syncs_failing_with(&cluster[0], "EROFS").await?;
    let put = cluster[0]
        .run_line("table put _cluster t k v --json")
        .await?;
    let hasty = cluster[0]
        .client()
        .clone()
        .with_deadline(Duration::from_secs(2));
    let during = hasty
        .network_create(&CreateNetwork::overlay(Name::new("during")?))
        .await;
    let checked = cluster[0].run_line("status --check").await?;
    syncs.end().await?;

    cluster.create_network(0, "after").await?;

    cluster[0].client().healthy().await?;
    assert!(
        checked
            .stdout
            .contains("the writes to this node's disk fail"),
        "{checked:?}"
    );
    assert!(
        checked.done().is_err() && !checked.stdout.contains("TCP"),
        "{checked:?}"
    );
    assert!(put.stderr.contains(r#""timed_out""#), "{put:?}");
    assert_eq!(put.code, Some(6));
    assert!(during.is_err());
    // The failed put was logged as an error.
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test]
#[ignore = "needs root and strace"]
async fn hanging_disk_is_reported_and_keeps_no_expired_entry() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let node = &cluster[0];
    let entries = async || anyhow::Ok(node.client().entries("_cluster", "t").await?.len());
    node.run_line("table put _cluster t lease v --ttl 15s")
        .await?
        .done()?;
    let syncs = Strace::hanging_syncs(node).await?;

    let hanging = async {
        until_fault(node, "has not finished for more than").await?;
        let health = node.client().healthy().await;
        let blames_disk = health.is_err_and(|error| error.to_string().contains("has not finished"));
        let seen = (blames_disk, entries().await?);
        syncs.end().await?;
        anyhow::Ok(seen)
    };
    let renewal = node.run_line("table put _cluster t lease v --ttl 1h");
    let (renewal, seen) = tokio::try_join!(renewal, hanging)?;

    assert_eq!(seen, (true, 0));
    renewal.done()?;
    assert_eq!(entries().await?, 1);
    node.client().healthy().await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and strace"]
async fn status_and_doctor_report_a_disk_that_cannot_be_read() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let reads = Strace::failing_reads(&cluster[0]).await?;
    // A failed write closes the file, so that no read comes from the cache.
    let put = cluster[0].run_line("table put _cluster t k v").await?;

    until_fault(&cluster[0], "this node's disk fail").await?;
    let doctor = cluster[0].run_line("doctor").await?;

    reads.end().await?;
    assert!(doctor.stdout.contains("check the disk"), "{doctor:?}");
    assert!(put.done().is_err());
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test]
#[ignore = "needs root and strace"]
async fn node_works_while_its_log_is_blocked() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let log = Strace::hanging_log(&cluster[0]).await?;

    // Each of these is logged.
    for name in ["one", "two", "three"] {
        cluster.create_network(0, name).await?;
    }

    cluster[0].client().healthy().await?;
    assert!(!cluster[0].logged().contains("three"));
    log.end().await?;
    until("the log has the waiting lines", async || {
        let logged = cluster[0].logged();
        Ok(Observation::when(logged.contains("three"), || logged))
    })
    .await?;
    cluster.end().await
}

#[tokio::test]
async fn deleted_data_file_is_reported() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;

    std::fs::remove_dir_all(cluster[0].data_dir())?;

    until_fault(&cluster[0], "has been deleted").await?;
    assert!(cluster[0].client().healthy().await.is_err());
    cluster.stop_quietly();
    Ok(())
}

/// On a full disk, the write of the small member list may still find free pages in the data file. So the syncs fail instead.
#[tokio::test]
#[ignore = "needs root and strace"]
async fn member_that_joined_while_the_disk_failed_is_stored_later() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;
    let syncs = Strace::failing_syncs(&cluster[2]).await?;
    cluster.join().await?;
    let newest = cluster[3].id().await?;
    until("the write of the member list fails", async || {
        let logged = cluster[2].logged();
        // The log has the id until the name is known.
        let names = ["n4".to_owned(), newest.to_string()];
        let is_up = |name| logged.contains(&format!("member is up node={name}"));
        let is_known = names.iter().any(is_up);
        let has_failed = is_known && logged.contains("cannot store the member list");
        Ok(Observation::when(has_failed, || logged))
    })
    .await?;

    syncs.end().await?;
    sleep(MEMBERS_RETRIED_WITHIN).await;
    for at in [2, 0, 1, 3] {
        cluster[at].kill().await?;
    }
    cluster[2].start()?;
    cluster[2].until_ready().await?;

    let members = cluster[2].client().members().await?;
    let is_known = members.iter().any(|member| member.node == newest);
    assert!(is_known, "{members:?}");
    cluster.end().await
}

/// Creates networks through node `asked` until node `full` reports a full disk.
async fn until_disk_full(cluster: &Cluster, full: usize, asked: usize) -> anyhow::Result<()> {
    let mut made = 0;
    until("the node reports a full disk", async || {
        made += 1;
        let requested = CreateNetwork::overlay(Name::new(&format!("filler{made}"))?);
        let created = cluster[asked].client().network_create(&requested).await;
        let role = cluster[full].client().status().await?.raft.role;
        Ok(Observation::when(role == "disk_full", || {
            format!("{role}, network {made}: {created:?}")
        }))
    })
    .await
}

/// Checks that a node with a full disk reports it and rejects writes.
async fn reports_full_disk(cluster: &Cluster, full: usize) -> anyhow::Result<()> {
    let value = "x".repeat(60_000);
    let put = ["table", "put", "app", "notes", "key", &value];
    let refused = cluster[full].run(&put).await?;
    refused.refused(6, &["disk full", "free some disk space"])?;
    let status = cluster[full].client().status().await?;
    assert!(status.disk.full && status.ready, "{status:?}");
    let checked = cluster[full].run(&["status", "--check"]).await?;
    assert_eq!(checked.code, Some(6), "{checked:?}");
    let file = cluster[full].data_dir().join("weft.redb");
    let reported = format!("no space left for {}: free some space", file.display());
    assert!(checked.stdout.contains(&reported), "{}", checked.stdout);
    Ok(())
}
