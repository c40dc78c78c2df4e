//! Restarts of containers and hosts: addresses, sandboxes and MAC addresses of endpoints.

use std::{fs, net::IpAddr, time::Duration};

use tempfile::tempdir;
use weft_cluster::EndpointState;
use weft_core::model::{EndpointId, Family, Mac, NetworkId, Prefix};

use super::cluster::{Node, Spy, TestCluster, name};
use crate::EngineEndpoint;

const ENDPOINT: EndpointId = EndpointId(5);

#[tokio::test]
async fn restarted_node_assigns_its_former_addresses_without_a_leader() {
    let (mut cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let node = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&node]).await.id;
    let older = make(&node, network).await;
    release(&node, network, older).await;
    let address = make(&node, network).await;
    release(&node, network, address).await;
    let engine = &node.controller.engine;
    let last = engine.last_addresses(network, Family::V4).await;
    assert_eq!(last.unwrap(), [(name("web"), address)]);
    node.stop().await;

    let node = cluster.start(1, &disk, Spy::new().0).await;
    cluster.publish(&[&node]).await;
    let reserved = node
        .controller
        .engine
        .reserve_address(network, (Family::V4, None));

    assert_eq!(reserved.await.unwrap().0.addr(), address);
    let last = node
        .controller
        .engine
        .last_addresses(network, Family::V4)
        .await;
    assert_eq!(last.unwrap(), [(name("web"), older)]);
}

/// After a power failure, containers request their addresses in any order.
#[tokio::test]
async fn restarted_node_keeps_fixed_addresses_for_their_containers() {
    let (mut cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let node = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&node]).await.id;
    let any = make(&node, network).await;
    release(&node, network, any).await;
    let fixed = make_at(&node, network, Some([10, 0, 0, 9].into())).await;
    release(&node, network, fixed).await;
    node.stop().await;

    let node = cluster.start(1, &disk, Spy::new().0).await;
    cluster.publish(&[&node]).await;
    for (wanted, expected) in [(None, any), (Some(fixed), fixed)] {
        let wanted = (Family::V4, wanted);
        let reserved = node
            .controller
            .engine
            .reserve_address(network, wanted)
            .await;
        assert_eq!(reserved.unwrap().0.addr(), expected);
    }
}

#[tokio::test]
async fn late_report_of_a_lost_sandbox_does_not_undo_a_join() {
    let (mut cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let node = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&node]).await;
    make(&node, network.id).await;
    let (controller, sandbox) = (&node.controller, Some(disk.path().join("web")));
    let state = async || controller.endpoints.list(Some("app")).await.unwrap()[0].state;
    let lock = controller.cluster.locks.lock(network.id).await;
    let report = async {
        while !controller.cluster.locks.has_waiters(network.id) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let left = controller.endpoints.leave_lost_sandbox(&network, ENDPOINT);
        futures_util::future::join(left, async { drop(lock) }).await
    };

    let (joined, _) = tokio::join!(
        controller.engine.join(network.id, ENDPOINT, sandbox),
        report
    );

    joined.unwrap();
    assert_eq!(state().await, EndpointState::Joined);
    (controller.endpoints.leave_lost_sandbox(&network, ENDPOINT)).await;
    assert_eq!(state().await, EndpointState::Created);
}

#[tokio::test]
async fn endpoint_without_sandbox_is_not_published_and_its_address_is_free() {
    let (mut cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let sandboxes = tempdir().unwrap();
    let sandbox = sandboxes.path().join("web");
    fs::write(&sandbox, "").unwrap();
    let mut node = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&node]).await.id;
    let address = make(&node, network).await;
    let join = node
        .controller
        .engine
        .join(network, ENDPOINT, Some(sandbox.clone()));
    join.await.unwrap();

    for (is_running, expected) in [
        (true, EndpointState::Joined),
        (false, EndpointState::Created),
    ] {
        if !is_running {
            fs::remove_file(&sandbox).unwrap();
        }
        node.stop().await;
        node = cluster.start(1, &disk, Spy::new().0).await;
        cluster.publish(&[&node]).await;
        node.controller.engine.ready_by_id(network).await.unwrap();
        let listed = node.controller.endpoints.list(Some("app")).await.unwrap();
        assert_eq!(listed[0].state, expected);
    }

    let wanted = (Family::V4, Some(address));
    let reserved = node
        .controller
        .engine
        .reserve_address(network, wanted)
        .await;
    assert_eq!(reserved.unwrap().0.addr(), address);
    assert_eq!(
        node.controller.endpoints.list(Some("app")).await.unwrap(),
        []
    );
}

#[tokio::test]
async fn endpoint_has_the_mac_address_of_its_ip_address() {
    let (mut cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let node = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&node]).await.id;

    let address = make(&node, network).await;
    let manual = node.controller.endpoints.create("app", name("db"), None);
    let manual = manual.await.unwrap().record;

    let listed = node.controller.endpoints.list(Some("app")).await.unwrap();
    let web = listed
        .iter()
        .find(|endpoint| endpoint.record.id == ENDPOINT);
    assert_eq!(web.unwrap().record.mac, Mac::from_ip(address));
    let Prefix(second) = manual.address.unwrap();
    assert_eq!(manual.mac, Mac::from_ip(second.addr()));
}

/// Removes the endpoint as an engine does. The next one is removed at a later time.
async fn release(node: &Node, network: NetworkId, address: IpAddr) {
    let engine = &node.controller.engine;
    engine.remove(network, ENDPOINT).await.unwrap();
    engine.free_address(network, address).await.unwrap();
    tokio::time::sleep(Duration::from_millis(2)).await;
}

/// Makes an endpoint as an engine does, and returns its address.
async fn make(node: &Node, network: NetworkId) -> IpAddr {
    make_at(node, network, None).await
}

async fn make_at(node: &Node, network: NetworkId, wanted: Option<IpAddr>) -> IpAddr {
    let reserved = node
        .controller
        .engine
        .reserve_address(network, (Family::V4, wanted));
    let address = reserved.await.unwrap().0.addr();
    let requested = EngineEndpoint {
        id: ENDPOINT,
        name: name("web"),
        addresses: vec![address],
        mac: None,
    };
    let create = node.controller.engine.create(network, requested);
    create.await.unwrap();
    address
}
