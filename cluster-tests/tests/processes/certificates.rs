//! Certificates with a lifetime of seconds: renewal on running nodes, and expiry on stopped ones.

use std::time::{Duration, SystemTime};

use cluster_tests::cluster::{Cluster, Node, Observation, until};
use weft::api::http::{Exit, types::Certificate};

use crate::{WEFT, tables::succeed, trust::voterless};

/// Long enough for a renewal in the last third on a busy machine, and short enough to wait for the expiry.
const SHORT_LIVED: &[(&str, &str)] = &[("WEFT_CERTIFICATE_LIFE", "12s")];

#[tokio::test]
async fn certificates_are_renewed_under_load_without_restart_or_rejection() -> anyhow::Result<()> {
    let cluster = Cluster::start_with_env(WEFT, 4, SHORT_LIVED).await?;
    cluster.create_network(0, "app").await?;
    let mut first = Vec::new();
    for at in 0..4 {
        first.push(certificate(&cluster[at]).await?.expires);
    }

    let mut written = 0;
    until("every certificate was renewed twice", async || {
        for at in 0..4 {
            let key = format!("k{written}");
            let put = ["table", "put", "app", "load", &key, "x"];
            cluster[at].run(&put).await?.done()?;
            written += 1;
        }
        for at in 0..4 {
            let now = certificate(&cluster[at]).await?;
            anyhow::ensure!(
                now.left_s >= 0,
                "the certificate of {} has expired",
                cluster[at].name()
            );
            if now.expires < first[at] + 14 {
                return Ok(Observation::NotYet(format!(
                    "{}: {now:?}",
                    cluster[at].name()
                )));
            }
        }
        Ok(Observation::Satisfied(()))
    })
    .await?;

    let all = [0, 1, 2, 3];
    cluster
        .until_on(&all, "all entries have arrived", async |node| {
            let entries = node.client().entries("app", "load").await?.len();
            Ok(Observation::when(entries == written, || {
                format!("{entries} entries")
            }))
        })
        .await?;
    for at in all {
        let status = cluster[at].client().status().await?;
        assert_eq!(status.members.alive, 4);
        let about_certificates = |(name, _): &(&String, &u64)| {
            name.starts_with("streams_refused_total") && name.contains("certificate")
        };
        let refused: Vec<_> = status.counters.iter().filter(about_certificates).collect();
        assert!(refused.is_empty(), "{refused:?}");
    }
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn node_with_expired_certificate_rejoins_with_a_token() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_with_env(WEFT, 4, SHORT_LIVED).await?;
    let sleeper = voterless(&cluster).await?;
    let id = cluster[sleeper].id().await?;
    let other = (sleeper + 1) % 4;
    let expires = certificate(&cluster[sleeper]).await?.expires;
    cluster[sleeper].kill().await?;
    until_expired(expires).await?;

    cluster[sleeper].start()?;
    let ended = cluster[sleeper].until_ended().await?;
    assert_eq!(ended.code(), Some(Exit::Conflict as i32));
    let logged = cluster[sleeper].logged();
    assert!(
        logged.contains("this node's certificate expired"),
        "{logged}"
    );

    let token = cluster[other].client().token().await?.token;
    let mut up = cluster[sleeper].up();
    up.args(["--join", &cluster[other].address().to_string()])
        .env("WEFT_TOKEN", token);
    cluster[sleeper].start_as(up)?;
    cluster[sleeper].until_ready().await?;

    assert_eq!(cluster[sleeper].id().await?, id);
    assert!(certificate(&cluster[sleeper]).await?.left_s > 0);
    cluster.until_members(4).await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn running_node_with_expired_certificate_rejoins_or_blocks_no_read() -> anyhow::Result<()> {
    for has_token in [true, false] {
        let mut cluster = Cluster::start_with_env(WEFT, 2, SHORT_LIVED).await?;
        cluster.create_network(0, "app").await?;
        if !has_token {
            cluster[1].stop().await?;
            cluster[1].start()?;
            cluster[1].until_ready().await?;
        }
        succeed(&cluster[0], "table put app t own v").await?;
        succeed(&cluster[1], &format!("table put app t large {:05000}", 0)).await?;
        cluster[0].stop().await?;
        until_expired(certificate(&cluster[1]).await?.expires).await?;

        cluster[0].start()?;
        cluster[0].until_ready().await?;

        succeed(&cluster[0], "table get app t own").await?;
        if has_token {
            until("the node has joined again", async || {
                succeed(&cluster[0], "table get app t large").await?;
                let left_s = certificate(&cluster[1]).await?.left_s;
                Ok(Observation::when(left_s > 0, String::new))
            })
            .await?;
        }
        cluster.stop_quietly();
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn doctor_names_a_certificate_that_no_leader_renews() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_with_env(WEFT, 2, SHORT_LIVED).await?;

    cluster[0].kill().await?;

    until("doctor reports the certificate", async || {
        let shown = cluster[1].run(&["doctor"]).await?.stdout;
        Ok(Observation::when(shown.contains(": certificate"), || shown))
    })
    .await?;
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn cluster_starts_after_all_certificates_have_expired() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_with_env(WEFT, 3, SHORT_LIVED).await?;
    let expires = certificate(&cluster[2]).await?.expires;
    for at in 0..3 {
        cluster[at].stop().await?;
    }
    until_expired(expires + 12).await?;

    for at in 0..3 {
        cluster[at].start()?;
    }
    for at in 0..3 {
        cluster[at].until_ready().await?;
    }

    cluster.until_members(3).await?;
    cluster.until_leader().await?;
    cluster
        .until_on(&[0, 1, 2], "the certificate is valid", async |node| {
            let left_s = certificate(node).await?.left_s;
            Ok(Observation::when(left_s > 0, || format!("{left_s} s left")))
        })
        .await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn expired_node_with_a_token_waits_for_the_leader() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_with_env(WEFT, 2, SHORT_LIVED).await?;
    let token = cluster[0].client().token().await?.token;
    for at in [0, 1] {
        let expires = certificate(&cluster[1]).await?.expires;
        cluster[at].kill().await?;
        until_expired(expires).await?;
    }
    let mut up = cluster[1].up();
    up.args(["--join", &cluster[0].address().to_string()])
        .env("WEFT_TOKEN", token);

    cluster[1].start_as(up)?;
    cluster[1].until_ready().await?;
    cluster[0].start()?;

    until("the node has joined again", async || {
        let left_s = certificate(&cluster[1]).await?.left_s;
        Ok(Observation::when(left_s > 0, String::new))
    })
    .await?;
    cluster.until_members(2).await?;
    cluster.end().await
}

async fn certificate(node: &Node) -> anyhow::Result<Certificate> {
    let status = node.client().status().await?;
    status
        .certificate
        .ok_or_else(|| anyhow::anyhow!("the status of {} contains no certificate", node.name()))
}

/// Waits until a time in seconds since 1970 has passed.
async fn until_expired(expires: u64) -> anyhow::Result<()> {
    until("the certificate has expired", async || {
        #[expect(
            clippy::disallowed_methods,
            reason = "certificates expire by the wall clock"
        )]
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
        let over = now > Duration::from_secs(expires + 1);
        Ok(Observation::when(over, || format!("the time is {now:?}")))
    })
    .await
}
