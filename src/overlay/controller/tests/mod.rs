//! Tests of endpoints and their table entries on running nodes.
//!
//! Related cases are tested in other modules: unknown object types and gateways outside of their subnet in `driver::contract`;
//! tables without interest and unchanged values in `feed::delivered`; allocation by drivers in `driver::remote::tests::allocator` and
//! in the process tests `allocators`; decoding of entries in `driver::overlay` and `driver::remote::tests::tables`.

mod barrier;
mod cancellation;
mod cluster;
mod engine;
mod faults;
mod intents;
mod keys;
mod labels;
mod large_tables;
mod leader;
mod probe_servers;
mod reservations;
mod restarts;
mod services;
mod shared_keys;
mod tables;

use tempfile::tempdir;
use weft_cluster::{ControllerError, EndpointState};
use weft_core::{
    model::{TableEntry, TableName, Value},
    netdb::{PutMode, WriteError},
};
use weft_driver::Scope;
use weft_transport::PutError;

use self::cluster::{Spy, TestCluster, key, name};

/// Each change of an entry is sent once to the drivers of other nodes. The driver that published the entry does not have to remove
/// it.
#[tokio::test]
async fn join_and_leave_are_each_sent_once_to_drivers_of_other_nodes() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let (spies, mut receivers) = (Spy::new(), Spy::new());
    let (ours, mut our_receiver) = spies;
    let a = cluster.start(1, &disks.0, ours).await;
    let b = cluster.start(2, &disks.1, receivers.0.clone()).await;
    b.connect(&a).await;
    cluster.network("app", &[&a, &b]).await;
    let web = a
        .controller
        .endpoints
        .create("app", name("web"), None)
        .await;
    let web = web.unwrap();

    a.controller.endpoints.join("app", "web").await.unwrap();

    let created = receivers.1.next().await;
    assert_eq!(created.previous, None);
    assert_eq!(created.key, key("web"));
    assert_eq!(created.owner, web.node);

    a.controller.endpoints.leave("app", "web").await.unwrap();

    let deleted = receivers.1.next().await;
    assert_eq!((deleted.previous, deleted.value), (created.value, None));
    assert!(receivers.1.received_no_event());
    assert!(our_receiver.received_no_event());
}

/// The entries of a stopped node are removed. A node that joins later receives the existing entries.
#[tokio::test]
async fn entries_of_a_stopped_node_are_removed_and_return_with_it() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    let network = cluster.network("app", &[&a]).await;
    join(&a, "web").await;
    let (spy, mut receiver) = Spy::new();
    let b = cluster.start(2, &disks.1, spy).await;
    b.connect(&a).await;
    cluster.publish(&[&b]).await;
    let existing = receiver.next().await;
    assert_eq!((existing.key, existing.previous), (key("web"), None));

    a.stop().await;

    assert_eq!(receiver.next().await.value, None);

    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    a.connect(&b).await;
    cluster.publish(&[&a]).await;

    let back = receiver.next().await;
    assert_eq!((back.previous, back.value), (None, existing.value));
    b.until(network.id, "endpoints", |entries| entries == 1)
        .await;
}

/// The rest of a partly accepted batch is sent again, without duplicates.
#[tokio::test]
async fn driver_that_accepts_single_events_receives_each_once() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    cluster.network("app", &[&a]).await;
    for name in ["a", "b", "c"] {
        join(&a, name).await;
    }
    let (spy, mut receiver) = Spy::new();
    let slow = Spy { takes: 1, ..spy };
    let b = cluster.start(2, &disks.1, slow).await;
    b.connect(&a).await;
    cluster.publish(&[&b]).await;

    let mut received = Vec::new();
    for _ in 0..3 {
        received.push(receiver.next().await.key);
    }
    a.controller.endpoints.leave("app", "b").await.unwrap();
    let gone = receiver.next().await;

    received.sort();
    assert_eq!(received, [key("a"), key("b"), key("c")]);
    assert_eq!((gone.key, gone.value), (key("b"), None));
    assert!(receiver.received_no_event());
}

/// A restart before the failure detection causes no events.
#[tokio::test]
async fn quick_restart_causes_no_events() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    let (spy, mut receiver) = Spy::new();
    let b = cluster.start(2, &disks.1, spy).await;
    b.connect(&a).await;
    let network = cluster.network("app", &[&a, &b]).await;
    join(&a, "web").await;
    receiver.next().await;

    a.stop().await;
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    a.connect(&b).await;
    cluster.lease(&network, &a).await;
    cluster.publish(&[&a]).await;
    join(&a, "db").await;

    // The next event belongs to the next operation.
    assert_eq!(receiver.next().await.key, key("db"));
    assert!(receiver.received_no_event());
}

#[tokio::test]
async fn driver_with_local_scope_publishes_no_entries() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let (spy, _receiver) = Spy::new();
    let local = Spy {
        scope: Scope::Local,
        ..spy
    };
    let a = cluster.start(1, &disk, local).await;
    let network = cluster.network("app", &[&a]).await;

    join(&a, "web").await;

    let tables = a.controller.tables.list("app").await.unwrap();
    let tables: Vec<_> = tables.iter().map(|view| view.name.as_str()).collect();
    assert_eq!(tables, ["endpoints"]);
    a.until(network.id, "spied", |entries| entries == 0).await;
}

/// The second entry is rejected because another node has one with this key. The first entry is removed too.
#[tokio::test]
async fn join_with_a_rejected_entry_publishes_no_entries() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let (spy, _receiver) = Spy::new();
    let a = cluster.start(1, &disks.0, spy.clone()).await;
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    b.connect(&a).await;
    let network = cluster.network("app", &[&a, &b]).await;
    b.controller.context.ready_network("app").await.unwrap();
    let taken = (
        TableName::new("spied").unwrap(),
        key("web"),
        Value::new(&b"theirs"[..]).unwrap(),
    );
    // Bypass the controller: it rejects writes to the tables of drivers.
    let handle = &b.controller.cluster.parts.handle;
    let put = handle.put(network.id, taken, PutMode::Create);
    put.await.unwrap();
    a.until(network.id, "spied", |entries| entries == 1).await;
    let made = a.controller.endpoints.create("app", name("web"), None);
    made.await.unwrap();

    let refused = a.controller.endpoints.join("app", "web").await;

    assert!(matches!(refused, Err(ControllerError::NotOwner { .. })));
    assert_eq!(spy.called("leave"), 1);
    a.until(network.id, "endpoints", |entries| entries == 0)
        .await;
    let after = a.controller.endpoints.list(Some("app")).await.unwrap();
    assert_eq!(after[0].state, EndpointState::Created);
}

#[tokio::test]
async fn repeated_endpoint_operations_succeed() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let a = cluster.start(1, &disk, Spy::new().0).await;
    cluster.network("app", &[&a]).await;
    let made = a.controller.endpoints.create("app", name("web"), None);
    made.await.unwrap();

    let first = a.controller.endpoints.join("app", "web").await.unwrap();
    let again = a.controller.endpoints.join("app", "web").await.unwrap();

    assert_eq!(first, again);
    assert_eq!(first.state, EndpointState::Joined);
    for _ in 0..2 {
        let left = a.controller.endpoints.leave("app", "web").await.unwrap();
        assert_eq!(left.state, EndpointState::Created);
    }
    a.controller.endpoints.remove("app", "web").await.unwrap();
    let gone = a.controller.endpoints.remove("app", "web").await;
    assert!(matches!(gone, Err(ControllerError::NoSuchEndpoint { .. })));
}

#[tokio::test]
async fn names_and_addresses_are_unique_and_only_the_owner_changes_an_endpoint() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    b.connect(&a).await;
    let network = cluster.network("app", &[&a, &b]).await;
    let web = join(&a, "web").await;
    let address = web.record.address.unwrap().0.addr();
    b.until(network.id, "endpoints", |entries| entries == 1)
        .await;

    let same_name = a.controller.endpoints.create("app", name("web"), None);
    assert!(matches!(
        same_name.await,
        Err(ControllerError::EndpointExists { .. })
    ));
    let same_address = a
        .controller
        .endpoints
        .create("app", name("db"), Some(address));
    assert!(matches!(
        same_address.await,
        Err(ControllerError::AddressInUse { .. })
    ));
    let elsewhere = b.controller.endpoints.leave("app", "web").await;
    assert!(
        matches!(elsewhere, Err(ControllerError::NotOwner { owner }) if owner.node == web.node)
    );
    let other = b.controller.endpoints.create("app", name("web"), None);
    assert_ne!(other.await.unwrap().record.address, web.record.address);
}

#[tokio::test]
async fn removed_network_deletes_its_endpoints() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let (spy, _receiver) = Spy::new();
    let a = cluster.start(1, &disk, spy.clone()).await;
    let network = cluster.network("app", &[&a]).await;
    join(&a, "web").await;
    let mut setups = a.controller.context.setups();

    cluster.remove_network(network.id, &[&a]).await;

    setups
        .wait_for(|setups| !setups.contains_key(&network.id))
        .await
        .unwrap();
    assert_eq!(spy.called("delete_endpoint"), 1);
    assert_eq!(spy.called("delete_network"), 1);
    let left = a
        .controller
        .cluster
        .store
        .own_endpoints(network.id)
        .await
        .unwrap();
    assert_eq!(left, []);
    let gone = a.controller.networks.inspect("app").await;
    assert!(matches!(gone, Err(ControllerError::NoSuchNetwork(_))));
}

#[tokio::test]
async fn failed_removal_is_retried_until_the_entry_is_gone() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let a = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&a]).await;
    a.controller.context.ready_network("app").await.unwrap();
    let entry = TableEntry {
        table: TableName::new("t").unwrap(),
        key: key("k"),
        value: Value::new(&b"v"[..]).unwrap(),
    };
    let put = a
        .controller
        .tables
        .put("app", entry.clone(), PutMode::Create);
    put.await.unwrap();

    // A removal begins on disk.
    let store = &a.controller.cluster.parts.store;
    store
        .remove_entry(network.id, &entry.table, &entry.key)
        .unwrap();
    let place = (network.id, entry.table, entry.key);
    a.controller.context.agent().removals.add([place]);

    a.until(network.id, "t", |entries| entries == 0).await;
}

#[tokio::test]
async fn write_above_the_limit_is_rejected_and_not_stored() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let a = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&a]).await;
    a.controller.context.ready_network("app").await.unwrap();
    let entry = |n: u32| TableEntry {
        table: TableName::new(&format!("t{n}")).unwrap(),
        key: key("k"),
        value: Value::new(&b"v"[..]).unwrap(),
    };
    // Bypass the controller, which would write each entry to disk first.
    let mut n = 0;
    loop {
        let TableEntry { table, key, value } = entry(n);
        let put = (table, key, value);
        let handle = &a.controller.cluster.parts.handle;
        match handle.put(network.id, put, PutMode::Create).await {
            Ok(_version) => n += 1,
            Err(refused) => {
                assert_eq!(refused, PutError::Write(WriteError::Backpressure));
                break;
            }
        }
    }

    let refused = a.controller.tables.put("app", entry(n), PutMode::Upsert);

    assert!(matches!(refused.await, Err(ControllerError::Backpressure)));
    assert_eq!(a.controller.cluster.parts.store.entries().unwrap(), []);
}

#[tokio::test]
async fn user_entry_survives_a_restart_and_endpoint_entries_are_protected() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let a = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&a]).await;
    join(&a, "web").await;
    let entry = TableEntry {
        table: TableName::new("t").unwrap(),
        key: key("k"),
        value: Value::new(&b"v"[..]).unwrap(),
    };
    let put = a
        .controller
        .tables
        .put("app", entry.clone(), PutMode::Create);
    put.await.unwrap();
    let again = a.controller.tables.put("app", entry, PutMode::Create).await;
    assert!(matches!(again, Err(ControllerError::EntryExists { .. })));
    let spied = TableName::new("spied").unwrap();
    let touched = a.controller.tables.remove("app", spied, key("web")).await;
    assert!(matches!(touched, Err(ControllerError::ReservedTable(_))));

    a.stop().await;
    let a = cluster.start(1, &disk, Spy::new().0).await;
    cluster.publish(&[&a]).await;

    a.until(network.id, "t", |entries| entries == 1).await;
    a.controller.context.ready_network("app").await.unwrap();
    let removed = a
        .controller
        .tables
        .remove("app", TableName::new("t").unwrap(), key("k"));
    removed.await.unwrap();
    a.until(network.id, "t", |entries| entries == 0).await;
}

/// Creates and joins an endpoint.
async fn join(node: &cluster::Node, endpoint: &str) -> super::EndpointView {
    let made = node
        .controller
        .endpoints
        .create("app", name(endpoint), None);
    made.await.unwrap();
    let joined = node.controller.endpoints.join("app", endpoint);
    joined.await.unwrap()
}
