//! Commands with `--wait`: until all members have received a removal, and until a returned node has all entries.

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Observation, Profile, Underlay, inside};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::Value;
use weft::api::{
    client::ClientError,
    http::types::{Code, SyncState, WatchEvent, WatchQuery},
};

use crate::{WEFT, released::until_entries, tables::request};

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn leave_with_wait_reports_members_that_may_lack_it() -> anyhow::Result<()> {
    // The other nodes must not detect the paused node during the test.
    let cluster = Cluster::start_with(WEFT, 3, Profile::Wan).await?;
    cluster.create_network(0, "app").await?;
    let web = cluster.create_endpoint(0, "app", "web").await?;
    cluster.create_endpoint(0, "app", "db").await?;
    cluster.until_peer(&[1, 2], "app", web.id, true).await?;
    until_synced(&cluster).await?;

    let left = cluster[0]
        .run(&["--json", "endpoint", "leave", "app", "web", "--wait"])
        .await?;

    let left: Value = left.json()?;
    assert_eq!(left["state"], "created");
    assert_eq!(left["applied"]["applied"], true);
    for at in [1, 2] {
        let there = cluster[at].client().endpoints(Some("app")).await?;
        let names: Vec<&str> = there.iter().map(|found| found.name.as_str()).collect();
        assert_eq!(names, ["db"]);
    }

    cluster[2].signal(Signal::SIGSTOP)?;
    let waited = cluster[0]
        .run(&[
            "endpoint",
            "leave",
            "app",
            "db",
            "--wait",
            "--timeout",
            "500ms",
        ])
        .await?;
    let put = cluster[0]
        .run(&[
            "table",
            "put",
            "app",
            "t",
            "k",
            "v",
            "--wait",
            "--timeout",
            "500ms",
        ])
        .await?;
    let applied = cluster[0]
        .run(&["network", "applied", "app", "--timeout", "500ms"])
        .await?;
    for waited in [&waited, &put, &applied] {
        assert_eq!(waited.code, Some(6), "{waited:?}");
        assert!(waited.stderr.starts_with("weft: "), "{waited:?}");
        assert!(
            waited.stderr.contains("have not confirmed it: n3\n"),
            "{waited:?}"
        );
    }
    assert!(waited.stdout.contains("created"), "{waited:?}");
    assert_eq!(put.stdout, "k put\n");
    assert_eq!(cluster[1].client().endpoints(Some("app")).await?, []);

    cluster[2].signal(Signal::SIGCONT)?;
    let applied = cluster[0]
        .run(&["network", "applied", "app", "--timeout", "60s"])
        .await?;
    applied.done()?;
    assert_eq!(cluster[2].client().endpoints(Some("app")).await?, []);
    let got = cluster[2].run(&["table", "get", "app", "t", "k"]).await?;
    assert_eq!(got.done()?, "v");
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn returned_node_reports_when_it_has_all_entries() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_with(WEFT, 3, Profile::Wan).await?;
    cluster.create_network(0, "app").await?;
    for n in 0..50 {
        let key = format!("k{n}");
        let put = cluster[0].client();
        put.put("app", "t", &key.as_str().into(), "v".into())
            .await?;
    }
    until_synced(&cluster).await?;
    let listed: Value = cluster[1].run(&["--json", "network", "ls"]).await?.json()?;
    assert_eq!(listed[0]["sync"], "synced");
    let status: Value = cluster[1].run(&["--json", "status"]).await?.json()?;
    assert_eq!(status["sync"]["synced"], 1);
    assert_eq!(status["cluster_sync"], "synced");

    // The possible sources of the entries are paused.
    cluster[2].stop().await?;
    for at in [0, 1] {
        cluster[at].signal(Signal::SIGSTOP)?;
    }
    cluster[2].start()?;
    cluster[2].until_ready().await?;
    cluster
        .until_on(&[2], "the node has attached to the network", async |node| {
            let detail = node.client().network("app").await?;
            Ok(Observation::when(detail.sync.is_some(), || {
                "not yet".to_owned()
            }))
        })
        .await?;
    let early = cluster[2]
        .run(&["network", "inspect", "app", "--wait", "--timeout", "300ms"])
        .await?;
    let shown: Value = cluster[2]
        .run(&["--json", "network", "inspect", "app"])
        .await?
        .json()?;
    for at in [0, 1] {
        cluster[at].signal(Signal::SIGCONT)?;
    }
    let late = cluster[2]
        .run(&["network", "inspect", "app", "--wait", "--timeout", "60s"])
        .await?;

    assert_eq!(early.code, Some(6), "{early:?}");
    assert!(
        early.stderr.contains("syncing on this node after 300ms"),
        "{early:?}"
    );
    assert_eq!(shown["sync"], "syncing");
    late.done()?;
    let entries = cluster[2].client().entries("app", "t").await?;
    assert_eq!(entries.len(), 50);
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn node_without_streams_reports_degraded_sync() -> anyhow::Result<()> {
    let underlay = Underlay::create(3)?;
    let host = underlay.host(2).path();
    let mut cluster = Cluster::start_without_dataplane_on(WEFT, (underlay, None), 3).await?;
    cluster.create_network(0, "app").await?;
    // Too large for datagrams, so it needs a stream.
    let large = "v".repeat(4_000);
    let put = cluster[0].client();
    put.put("app", "t", &"k".into(), large.as_str().into())
        .await?;
    until_synced(&cluster).await?;

    // A firewall that rejects TCP connections but accepts UDP datagrams.
    cluster[2].kill().await?;
    inside(&host, &["nft", NO_STREAMS])?;
    cluster[2].start()?;
    cluster[2].until_ready().await?;
    cluster
        .until_on(&[2], "the node reports missing entries", async |node| {
            let shown = node.client().network("app").await?.sync;
            let degraded = shown == Some(SyncState::Degraded);
            Ok(Observation::when(degraded, || format!("{shown:?}")))
        })
        .await?;
    let lines = [
        "table get app t k",
        "table watch app",
        "network rm app",
        "endpoint ls",
        "endpoint inspect app web",
        "service ls",
    ];
    let (refusals, document) = tokio::try_join!(
        try_join_all(lines.map(|line| cluster[2].run_line(line))),
        request(&cluster[2], "GET /v1/discovery/traefik", ""),
    )?;
    let waited = cluster[2].run(&["network", "inspect", "app"]).await?;
    let status: Value = cluster[2].run(&["--json", "status"]).await?.json()?;
    inside(&host, &["nft", "delete table inet no_streams"])?;
    let late = cluster[2]
        .run(&["network", "inspect", "app", "--wait", "--timeout", "60s"])
        .await?;

    assert!(waited.done()?.contains("degraded"), "{waited:?}");
    assert_eq!(status["sync"]["degraded"], 1);
    assert_eq!(document.0, 503, "{document:?}");
    for refused in refusals {
        assert_eq!(refused.code, Some(6), "{refused:?}");
        assert!(
            refused.stderr.contains("has not synced network app"),
            "{refused:?}"
        );
    }
    assert!(
        status["problems"]
            .to_string()
            .contains("refuses to read tables"),
        "{status}"
    );
    late.done()?;
    let got = cluster[2].run(&["table", "get", "app", "t", "k"]).await?;
    assert_eq!(got.done()?, large);
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn node_that_started_alone_denies_no_entry_of_a_returned_peer() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let host = underlay.host(0).path();
    let mut cluster = Cluster::start_without_dataplane_on(WEFT, (underlay, None), 2).await?;
    cluster.create_network(0, "app").await?;
    let large = "v".repeat(4_000);
    cluster[1]
        .run(&["table", "put", "app", "t", "k", &large])
        .await?
        .done()?;
    cluster[0].stop().await?;
    cluster.underlay()?.plug(1, false)?;
    cluster[0].start()?;
    cluster
        .until_on(&[0], "the node is synced without a peer", async |node| {
            let shown = node.client().network("app").await?.sync;
            Ok(Observation::when(shown == Some(SyncState::Synced), || {
                format!("{shown:?}")
            }))
        })
        .await?;

    inside(&host, &["nft", NO_STREAMS])?;
    cluster.underlay()?.plug(1, true)?;
    cluster.until_members(2).await?;

    let read = cluster[0].run_line("table get app t k").await?;
    read.refused(6, &["has not synced network app"])?;
    inside(&host, &["nft", "delete table inet no_streams"])?;
    until_entries(&cluster, "app", "t", &[&format!("k={large}")]).await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn entry_that_was_deleted_in_a_partition_does_not_appear_after_it() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_without_dataplane_on(WEFT, (underlay, None), 2).await?;
    cluster.create_network(0, "app").await?;
    for line in ["table put app t deleted 1", "table put app t kept 1 --wait"] {
        cluster[1].run_line(line).await?.done()?;
    }
    cluster.underlay()?.plug(1, false)?;
    cluster.until_members(1).await?;
    cluster[1]
        .run_line("table rm app t deleted")
        .await?
        .done()?;
    let query = WatchQuery {
        network: "app".to_owned(),
        ..WatchQuery::default()
    };
    let mut watch = cluster[0].client().watch(&query).await?;
    watch.next().await.context("the watch has ended")??;

    cluster.underlay()?.plug(1, true)?;

    until_entries(&cluster, "app", "t", &["kept=1"]).await?;
    loop {
        if let WatchEvent::Change(first) = watch.next().await.context("the watch has ended")?? {
            assert_eq!(first.key, "kept".into());
            return cluster.end().await;
        }
    }
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn returning_member_delays_no_get_or_put_of_another_key() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let host = underlay.host(0).path();
    let cluster = Cluster::start_without_dataplane_on(WEFT, (underlay, None), 2).await?;
    cluster.create_network(0, "app").await?;
    let [healthy, returning] = [0, 1].map(|at| cluster[at].client());
    healthy.put("app", "t", &"own".into(), "1".into()).await?;
    let put = cluster[1].run_line("table put app t other 1 --wait");
    put.await?.done()?;
    cluster.underlay()?.plug(1, false)?;
    cluster.until_members(1).await?;
    // Without streams this value cannot be fetched, so the log stays hidden up to its limit.
    let large = "v".repeat(4_000);
    returning
        .put("app", "t", &"other".into(), large.as_str().into())
        .await?;
    inside(&host, &["nft", NO_STREAMS])?;
    // A connection can outlast the short partition.
    let of_open_ones = "add rule inet no_streams in iif != lo meta l4proto tcp drop";
    inside(&host, &["nft", of_open_ones])?;
    let query = WatchQuery {
        network: "app".to_owned(),
        ..WatchQuery::default()
    };
    let mut watch = healthy.watch(&query).await?;
    watch.next().await.context("the watch has ended")??;

    cluster.underlay()?.plug(1, true)?;
    cluster.until_members(2).await?;
    healthy.entry("app", "t", &"own".into()).await?;
    let taken = healthy.put("app", "t", &"other".into(), "2".into()).await;
    healthy.put("app", "t", &"own".into(), "2".into()).await?;

    assert!(matches!(taken, Err(ClientError::Refused(failure)) if failure.code == Code::NotOwner));
    loop {
        if let WatchEvent::Change(first) = watch.next().await.context("the watch has ended")?? {
            assert_eq!(first.key, "own".into(), "{first:?}");
            return cluster.end().await;
        }
    }
}

/// nftables rules that reset all new incoming and outgoing TCP connections of a host.
const NO_STREAMS: &str = "add table inet no_streams; \
    add chain inet no_streams in { type filter hook input priority 0; }; \
    add chain inet no_streams out { type filter hook output priority 0; }; \
    add rule inet no_streams in iif != lo tcp flags syn / syn,ack reject with tcp reset; \
    add rule inet no_streams out oif != lo tcp flags syn / syn,ack reject with tcp reset";

/// Waits until each node has set up `app` and has all its entries.
async fn until_synced(cluster: &Cluster) -> anyhow::Result<()> {
    for at in 0..3 {
        let wait = &["network", "inspect", "app", "--wait", "--timeout", "60s"];
        cluster[at].run(wait).await?.done()?;
    }
    Ok(())
}
