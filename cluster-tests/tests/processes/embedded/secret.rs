//! Nodes inside a program that form their cluster from a secret, and the built-in network.

use std::net::TcpListener;

use anyhow::Context;
use cluster_tests::cluster::{Observation, until};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use weft::{
    api::client::Client,
    node::{Change, ErrorKind, MemberState, Node, NodeBuilder},
};

use super::{DEADLINE, joining, local, next, worker::Worker};
use crate::secret::{NEW, OLD};

#[tokio::test]
async fn readme_example_in_three_processes_survives_a_rolling_deployment() -> anyhow::Result<()> {
    let mut workers = vec![Worker::of_readme(OLD, &[]).await?];
    let mut seeds = workers[0].invitation.clone();

    for _ in 0..5 {
        workers.push(Worker::of_readme(OLD, &seeds).await?);
        seeds.extend(workers[workers.len() - 1].invitation.clone());
        if workers.len() > 3 {
            workers.remove(0).signal(Signal::SIGKILL)?;
        }
    }

    let observer = with_seeds(&seeds).start().await?;
    until_entries(&[&observer], "workers", 3).await?;
    let mut members = observer.watch_members();
    next(&mut members).await?;
    assert!(workers.remove(0).terminate().await?);
    while next(&mut members).await?.state != MemberState::Left {}
    until_entries(&[&observer], "workers", 2).await
}

#[tokio::test]
async fn first_read_is_complete_although_most_seeds_are_dead() -> anyhow::Result<()> {
    let member = member().start().await?;
    member.table("t")?.put("k", "v").await?;
    let silent = (0..20)
        .map(|_| TcpListener::bind("127.0.0.1:0"))
        .collect::<Result<Vec<_>, _>>()?;
    let mut seeds = silent
        .iter()
        .map(TcpListener::local_addr)
        .collect::<Result<Vec<_>, _>>()?;
    seeds.push(member.address());

    for _ in 0..4 {
        let node = with_seeds(&seeds).start().await?;

        assert_eq!(node.table("t")?.list("").await?.len(), 1);
        assert!(
            node.members()
                .await?
                .iter()
                .any(|listed| listed.id == member.id())
        );
    }
    Ok(())
}

#[tokio::test]
async fn one_seed_connects_two_groups() -> anyhow::Result<()> {
    let mut nodes: Vec<Node> = Vec::new();
    for number in 0..8 {
        let seed = nodes.get(number / 4 * 4).map(Node::address);
        nodes.push(with_seeds(seed.as_slice()).start().await?);
        nodes[number]
            .table("t")?
            .put(number.to_string(), "")
            .await?;
    }
    let all = Vec::from_iter(&nodes);
    until_entries(&all, "t", 4).await?;

    nodes[3].set_seeds([nodes[7].address()]).await?;

    until_entries(&all, "t", 8).await?;
    for members in try_join_all(nodes.iter().map(Node::members)).await? {
        assert_eq!(members.len(), 8);
    }
    Ok(())
}

#[tokio::test]
async fn first_seeds_of_a_program_delay_its_reads() -> anyhow::Result<()> {
    let first = member().start().await?;
    first.table("t")?.put("k", "v").await?;
    let node = member().start().await?;

    node.set_seeds([first.address()]).await?;

    assert_eq!(node.table("t")?.list("").await?.len(), 1);
    node.table("t")?.put("own", "").await?;
    assert_eq!(node.table("t")?.replicated(1, DEADLINE).await?, 1);
    assert!(first.table("t")?.get("own").await?.is_some());
    Ok(())
}

#[tokio::test]
async fn name_returns_with_a_new_id_and_a_running_namesake_is_reported() -> anyhow::Result<()> {
    let first = member().start().await?;
    let mut changes = first.table("workers")?.watch();
    assert_eq!(next(&mut changes).await?, Change::Synced);
    let worker = Worker::of_readme(OLD, &[first.address().to_string()]).await?;
    let Change::Put(entry) = next(&mut changes).await? else {
        anyhow::bail!("no entry")
    };
    let namesake = || {
        member()
            .name(entry.key_text())
            .seed(first.address())
            .start()
    };

    worker.signal(Signal::SIGKILL)?;
    let successor = namesake().await?;

    successor.table("workers")?.put(entry.key(), "new").await?;
    assert_eq!(successor.problems().await?, [""; 0]);
    let duplicate = namesake().await?;
    duplicate.table("workers")?.put("other", "").await?;
    until("one of the two reports the name", async || {
        let problems = [successor.problems().await?, duplicate.problems().await?].concat();
        Ok(Observation::when(
            matches!(&problems[..], [one] if one.contains("also has the name")),
            || format!("{problems:?}"),
        ))
    })
    .await
}

#[tokio::test]
async fn mistakes_with_a_secret_have_their_kind_and_never_show_it() -> anyhow::Result<()> {
    let node = member().start().await?;
    let mistyped = &OLD[..63];

    for builder in [
        local().secret(mistyped),
        local().secret("a password"),
        local().seed(node.address()),
        local().cluster("staging"),
        member().join(node.address(), "token"),
    ] {
        let shown = format!("{builder:?}");
        let error = builder.start().await.unwrap_err();

        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        assert!(!format!("{shown} {error:?} {node:?}").contains(&OLD[..8]));
    }
    assert_eq!(
        node.network("app").await.unwrap_err().kind(),
        ErrorKind::NoAllocator
    );
    assert_eq!(
        node.token().await.unwrap_err().kind(),
        ErrorKind::NoAllocator
    );
    assert!(node.networks().await?.is_empty());
    let refused = node.table("t")?.with_endpoint("web").put("k", "v").await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Invalid);
    for stranger in [local().secret(NEW), member().cluster("staging")] {
        let stranger = stranger.seed(node.address()).start().await?;
        stranger.settled().await?;
        let problems = stranger.problems().await?;
        assert!(
            problems
                .first()
                .context("no problem")?
                .contains("another secret")
        );
    }
    assert_eq!(
        (node.members().await?.len(), node.problems().await?.len()),
        (1, 0)
    );
    Ok(())
}

#[tokio::test]
async fn cluster_with_tokens_has_the_built_in_network_and_warns_without_disks() -> anyhow::Result<()>
{
    let directory = tempfile::tempdir()?;
    let socket = directory.path().join("sock");
    let first = local().control_socket(&socket).start().await?;
    let client = Client::new(socket);
    let until_warned = async |is_warned| {
        until("the warning is current", async || {
            let warnings = client.status().await?.warnings;
            let has_warning = warnings
                .iter()
                .any(|warning| warning.contains("from a secret"));
            Ok(Observation::when(has_warning == is_warned, || {
                format!("{warnings:?}")
            }))
        })
        .await
    };
    until_warned(true).await?;
    let second = joining(&first)
        .await?
        .data_dir(directory.path().join("data"))
        .start()
        .await?;

    second.table("t")?.put("k", "v").await?;

    assert_eq!(second.table("t")?.replicated(1, DEADLINE).await?, 1);
    assert!(first.table("t")?.get("k").await?.is_some());
    assert!(first.networks().await?.is_empty());
    let late = joining(&first).await?.start().await?;
    assert!(late.table("t")?.get("k").await?.is_some());
    until_warned(false).await?;
    let address = second.address();
    drop(second);
    let second = local()
        .listen(address)
        .data_dir(directory.path().join("data"))
        .start()
        .await?;
    assert!(second.table("t")?.get("k").await?.is_some());
    Ok(())
}

#[tokio::test]
async fn program_starts_the_allocator_and_uses_a_network() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let closed = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let founder = with_seeds(&[closed])
        .data_dir(directory.path())
        .start()
        .await?;
    let other = with_seeds(&[founder.address()]).start().await?;
    let kind = |result: Result<(), weft::node::Error>| result.err().map(|error| error.kind());
    assert_eq!(
        kind(other.start_allocator().await),
        Some(ErrorKind::Invalid)
    );
    assert_eq!(
        kind(founder.start_allocator().await),
        Some(ErrorKind::Unavailable)
    );

    founder.force_start_allocator().await?;

    other.start_allocator().await?;
    other
        .network("app")
        .await?
        .table("t")?
        .put("k", "v")
        .await?;
    let table = founder.network("app").await?.table("t")?;
    until("the entry has arrived", async || {
        Ok(Observation::when(
            table.list("").await?.len() == 1,
            String::new,
        ))
    })
    .await?;
    assert_eq!(other.problems().await?, Vec::<String>::new());
    Ok(())
}

fn member() -> NodeBuilder {
    local().secret(OLD)
}

fn with_seeds(seeds: &[impl std::fmt::Display]) -> NodeBuilder {
    seeds.iter().fold(member(), NodeBuilder::seed)
}

async fn until_entries(nodes: &[&Node], table: &str, count: usize) -> anyhow::Result<()> {
    until(&format!("all nodes have {count} entries"), async || {
        let mut counts = Vec::new();
        for node in nodes {
            counts.push(node.table(table)?.list("").await?.len());
        }
        Ok(Observation::when(
            counts.iter().all(|has| *has == count),
            || format!("{counts:?}"),
        ))
    })
    .await
}
