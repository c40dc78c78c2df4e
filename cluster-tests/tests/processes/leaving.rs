//! Voters leave the cluster. The other nodes must be able to elect a leader and to change the voters afterwards.

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Observation};
use nix::sys::signal::Signal;

use crate::WEFT;

const LEAVE: [&str; 1] = ["leave"];

#[tokio::test]
async fn cluster_can_make_decisions_after_its_voters_have_left() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 1).await?;
    cluster.join().await?;

    // The only voter leaves. The other node has just joined and has no vote yet.
    cluster[0].run(&LEAVE).await?.done()?;
    assert!(cluster[0].until_ended().await?.success());
    cluster.until_leader().await?;
    cluster.create_network(1, "one").await?;

    // Two of three voters leave at the same time, and one of them is the leader.
    cluster.join_through(1).await?;
    cluster.join_through(1).await?;
    cluster.until_members(3).await?;
    let leader = cluster.until_leader().await?;
    let others = cluster.others(leader);
    let left = tokio::join!(cluster[leader].run(&LEAVE), cluster[others[0]].run(&LEAVE));
    left.0?.done()?;
    left.1?.done()?;
    for at in [leader, others[0]] {
        assert!(cluster[at].until_ended().await?.success());
    }
    cluster.until_leader().await?;
    cluster.create_network(others[1], "two").await?;
    cluster.end().await
}

#[tokio::test]
async fn addresses_of_a_node_that_left_can_be_assigned_immediately() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;
    cluster.create_network(0, "app").await?;
    let endpoint = cluster.create_endpoint(2, "app", "db").await?;
    let address = endpoint.address.context("no address")?.0.addr().to_string();

    cluster[2].run(&LEAVE).await?.done()?;
    assert!(cluster[2].until_ended().await?.success());

    let create = ["endpoint", "create", "app", "db", "--address", &address];
    cluster[0].run(&create).await?.done()?;
    cluster.end().await
}

#[tokio::test]
async fn reused_name_means_the_current_member_also_while_it_is_down() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 2).await?;
    // Members are listed by their random ids, and a former one must come first.
    let current = loop {
        let former = cluster[1].id().await?;
        cluster[1].run(&LEAVE).await?.done()?;
        cluster[1].until_ended().await?;
        cluster[1].lose_data()?;
        cluster.join_at(1, 0).await?;
        cluster.until_members(2).await?;
        cluster.until_leader().await?;
        let current = cluster[1].id().await?;
        if former < current {
            break current;
        }
    };
    cluster[1].kill().await?;
    cluster.until_members(1).await?;

    let shown = cluster[0].run_line("--json debug member n2").await?;

    assert!(shown.done()?.contains(&current.to_string()), "{shown:?}");
    cluster.end().await
}

#[tokio::test]
async fn leave_is_rejected_while_the_leader_has_no_majority() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;
    let leader = cluster.until_leader().await?;
    let followers = cluster.others(leader);
    cluster.join().await?;
    cluster.until_leader().await?;
    for at in &followers {
        cluster[*at].signal(Signal::SIGSTOP)?;
    }

    let rejected = cluster[3].run(&LEAVE).await?;
    let forced = cluster[3].run(&["leave", "--force"]).await?;

    for at in &followers {
        cluster[*at].signal(Signal::SIGCONT)?;
    }
    rejected.refused(6, &["no leader", "--force"])?;
    assert!(forced.stdout.contains("weft node rm"), "{forced:?}");
    assert!(cluster[3].until_ended().await?.success());
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_leave_without_live_members_reports_that_the_name_stays_in_use() -> anyhow::Result<()>
{
    let mut cluster = Cluster::start(WEFT, 2).await?;
    cluster[0].kill().await?;
    cluster
        .until_on(&[1], "the other member is down", async |node| {
            let members = node.client().status().await?.members;
            Ok(Observation::when(members.down == 1, || {
                format!("{members:?}")
            }))
        })
        .await?;

    let forced = cluster[1].run(&["leave", "--force"]).await?;

    assert!(forced.stdout.contains("weft node rm"), "{forced:?}");
    assert!(!forced.stdout.contains("no longer exists"), "{forced:?}");
    assert!(cluster[1].until_ended().await?.success());
    cluster.end().await
}
