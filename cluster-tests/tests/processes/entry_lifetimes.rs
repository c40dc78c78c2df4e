//! Entries that end with their endpoint, after a time, or with a later entry.

use cluster_tests::cluster::{Cluster, Node, Observation, Profile, Release, until};
use weft::api::http::types::PutEntries;

use crate::{
    WEFT,
    released::until_entries,
    tables::{first_read, request, succeed, with_network},
};

/// A library that lets an hour pass on the clock that counts a suspend, once the file in `RESUMED` exists.
const SUSPEND: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t id, struct timespec *value) {
    long failed = syscall(SYS_clock_gettime, id, value);
    if (!failed && id == CLOCK_BOOTTIME && !access(getenv("RESUMED"), F_OK))
        value->tv_sec += 3600;
    return failed;
}
"#;

#[tokio::test]
async fn ttl_counts_the_time_of_a_suspend() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Lan)?;
    let [source, library, resumed] =
        ["suspend.c", "suspend.so", "resumed"].map(|name| cluster.place().join(name));
    std::fs::write(&source, SUSPEND)?;
    let mut cc = tokio::process::Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"])
        .args([&library, &source]);
    anyhow::ensure!(cc.status().await?.success());
    cluster.add()?;
    cluster[0].set("LD_PRELOAD", &library.to_string_lossy());
    cluster[0].set("RESUMED", &resumed.to_string_lossy());
    cluster.init_at(0).await?;
    for (key, ttl) in [("short", "50m"), ("long", "70m")] {
        let put = format!("table put _cluster t {key} v --ttl {ttl}");
        cluster[0].run_line(&put).await?.done()?;
    }

    std::fs::write(resumed, "")?;

    until("one entry has expired", async || {
        let entries = cluster[0].client().entries("_cluster", "t").await?;
        Ok(Observation::when(entries.len() == 1, String::new))
    })
    .await?;
    cluster[0]
        .run_line("table get _cluster t long")
        .await?
        .done()?;
    cluster.end().await
}

#[tokio::test]
async fn entry_outlasts_a_crash_but_not_its_endpoint() -> anyhow::Result<()> {
    let mut cluster = with_network(2).await?;
    for line in [
        "endpoint create app web --join",
        "endpoint create app db --join",
        "table put app t a 1 --endpoint web",
        "table put app t b 1 --endpoint web",
        "table put app t b 1 --endpoint db",
        "table put app t c 1 --endpoint web",
        "table put app t c 1 --wait",
    ] {
        succeed(&cluster[0], line).await?;
    }
    cluster[1]
        .run_line("table put app t d 1 --endpoint web")
        .await?
        .refused(5, &["n1"])?;
    cluster[0]
        .run_line("table put app t d 1 --endpoint none")
        .await?
        .refused(4, &["none"])?;
    crash(&mut cluster[0]).await?;
    until_entries(&cluster, "app", "t", &["a=1", "b=1", "c=1"]).await?;

    succeed(&cluster[0], "endpoint leave app web").await?;

    until_entries(&cluster, "app", "t", &["b=1", "c=1"]).await?;
    cluster[0]
        .run_line("table put app t d 1 --endpoint web")
        .await?
        .refused(5, &["has not joined"])?;
    succeed(&cluster[0], "endpoint join app web").await?;
    succeed(&cluster[0], "endpoint rm app db").await?;
    crash(&mut cluster[0]).await?;
    until_entries(&cluster, "app", "t", &["c=1"]).await?;
    cluster.end().await
}

#[tokio::test]
async fn entry_expires_after_its_last_write_also_across_a_crash() -> anyhow::Result<()> {
    let mut cluster = with_network(2).await?;
    for arguments in [
        "renewed 1 --ttl 2s",
        "renewed 1 --ttl 1h",
        "kept 1 --ttl 2s",
        "kept 1",
        "short 1",
        "short 1 --ttl 2s",
    ] {
        succeed(&cluster[0], &format!("table put app t {arguments}")).await?;
    }
    until_entries(&cluster, "app", "t", &["kept=1", "renewed=1"]).await?;

    succeed(&cluster[0], "table put app t short 2 --ttl 6s").await?;
    crash(&mut cluster[0]).await?;

    until_entries(&cluster, "app", "t", &["kept=1", "renewed=1"]).await?;
    cluster.end().await
}

#[tokio::test]
async fn renewal_adds_no_log_entry_and_no_event() -> anyhow::Result<()> {
    let cluster = with_network(1).await?;
    let node = &cluster[0];
    let position = async || {
        let applied = request(node, "POST /v1/networks/app/applied", "").await?;
        anyhow::Ok((applied, first_read(node, "k").await?))
    };
    succeed(node, "table put app t k 1 --ttl 1h").await?;
    let before = position().await?;

    let entry = "PUT /v1/networks/app/tables/t/entries?key=k";
    let renewed = request(node, entry, r#"{"value":"1","ttl_ms":7200000}"#).await?;

    assert_eq!((renewed.0, &position().await?), (204, &before));
    succeed(node, "table put app t k 2 --ttl 1h").await?;
    assert_ne!(position().await?.0, before.0);
    for misplaced in ["ttl=10s", "ttl_ms=10", "endpoint=web"] {
        assert_eq!(
            request(node, &format!("{entry}&{misplaced}"), r#"{"value":"1"}"#)
                .await?
                .0,
            400
        );
    }
    for ttl in ["0s", "366d"] {
        node.run_line(&format!("table put app t k 1 --ttl {ttl}"))
            .await?
            .refused(2, &["365 days"])?;
    }
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs the program of release 0.4.0"]
async fn before_release_rollback_ends_temporary_entries_for_good() -> anyhow::Result<()> {
    let mut cluster = with_network(2).await?;
    succeed(&cluster[1], "endpoint create app web --join").await?;
    for arguments in ["a 1", "a 1 --ttl 1h", "b 1 --endpoint web", "c 1 --wait"] {
        succeed(&cluster[1], &format!("table put app t {arguments}")).await?;
    }

    for program in [&Release("0.4.0").program()?, WEFT] {
        cluster[1].restart_with(program.as_ref()).await?;

        until_entries(&cluster, "app", "t", &["c=1"]).await?;
    }
    cluster.end().await
}

#[tokio::test]
async fn claim_outlasts_a_crash_but_not_a_later_claim() -> anyhow::Result<()> {
    let mut cluster = with_network(2).await?;
    for network in ["app", "_cluster"] {
        for key in ["lost-running", "lost-stopped", "kept"] {
            succeed(
                &cluster[1],
                &format!("table put {network} t {key} old --claim --wait"),
            )
            .await?;
        }
        cluster[0]
            .run_line(&format!("table put {network} t kept new"))
            .await?
            .refused(5, &["n2"])?;
    }
    let entry = "PUT /v1/networks/app/tables/t/entries?key=lost-running";
    for (body, status) in [
        (r#"{"value":"old","claim":true,"mode":"create"}"#, 400),
        (r#"{"value":"old","claim":true}"#, 204),
    ] {
        for node in [&cluster[0], &cluster[1]] {
            assert_eq!(request(node, entry, body).await?.0, status);
        }
    }
    crash(&mut cluster[1]).await?;
    let claim = async |node: &Node, key: &str| {
        for network in ["app", "_cluster"] {
            succeed(node, &format!("table put {network} t {key} new --claim")).await?;
        }
        anyhow::Ok(())
    };

    claim(&cluster[0], "lost-running").await?;
    cluster[1].kill().await?;
    claim(&cluster[0], "lost-stopped").await?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;

    for network in ["app", "_cluster"] {
        until_entries(
            &cluster,
            network,
            "t",
            &["kept=old", "lost-running=new", "lost-stopped=new"],
        )
        .await?;
        for key in ["lost-running", "lost-stopped"] {
            succeed(&cluster[0], &format!("table rm {network} t {key} --wait")).await?;
        }
        until_entries(&cluster, network, "t", &["kept=old"]).await?;
    }
    crash(&mut cluster[1]).await?;
    for network in ["app", "_cluster"] {
        until_entries(&cluster, network, "t", &["kept=old"]).await?;
    }
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs the program of release 0.5.0"]
async fn earlier_release_shows_claims_refuses_its_own_and_keeps_their_entries() -> anyhow::Result<()>
{
    let mut cluster = with_network(2).await?;
    succeed(&cluster[1], "table put app t a old --claim").await?;
    succeed(&cluster[1], "table put app t b old --claim --ttl 1h --wait").await?;

    cluster[1]
        .restart_with(Release("0.5.0").program()?.as_ref())
        .await?;

    until_entries(&cluster, "app", "t", &["a=old", "b=old"]).await?;
    succeed(&cluster[0], "table put app t a new --claim").await?;
    until_entries(&cluster, "app", "t", &["a=new", "b=old"]).await?;
    let mut request = PutEntries::new([("c".into(), "".into())]);
    request.claim = true;
    let refused = cluster[1]
        .client()
        .put_all("app", "t", &request)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("0.6.0 or later"), "{refused}");

    cluster[1].restart_with(WEFT.as_ref()).await?;
    until_entries(&cluster, "app", "t", &["a=new", "b=old"]).await?;
    succeed(&cluster[0], "table rm app t a").await?;
    until_entries(&cluster, "app", "t", &["b=old"]).await?;
    cluster.end().await
}

async fn crash(node: &mut Node) -> anyhow::Result<()> {
    node.kill().await?;
    node.start()?;
    node.until_ready().await.map(drop)
}
