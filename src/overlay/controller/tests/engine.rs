//! Endpoints with an address and an id from a container engine.

use std::collections::BTreeSet;

use tempfile::tempdir;
use weft_cluster::{ControllerError, EndpointNames};
use weft_core::model::{DNS_NAMES_TABLE, DnsName, EndpointId, Family};

use super::cluster::{Spy, TestCluster, name};
use crate::{EngineEndpoint, ReservedAddress};

const ENDPOINT: EndpointId = EndpointId(5);

#[tokio::test]
async fn names_of_a_container_are_published_until_its_endpoint_is_removed() {
    let mut cluster = TestCluster::new();
    let disks = (tempdir().unwrap(), tempdir().unwrap());
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    b.connect(&a).await;
    let network = cluster.network("app", &[&a, &b]).await.id;
    let reserved = a
        .controller
        .engine
        .reserve_address(network, (Family::V4, None))
        .await
        .unwrap();
    let requested = EngineEndpoint {
        id: ENDPOINT,
        name: name("0a1b2c3d4e5f"),
        addresses: vec![reserved.0.addr()],
        mac: None,
    };
    let create = a.controller.engine.create(network, requested);
    create.await.unwrap();
    let join = a.controller.engine.join(network, ENDPOINT, None);
    join.await.unwrap();
    let give = async |names: &[&str], is_complete| {
        let names = names_of(ENDPOINT, names, is_complete);
        let named = a.controller.endpoints.rename(network, vec![names]).await;
        assert_eq!(named.unwrap(), [ENDPOINT].into());
    };

    give(&["web", "www"], true).await;
    b.until(network, "names", |entries| entries == 1).await;
    // An incomplete list keeps the existing alias.
    give(&["site"], false).await;
    let named = async || b.controller.endpoints.list(Some("app")).await.unwrap();
    while named().await[0].record.name != name("site") {}
    b.until(network, "names", |entries| entries == 1).await;
    give(&["site"], true).await;
    b.until(network, "names", |entries| entries == 0).await;
    let long = format!("{0}.{0}", "x".repeat(63));
    give(&["site", &long], true).await;
    b.until(network, DNS_NAMES_TABLE, |entries| entries == 1)
        .await;
    a.controller.engine.remove(network, ENDPOINT).await.unwrap();
    b.until(network, "endpoints", |entries| entries == 0).await;
}

#[tokio::test]
async fn endpoints_can_exchange_their_names() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let node = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&node]).await.id;
    let controller = &node.controller;
    let (first, second) = (EndpointId(5), EndpointId(6));
    for id in [first, second] {
        let reserved = controller
            .engine
            .reserve_address(network, (Family::V4, None))
            .await;
        let requested = EngineEndpoint {
            id,
            name: name(&format!("e{id}")),
            addresses: vec![reserved.unwrap().0.addr()],
            mac: None,
        };
        let made = controller.engine.create(network, requested).await;
        made.unwrap();
    }
    let give = async |of_first: &str, of_second: &str| {
        let names = vec![
            names_of(first, &[of_first], true),
            names_of(second, &[of_second], true),
        ];
        controller.endpoints.rename(network, names).await.unwrap()
    };

    give("blue", "green").await;
    let named = give("green", "blue").await;
    let alone = names_of(second, &["green"], true);
    let taken = controller.endpoints.rename(network, vec![alone]).await;

    assert_eq!(named, [first, second].into());
    assert_eq!(taken.unwrap(), BTreeSet::new());
    let listed = controller.endpoints.list(Some("app")).await.unwrap();
    let name_of = |id| {
        let found = listed.iter().find(|view| view.record.id == id);
        found.unwrap().record.name.clone()
    };
    assert_eq!(
        (name_of(first), name_of(second)),
        (name("green"), name("blue"))
    );
}

fn names_of(endpoint: EndpointId, names: &[&str], is_complete: bool) -> EndpointNames {
    let names = names.iter().map(|text| DnsName::new(text).unwrap());
    EndpointNames {
        endpoint,
        names: names.collect(),
        is_complete,
    }
}

#[tokio::test]
async fn reserved_address_is_free_after_its_release_and_without_an_endpoint() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let node = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&node]).await.id;
    let controller = &node.controller;
    let address = controller
        .engine
        .reserve_address(network, (Family::V4, None))
        .await
        .unwrap()
        .0
        .addr();
    let requested = |id| EngineEndpoint {
        id,
        name: name(&format!("e{id}")),
        addresses: vec![address],
        mac: None,
    };
    let made = controller.engine.create(network, requested(ENDPOINT));
    made.await.unwrap();

    let second = controller.engine.create(network, requested(EndpointId(6)));
    let second = second.await.unwrap_err();
    let early = controller
        .engine
        .free_address(network, address)
        .await
        .unwrap_err();
    let remove = controller.engine.remove(network, ENDPOINT);
    remove.await.unwrap();
    let reserved = controller.engine.reserved().await.unwrap();
    let again = controller
        .engine
        .reserve_address(network, (Family::V4, Some(address)))
        .await;
    controller
        .engine
        .free_address(network, address)
        .await
        .unwrap();
    let foreign = controller.engine.create(network, requested(EndpointId(7)));
    let foreign = foreign.await.unwrap_err();

    let in_use = |error: &ControllerError| matches!(error, ControllerError::AddressInUse { .. });
    assert!(in_use(&second) && in_use(&early), "{second} {early}");
    let without = ReservedAddress {
        network,
        address,
        endpoint: None,
    };
    assert_eq!(reserved, [without]);
    assert!(in_use(&again.unwrap_err()));
    assert!(matches!(foreign, ControllerError::NotReserved { .. }));
    let free = controller
        .engine
        .reserve_address(network, (Family::V4, Some(address)))
        .await;
    assert_eq!(free.unwrap().0.addr(), address);
    // Removing a removed endpoint succeeds.
    let remove = controller.engine.remove(network, ENDPOINT);
    remove.await.unwrap();
}
