//! Entries of a driver that gives several endpoints the same key: the last join wins, also after a restart.

use std::time::Duration;

use tempfile::{TempDir, tempdir};
use weft_core::{
    model::{TableEntry, TableName, Value},
    netdb::PutMode,
};

use super::{
    cluster::{Node, Spy, TestCluster, key},
    join,
};

#[tokio::test]
async fn restarted_node_does_not_replace_the_newer_entry_of_a_driver() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let a = start(&mut cluster, 1, &disks.0, "first").await;
    let mut b = start(&mut cluster, 2, &disks.1, "first").await;
    b.connect(&a).await;
    let network = cluster.network("app", &[&a, &b]).await.id;
    join(&b, "old").await;
    a.until(network, "spied", |entries| entries == 1).await;

    for text in ["first", "second"] {
        b.stop().await;
        a.until(network, "spied", |entries| entries == 0).await;
        join(&a, "new").await;
        b = start(&mut cluster, 2, &disks.1, text).await;
        b.connect(&a).await;
        b.controller.context.ready_network("app").await.unwrap();
        let applied = b
            .controller
            .tables
            .shared()
            .applied("app", Duration::from_mins(1), 1);
        assert_eq!(applied.await.unwrap().1, 1);
        a.until(network, "endpoints", |entries| entries == 2).await;

        assert_eq!(winner(&a).await, "new first");
        a.controller.endpoints.remove("app", "new").await.unwrap();
        assert_eq!(winner(&a).await, format!("old {text}"));
    }
}

#[tokio::test]
async fn last_join_wins_among_the_endpoints_of_one_node() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let mut node = start(&mut cluster, 1, &disk, "first").await;
    cluster.network("app", &[&node]).await;
    for name in ["a", "b", "c", "d", "e"] {
        join(&node, name).await;
    }

    for text in ["first", "second"] {
        node.stop().await;
        node = start(&mut cluster, 1, &disk, text).await;
        node.controller.context.ready_network("app").await.unwrap();
        assert_eq!(winner(&node).await, format!("e {text}"));
    }

    for (leaving, expected) in [("a", "e second"), ("e", "d second")] {
        node.controller
            .endpoints
            .leave("app", leaving)
            .await
            .unwrap();
        assert_eq!(winner(&node).await, expected);
    }
}

#[tokio::test]
async fn entry_of_a_user_returns_when_an_endpoint_with_its_key_leaves() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let spy = Spy {
        table: "routes",
        shared: Some("joined"),
        ..Spy::new().0
    };
    let node = cluster.start(1, &disk, spy).await;
    cluster.network("app", &[&node]).await;
    let tables = &node.controller.tables;
    let entry = TableEntry {
        table: TableName::new("routes").unwrap(),
        key: key("shared"),
        value: Value::new("of the user").unwrap(),
    };
    let shown = async || {
        let found = tables.get("app", entry.table.clone(), entry.key.clone());
        found.await.unwrap().value
    };
    tables
        .put("app", entry.clone(), PutMode::Create)
        .await
        .unwrap();
    join(&node, "web").await;
    assert_eq!(shown().await.as_bytes(), b"web joined");

    node.controller.endpoints.leave("app", "web").await.unwrap();

    assert_eq!(shown().await, entry.value);
}

async fn start(cluster: &mut TestCluster, number: u64, disk: &TempDir, text: &'static str) -> Node {
    let spy = Spy {
        shared: Some(text),
        ..Spy::new().0
    };
    let node = cluster.start(number, disk, spy).await;
    cluster.publish(&[&node]).await;
    node
}

async fn winner(node: &Node) -> String {
    let table = TableName::new("spied").unwrap();
    let entry = node
        .controller
        .tables
        .get("app", table, key("shared"))
        .await;
    String::from_utf8_lossy(entry.unwrap().value.as_bytes()).into_owned()
}
