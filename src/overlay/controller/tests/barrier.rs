//! Barriers: waiting for other nodes, and for the initial sync of a network.

use std::time::Duration;

use tempfile::{TempDir, tempdir};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use weft_cluster::{EndpointState, Setup};
use weft_core::{
    model::{NetworkId, NetworkRecord, NodeId, TableEntry, TableName, Value},
    netdb::{PutMode, SyncState},
    watch::WatchFilter,
};
use weft_transport::{Watcher, WatcherEvent};

use super::cluster::{Node, Spy, TestCluster, key, name};
use crate::engines::endpoints::APPLIED_WITHIN;

/// Time limit for events that must happen.
const LONG: Duration = Duration::from_secs(10);
/// Shorter than the detection of a failed node.
const SHORT: Duration = Duration::from_millis(20);

#[tokio::test]
async fn confirmed_leave_is_visible_on_all_nodes() {
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let (spy, _receiver) = Spy::new();
    let (a, b, network) = start_pair(&disks, &spy).await;
    super::join(&a, "web").await;
    b.until(network.id, "endpoints", |entries| entries == 1)
        .await;

    let leave = a.controller.endpoints.leave_applied("app", "web", LONG);
    let (left, applied) = leave.await.unwrap();

    assert_eq!(left.state, EndpointState::Created);
    assert_eq!(applied.lacking, []);
    // Versions 3 and 4 are the removals of the endpoint's record and of its driver's entry.
    assert_eq!(applied.version.seq, 4);
    let there = b.controller.endpoints.list(Some("app")).await.unwrap();
    assert_eq!(there, []);
    assert_eq!(spy.called("leave"), 1);
}

#[tokio::test]
async fn deferred_entries_are_sent_later_even_if_no_write_follows() {
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let (a, b, network) = start_pair(&disks, &Spy::new().0).await;
    let handle = &a.controller.cluster.parts.handle;
    let sent = async || handle.status().await.unwrap().stats.datagrams_sent;
    let mut deferred = 0;

    for count in 1..=10 {
        let entry = TableEntry {
            table: TableName::new("t").unwrap(),
            key: key(&count.to_string()),
            value: Value::new(&b"v"[..]).unwrap(),
        };
        // Longer than the announcements of the previous entry take.
        tokio::time::sleep(2 * SHORT).await;
        let before = sent().await;
        handle.put_all(network.id, vec![entry], true).await.unwrap();
        deferred += usize::from(sent().await == before);
        b.until(network.id, "t", |entries| entries == count).await;
    }

    // A received datagram or a busy machine ends the wait.
    assert!(deferred >= 3, "{deferred}");
}

#[tokio::test]
async fn leave_succeeds_and_names_nodes_that_do_not_answer() {
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let (spy, _receiver) = Spy::new();
    let (a, b, _network) = start_pair(&disks, &spy).await;
    super::join(&a, "web").await;
    a.controller.context.applied("app", LONG).await.unwrap();
    b.stop_responding();

    let leave = a.controller.endpoints.leave_applied("app", "web", SHORT);
    let (left, applied) = leave.await.unwrap();

    assert_eq!(applied.lacking, [second_node()]);
    assert_eq!(left.state, EndpointState::Created);
    assert_eq!(spy.called("leave"), 1);
    // The barrier does not wait for a node that is down.
    let applied = a.controller.context.applied("app", LONG).await.unwrap();
    assert_eq!(applied.lacking, []);
}

/// Other hosts send packets to a container until they know that it leaves, so its interface is removed last.
#[tokio::test]
async fn container_is_withdrawn_first_and_disconnected_after_the_wait_for_other_nodes() {
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let spy = Spy::new().0;
    let (a, b, network) = start_pair(&disks, &spy).await;
    let web = super::join(&a, "web").await;
    a.controller.context.applied("app", LONG).await.unwrap();
    tokio::time::pause();
    b.stop_responding();
    let begun = Instant::now();

    let leave = a.controller.engine.leave(network.id, web.record.id);
    let observe = async {
        a.until(network.id, "endpoints", |entries| entries == 0)
            .await;
        sleep_until(begun + APPLIED_WITHIN * 9 / 10).await;
        spy.called("leave")
    };
    let (left, disconnected_early) = tokio::join!(leave, observe);

    left.unwrap();
    assert_eq!(disconnected_early, 0);
    assert_eq!(spy.called("leave"), 1);
    assert!(
        begun.elapsed() < 2 * APPLIED_WITHIN,
        "{:?}",
        begun.elapsed()
    );
}

#[tokio::test]
async fn barrier_fails_while_a_removal_is_pending() {
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let (a, b, network) = start_pair(&disks, &Spy::new().0).await;
    let t = TableName::new("t").unwrap();
    let entry = (t.clone(), key("k"), Value::new(&b"v"[..]).unwrap());
    let handle = &a.controller.cluster.parts.handle;
    handle
        .put(network.id, entry, PutMode::Create)
        .await
        .unwrap();
    a.controller.context.applied("app", LONG).await.unwrap();
    let leases = a.controller.cluster.locks.lock(network.id).await;
    let place = (network.id, t, key("k"));
    a.controller.context.agent().removals.add([place]);

    let early = a.controller.context.applied("app", SHORT).await.unwrap();
    drop(leases);
    let late = a.controller.context.applied("app", LONG).await.unwrap();

    assert_eq!(early.lacking, [second_node()]);
    assert_eq!(late.lacking, []);
    assert_eq!(late.version.seq, early.version.seq + 1);
    let there = b
        .controller
        .cluster
        .parts
        .handle
        .list(network.id, None)
        .await;
    assert_eq!(there.unwrap(), []);
}

#[tokio::test]
async fn endpoint_that_joins_again_during_its_leave_stays_joined() {
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let (spy, _receiver) = Spy::new();
    let (a, b, network) = start_pair(&disks, &spy).await;
    super::join(&a, "web").await;
    a.controller.context.applied("app", LONG).await.unwrap();
    b.stop_responding();

    let leave = a.controller.endpoints.leave_applied("app", "web", LONG);
    let join_again = async {
        a.until(network.id, "endpoints", |entries| entries == 0)
            .await;
        a.controller.endpoints.join("app", "web").await
    };
    let (left, joined) = tokio::join!(leave, join_again);

    assert_eq!(joined.unwrap().state, EndpointState::Joined);
    let (left, _applied) = left.unwrap();
    assert_eq!(left.state, EndpointState::Joined);
    assert_eq!(spy.called("leave"), 0);
    let there = a.controller.endpoints.list(Some("app")).await.unwrap();
    assert_eq!(there[0].state, EndpointState::Joined);
}

#[tokio::test]
async fn watch_reports_synced_after_all_entries() {
    const ENTRIES: usize = 40;
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    let network = cluster.network("app", &[&a]).await;
    a.controller.context.ready_network("app").await.unwrap();
    for n in 0..ENTRIES {
        let value = Value::new(&b"v"[..]).unwrap();
        let entry = (TableName::new("t").unwrap(), key(&format!("k{n}")), value);
        let handle = &a.controller.cluster.parts.handle;
        let put = handle.put(network.id, entry, PutMode::Create);
        put.await.unwrap();
    }
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    let filter = WatchFilter {
        network: Some(network.id),
        ..WatchFilter::default()
    };
    let mut watch = b.controller.cluster.parts.handle.watch(filter, None);
    assert!(
        matches!(next(&mut watch).await, WatcherEvent::Snapshot { entries, .. } if entries.is_empty())
    );
    assert_eq!(next(&mut watch).await, state(&network, None));

    b.connect(&a).await;
    cluster.publish(&[&b]).await;

    let mut reported = 0;
    loop {
        match next(&mut watch).await {
            WatcherEvent::Change(_) => reported += 1,
            WatcherEvent::State {
                state: Some(SyncState::Synced),
                ..
            } => break,
            event @ (WatcherEvent::State { .. }
            | WatcherEvent::Snapshot { .. }
            | WatcherEvent::Lagged) => {
                assert_eq!(event, state(&network, Some(SyncState::Syncing)));
            }
        }
    }
    assert_eq!(reported, ENTRIES);
    let seen = b.controller.networks.until_synced("app", LONG).await;
    let seen = seen.unwrap();
    assert_eq!(
        (seen.setup, seen.sync),
        (Setup::Ready, Some(SyncState::Synced))
    );
    let listed = b.controller.networks.states().await.unwrap();
    assert_eq!(listed[0].sync, Some(SyncState::Synced));
}

#[tokio::test]
async fn watch_reports_that_the_node_has_detached_from_the_network() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let a = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&a]).await;
    let ready = a.controller.networks.until_synced("app", LONG).await;
    assert_eq!(ready.unwrap().sync, Some(SyncState::Synced));
    let watch = a
        .controller
        .tables
        .watch("app", None, Vec::new(), None)
        .await;
    let mut watch = watch.unwrap();
    assert!(matches!(
        next(&mut watch).await,
        WatcherEvent::Snapshot { .. }
    ));
    assert_eq!(
        next(&mut watch).await,
        state(&network, Some(SyncState::Synced))
    );

    cluster.remove_network(network.id, &[&a]).await;

    assert_eq!(next(&mut watch).await, state(&network, None));
}

#[tokio::test]
async fn network_removed_before_the_attachment_is_detached() {
    let cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let a = cluster.start(1, &disk, Spy::new().0).await;

    // `select!` polls its branches in random order, so repeat the test.
    for id in 100..110 {
        let record = NetworkRecord {
            id: NetworkId(id),
            name: name("brief"),
            driver: name("spy"),
            options: Default::default(),
            subnets: Vec::new(),
        };
        let removed = CancellationToken::new();
        removed.cancel();
        let attend = a
            .controller
            .attachments
            .clone()
            .serve_network(tokio::sync::watch::channel(record).1, removed);
        tokio::time::timeout(LONG, attend).await.unwrap();
    }

    let carried = a.controller.cluster.parts.handle.networks().await.unwrap();
    assert_eq!(carried.len(), 1);
}

/// Starts two nodes that know each other and have synced the network `app`.
async fn start_pair(disks: &(TempDir, TempDir), spy: &Spy) -> (Node, Node, NetworkRecord) {
    let mut cluster = TestCluster::new();
    let a = cluster.start(1, &disks.0, spy.clone()).await;
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    b.connect(&a).await;
    let network = cluster.network("app", &[&a, &b]).await;
    for node in [&a, &b] {
        let view = node.controller.networks.until_synced("app", LONG).await;
        assert_eq!(view.unwrap().sync, Some(SyncState::Synced));
        // Wait until each node knows that the other one has attached.
        let attached = async {
            let handle = &node.controller.cluster.parts.handle;
            let mut revision = handle.revision();
            while handle.attached(network.id).await.unwrap().len() < 2 {
                revision.changed().await.unwrap();
            }
        };
        tokio::time::timeout(LONG, attached).await.unwrap();
    }
    (a, b, network)
}

async fn next(watch: &mut Watcher) -> WatcherEvent {
    let event = tokio::time::timeout(LONG, watch.next());
    event
        .await
        .expect("no event within the time limit")
        .unwrap()
}

fn state(network: &NetworkRecord, state: Option<SyncState>) -> WatcherEvent {
    WatcherEvent::State {
        network: network.id,
        state,
    }
}

fn second_node() -> crate::LaggingMember {
    crate::LaggingMember {
        node: NodeId(2),
        name: Some(name("n2")),
    }
}
