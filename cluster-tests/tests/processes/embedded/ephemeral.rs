//! Nodes without a data directory that come and go.

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Observation, Release, until_within};
use nix::sys::signal::Signal;
use weft::{
    api::{
        client::Client,
        http::{cluster::VoterRole, types::MemberState},
    },
    node::{Change, ErrorKind},
};

use super::{DEADLINE, joining, local, next, worker::Worker};
use crate::{WEFT, tables::succeed};

#[tokio::test]
async fn three_processes_with_tokens_outlive_their_founder() -> anyhow::Result<()> {
    let mut first = Worker::start(&[]).await?;
    let (mut second, mut third) = tokio::try_join!(
        Worker::start(&first.invitation),
        Worker::start(&first.invitation)
    )?;
    for worker in [&mut first, &mut second, &mut third] {
        worker.until_workers(3).await?;
    }
    let directory = tempfile::tempdir()?;
    let socket = directory.path().join("weft.sock");
    let observer = local()
        .join(&first.invitation[0], &first.invitation[1])
        .control_socket(&socket)
        .start()
        .await?;
    let client = Client::new(socket);
    until_within(DEADLINE, "three nodes vote", async || {
        let mut voters = client.voters().await?.nodes;
        voters.retain(|node| [VoterRole::Leader, VoterRole::Voter].contains(&node.role));
        Ok(Observation::when(voters.len() == 3, || {
            format!("{voters:?}")
        }))
    })
    .await?;
    // A later decision shows that the change of the voters is committed.
    observer.network("later").await?;

    first.signal(Signal::SIGKILL)?;

    second.until_workers(2).await?;
    third.until_workers(2).await?;
    Worker::start(&second.invitation)
        .await?
        .until_workers(3)
        .await
}

#[tokio::test]
async fn stopping_founder_hands_over_its_vote() -> anyhow::Result<()> {
    let mut node = local().start().await?;
    node.network("app").await?;

    for _ in 0..2 {
        let successor = joining(&node).await?.start().await?;
        successor.network("app").await?;
        std::mem::replace(&mut node, successor).stop().await?;
    }

    node.network("new").await?;
    assert_eq!(node.networks().await?.len(), 2);
    Ok(())
}

#[tokio::test]
#[ignore = "waits for the minimum uptime of a voter"]
async fn founder_with_the_profile_wan_waits_for_its_successor() -> anyhow::Result<()> {
    let founder = local().profile("wan").start().await?;
    let successor = joining(&founder).await?.profile("wan").start().await?;
    successor.network("app").await?;

    founder.stop().await?;

    successor.network("new").await?;
    assert_eq!(successor.networks().await?.len(), 2);
    Ok(())
}

#[tokio::test]
async fn restarted_program_gets_the_name_of_its_killed_predecessor() -> anyhow::Result<()> {
    let node = local().start().await?;
    let mut changes = node.network("app").await?.table("workers")?.watch();
    assert_eq!(next(&mut changes).await?, Change::Synced);
    let worker = Worker::start(&[node.address().to_string(), node.token().await?]).await?;
    let Change::Put(entry) = next(&mut changes).await? else {
        anyhow::bail!("no entry");
    };

    worker.signal(Signal::SIGKILL)?;
    let successor = joining(&node).await?.name(entry.key_text()).start().await?;

    assert_ne!(successor.id(), entry.owner());
    Ok(())
}

#[tokio::test]
async fn removed_node_returns_with_its_current_labels_until_the_token_is_replaced()
-> anyhow::Result<()> {
    let cluster = Cluster::start(WEFT, 1).await?;
    let client = cluster[0].client();
    let builder = local()
        .name("w")
        .label("kept", "1")
        .label("changed", "1")
        .label("removed", "1");
    let node = builder
        .join(client.status().await?.address, client.token().await?.token)
        .start()
        .await?;
    node.set_label("changed", "2").await?;
    node.remove_label("removed").await?;
    let first = node.id();

    succeed(&cluster[0], "node rm w --keep-token").await?;

    until_within(DEADLINE, "the node joins again", async || {
        Ok(Observation::when(node.id() != first, String::new))
    })
    .await?;
    let own = node
        .members()
        .await?
        .into_iter()
        .find(|member| member.id == node.id())
        .context("not listed")?;
    assert_eq!(
        format!("{:?}", own.labels),
        r#"{"changed": "2", "kept": "1"}"#
    );
    succeed(&cluster[0], "node rm w").await?;
    let ended = tokio::time::timeout(DEADLINE, node.stopped()).await?;
    assert_eq!(ended.map_err(|error| error.kind()), Err(ErrorKind::Removed));
    cluster.end().await
}

#[tokio::test]
#[ignore = "waits for the removal of members"]
async fn failed_members_cost_no_quorum_and_are_removed() -> anyhow::Result<()> {
    come_and_go_beside(WEFT).await
}

#[tokio::test]
#[ignore = "needs the program of release 0.4.0"]
async fn before_release_leader_of_0_4_0_keeps_its_quorum_too() -> anyhow::Result<()> {
    come_and_go_beside(&Release("0.4.0").program()?).await
}

/// Of four workers, two are killed, and one is paused until it has been removed.
async fn come_and_go_beside(program: &str) -> anyhow::Result<()> {
    let cluster = Cluster::start(program, 1).await?;
    let client = cluster[0].client();
    let daemon = client.status().await?;
    let invitation = [daemon.address.to_string(), client.token().await?.token];
    let until_members = async |count: usize| {
        until_within(DEADLINE, "the ended workers are removed", async || {
            let mut members = client.members().await?;
            // Release 0.4.0 lists them for a day, as after `weft leave`.
            members.retain(|member| program == WEFT || member.state != MemberState::Left);
            Ok(Observation::when(members.len() == count, || {
                format!("{members:?}")
            }))
        })
        .await?;
        ensure!(
            client.status().await?.raft.voters == [daemon.node],
            "a worker votes"
        );
        Ok(())
    };
    let mut workers = Vec::new();
    for _ in 0..4 {
        workers.push(Worker::start(&invitation).await?);
    }
    let mut staying = workers.pop().context("no worker")?;
    staying.until_workers(4).await?;
    // Longer than the minimum uptime of a voter.
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    until_members(5).await?;

    workers.truncate(1);
    workers[0].signal(Signal::SIGSTOP)?;

    staying.until_workers(1).await?;
    until_members(2).await?;
    workers[0].signal(Signal::SIGCONT)?;
    staying.until_workers(2).await?;
    until_members(3).await?;
    // The watch of the returned worker continues.
    for key in ["a", "b", "c"] {
        client.put("app", "workers", &key.into(), "".into()).await?;
    }
    workers[0].until_workers(5).await?;
    cluster.end().await
}
