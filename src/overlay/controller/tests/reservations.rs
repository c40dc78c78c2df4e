//! The reserved addresses of former services from labels.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use serde_json::json;
use tempfile::{TempDir, tempdir};
use tokio::time;
use weft_cluster::{CreateNetwork, SubnetRequest, UpdateEndpoint};
use weft_core::{
    keys::SERVICE,
    model::Prefix,
    services::{
        claims::KEPT_FOR,
        reservations::{RESERVED_FOR, is_reservation},
    },
    tables::SERVICES,
};
use weft_driver::{Agreed, Origin};

use super::cluster::{Node, Spy, TestCluster, name};

const HOUR: Duration = Duration::from_hours(1);

#[tokio::test]
async fn reservation_ends_after_its_lifetime() {
    let (node, _disk) = start().await;
    reserve(&node, "old").await;
    skip(RESERVED_FOR - HOUR).await;
    reserve(&node, "new").await;
    until_reserved(&node, &["new", "old"]).await;

    skip(HOUR * 2).await;

    until_reserved(&node, &["new"]).await;
}

#[tokio::test]
async fn oldest_reservation_ends_at_the_limit_of_the_network() {
    let (node, _disk) = start().await;
    let names = ["z", "a", "b", "c", "d", "e", "f", "g", "h"];

    for name in names {
        reserve(&node, name).await;
    }

    until_reserved(&node, &names[1..]).await;
}

#[tokio::test]
async fn command_removes_a_reservation_or_takes_it_over() {
    let (node, _disk) = start().await;
    let services = &node.controller.services;
    let kept = reserve(&node, "kept").await;
    reserve(&node, "moved").await;
    reserve(&node, "removed").await;
    let other: IpAddr = [10, 9, 0, 61].into();
    let create = async |request| {
        let created = services.create("app", serde_json::from_value(request).unwrap());
        created.await.unwrap().addresses
    };

    services.remove("app", "removed").await.unwrap();
    let same = create(json!({ "name": "kept" })).await;
    let moved = create(json!({ "name": "moved", "addresses": [other] })).await;

    assert_eq!((same, moved), (kept, vec![other]));
    until_reserved(&node, &[]).await;
}

/// Starts a leader with one container in a network that permits eight reservations.
pub(super) async fn start() -> (Node, TempDir) {
    let (cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let node = cluster.start(1, &disk, Spy::new().0).await;
    let registry = &node.controller.cluster.parts.registry;
    let driver = Arc::new(Spy::new().0);
    registry
        .register("overlay", Origin::BuiltIn, driver)
        .unwrap();
    let needs = Arc::new(Agreed::OVERLAY);
    registry
        .register_allocator("overlay", Origin::BuiltIn, needs)
        .unwrap();
    cluster.init_cluster(&node).await;
    let network = CreateNetwork {
        name: name("app"),
        driver: name("overlay"),
        options: BTreeMap::new(),
        ipv6: false,
        ipam: None,
        subnets: vec![SubnetRequest {
            prefix: Some(Prefix("10.9.0.0/26".parse().unwrap())),
            ..SubnetRequest::default()
        }],
    };
    node.controller.networks.create(network).await.unwrap();
    super::join(&node, "container").await;
    (node, disk)
}

/// Creates a service with a label, and removes the label. Returns the addresses of the service.
async fn reserve(node: &Node, service: &str) -> Vec<IpAddr> {
    let set_labels = async |labels| {
        let update = UpdateEndpoint {
            labels: Some(labels),
            ..UpdateEndpoint::default()
        };
        let updated = node.controller.endpoints.update("app", "container", update);
        updated.await.unwrap();
    };
    let listed = async || node.controller.services.inspect("app", service).await.ok();
    set_labels([(SERVICE.to_owned(), service.to_owned())].into()).await;
    let addresses = until(listed).await.addresses;
    set_labels(BTreeMap::new()).await;
    until(async || {
        skip(KEPT_FOR / 3).await;
        listed().await.is_none().then_some(())
    })
    .await;
    addresses
}

async fn until_reserved(node: &Node, expected: &[&str]) {
    until(async || {
        let rows = node
            .controller
            .cluster
            .parts
            .handle
            .rows(SERVICES)
            .await
            .unwrap();
        let reserved = rows.iter().filter(|row| is_reservation(&row.record.spec));
        let mut names = Vec::from_iter(reserved.map(|row| row.record.name.as_str()));
        names.sort_unstable();
        (names == expected).then_some(())
    })
    .await;
}

/// Counts the checks instead of the time, because a check may advance the clock.
async fn until<T>(check: impl AsyncFn() -> Option<T>) -> T {
    for _ in 0..300 {
        if let Some(found) = check().await {
            return found;
        }
        time::sleep(Duration::from_millis(100)).await;
    }
    panic!("the condition is not met");
}

/// Advances the clock. It runs otherwise, because the node uses real sockets and files.
async fn skip(time: Duration) {
    time::pause();
    time::advance(time).await;
    time::resume();
}
