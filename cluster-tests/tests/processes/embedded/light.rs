//! Nodes of the light library beside daemons that have an allocator, networks and a policy.

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Observation, until};
use weft_gossip::{ErrorKind, Node};

use super::DEADLINE;
use crate::{
    secret::{OLD, replicas},
    tables::succeed,
};

#[tokio::test]
async fn light_node_is_an_ordinary_member_that_other_networks_skip() -> anyhow::Result<()> {
    let mut cluster = replicas(3)?;
    for at in 0..3 {
        cluster[at].start()?;
    }
    for at in 0..3 {
        cluster[at].until_ready().await?;
    }
    let early = beside(&cluster, "early").await?;
    early.table("t")?.put("early", "v").await?;
    early.settled().await?;

    succeed(&cluster[0], "cluster start-allocator").await?;
    succeed(&cluster[0], "network create closed -o weft.policy=enforce").await?;
    cluster.create_network(0, "app").await?;
    let late = beside(&cluster, "late").await?;
    late.table("t")?.put("late", "v").await?;

    assert_eq!(late.table("t")?.replicated(4, DEADLINE).await?, 4);
    let refused = cluster[1].run_line("table put _cluster t late w").await?;
    refused.refused(5, &["late"])?;
    succeed(
        &cluster[1],
        "table put _cluster t daemon v --wait --min-nodes 4",
    )
    .await?;
    assert_eq!(early.table("t")?.list("").await?.len(), 3);
    let refused = early.table("t")?.put("daemon", "w").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::NotOwner);

    cluster.create_endpoint(1, "app", "web").await?;
    succeed(&cluster[2], "table put app t k v --wait").await?;
    let applied = cluster[2]
        .client()
        .applied_on_at_least("app", DEADLINE, 2)
        .await?;
    assert_eq!(applied.confirmed, Some(2));
    for line in ["status --all --check", "debug verify"] {
        until(line, async || {
            let ran = cluster[0].run_line(line).await?;
            let ran = ran.done();
            Ok(Observation::when(ran.is_ok(), || format!("{ran:?}")))
        })
        .await?;
    }
    let status = cluster[0]
        .run_line("status --all")
        .await?
        .done()?
        .to_owned();
    let is_skipped = |line: &str| line.contains("not checked: kernel") && line.contains("late");
    assert!(status.lines().any(is_skipped), "{status}");
    let members = cluster[0].run_line("members").await?.done()?.to_owned();
    members
        .lines()
        .find(|line| line.starts_with("late "))
        .context(members.clone())?;
    for node in [&early, &late] {
        assert_eq!(node.problems().await?, [""; 0]);
        assert_eq!(node.members().await?.len(), 5);
    }
    cluster.end().await
}

#[tokio::test]
async fn light_node_of_a_chaos_test_reports_its_uptime() -> anyhow::Result<()> {
    let mut cluster = replicas(1)?;
    let address = cluster[0].address().to_string();
    let mut light = cluster[0].weft();
    light.args(["lab-light-node", "light", &address, "lan"]);
    light.arg(cluster[0].client().socket());
    light.args(["--join", &address]).env("WEFT_SECRET", OLD);

    cluster[0].start_as(light)?;
    let first = cluster[0].until_ready().await?.uptime_ms;

    until("the uptime has grown", async || {
        let now = cluster[0].client().status().await?.uptime_ms;
        Ok(Observation::when(now > first, || format!("{now} ms")))
    })
    .await?;
    cluster.end().await
}

async fn beside(cluster: &Cluster, name: &str) -> anyhow::Result<Node> {
    let builder = Node::builder().secret(OLD).name(name).listen("127.0.0.1:0");
    Ok(builder.seed(cluster[0].address()).start().await?)
}
