//! Replacement of the certificate authority while the cluster runs: under load, with stopped members, and with a failing
//! leader.

use cluster_tests::cluster::{Cluster, DEADLINE, Node, Observation, run, until, until_within};
use nix::sys::signal::Signal;
use tokio::task::JoinSet;
use weft::api::http::authority::Authority;

use crate::{WEFT, trust::voterless};

const ALL: [usize; 4] = [0, 1, 2, 3];

#[tokio::test]
async fn authority_is_replaced_twice_under_load_without_loss() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 4).await?;
    cluster.create_network(0, "app").await?;
    let first = cluster[0].client().authority().await?;
    let token = cluster[1].client().token().await?.token;

    let write = async {
        for number in 0..200 {
            let key = format!("k{number}");
            let put = ["table", "put", "app", "load", &key, "x"];
            cluster[number % 4].run(&put).await?.done()?;
        }
        anyhow::Ok(())
    };
    let rotate = async {
        let second = cluster[3].client().authority_rotate(false).await?;
        let third = cluster[0].client().authority_rotate(true).await?;
        anyhow::Ok((second, third))
    };
    let (written, rotated) = tokio::join!(write, rotate);
    written?;
    let (second, third) = rotated?;

    for authority in [&second, &third] {
        assert!(is_settled(authority), "{authority:?}");
    }
    assert!(first.signs != second.signs && second.signs != third.signs);
    cluster
        .until_on(&ALL, "all entries have arrived", async |node| {
            let entries = node.client().entries("app", "load").await?.len();
            Ok(Observation::when(entries == 200, || {
                format!("{entries} entries")
            }))
        })
        .await?;
    for at in ALL {
        assert_eq!(certified_by(&cluster[at]).await?, third.signs);
        let counters = cluster[at].client().status().await?.counters;
        let about_trust = |(name, _): &(&String, &u64)| {
            let refused = name.starts_with("streams_refused_total");
            refused && (name.contains("certificate") || name.contains("refused_by_caller"))
        };
        let refused: Vec<_> = counters.iter().filter(about_trust).collect();
        assert!(refused.is_empty(), "{refused:?}");
    }

    // A token with the digest of the first authority is rejected; a current one is accepted.
    let at = cluster.add()?;
    let seed = cluster[1].address().to_string();
    let up = |cluster: &Cluster, token: &str| {
        let mut up = cluster[at].up();
        up.args(["--log", "error", "--join", &seed]);
        up.env("WEFT_TOKEN", token);
        up
    };
    let refused = run(up(&cluster, &token).into(), b"").await?;
    refused.refused(1, &["was replaced after the token was created"])?;
    let expected = "its token belongs to another cluster or to a replaced certificate authority";
    until("the seed has logged the reason", async || {
        let logged = cluster[1].logged();
        Ok(Observation::when(logged.contains(expected), || {
            logged.clone()
        }))
    })
    .await?;
    let token = cluster[2].client().token().await?.token;
    let welcome = up(&cluster, &token);
    cluster[at].start_as(welcome)?;
    cluster[at].until_ready().await?;
    assert_eq!(certified_by(&cluster[at]).await?, third.signs);
    cluster.until_members(5).await?;
    cluster.end().await
}

#[tokio::test]
async fn authority_rotation_waits_for_a_stopped_member() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 4).await?;
    let away = voterless(&cluster).await?;
    let name = cluster[away].name().to_owned();
    let asked = cluster[(away + 1) % 4].client().clone();
    cluster[away].kill().await?;
    let others = cluster.others(away);
    cluster
        .until_on(
            &others,
            "the stopped node is marked as down",
            async |node| {
                let members = node.client().status().await?.members;
                Ok(Observation::when(members.down == 1, || {
                    format!("{members:?}")
                }))
            },
        )
        .await?;

    let mut rotation = JoinSet::new();
    let rotating = asked.clone();
    rotation.spawn(async move { rotating.authority_rotate(false).await });
    until("the rotation waits only for the stopped node", async || {
        let authority = asked.authority().await?;
        let waits = authority.waits_for.iter().map(|name| name.as_str());
        let is_so = authority.former.is_some() && waits.eq([name.as_str()]);
        Ok(Observation::when(is_so, || format!("{authority:?}")))
    })
    .await?;
    cluster[away].start()?;
    cluster[away].until_ready().await?;

    let settled = until_settled(&cluster, (away + 1) % 4).await?;
    cluster.until_members(4).await?;
    for at in ALL {
        assert_eq!(certified_by(&cluster[at]).await?, settled.signs);
    }
    let rotated = rotation
        .join_next()
        .await
        .expect("the task was spawned")??;
    assert_eq!(rotated.signs, settled.signs);
    cluster.end().await
}

#[tokio::test]
async fn node_stopped_during_the_whole_rotation_rejoins_with_a_token() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 4).await?;
    let sleeper = voterless(&cluster).await?;
    let other = (sleeper + 1) % 4;
    let id = cluster[sleeper].id().await?;
    let old = cluster[other].client().token().await?.token;
    cluster[sleeper].kill().await?;
    let authority = cluster[other].client().authority_rotate(true).await?;
    assert!(is_settled(&authority), "{authority:?}");

    cluster[sleeper].start()?;
    cluster[sleeper].until_ready().await?;
    let expected = "has replaced the one that this node trusts";
    until("the log explains what to do", async || {
        let logged = cluster[sleeper].logged();
        Ok(Observation::when(logged.contains(expected), || {
            logged.clone()
        }))
    })
    .await?;
    cluster[sleeper].stop().await?;

    let seed = cluster[other].address().to_string();
    let token = cluster[other].client().token().await?.token;
    let mut up = cluster[sleeper].up();
    up.args(["--join", &seed]).env("WEFT_TOKEN", token);
    cluster[sleeper].start_as(up)?;
    cluster[sleeper].until_ready().await?;
    cluster.until_members(4).await?;
    assert_eq!(cluster[sleeper].id().await?, id);
    assert_eq!(certified_by(&cluster[sleeper]).await?, authority.signs);

    // A service unit may still contain the token of the first join.
    cluster[sleeper].stop().await?;
    let mut up = cluster[sleeper].up();
    up.args(["--join", &seed]).env("WEFT_TOKEN", old);
    cluster[sleeper].start_as(up)?;
    cluster[sleeper].until_ready().await?;
    cluster.until_members(4).await?;
    let logged = cluster[sleeper].logged();
    assert!(
        logged.contains("the token belongs to a previous CA"),
        "{logged}"
    );
    cluster.end().await
}

#[tokio::test]
async fn next_leader_continues_an_interrupted_authority_rotation() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 4).await?;
    let leader = cluster.until_leader().await?;
    let slow = voterless(&cluster).await?;
    let next = (0..4).find(|at| ![leader, slow].contains(at)).unwrap_or(0);
    let before = cluster[next].client().authority().await?;

    // The rotation waits for the paused node, so the leader fails before the new authority signs certificates.
    cluster[slow].signal(Signal::SIGSTOP)?;
    let asked = cluster[leader].client().clone();
    let mut rotation = JoinSet::new();
    rotation.spawn(async move { asked.authority_rotate(false).await });
    let announced = until("the next authority is announced", async || {
        let authority = cluster[next].client().authority().await?;
        Ok(match authority.next.is_some() {
            true => Observation::Satisfied(authority),
            false => Observation::NotYet(format!("{authority:?}")),
        })
    });
    let announced = announced.await?;
    cluster[leader].kill().await?;
    assert!(
        rotation
            .join_next()
            .await
            .expect("the task was spawned")?
            .is_err()
    );
    cluster[slow].signal(Signal::SIGCONT)?;
    cluster[leader].start()?;
    cluster[leader].until_ready().await?;

    let settled = until_settled(&cluster, next).await?;
    assert_eq!(Some(&settled.signs), announced.next.as_ref());
    assert_ne!(settled.signs, before.signs);
    cluster.until_members(4).await?;
    for at in ALL {
        assert_eq!(certified_by(&cluster[at]).await?, settled.signs);
    }
    cluster.end().await
}

fn is_settled(authority: &Authority) -> bool {
    authority.next.is_none() && authority.former.is_none()
}

/// Waits until the rotation is complete and only one authority is trusted.
async fn until_settled(cluster: &Cluster, asked: usize) -> anyhow::Result<Authority> {
    until_within(2 * DEADLINE, "only one authority is trusted", async || {
        let authority = cluster[asked].client().authority().await?;
        Ok(match is_settled(&authority) {
            true => Observation::Satisfied(authority),
            false => Observation::NotYet(format!("{authority:?}")),
        })
    })
    .await
}

async fn certified_by(node: &Node) -> anyhow::Result<String> {
    let certificate = node.client().status().await?.certificate;
    let certificate =
        certificate.ok_or_else(|| anyhow::anyhow!("the status contains no certificate"))?;
    Ok(certificate.authority)
}
