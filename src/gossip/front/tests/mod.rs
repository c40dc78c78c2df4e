//! Light nodes on the sockets of this host. The gate also runs these tests with the code for macOS and Windows.
//!
//! The modules have the tests in virtual time.

mod bursts;
mod claims;
mod costs;
mod entries;
mod member_lists;
mod simulation;
mod timers;

use std::{error::Error as _, future::pending, net::TcpListener, time::Duration};

use tokio::time::{sleep, timeout};

use crate::{
    Change, ErrorKind, MemberState, Node, NodeBuilder, SimulatedCluster, Simulation, Table, Timing,
    Watch,
};

const SECRET: &str = "5f0c3a9be4d17268c1a04f7d93b62e85a7d4c019f3e86b2d50c97a1e84f36db2";
const DEADLINE: Duration = Duration::from_mins(2);

#[tokio::test]
async fn members_and_entries_of_another_node_come_and_go() {
    let first = local().start().await.unwrap();
    let mut members = first.watch_members();
    assert_eq!(next(&mut members).await.id, first.id());
    let second = local()
        .seed(first.address())
        .name("second")
        .label("role", "db");
    let second = second.start().await.unwrap();
    let (ours, theirs) = (first.table("t").unwrap(), second.table("t").unwrap());
    // The second value needs a stream.
    theirs
        .put_all([("a", vec![1]), ("b", vec![2; 60_000])])
        .await
        .unwrap();
    assert_eq!(theirs.replicated(1, DEADLINE).await.unwrap(), 1);

    let listed = ours.list("").await.unwrap();
    assert_eq!(
        Vec::from_iter(listed.iter().map(|entry| entry.value().len())),
        [1, 60_000]
    );
    let refused = ours.put("a", "3").await.unwrap_err();
    assert_eq!(
        (refused.kind(), refused.owner()),
        (ErrorKind::NotOwner, Some(second.id()))
    );
    while next(&mut members)
        .await
        .labels
        .get("role")
        .is_none_or(|role| role != "db")
    {}
    let mut changes = ours.watch_prefix("a");
    while next(&mut changes).await != Change::Synced {}

    second.stop().await.unwrap();

    assert_eq!(next(&mut changes).await, Change::Removed(listed[0].clone()));
    let left = next(&mut members).await;
    assert_eq!(
        (left.name.as_str(), left.state),
        ("second", MemberState::Left)
    );
    assert_eq!(first.problems().await.unwrap(), [""; 0]);
}

#[tokio::test]
async fn node_on_all_addresses_is_found_by_a_name() {
    let first = local()
        .listen("[::]:0")
        .advertise("127.0.0.1")
        .start()
        .await
        .unwrap();
    first.table("t").unwrap().put("k", "v").await.unwrap();

    let seed = format!("localhost:{}", first.address().port());
    let second = local().seed(seed).start().await.unwrap();

    assert!(second.table("t").unwrap().get("k").await.unwrap().is_some());
    let metrics = second.metrics().await.unwrap();
    assert!(
        metrics.contains("weft_members{state=\"alive\"} 2\n"),
        "{metrics}"
    );
}

#[tokio::test]
async fn stopped_node_frees_its_port_and_ends_its_tables() {
    let node = local().start().await.unwrap();
    let table = node.table("t").unwrap();
    let mut changes = table.watch();
    assert_eq!(next(&mut changes).await, Change::Synced);

    node.stop().await.unwrap();

    assert_eq!(
        table.put("k", "v").await.unwrap_err().kind(),
        ErrorKind::Stopped
    );
    assert_eq!(changes.next().await, None);
    let again = local().listen(node.address()).start().await.unwrap();
    assert_ne!(again.id(), node.id());
}

#[tokio::test]
async fn port_in_use_is_a_conflict() {
    let used = TcpListener::bind("127.0.0.1:0").unwrap();

    let started = local().listen(used.local_addr().unwrap()).start().await;

    assert_eq!(started.unwrap_err().kind(), ErrorKind::Conflict);
}

#[tokio::test]
async fn error_of_a_parser_is_the_source() {
    let error = local().name("a b").start().await.unwrap_err();

    assert_eq!(
        error.to_string(),
        format!("name: {}", error.source().unwrap())
    );
}

#[tokio::test]
async fn each_invalid_setting_is_named() {
    for (builder, text) in [
        (Node::builder(), "secret"),
        (local().secret("short"), "secret"),
        (local().name("a b"), "name"),
        (local().seed("a:b"), "seed"),
        (local().listen("nowhere"), "listen"),
        (local().profile("fast"), "profile"),
        (
            local().timing(Timing::ProbeTimeout, DEADLINE),
            "probe-timeout",
        ),
        (
            local().timing(Timing::ProbePeriod, Duration::ZERO),
            "probe-period",
        ),
        (
            local().timing(Timing::NeighbourSilence, Duration::MAX),
            "neighbour-silence",
        ),
        (
            local().timing(Timing::GossipEvery, DEADLINE),
            "gossip-every",
        ),
    ] {
        let error = builder.start().await.unwrap_err();

        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        assert!(error.to_string().contains(text), "{error}");
    }
}

fn local() -> NodeBuilder {
    Node::builder().secret(SECRET).listen("127.0.0.1:0")
}

async fn next<T>(watch: &mut Watch<T>) -> T {
    timeout(DEADLINE, watch.next()).await.unwrap().unwrap()
}

/// Returns a simulation whose programs only keep their nodes.
fn idle(seed: u64, nodes: usize) -> Simulation {
    Simulation::new(seed).nodes(nodes, keep)
}

async fn keep(_node: Node) {
    pending::<()>().await;
}

async fn table_of(cluster: &SimulatedCluster, number: usize) -> Table {
    cluster.node(number).await.table("t").unwrap()
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}
