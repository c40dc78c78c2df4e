//! The allocator in a cluster that was formed from a secret.

use anyhow::Context;
use cluster_tests::cluster::{CheckedWatch, Cluster, Node, Observation, Profile, Underlay, until};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use weft::{
    core::{allocator::Action, wire::founding::FoundingId},
    store::Store,
};

use crate::{
    WEFT,
    secret::{NEW, replace_secret, replicas, until_entries, until_fault},
    tables::succeed,
};

const START: &str = "cluster start-allocator";

#[tokio::test]
async fn allocator_starts_without_a_restart_and_changes_no_table() -> anyhow::Result<()> {
    let cluster = running(4, &[3]).await?;
    let mut watch = CheckedWatch::begin(cluster[1].client(), "_cluster").await?;
    let refused = cluster[1].run_line("network create app").await?;
    refused.refused(6, &["weft cluster start-allocator"])?;
    cluster[3]
        .run_line(START)
        .await?
        .refused(2, &["no data directory"])?;

    succeed(&cluster[0], &format!("{START} --encrypted")).await?;

    succeed(&cluster[3], "network create app --ipv6").await?;
    let app = cluster[3].client().networks().await?.remove(0);
    assert_eq!(app.options["encrypted"], "true");
    for at in [0, 3] {
        assert!(
            cluster[at]
                .run_line(START)
                .await?
                .done()?
                .contains("already")
        );
    }
    let other_pools = format!("{START} --default-address-pool base=10.9.0.0/16,size=24");
    cluster[1]
        .run_line(&other_pools)
        .await?
        .refused(5, &["other settings"])?;
    cluster.until_leader().await?;
    let backup = cluster[0].client().backup().await?;
    assert_eq!(
        backup.members, 3,
        "a node without a disk registers for its first endpoint"
    );
    succeed(&cluster[0], "network create plain -o encrypted=false").await?;
    cluster.create_network(0, "plain").await?;
    for at in 0..4 {
        cluster
            .create_endpoint(at, "plain", &format!("e{at}"))
            .await?;
    }
    let voters = cluster[0].client().voters().await?;
    assert!(voters.nodes.iter().all(|voter| !voter.node.is_ephemeral()));
    succeed(&cluster[2], "table put _cluster t last v").await?;
    assert_eq!(
        (watch.there.len(), watch.until_key("last").await?.0),
        (4, Vec::new())
    );
    succeed(&cluster[3], "status --all --check").await?;
    for line in ["token", "keys rotate", "cluster rotate-ca"] {
        cluster[0]
            .run_line(line)
            .await?
            .refused(6, &["replace the secret"])?;
    }
    cluster.end().await
}

#[tokio::test]
async fn start_is_refused_while_a_member_or_a_seed_is_missing() -> anyhow::Result<()> {
    let mut cluster = replicas(3)?;
    start(&mut cluster, &[0, 1]).await?;
    let seed = cluster[2].address().to_string();
    cluster[0]
        .run_line(START)
        .await?
        .refused(6, &[&seed, "--force"])?;
    let first = cluster[0].address().to_string();
    cluster[2].set("WEFT_JOIN", &first);
    start(&mut cluster, &[2]).await?;
    until_entries(&cluster, 0).await?;

    cluster[1].kill().await?;
    until_entries(&cluster, 0).await?;

    cluster[2]
        .run_line(START)
        .await?
        .refused(6, &["are down: n2"])?;
    assert!(!cluster[0].client().status().await?.has_allocator());
    succeed(&cluster[2], &format!("{START} --force")).await?;
    start(&mut cluster, &[1]).await?;
    succeed(&cluster[1], "network create app").await?;
    cluster.end().await
}

#[tokio::test]
async fn commands_on_all_members_at_once_start_one_allocator() -> anyhow::Result<()> {
    let cluster = running(4, &[]).await?;

    let answers = try_join_all((0..4).map(async |at| {
        cluster[at]
            .client()
            .start_allocator(&Default::default())
            .await
    }))
    .await?;

    assert_eq!(answers.iter().filter(|answer| answer.started).count(), 1);
    cluster.until_leader().await?;
    succeed(&cluster[0], "status --all --check").await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn start_is_refused_before_the_failure_detector_notices_a_lost_member() -> anyhow::Result<()>
{
    let cluster = running(2, &[]).await?;
    cluster
        .until_on(
            &[0, 1],
            "a start no longer waits for members",
            async |node| {
                Ok(Observation::when(
                    node.client().status().await?.uptime_ms > 9_000,
                    String::new,
                ))
            },
        )
        .await?;
    let lowest = usize::from(cluster[1].id().await? < cluster[0].id().await?);

    cluster[1 - lowest].signal(Signal::SIGSTOP)?;

    cluster[lowest]
        .run_line(START)
        .await?
        .refused(6, &["--force"])?;
    cluster[1 - lowest].signal(Signal::SIGCONT)?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn reinstalled_seed_waits_for_its_members_and_starts_no_second_allocator()
-> anyhow::Result<()> {
    let mut cluster = replicas(3)?;
    let seed = cluster[0].address().to_string();
    for at in 0..3 {
        cluster[at].set("WEFT_JOIN", &seed);
    }
    start(&mut cluster, &[0, 1, 2]).await?;
    until_entries(&cluster, 0).await?;
    succeed(&cluster[0], START).await?;
    cluster.until_leader().await?;
    cluster[0].kill().await?;
    cluster[0].lose_data()?;
    until_entries(&cluster, 0).await?;

    cluster[0].set("WEFT_REPLACE", "true");
    start(&mut cluster, &[0]).await?;
    let repeated = cluster[0].run_line(START).await?;

    assert!(repeated.done()?.contains("already"));
    until_healthy(&cluster[0]).await?;
    cluster.end().await
}

#[tokio::test]
async fn interrupted_start_is_completed() -> anyhow::Result<()> {
    let mut cluster = running(2, &[]).await?;
    cluster[0].stop().await?;
    let store = Store::open(&cluster[0].data_dir())?;
    let identity = store.identity()?.context("no identity")?;
    let id = FoundingId::from_bytes([7; 8]).context("no id")?;
    let genesis = Action::genesis_without_keys(id, identity.node, identity.name);
    assert!(store.begin_allocator(id, &[genesis, Action::EncryptByDefault])?);
    drop(store);

    start(&mut cluster, &[0]).await?;

    cluster.until_leader().await?;
    succeed(&cluster[0], &format!("{START} --encrypted")).await?;
    cluster.end().await
}

#[tokio::test]
async fn lost_quorum_stops_only_allocations() -> anyhow::Result<()> {
    let mut cluster = replicas(5)?;
    cluster[3].set("WEFT_EPHEMERAL", "true");
    start(&mut cluster, &[0, 1, 2, 3]).await?;
    succeed(&cluster[0], &format!("{START} --force")).await?;
    cluster.create_network(0, "app").await?;
    cluster.until_leader().await?;

    for at in [0, 1] {
        cluster[at].kill().await?;
    }
    start(&mut cluster, &[4]).await?;

    for at in [2, 3, 4] {
        for network in ["_cluster", "app"] {
            succeed(&cluster[at], &format!("table put {network} t {at} v")).await?;
        }
    }
    until_entries(&cluster, 3).await?;
    until("the new node has the entries of the network", async || {
        Ok(Observation::when(
            cluster[4].client().entries("app", "t").await?.len() == 3,
            String::new,
        ))
    })
    .await?;
    until("the new node lists the registered members", async || {
        let members = cluster[4].client().status().await?.members;
        Ok(Observation::when(members.down == 2, || {
            format!("{members:?}")
        }))
    })
    .await?;
    assert_eq!(
        cluster[3].run_line("network create other").await?.code,
        Some(6)
    );
    assert!(cluster[2].client().healthy().await.is_err());
    cluster[3].client().healthy().await?;
    assert!(cluster[3].run_line("status --check").await?.done().is_err());
    succeed(&cluster[4], "leave").await?;
    assert!(cluster[4].until_ended().await?.success());
    cluster[2]
        .run_line("leave")
        .await?
        .refused(5, &["the other voters are down"])?;
    start(&mut cluster, &[0]).await?;
    cluster.create_network(3, "other").await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn two_allocators_report_each_other_until_one_group_starts_empty() -> anyhow::Result<()> {
    let mut cluster = running(4, &[]).await?;
    stop(&mut cluster, &[2, 3]).await?;
    succeed(&cluster[0], &format!("{START} --force")).await?;
    stop(&mut cluster, &[0, 1]).await?;
    start(&mut cluster, &[2, 3]).await?;
    succeed(&cluster[2], &format!("{START} --force")).await?;

    start(&mut cluster, &[0, 1]).await?;

    for (at, others) in [(0, [2, 3]), (1, [2, 3]), (2, [0, 1]), (3, [0, 1])] {
        until_fault(&cluster[at], "two allocators").await?;
        until(
            "the status has the address of the other group",
            async || {
                let checked = cluster[at].run_line("status --check").await?;
                let has_address = others.iter().any(|other| {
                    checked
                        .stdout
                        .contains(&cluster[*other].address().to_string())
                });
                Ok(Observation::when(
                    has_address && checked.done().is_err(),
                    || checked.stdout.clone(),
                ))
            },
        )
        .await?;
    }
    let mut networks = Vec::new();
    for (at, name) in [(1, "one"), (3, "two")] {
        succeed(&cluster[at], &format!("network create {name} --ipv6")).await?;
        cluster.create_endpoint(at, name, name).await?;
        networks.extend(cluster[at].client().networks().await?);
        assert_eq!(cluster[at].client().endpoints(None).await?.len(), 1);
    }
    assert_eq!(networks.len(), 2);
    assert_eq!(networks[0].subnets[0], networks[1].subnets[0]);
    assert_ne!(networks[0].subnets[1].prefix, networks[1].subnets[1].prefix);

    for at in [2, 3] {
        succeed(&cluster[at], "leave --force").await?;
        cluster[at].until_ended().await?;
        cluster[at].lose_data()?;
    }
    start(&mut cluster, &[2, 3]).await?;

    until_entries(&cluster, 2).await?;
    cluster.create_endpoint(3, "one", "late").await?;
    until_healthy(&cluster[0]).await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn backup_without_keys_restores_the_allocator_after_all_disks_were_lost() -> anyhow::Result<()>
{
    let mut cluster = running(3, &[2]).await?;
    succeed(&cluster[0], START).await?;
    cluster.create_network(0, "app").await?;
    let kept = cluster.create_endpoint(2, "app", "kept").await?;
    let file = cluster
        .place()
        .join("backup")
        .to_string_lossy()
        .into_owned();
    let written = cluster[0].run(&["cluster", "backup", &file]).await?;
    assert!(written.done()?.contains("no keys"));
    for at in [0, 1] {
        cluster[at].kill().await?;
        cluster[at].lose_data()?;
    }

    start(&mut cluster, &[1]).await?;
    until_entries(&cluster, 1).await?;
    cluster[1]
        .run_line(&format!("{START} --force"))
        .await?
        .refused(6, &["no leader", "restore"])?;
    let directory = cluster[0].data_dir().to_string_lossy().into_owned();
    let restored = cluster[0]
        .run(&[
            "cluster",
            "restore",
            &file,
            "--data-dir",
            &directory,
            "--yes",
        ])
        .await?;
    assert!(!restored.done()?.contains("token"));
    start(&mut cluster, &[0]).await?;

    until_fault(&cluster[1], "weft node rm n2").await?;
    let removed = cluster[0].run_line("node rm n2").await?;
    assert!(removed.done()?.contains("revokes nothing"));
    cluster.create_network(1, "later").await?;
    cluster.create_endpoint(1, "later", "new").await?;
    let endpoints = cluster[1].client().endpoints(Some("app")).await?;
    assert_eq!(
        Vec::from_iter(endpoints.iter().map(|endpoint| endpoint.address)),
        [kept.address]
    );
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn survivor_recovers_the_allocator_and_a_new_host_replaces_its_namesake() -> anyhow::Result<()>
{
    let mut cluster = running(3, &[]).await?;
    succeed(&cluster[0], START).await?;
    cluster.create_network(0, "app").await?;
    cluster.until_leader().await?;
    cluster[0].kill().await?;
    cluster[1].kill().await?;
    cluster[2].stop().await?;
    let directory = cluster[2].data_dir().to_string_lossy().into_owned();

    cluster[2]
        .run(&["cluster", "recover", "--data-dir", &directory, "--yes"])
        .await?
        .done()?;
    cluster[0].lose_data()?;
    start(&mut cluster, &[2, 0]).await?;

    until_healthy(&cluster[0]).await?;
    cluster.create_endpoint(0, "app", "first").await?;
    cluster[0].kill().await?;
    cluster[0].lose_data()?;
    cluster[0].set("WEFT_REPLACE", "true");
    start(&mut cluster, &[0]).await?;
    until("the new host is registered", async || {
        Ok(Observation::Satisfied(
            cluster.create_endpoint(0, "app", "second").await?,
        ))
    })
    .await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn running_namesake_is_not_replaced() -> anyhow::Result<()> {
    let mut cluster = replicas(3)?;
    start(&mut cluster, &[0, 1]).await?;
    succeed(&cluster[0], &format!("{START} --force")).await?;
    cluster.create_network(0, "app").await?;
    cluster.create_endpoint(1, "app", "first").await?;

    cluster[2].set("WEFT_REPLACE", "true");
    let namesake = cluster[2].up_as("n2");
    cluster[2].start_as(namesake)?;

    until_fault(&cluster[2], "another node is registered as n2").await?;
    cluster.create_endpoint(1, "app", "second").await?;
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn removal_is_not_advised_for_a_member_that_never_registered() -> anyhow::Result<()> {
    let mut cluster = Cluster::on(WEFT, Profile::Lan, Underlay::create(2)?)?;
    cluster.use_secret();
    for _ in 0..2 {
        cluster.add()?;
    }
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster.join_at(1, 0).await?;
    cluster.until_members(2).await?;
    cluster.underlay()?.plug(1, false)?;
    until("the member is down", async || {
        let members = cluster[0].client().status().await?.members;
        Ok(Observation::when(members.down == 1, String::new))
    })
    .await?;

    succeed(&cluster[0], &format!("{START} --force")).await?;

    let shown = cluster[0].run_line("status --all").await?.stdout;
    assert!(
        shown.contains("n2 (its host does not answer)") && !shown.contains("node rm"),
        "{shown}"
    );
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn new_node_gets_the_networks_after_the_secret_was_replaced() -> anyhow::Result<()> {
    let mut cluster = replicas(4)?;
    start(&mut cluster, &[0, 1]).await?;
    succeed(&cluster[0], &format!("{START} --force")).await?;
    cluster.create_network(0, "app").await?;
    cluster.create_endpoint(1, "app", "kept").await?;

    replace_secret(&mut cluster, async |node, _| {
        assert_eq!(node.client().endpoints(Some("app")).await?.len(), 1);
        Ok(())
    })
    .await?;

    cluster[2].set("WEFT_SECRET", NEW);
    start(&mut cluster, &[2, 3]).await?;
    cluster.create_endpoint(2, "app", "new").await?;
    until_fault(&cluster[3], "has another secret").await?;
    assert!(!cluster[3].client().status().await?.has_allocator());
    cluster.end().await
}

#[tokio::test]
#[ignore = "slow; .ci/run runs it"]
async fn registered_node_without_a_disk_is_removed_and_returns_with_a_new_id() -> anyhow::Result<()>
{
    // The last node stays, because a leader that is alone removes no paused member.
    let cluster = running(4, &[1, 2, 3]).await?;
    succeed(&cluster[0], START).await?;
    cluster.create_network(0, "app").await?;
    cluster.create_endpoint(1, "app", "web").await?;
    succeed(&cluster[1], "endpoint rm app web").await?;
    cluster[0]
        .run_line("leave")
        .await?
        .refused(5, &["no other live member has a data directory"])?;
    cluster[0]
        .run_line("node rm n2")
        .await?
        .refused(4, &["registered under its id"])?;
    let ids = [cluster[1].id().await?, cluster[2].id().await?];
    cluster[0]
        .run_line("node rm n3")
        .await?
        .refused(4, &["not registered"])?;

    for at in [1, 2] {
        cluster[at].signal(Signal::SIGSTOP)?;
    }
    until("the leader has removed the registered node", async || {
        Ok(Observation::when(
            cluster[0].client().backup().await?.members == 1,
            String::new,
        ))
    })
    .await?;
    for at in [1, 2] {
        cluster[at].signal(Signal::SIGCONT)?;
    }

    until_entries(&cluster, 4).await?;
    assert_ne!(cluster[1].id().await?, ids[0]);
    assert_eq!(cluster[2].id().await?, ids[1]);
    cluster.end().await
}

/// Returns running nodes, each with one entry.
async fn running(count: usize, without_disk: &[usize]) -> anyhow::Result<Cluster> {
    let mut cluster = replicas(count)?;
    for at in without_disk {
        cluster[*at].set("WEFT_EPHEMERAL", "true");
    }
    start(&mut cluster, &Vec::from_iter(0..count)).await?;
    for at in 0..count {
        succeed(&cluster[at], &format!("table put _cluster t {at} v")).await?;
    }
    until_entries(&cluster, count).await?;
    Ok(cluster)
}

async fn start(cluster: &mut Cluster, nodes: &[usize]) -> anyhow::Result<()> {
    for at in nodes {
        cluster[*at].start()?;
    }
    for at in nodes {
        cluster[*at].until_ready().await?;
    }
    Ok(())
}

async fn stop(cluster: &mut Cluster, nodes: &[usize]) -> anyhow::Result<()> {
    for at in nodes {
        cluster[*at].stop().await?;
    }
    Ok(())
}

async fn until_healthy(node: &Node) -> anyhow::Result<()> {
    until("all nodes are healthy", async || {
        node.run_line("status --all --check").await?.done()?;
        Ok(Observation::Satisfied(()))
    })
    .await
}
