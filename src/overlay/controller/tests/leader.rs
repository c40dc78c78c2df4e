//! Operations that need a leader: networks, addresses, joins, the token, leaving.

use std::{collections::BTreeMap, net::SocketAddr};

use tempfile::tempdir;
use weft_cluster::{
    ControllerError, CreateIpam, CreateNetwork, context::propose, trust::certificate::CertifyReply,
};
use weft_core::{
    allocator::Action,
    model::{ClusterId, NetworkId, NodeId, TableName},
};
use weft_transport::{
    join::{JoinRefusal, JoinRequest, VERSION},
    streams::Caller,
    trust::{CertifiedName, NodeKey},
};

use super::cluster::{Node, SECRET, SOON, Spy, TIMINGS, TestCluster, key, name};

#[tokio::test]
async fn network_has_a_unique_name_and_is_not_removed_while_in_use() {
    let (cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let a = cluster.start(1, &disk, Spy::new().0).await;
    cluster.init_cluster(&a).await;

    let made = a.controller.networks.create(request("app")).await.unwrap();

    let again = a.controller.networks.create(request("app")).await;
    assert!(matches!(again, Err(ControllerError::NetworkExists(_))));
    let web = super::join(&a, "web").await;
    assert_eq!(web.record.network, made.id);
    assert!(web.record.address.is_some());
    let in_use = a.controller.networks.remove("app").await;
    let Err(ControllerError::NetworkInUse { by, .. }) = in_use else {
        panic!("expected NetworkInUse: {in_use:?}")
    };
    assert_eq!(by, ["web@n1"]);
    a.controller.endpoints.remove("app", "web").await.unwrap();
    a.controller.networks.remove("app").await.unwrap();
    assert_eq!(a.controller.context.network_list().await.unwrap(), []);
}

#[tokio::test]
async fn requested_address_is_leased_alone_and_released_with_its_endpoint() {
    let (cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let a = cluster.start(1, &disk, Spy::new().0).await;
    cluster.init_cluster(&a).await;
    let network = a.controller.networks.create(request("app")).await.unwrap();
    let subnet = network.subnets[0].prefix.0;
    let wanted = subnet.hosts().nth(99).unwrap();

    let made = a
        .controller
        .endpoints
        .create("app", name("web"), Some(wanted));
    let made = made.await.unwrap();

    assert_eq!(made.record.address.unwrap().0.addr(), wanted);
    let blocks = || {
        a.controller
            .cluster
            .parts
            .raft
            .read(|state| state.blocks().count())
    };
    assert_eq!(blocks(), 1);
    a.controller.endpoints.remove("app", "web").await.unwrap();
    a.until(NetworkId::CLUSTER, "blocks", |blocks| blocks == 0)
        .await;
    assert_eq!(blocks(), 0);
    let outside = "192.0.2.1".parse().unwrap();
    let refused = a
        .controller
        .endpoints
        .create("app", name("web"), Some(outside));
    assert!(matches!(refused.await, Err(ControllerError::Named { .. })));
}

#[tokio::test]
async fn unknown_driver_is_rejected_before_the_network_is_committed() {
    let (cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let a = cluster.start(1, &disk, Spy::new().0).await;
    cluster.init_cluster(&a).await;
    let unknown = CreateNetwork {
        driver: name("nosuch"),
        ..request("app")
    };

    let nobodys = CreateIpam {
        driver: name("nosuch"),
        options: BTreeMap::new(),
    };
    let before = a
        .controller
        .cluster
        .parts
        .raft
        .read(|state| state.last_entry_seq());

    let refused = a.controller.networks.create(unknown).await;
    let of_ipam = a.controller.networks.create(CreateNetwork {
        ipam: Some(nobodys),
        ..request("app")
    });

    assert!(matches!(refused, Err(ControllerError::Registry(_))));
    assert!(matches!(of_ipam.await, Err(ControllerError::Registry(_))));
    let after = a
        .controller
        .cluster
        .parts
        .raft
        .read(|state| state.last_entry_seq());
    assert_eq!(after, before);
    assert!(a.controller.networks.create(request("app")).await.is_ok());
}

#[tokio::test]
async fn join_needs_the_token_and_a_unique_name_and_id() {
    let (cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let a = cluster.start(1, &disk, Spy::new().0).await;
    cluster.init_cluster(&a).await;
    let admit = |node, called, secret| {
        a.controller
            .trust
            .joins
            .admit(newcomer(node, called, secret), anonymous())
    };

    let first = newcomer(5, "n5", SECRET);

    let joined = a.controller.trust.joins.admit(first.clone(), anonymous());
    let joined = joined.await.unwrap();

    let certified = CertifiedName::of(&joined.cert_der).unwrap();
    assert_eq!(certified.node, NodeId(5));
    assert_eq!(joined.cluster, ClusterId(7));
    assert_eq!(joined.leader, Some(NodeId(1)));
    let wrong = admit(6, "n6", [1; 16]).await;
    assert_eq!(wrong, Err(JoinRefusal::WrongToken));
    let taken = admit(6, "n5", SECRET).await;
    assert_eq!(taken, Err(JoinRefusal::NameTaken { name: name("n5") }));
    let same_id = admit(5, "other", SECRET).await;
    assert_eq!(same_id, Err(JoinRefusal::IdTaken));
    let another_key = admit(5, "n5", SECRET).await;
    assert_eq!(another_key, Err(JoinRefusal::IdTaken));
    // A node that did not receive the answer repeats its request.
    assert!(
        a.controller
            .trust
            .joins
            .admit(first, anonymous())
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn certificate_is_renewed_only_for_members_and_their_own_key() {
    let (cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let a = cluster.start(1, &disk, Spy::new().0).await;
    cluster.init_cluster(&a).await;
    let node = NodeId(5);
    let member = newcomer(5, "n5", SECRET);
    let other_key = NodeKey::generate().unwrap().csr(node).unwrap();
    let admitted = a.controller.trust.joins.admit(member.clone(), anonymous());
    admitted.await.unwrap();

    let renewed = a
        .controller
        .trust
        .certificates
        .certify_member(node, &member.csr_der)
        .await;
    let CertifyReply::Certified(renewed) = renewed else {
        panic!("not renewed");
    };
    assert_eq!(CertifiedName::of(&renewed.cert_der).unwrap().node, node);
    let other = a
        .controller
        .trust
        .certificates
        .certify_member(node, &other_key)
        .await;
    assert!(matches!(other, CertifyReply::Refused(_)));
    let garbage = a
        .controller
        .trust
        .certificates
        .certify_member(node, &[0x30])
        .await;
    assert!(matches!(garbage, CertifyReply::Refused(_)));

    let removed = propose(
        &a.controller.cluster.parts.raft,
        Action::RemoveMember { node },
    );
    removed.await.unwrap();
    let removed = a
        .controller
        .trust
        .certificates
        .certify_member(node, &member.csr_der)
        .await;
    assert!(matches!(removed, CertifyReply::Refused(_)));
}

#[tokio::test]
async fn failed_authority_rotation_names_the_leader_and_the_reason() {
    let (mut cluster, disks) = (TestCluster::new(), (tempdir().unwrap(), tempdir().unwrap()));
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    cluster.damage_authority();
    cluster.init_cluster(&a).await;
    b.connect(&a).await;
    b.until_leader().await;

    for asked in [&a, &b] {
        let refused = asked.controller.trust.authorities.rotate(false).await;
        let Err(ControllerError::NoAuthority { leader, reason }) = refused else {
            panic!("{refused:?}");
        };
        assert_eq!(leader.node, NodeId(1));
        assert!(
            reason.contains("move the leader's data directory away, and let it join again"),
            "{reason}"
        );
    }
}

#[tokio::test]
async fn rotated_token_replaces_the_previous_one() {
    let (cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let a = cluster.start(1, &disk, Spy::new().0).await;
    cluster.init_cluster(&a).await;
    assert_eq!(
        a.controller.trust.joins.token(false).await.unwrap().secret,
        SECRET
    );

    let rotated = a.controller.trust.joins.token(true).await.unwrap();

    let current = a.controller.trust.joins.token(false).await.unwrap();
    assert_eq!(current, rotated);
    let old = a
        .controller
        .trust
        .joins
        .admit(newcomer(5, "n5", SECRET), anonymous());
    assert_eq!(old.await, Err(JoinRefusal::WrongToken));
}

#[tokio::test]
async fn node_that_has_just_joined_waits_for_the_token() {
    let (cluster, disks) = (TestCluster::new(), (tempdir().unwrap(), tempdir().unwrap()));
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    cluster.init_cluster(&a).await;
    let joins = &a.controller.trust.joins;
    let admitted = joins.admit(newcomer(2, "n2", SECRET), anonymous());
    admitted.await.unwrap();
    let b = cluster.start(2, &disks.1, Spy::new().0).await;

    let (token, ()) = tokio::join!(b.controller.trust.joins.token(false), b.connect(&a));

    assert_eq!(token.unwrap().secret, SECRET);
}

#[tokio::test]
async fn follower_forwards_joins_and_requests_once() {
    let (cluster, disks) = (TestCluster::new(), (tempdir().unwrap(), tempdir().unwrap()));
    let (a, b) = start_pair(&cluster, &disks).await;

    let joined = b
        .controller
        .trust
        .joins
        .admit(newcomer(5, "n5", SECRET), anonymous());
    assert_eq!(joined.await.unwrap().leader, Some(NodeId(1)));
    assert_eq!(
        b.controller.trust.joins.token(false).await.unwrap().secret,
        SECRET
    );
    let from_a_member = Caller {
        node: Some(NodeId(3)),
        ..anonymous()
    };
    let twice = b
        .controller
        .trust
        .joins
        .admit(newcomer(6, "n6", SECRET), from_a_member);
    assert_eq!(twice.await, Err(JoinRefusal::NoLeader));
    let network = b.controller.networks.create(request("app")).await.unwrap();
    assert_eq!(
        a.controller.context.network_list().await.unwrap(),
        [network]
    );
}

#[tokio::test]
async fn leaving_node_removes_its_endpoints_and_transfers_its_vote() {
    let (cluster, disks) = (TestCluster::new(), (tempdir().unwrap(), tempdir().unwrap()));
    let (a, b) = start_pair(&cluster, &disks).await;
    let network = a.controller.networks.create(request("app")).await.unwrap();
    super::join(&a, "web").await;
    b.until(network.id, "endpoints", |entries| entries == 1)
        .await;

    assert!(a.controller.leave(false).await.unwrap());

    a.controller.left().await;
    b.until(network.id, "endpoints", |entries| entries == 0)
        .await;
    assert!(
        a.controller
            .cluster
            .parts
            .store
            .identity()
            .unwrap()
            .is_none()
    );
    assert_eq!(b.controller.cluster.parts.raft.status().voters, [NodeId(2)]);
    let still = b.controller.networks.create(request("more")).await;
    assert!(still.is_ok());
}

#[tokio::test]
async fn leaving_node_waits_for_a_leader_that_is_restarting() {
    let (cluster, disks) = (TestCluster::new(), (tempdir().unwrap(), tempdir().unwrap()));
    let (a, b) = start_pair(&cluster, &disks).await;
    a.stop().await;

    let (is_removed, _a) = tokio::join!(b.controller.leave(false), async {
        tokio::time::sleep(TIMINGS.propose + TIMINGS.lease).await;
        let a = cluster.start(1, &disks.0, Spy::new().0).await;
        b.connect(&a).await;
        a
    });

    assert!(is_removed.unwrap());
}

#[tokio::test]
async fn endpoints_are_deleted_only_if_the_leader_confirms_that_their_network_is_removed() {
    let (mut cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let a = cluster.start(1, &disk, Spy::new().0).await;
    let network = cluster.network("app", &[&a]).await;
    super::join(&a, "web").await;
    a.stop().await;
    let a = cluster.start(1, &disk, Spy::new().0).await;
    // Without a leader, a missing network does not prove that it was removed.
    a.controller.attachments.sweep_now().await.unwrap();
    let own = a
        .controller
        .cluster
        .store
        .own_endpoints(network.id)
        .await
        .unwrap();
    assert_eq!(own.len(), 1);

    cluster.init_cluster(&a).await;
    let before = a.controller.cluster.parts.raft.status().last_log;
    a.controller.attachments.sweep_now().await.unwrap();

    assert_eq!(
        a.controller
            .cluster
            .store
            .own_endpoints(network.id)
            .await
            .unwrap(),
        []
    );
    let after = a.controller.cluster.parts.raft.status().last_log;
    assert_eq!(after, before, "a question needs no entry in the Raft log");
}

/// Starts a leader and a second node that has joined.
async fn start_pair(
    cluster: &TestCluster,
    disks: &(tempfile::TempDir, tempfile::TempDir),
) -> (Node, Node) {
    let a = cluster.start(1, &disks.0, Spy::new().0).await;
    cluster.init_cluster(&a).await;
    let admitted = a
        .controller
        .trust
        .joins
        .admit(newcomer(2, "n2", SECRET), anonymous());
    admitted.await.unwrap();
    let b = cluster.start(2, &disks.1, Spy::new().0).await;
    b.connect(&a).await;
    b.until_leader().await;
    (a, b)
}

fn request(text: &str) -> CreateNetwork {
    CreateNetwork {
        name: name(text),
        driver: name("spy"),
        options: BTreeMap::new(),
        ipv6: false,
        ipam: None,
        subnets: Vec::new(),
    }
}

fn newcomer(node: u64, called: &str, secret: [u8; 16]) -> JoinRequest {
    JoinRequest {
        version: VERSION,
        node: NodeId(node),
        name: name(called),
        csr_der: NodeKey::generate().unwrap().csr(NodeId(node)).unwrap(),
        secret,
        listen: "127.0.0.1:1".parse().unwrap(),
    }
}

fn anonymous() -> Caller {
    Caller {
        node: None,
        addr: SocketAddr::from(([127, 0, 0, 1], 9)),
    }
}

#[tokio::test]
async fn restarted_node_confirms_its_leases_before_it_allocates() {
    let (cluster, disk) = (TestCluster::new(), tempdir().unwrap());
    let a = cluster.start(1, &disk, Spy::new().0).await;
    cluster.init_cluster(&a).await;
    a.controller.networks.create(request("app")).await.unwrap();
    let web = super::join(&a, "web").await;
    let gone = super::join(&a, "gone").await;
    a.controller.endpoints.remove("app", "gone").await.unwrap();
    a.stop().await;
    let a = cluster.start(1, &disk, Spy::new().0).await;
    a.until_leader().await;

    let db = super::join(&a, "db").await;

    let had = [web.record.address, gone.record.address];
    assert!(!had.contains(&db.record.address), "{db:?}");
    let blocks = a
        .controller
        .cluster
        .parts
        .raft
        .read(|state| state.blocks().count());
    assert_eq!(blocks, 2, "the first block is in its cool-down");
}

#[tokio::test]
async fn lease_is_returned_after_all_nodes_know_that_its_endpoint_is_gone() {
    let (cluster, disks) = (TestCluster::new(), (tempdir().unwrap(), tempdir().unwrap()));
    let (a, b) = start_pair(&cluster, &disks).await;
    let first = a
        .controller
        .networks
        .create(request("first"))
        .await
        .unwrap();
    let app = a.controller.networks.create(request("app")).await.unwrap();
    let both = async {
        let handle = &a.controller.cluster.parts.handle;
        let mut revision = handle.revision();
        while handle.attached(app.id).await.unwrap().len() < 2 {
            revision.changed().await.unwrap();
        }
    };
    tokio::time::timeout(SOON, both).await.unwrap();
    let address = app.subnets[0].prefix.0.hosts().nth(99);
    let made = a.controller.endpoints.create("app", name("web"), address);
    made.await.unwrap();
    let blocks = || {
        a.controller
            .cluster
            .parts
            .raft
            .read(|state| state.blocks().count())
    };
    // Pending removals are executed in order. The first one waits for this lock.
    let turn = a.controller.cluster.locks.lock(first.id).await;
    let table = TableName::new("t").unwrap();
    let places = [first.id, app.id].map(|network| (network, table.clone(), key("k")));
    a.controller.context.agent().removals.add(places);

    a.controller.endpoints.remove("app", "web").await.unwrap();
    a.controller
        .cluster
        .addresses
        .return_leases_of(app.id)
        .await
        .unwrap();

    assert_eq!(blocks(), 1);
    drop(turn);
    a.until(NetworkId::CLUSTER, "blocks", |blocks| blocks == 0)
        .await;
    drop(b);
}
