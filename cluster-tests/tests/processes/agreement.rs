//! The leader: re-election after its failure, loss of the majority, and reads without a leader.

use std::time::Duration;

use cluster_tests::cluster::{Cluster, Observation, run};
use serde_json::Value;
use tokio::time::Instant;

use crate::WEFT;

#[tokio::test]
async fn new_leader_serves_requests_through_any_node() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 4).await?;
    let mut made = vec![cluster.create_network(0, "before").await?];
    let leader = cluster.until_leader().await?;
    let others = cluster.others(leader);
    let voters = cluster[leader].client().status().await?.raft.voters;

    cluster[leader].kill().await?;
    let mut silent = 0;
    for at in &others {
        silent += usize::from(!voters.contains(&cluster[*at].id().await?));
        made.push(cluster.create_network(*at, &format!("after{at}")).await?);
    }

    assert_eq!((others.len(), silent), (3, 1));
    for (at, network) in made.iter().enumerate() {
        let mut others = made[..at].iter();
        assert!(others.all(|other| other.id != network.id && other.subnets != network.subnets));
    }
    let after = made.pop().expect("one network per node");
    cluster[leader].start()?;
    cluster[leader].until_ready().await?;
    cluster.until_members(4).await?;
    let next = cluster.until_leader().await?;
    let again = cluster.create_network(leader, after.name.as_str());
    assert_eq!(again.await?, after);
    assert!(cluster.running().contains(&next));
    cluster.end().await
}

#[tokio::test]
async fn non_voter_lists_networks_without_a_leader() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 4).await?;
    cluster.create_network(3, "app").await?;
    let leader = cluster.until_leader().await?;
    let voters = cluster[leader].client().status().await?.raft.voters;
    let mut silent = None;
    for at in 0..4 {
        if !voters.contains(&cluster[at].id().await?) {
            silent = Some(at);
        }
    }
    let silent = silent.expect("three of four nodes are voters");
    let mut killed = cluster.others(silent);
    let survivor = killed.pop().expect("three others");

    for at in &killed {
        cluster[*at].kill().await?;
    }

    cluster.until_members(2).await?;
    let listed: Value = cluster[silent]
        .run(&["network", "ls", "--json"])
        .await?
        .json()?;
    assert_eq!(listed[0]["name"], "app");
    for asked in [silent, survivor] {
        let refused = cluster[asked].run(&["network", "create", "more"]).await?;
        refused.refused(6, &["no leader"])?;
    }
    let leaderless = cluster[silent].run(&["status", "--check"]).await?;
    assert_eq!(leaderless.code, Some(6), "{}", leaderless.stdout);
    let token = "weft-1-".to_owned() + &"0".repeat(64) + "-" + &"0".repeat(32);
    let at = cluster.add()?;
    let mut up = cluster[at].up();
    up.args([
        "--join",
        &cluster[silent].address().to_string(),
        "--token",
        &token,
    ]);
    run(up.into(), b"")
        .await?
        .refused(1, &["does not belong to the cluster of the token"])?;

    for at in &killed {
        cluster[*at].start()?;
        cluster[*at].until_ready().await?;
    }
    cluster.until_members(4).await?;
    cluster.create_network(silent, "more").await?;
    cluster.end().await
}

/// While an election is possible, a proposal waits much longer.
#[tokio::test]
async fn non_voters_reject_proposals_immediately_when_all_voters_have_failed() -> anyhow::Result<()>
{
    let mut cluster = Cluster::start(WEFT, 5).await?;
    cluster.until_leader().await?;
    let voters = cluster[0].client().status().await?.raft.voters;
    for at in 0..5 {
        if voters.contains(&cluster[at].id().await?) {
            cluster[at].kill().await?;
        }
    }
    let left = cluster.running();
    assert_eq!((voters.len(), left.len()), (3, 2));

    cluster
        .until_on(
            &left,
            "the node rejects the request immediately",
            async |node| {
                let begun = Instant::now();
                let refused = node.run(&["network", "create", "app"]).await?;
                let took = begun.elapsed();
                refused.refused(6, &["no leader"])?;
                Ok(Observation::when(took < Duration::from_secs(5), || {
                    format!("after {took:?}")
                }))
            },
        )
        .await?;
    cluster.end().await
}

#[tokio::test]
async fn leader_without_majority_steps_down() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;
    let leader = cluster.until_leader().await?;
    let others = cluster.others(leader);

    for at in &others {
        cluster[*at].kill().await?;
    }

    until_leaderless(&cluster, leader).await?;
    // The disk says that this node was the leader. A restart must not make it leader again.
    cluster[leader].kill().await?;
    cluster[leader].start()?;
    cluster[leader].until_ready().await?;
    cluster[leader]
        .run(&["network", "create", "app"])
        .await?
        .refused(6, &["no leader"])?;
    until_leaderless(&cluster, leader).await?;
    for at in &others {
        cluster[*at].start()?;
        cluster[*at].until_ready().await?;
    }
    cluster.until_members(3).await?;
    cluster.until_leader().await?;
    cluster.create_network(leader, "app").await?;
    cluster.end().await
}

async fn until_leaderless(cluster: &Cluster, at: usize) -> anyhow::Result<()> {
    cluster
        .until_on(&[at], "the node knows no leader", async |node| {
            let checked = node.run(&["status", "--check"]).await?;
            let leader = node.client().status().await?.leader;
            let good = leader.is_none() && checked.code == Some(6);
            Ok(Observation::when(good, || {
                format!("{leader:?}, exit {:?}", checked.code)
            }))
        })
        .await
}
