//! Key rotation under load and with paused nodes, and removal of nodes.

use std::{collections::BTreeSet, time::Duration};

use cluster_tests::cluster::{Cluster, DEADLINE, Node, Observation, until, until_within};
use nix::sys::signal::Signal;
use tokio::task::JoinSet;
use weft::api::{
    client::ClientError,
    http::types::{Code, MemberState},
};

use crate::WEFT;

/// Time in which a state must not change: shorter than the detection of a failed node.
const OBSERVE_FOR: Duration = Duration::from_millis(500);

#[tokio::test]
async fn key_rotation_under_load_rejects_no_datagram() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 4).await?;
    cluster.create_network(0, "app").await?;
    let before = cluster[0].client().keys().await?;

    let write = async {
        for number in 0..300 {
            let at = number % 4;
            let key = format!("k{number}");
            let args = ["table", "put", "app", "load", &key, "x"];
            cluster[at].run(&args).await?.done()?;
        }
        anyhow::Ok(())
    };
    let rotate = async {
        let mut seen = BTreeSet::new();
        for asked in [0, 3, 1, 2] {
            let rotated = cluster[asked].client().keys_rotate(asked == 2).await?;
            anyhow::ensure!(rotated.behind.is_empty(), "{rotated:?}");
            anyhow::ensure!(seen.insert(rotated.primary) || seen.len() > 2);
        }
        anyhow::Ok(())
    };
    let (written, rotated) = tokio::join!(write, rotate);
    written?;
    rotated?;

    let all = [0, 1, 2, 3];
    cluster
        .until_on(&all, "all entries have arrived", async |node| {
            let entries = node.client().entries("app", "load").await?.len();
            Ok(Observation::when(entries == 300, || {
                format!("{entries} entries")
            }))
        })
        .await?;
    for at in all {
        let ring = cluster[at].client().keys().await?;
        assert_eq!(ring.keys, [ring.primary], "the old keys are removed");
        assert_eq!(ring.version, before.version + 9);
        assert_eq!(refused(&cluster[at]).await?, 0, "node {at}");
    }
    cluster.end().await
}

#[tokio::test]
async fn new_key_is_used_only_when_all_live_members_have_it() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 4).await?;
    let slow = voterless(&cluster).await?;
    let asked = cluster[(slow + 1) % 4].client();
    let before = asked.keys().await?;
    let refused_before = refused(&cluster[slow]).await?;
    cluster[slow].signal(Signal::SIGSTOP)?;

    let check = async {
        let added = until("the new key is in the keyring", async || {
            let ring = asked.keys().await?;
            Ok(Observation::when(ring.version > before.version, || {
                format!("{ring:?}")
            }))
        });
        added.await?;
        // Enough time for a leader that does not wait for the paused node.
        tokio::time::sleep(OBSERVE_FOR).await;
        let later = asked.keys().await?;
        cluster[slow].signal(Signal::SIGCONT)?;
        anyhow::Ok(later)
    };
    let (later, rotated) = tokio::join!(check, asked.keys_rotate(false));

    assert_eq!(later?.primary, before.primary);
    let rotated = rotated?;
    assert_eq!(rotated.behind, []);
    assert_eq!(
        cluster[slow].client().keys().await?.primary,
        rotated.primary
    );
    assert_eq!(refused(&cluster[slow]).await?, refused_before);
    cluster.end().await
}

#[tokio::test]
async fn leader_rotates_keys_at_the_configured_interval() -> anyhow::Result<()> {
    let cluster = Cluster::start_with_env(WEFT, 3, &[("WEFT_KEY_ROTATION", "5s")]).await?;

    let all = [0, 1, 2];
    cluster
        .until_on(&all, "three key rotations are complete", async |node| {
            let ring = node.client().keys().await?;
            Ok(Observation::when(ring.version >= 6, || format!("{ring:?}")))
        })
        .await?;

    for at in all {
        let lost = refused(&cluster[at]).await?;
        assert_eq!(lost, 0, "node {at}");
    }
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn next_leader_continues_an_interrupted_key_rotation() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_with_env(WEFT, 4, &[("WEFT_KEY_ROTATION", "150s")]).await?;
    let leader = cluster.until_leader().await?;
    let slow = voterless(&cluster).await?;
    let next = (0..4).find(|at| ![leader, slow].contains(at)).unwrap_or(0);
    let before = cluster[leader].client().keys().await?;

    // The rotation waits for the paused node, so the leader fails between the addition and the promotion of the key.
    cluster[slow].signal(Signal::SIGSTOP)?;
    let asked = cluster[leader].client().clone();
    let mut rotation = JoinSet::new();
    rotation.spawn(async move { asked.keys_rotate(false).await });
    let added = until("another node has the new key", async || {
        let ring = cluster[next].client().keys().await?;
        Ok(match ring.keys.len() > before.keys.len() {
            true => Observation::Satisfied(ring),
            false => Observation::NotYet(format!("{ring:?}")),
        })
    });
    let added = added.await?;
    assert_eq!(added.primary, before.primary);
    cluster[leader].kill().await?;
    let rotated = rotation.join_next().await.expect("the task was spawned")?;
    assert!(rotated.is_err());
    cluster[slow].signal(Signal::SIGCONT)?;

    let sealing = until_within(
        2 * DEADLINE,
        "the added key is used for encryption",
        async || {
            let ring = cluster[next].client().keys().await?;
            Ok(match ring.primary != before.primary {
                true => Observation::Satisfied(ring),
                false => Observation::NotYet(format!("{ring:?}")),
            })
        },
    );
    let sealing = sealing.await?;
    assert_eq!(
        sealing.version,
        before.version + 2,
        "one addition and one promotion"
    );
    assert!(added.keys.contains(&sealing.primary), "{sealing:?}");
    cluster.end().await
}

#[tokio::test]
async fn node_paused_during_three_key_rotations_returns_automatically() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 4).await?;
    cluster.create_network(0, "app").await?;
    let sleeper = voterless(&cluster).await?;
    let awake: Vec<usize> = (0..4).filter(|at| *at != sleeper).collect();
    cluster[sleeper].signal(Signal::SIGSTOP)?;
    cluster
        .until_on(&awake, "the paused node is marked as down", async |node| {
            let members = node.client().status().await?.members;
            Ok(Observation::when(members.down == 1, || {
                format!("{members:?}")
            }))
        })
        .await?;

    for _ in 0..3 {
        let rotated = cluster[awake[0]].client().keys_rotate(true).await?;
        assert_eq!(rotated.behind, []);
    }
    let put = ["table", "put", "app", "news", "k", "v"];
    cluster[awake[1]].run(&put).await?.done()?;
    cluster[sleeper].signal(Signal::SIGCONT)?;

    cluster.until_members(4).await?;
    cluster
        .until_on(
            &[sleeper],
            "the node has received the missed entry",
            async |node| {
                let entries = node.client().entries("app", "news").await?.len();
                Ok(Observation::when(entries == 1, || {
                    format!("{entries} entries")
                }))
            },
        )
        .await?;
    let ours = cluster[awake[0]].client().keys().await?;
    cluster
        .until_on(&[sleeper], "the node lists the new keys", async |node| {
            let theirs = node.client().keys().await?;
            let is_same = theirs.version == ours.version && theirs.keys == ours.keys;
            Ok(Observation::when(is_same, || format!("{theirs:?}")))
        })
        .await?;
    cluster.end().await
}

#[tokio::test]
async fn removed_node_is_excluded_and_logs_the_reason() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 4).await?;
    cluster.create_network(0, "app").await?;
    let db = cluster.create_endpoint(3, "app", "db").await?;
    cluster.until_peer(&[0, 1, 2], "app", db.id, true).await?;
    let token = cluster[0].client().token().await?;

    let removed = cluster[1].client().member_remove("n4", false).await?;

    assert!(removed.token_rotated && removed.keys.retired);
    assert_eq!(removed.keys.behind, []);
    cluster.until_peer(&[0, 1, 2], "app", db.id, false).await?;
    assert!(cluster[0].client().token().await? != token);
    assert!(!cluster[3].until_ended().await?.success());
    let logged = cluster[3].logged();
    assert!(
        logged.contains("this node was removed from the cluster"),
        "{logged}"
    );
    let names = cluster[2].client().members().await?;
    let alive = names
        .iter()
        .filter(|member| member.state == MemberState::Alive)
        .count();
    assert_eq!(alive, 3);

    // An interrupted removal can be repeated with the node id; the name may already belong to another node.
    let again = cluster[2]
        .client()
        .member_remove(&removed.node.to_string(), false)
        .await?;
    assert!(again.keys.primary != removed.keys.primary && again.token_rotated);

    // Its stored credentials are invalid: the first node that it contacts reports the removal, and it exits again.
    cluster[3].start()?;
    assert!(!cluster[3].until_ended().await?.success());
    let expected = "this node was removed from the cluster";
    assert_eq!(cluster[3].logged().matches(expected).count(), 2);
    let status = cluster[0].client().status().await?;
    assert_eq!(status.members.alive, 3);
    cluster.end().await
}

/// A leader cannot remove its own vote, so it first transfers the leadership.
#[tokio::test]
async fn leader_can_be_removed_repeatedly() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 5).await?;
    for round in 0..2 {
        let leader = cluster.until_leader().await?;
        let node = cluster[leader].id().await?;
        let asked = cluster.others(leader)[0];

        let removed = cluster[asked]
            .client()
            .member_remove(&node.to_string(), true)
            .await?;

        assert_eq!((removed.node, removed.keys.behind), (node, vec![]));
        let agreed = logged_at(&cluster, "removed from the cluster node=");
        let led = logged_at(&cluster, "leadership transfer to this node");
        assert!(led.is_some() && led < agreed, "{led:?}, {agreed:?}");
        assert!(!cluster[leader].until_ended().await?.success());
        let logged = cluster[leader].logged();
        assert!(logged.contains("leadership transferred"), "{logged}");
        assert!(
            logged.contains("this node was removed from the cluster"),
            "{logged}"
        );
        assert!(!logged.contains("panicked"), "{logged}");
        let next = cluster.until_leader().await?;
        assert_ne!(next, leader);
        cluster
            .until_on(
                &[next],
                "the removed node is no longer a voter",
                async |asked| {
                    let voters = asked.client().status().await?.raft.voters;
                    Ok(Observation::when(!voters.contains(&node), || {
                        format!("{voters:?}")
                    }))
                },
            )
            .await?;
        cluster
            .create_network(asked, &format!("net{round}"))
            .await?;
    }
    cluster.end().await
}

#[tokio::test]
async fn removal_of_unknown_or_last_voter_is_rejected() -> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 2).await?;

    for (which, code, why) in [
        ("n9", Code::NoSuchMember, "no member"),
        ("n2", Code::Invalid, "weft leave"),
        // A cluster of two nodes has one voter.
        ("n1", Code::Invalid, "is the only voter"),
    ] {
        let refused = cluster[1].client().member_remove(which, false).await;
        let Err(ClientError::Refused(failure)) = refused else {
            panic!("{which}: {refused:?}");
        };
        assert_eq!(failure.code, code, "{failure:?}");
        assert!(failure.message.contains(why), "{failure:?}");
    }
    cluster.create_network(1, "app").await?;
    cluster.end().await
}

/// Returns the latest time at which a running node logged this text.
fn logged_at(cluster: &Cluster, what: &str) -> Option<String> {
    let logs = cluster.running().into_iter();
    let times = logs.flat_map(|at| {
        let logged = cluster[at].logged();
        let lines = logged.lines().filter(|line| line.contains(what));
        let times = lines.filter_map(|line| Some(line.split_whitespace().next()?.to_owned()));
        times.collect::<Vec<String>>()
    });
    times.max()
}

/// Returns the number of datagrams that a node has rejected for any reason.
async fn refused(node: &Node) -> anyhow::Result<u64> {
    let counters = node.client().status().await?.counters;
    let of_datagrams = counters
        .iter()
        .filter(|(name, _)| name.starts_with("datagrams_rejected"));
    Ok(of_datagrams.map(|(_, count)| count).sum())
}

/// Returns the index of a node without a vote.
pub(super) async fn voterless(cluster: &Cluster) -> anyhow::Result<usize> {
    let status = cluster[0].client().status().await?;
    for at in 0..4 {
        if !status.raft.voters.contains(&cluster[at].id().await?) {
            return Ok(at);
        }
    }
    anyhow::bail!("all nodes are voters")
}
