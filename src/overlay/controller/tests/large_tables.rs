//! Tables with many entries: the thread that lists them, and their limit.

use std::{ops::Range, sync::mpsc};

use futures_util::{FutureExt, future::join_all};
use tempfile::tempdir;
use tokio::{runtime::Builder, task::spawn_blocking};
use weft_agent::tables::PutOptions;
use weft_core::model::{Key, NetworkId, TableEntry, TableName, Value};

use super::cluster::{Node, Spy, TestCluster, key};

#[test]
fn long_lists_wait_for_another_thread_while_the_event_loop_answers() {
    const ENTRIES: usize = 10_000;
    let runtime = Builder::new_current_thread()
        .max_blocking_threads(1)
        .enable_all()
        .build();
    runtime.unwrap().block_on(async {
        let mut cluster = TestCluster::new();
        let disk = tempdir().unwrap();
        let node = cluster.start(1, &disk, Spy::new().0).await;
        let network = cluster.network("app", &[&node]).await.id;
        publish(&node, network, 0..ENTRIES).await;
        let tables = &node.controller.tables;
        let handle = &node.controller.cluster.parts.handle;
        tables.get("app", table(), key("0")).await.unwrap();
        let (release, released) = mpsc::channel();
        spawn_blocking(move || released.recv());

        let mut lists = [
            async { tables.entries("app", table()).await.unwrap().len() }.boxed(),
            async { tables.list("app").await.unwrap()[0].entries as usize }.boxed(),
            async { handle.list(network, Some(table())).await.unwrap().len() }.boxed(),
        ];

        for _ in 0..100 {
            assert_eq!(lists.each_mut().map(FutureExt::now_or_never), [None; 3]);
            handle.now().await.unwrap();
        }
        release.send(()).unwrap();
        assert_eq!(join_all(lists).await, [ENTRIES; 3]);
    });
}

#[tokio::test]
#[ignore = "writes a million entries"]
async fn batch_beyond_the_limit_of_entries_is_refused_whole() {
    const LIMIT: usize = 1 << 20;
    const FILLED: usize = LIMIT - 100;
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let node = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&node]).await.id;
    publish(&node, network, 0..FILLED).await;
    let tables = &node.controller.tables;
    let put = |keys| {
        tables
            .shared()
            .put_all("app", table(), numbered(keys), PutOptions::default())
    };

    let refused = put(FILLED..LIMIT + 1).await;

    assert!(refused.is_err());
    assert_eq!(tables.list("app").await.unwrap()[0].entries, FILLED as u64);
    // Keys that exist need no room. A few of Weft's own entries count towards the limit.
    put(FILLED - 500..FILLED + 90).await.unwrap();
}

/// Writes entries without the disk.
async fn publish(node: &Node, network: NetworkId, keys: Range<usize>) {
    node.controller.context.ready_network("app").await.unwrap();
    for batch in numbered(keys).chunks(1_000) {
        let entries = batch.iter().cloned().map(|(key, value)| TableEntry {
            table: table(),
            key,
            value,
        });
        let handle = &node.controller.cluster.parts.handle;
        handle
            .put_all(network, entries.collect(), false)
            .await
            .unwrap();
    }
}

fn numbered(keys: Range<usize>) -> Vec<(Key, Value)> {
    keys.map(|number| (key(&number.to_string()), Value::new("v").unwrap()))
        .collect()
}

fn table() -> TableName {
    TableName::new("t").unwrap()
}
