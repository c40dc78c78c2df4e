//! Calls to drivers that outlive the daemon: after a crash, the next daemon reverts incomplete ones.

use tempfile::tempdir;
use weft_cluster::ControllerError;
use weft_core::model::{EndpointId, EndpointRecord, Mac, NetworkId};
use weft_store::{NetworkIntent, Store};

use super::cluster::{Node, Spy, TestCluster, name};

#[tokio::test]
async fn endpoint_that_was_not_stored_is_deleted_from_its_driver() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let intended = record(NetworkId(1));
    Store::open(disk.path())
        .unwrap()
        .put_endpoint_intent(&intended)
        .unwrap();
    let spy = older();
    let a = cluster.start(1, &disk, spy.clone()).await;

    cluster.network("app", &[&a]).await;
    a.controller.context.ready_network("app").await.unwrap();

    assert_eq!(spy.called("delete_endpoint"), 1);
    let store = &a.controller.cluster.parts.store;
    assert_eq!(store.endpoint_intents().unwrap(), []);
    let asked = store.network_intents(NetworkIntent::SetUp).unwrap();
    assert_eq!(asked, [(NetworkId(1), name("spy"))]);

    // The intent of a created endpoint is deleted.
    let made = a
        .controller
        .endpoints
        .create("app", name("web"), None)
        .await;
    made.unwrap();
    assert_eq!(store.endpoint_intents().unwrap(), []);
    assert_eq!(spy.called("delete_endpoint"), 1);
}

/// The network is removed too, so only the stored intents contain the name of its driver.
#[tokio::test]
async fn removed_network_is_deleted_from_drivers_and_disk() {
    let cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let gone = NetworkId(9);
    let store = Store::open(disk.path()).unwrap();
    store.put_endpoint_intent(&record(gone)).unwrap();
    for asked in [NetworkIntent::SetUp, NetworkIntent::Allocate] {
        store
            .put_network_intent((asked, gone), &name("spy"))
            .unwrap();
    }
    drop(store);
    let spy = older();
    let a = cluster.start(1, &disk, spy.clone()).await;
    cluster.init_cluster(&a).await;
    a.until_leader().await;

    a.controller.attachments.sweep_now().await.unwrap();

    assert_eq!(spy.called("delete_endpoint"), 1);
    assert!(spy.called("delete_network") >= 1);
    let store = &a.controller.cluster.parts.store;
    assert_eq!(store.endpoint_intents().unwrap(), []);
    for asked in [NetworkIntent::SetUp, NetworkIntent::Allocate] {
        assert_eq!(store.network_intents(asked).unwrap(), []);
    }
}

/// A driver in this process loses its state with the daemon, so no intent is stored.
#[tokio::test]
async fn no_intent_is_stored_for_a_driver_in_the_daemon() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let a = cluster.start(1, &disk, Spy::new().0).await;
    cluster.network("app", &[&a]).await;
    a.controller.context.ready_network("app").await.unwrap();

    let store = &a.controller.cluster.parts.store;
    assert_eq!(store.network_intents(NetworkIntent::SetUp).unwrap(), []);
}

/// The options with the state of an allocation are reserved.
#[tokio::test]
async fn allocation_state_cannot_be_set_by_users() {
    let cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let a: Node = cluster.start(1, &disk, Spy::new().0).await;
    let request = crate::CreateNetwork {
        name: name("app"),
        driver: name("spy"),
        options: [("weft.allocation".to_owned(), "made".to_owned())].into(),
        subnets: Vec::new(),
        ipv6: false,
        ipam: None,
    };

    let refused = a.controller.networks.create(request).await;

    assert!(matches!(refused, Err(ControllerError::Driver(_))));
}

fn older() -> Spy {
    Spy {
        is_older: true,
        ..Spy::new().0
    }
}

fn record(network: NetworkId) -> EndpointRecord {
    EndpointRecord {
        id: EndpointId(7),
        network,
        name: name("lost"),
        address: None,
        second: None,
        mac: Mac([2, 0, 0, 0, 0, 7]),
    }
}
