//! Tables: the protection of built-in ones, those of the cluster scope, and the wait for other nodes.

use std::{pin::pin, time::Duration};

use futures_util::FutureExt;
use tempfile::tempdir;
use weft_agent::tables::PutOptions;
use weft_cluster::ControllerError;
use weft_core::{
    model::{NetworkId, NodeId, TableEntry, TableName, Value},
    netdb::{ATTACH_TABLE, BarrierResult, PutMode},
    tables::{LABELS, NETWORKS},
};

use super::cluster::{Spy, TestCluster, key, name};

#[tokio::test]
async fn drivers_and_users_cannot_write_built_in_tables() {
    for table in ["endpoints", "weft-7c1e94b2.future"] {
        let mut cluster = TestCluster::new();
        let disk = tempdir().unwrap();
        let a = cluster
            .start(
                1,
                &disk,
                Spy {
                    table,
                    ..Spy::new().0
                },
            )
            .await;
        cluster.network("app", &[&a]).await;
        let created = a.controller.endpoints.create("app", name("web"), None);
        created.await.unwrap();
        let entry = TableEntry {
            table: TableName::new(table).unwrap(),
            key: key("k"),
            value: Value::new("v").unwrap(),
        };

        let joined = a.controller.endpoints.join("app", "web").await;
        let put = a.controller.tables.put("app", entry, PutMode::Upsert).await;

        assert!(matches!(joined, Err(ControllerError::ReservedTable(_))));
        assert!(matches!(put, Err(ControllerError::ReservedTable(_))));
    }
}

#[tokio::test]
async fn driver_follows_tables_of_the_cluster_scope() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let (mut spy, mut receiver) = Spy::new();
    spy.cluster_tables = vec![LABELS.name(), NETWORKS.name()];
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    let b = cluster.start(2, &disks.1, spy).await;
    b.connect(&a).await;
    let label = async |change: &str| {
        let changed = a
            .controller
            .members
            .change_labels(vec![change.parse().unwrap()]);
        changed.await.unwrap()
    };

    let labels = label("zone=a").await;
    let created = receiver.next().await;
    label("zone-").await;
    let removed = receiver.next().await;
    cluster.network("app", &[&a, &b]).await;
    let decided = receiver.next().await;

    assert_eq!(
        (created.network, created.owner),
        (NetworkId::CLUSTER, NodeId(1))
    );
    let record = LABELS.read_record(created.value.as_ref().unwrap());
    assert_eq!(record.unwrap().labels, labels);
    assert_eq!((removed.previous, removed.value), (created.value, None));
    let network = NETWORKS.read_record(&decided.value.unwrap()).unwrap();
    assert_eq!(
        (decided.owner, network.name),
        (NodeId::CLUSTER, name("app"))
    );
}

#[tokio::test]
async fn stored_key_can_be_written_while_the_driver_does_not_answer() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let entry = |value: &str| TableEntry {
        table: TableName::new("t").unwrap(),
        key: key("k"),
        value: Value::new(value.as_bytes()).unwrap(),
    };
    let node = cluster.start(1, &disk, Spy::new().0).await;
    cluster.network("app", &[&node]).await;
    let put = node
        .controller
        .tables
        .put("app", entry("old"), PutMode::Create);
    put.await.unwrap();
    node.stop().await;
    let (spy, _receiver) = Spy::new();
    let _paused = spy.creation.clone().lock_owned().await;
    let node = cluster.start(1, &disk, spy).await;
    cluster.publish(&[&node]).await;

    let tables = &node.controller.tables;
    tables
        .put("app", entry("new"), PutMode::Update)
        .await
        .unwrap();

    let TableEntry { table, key, value } = entry("new");
    assert_eq!(tables.get("app", table, key).await.unwrap().value, value);
}

#[tokio::test]
async fn live_member_that_has_not_attached_lacks_the_changes() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    b.connect(&a).await;
    let network = cluster.network("app", &[&a, &b]).await.id;
    let applied = async |limit, min_nodes| {
        let waited = a
            .controller
            .tables
            .shared()
            .applied("app", limit, min_nodes);
        waited.await.unwrap()
    };
    assert_eq!(applied(Duration::from_mins(1), 1).await.1, 1);

    b.controller
        .cluster
        .parts
        .handle
        .detach(network)
        .await
        .unwrap();
    a.until(NetworkId::CLUSTER, ATTACH_TABLE, |entries| entries == 1)
        .await;

    let (result, confirmed) = applied(Duration::from_millis(100), 0).await;
    assert_eq!((result.applied, confirmed), (false, 0));
    assert_eq!(result.lacking[0].node, NodeId(2));
}

#[tokio::test]
async fn abandoned_barriers_do_not_fail_the_next_one() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    b.connect(&a).await;
    let network = cluster.network("app", &[&a, &b]).await.id;
    a.until(NetworkId::CLUSTER, ATTACH_TABLE, |entries| entries == 2)
        .await;
    b.stop().await;
    super::join(&a, "web").await;
    let handle = &a.controller.cluster.parts.handle;
    let limit = Duration::from_mins(1);

    for _ in 0..1_100 {
        let mut barrier = pin!(handle.applied(network, limit));
        // The first poll requests the position, and the second one the barrier.
        barrier.as_mut().now_or_never();
        handle.now().await.unwrap();
        barrier.now_or_never();
    }

    // It ends when the peer is down.
    let (_, result) = handle.applied(network, limit).await.unwrap();
    assert_eq!(result, BarrierResult::Everywhere);
}

#[tokio::test]
async fn entries_are_written_and_expire_while_an_endpoint_waits_for_its_driver() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let node = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&node]).await.id;
    let tables = &node.controller.tables;
    node.controller.context.ready_network("app").await.unwrap();
    tables.list("app").await.unwrap();
    let _operation = node.controller.cluster.locks.lock(network).await;
    let options = PutOptions {
        ttl: Some(Duration::from_millis(50)),
        ..PutOptions::default()
    };

    let put = tables.shared().put_all(
        "app",
        TableName::new("t").unwrap(),
        vec![(key("k"), Value::new("v").unwrap())],
        options,
    );

    tokio::time::timeout(Duration::from_mins(1), put)
        .await
        .unwrap()
        .unwrap();
    node.until(network, "t", |entries| entries == 0).await;
}

#[tokio::test]
async fn write_during_a_long_start_is_sent_at_once() {
    let mut cluster = TestCluster::new();
    cluster.holds_entries = true;
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    let other = cluster.network("other", &[&a]).await.id;
    let slow = cluster.network("app", &[&a]).await.id;
    super::join(&a, "web").await;
    let entry = |value| TableEntry {
        table: TableName::new("t").unwrap(),
        key: key("k"),
        value: Value::new(value).unwrap(),
    };
    // During a start, only stored keys can be written.
    let put = a
        .controller
        .tables
        .put("other", entry("old"), PutMode::Upsert);
    put.await.unwrap();
    a.stop().await;
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    // The start needs this lock to restore the endpoint.
    let _lock = a.controller.cluster.locks.lock(slow).await;
    cluster.publish(&[&a, &b]).await;
    b.connect(&a).await;

    let put = a
        .controller
        .tables
        .put("other", entry("new"), PutMode::Upsert);
    put.await.unwrap();

    b.until(other, "t", |entries| entries == 1).await;
}
