//! Operations whose caller stops waiting, at each of their suspensions.

use std::{
    future::{poll_fn, ready},
    net::IpAddr,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use futures_util::future::BoxFuture;
use tempfile::{TempDir, tempdir};
use tokio::time::{sleep, timeout};
use weft_cluster::{
    CreateIpam, CreateNetwork, Setup,
    context::{entropy, propose},
};
use weft_core::{
    allocator::{Action, ActionResult},
    model::{NetworkId, NodeId, Prefix, TableEntry, TableName, Value},
    netdb::PutMode,
    wire::keyring::ClusterKey,
};
use weft_driver::{
    AddressRequest, IpamCapability, IpamDriver, IpamError, Origin, Pool, PoolRequest, Spaces,
};

use super::cluster::{Node, SOON, Spy, TestCluster, key, name};

#[tokio::test]
async fn store_works_after_an_abandoned_access() {
    let disk = tempdir().unwrap();
    let node = TestCluster::new().start(1, &disk, Spy::new().0).await;
    let store = &node.controller.cluster.store;
    let (resume, resumed) = std::sync::mpsc::sync_channel(1);
    let access = store.access(move |store| {
        store.put_engine_network("first", NetworkId(1))?;
        resumed.recv().unwrap();
        store.put_engine_network("second", NetworkId(2))
    });

    // An access has only this suspension.
    assert!(abandon_at(0, access).await);
    let later = store.access(|store| store.put_engine_network("later", NetworkId(3)));
    later.await.unwrap();
    resume.send(()).unwrap();

    until(async || node.controller.engine.networks().await.unwrap().len() == 3).await;
}

#[tokio::test]
async fn abandoned_write_is_stored_exactly_if_it_is_published() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let node = cluster.start(1, &disk, Spy::new().0).await;
    cluster.network("app", &[&node]).await;
    let controller = &node.controller;
    controller.context.ready_network("app").await.unwrap();
    let table = TableName::new("t").unwrap();

    for suspension in 0.. {
        let entry = TableEntry {
            table: table.clone(),
            key: key(&format!("k{suspension}")),
            value: Value::new(&b"v"[..]).unwrap(),
        };
        let put = controller.tables.put("app", entry, PutMode::Create);
        let is_abandoned = abandon_at(suspension, put).await;
        controller.context.drain().await;

        let published = controller.tables.entries("app", table.clone()).await;
        let stored = controller.cluster.parts.store.entries().unwrap();
        assert_eq!(published.unwrap().len(), stored.len());
        if !is_abandoned {
            assert!(!stored.is_empty());
            break;
        }
    }
}

#[tokio::test]
async fn abandoned_creation_of_a_network_leaks_no_pool() {
    for suspension in 0.. {
        let disk = tempdir().unwrap();
        let (node, ipam) = leader_with_ipam(&disk).await;

        let created = node.controller.networks.create(network_with_ipam());
        let is_abandoned = abandon_at(suspension, created).await;

        let exists = has_network(&node).await;
        assert_eq!(ipam.is_leased.load(Relaxed), exists, "at {suspension}");
        node.stop().await;
        if !is_abandoned {
            assert!(exists);
            break;
        }
    }
}

#[tokio::test]
async fn abandoned_removal_of_a_network_leaks_no_pool() {
    for suspension in 0.. {
        let disk = tempdir().unwrap();
        let (node, ipam) = leader_with_ipam(&disk).await;
        let networks = &node.controller.networks;
        networks.create(network_with_ipam()).await.unwrap();

        let is_abandoned = abandon_at(suspension, networks.remove("app")).await;

        let exists = has_network(&node).await;
        assert_eq!(ipam.is_leased.load(Relaxed), exists, "at {suspension}");
        node.stop().await;
        if !is_abandoned {
            assert!(!exists);
            break;
        }
    }
}

#[tokio::test]
async fn keyring_is_used_after_an_abandoned_fetch() {
    for suspension in 0.. {
        let cluster = TestCluster::new();
        let disks = (tempdir().unwrap(), tempdir().unwrap());
        let voter = cluster.start(1, &disks.0, Spy::new().0).await;
        let member = cluster.start(2, &disks.1, Spy::new().0).await;
        cluster.init_cluster(&voter).await;
        replace_primary_key(&voter).await;
        let own = &member.controller.cluster.parts;
        own.store.set_identity(&cluster.identity(own.node)).unwrap();
        let address = voter
            .controller
            .cluster
            .parts
            .handle
            .address(NodeId(1))
            .await;
        let peer = (NodeId(1), address.unwrap().unwrap());
        let keys = &member.controller.trust.keys;

        let is_abandoned = abandon_at(suspension, keys.fetch_from(peer)).await;
        assert!(keys.fetch_from(peer).await.unwrap());

        // The voter acknowledges a probe with the new key.
        member.connect(&voter).await;
        until(async || {
            let mut members = own.handle.members().await.unwrap().into_iter();
            members.any(|other| !other.ours && other.health.direct > 0)
        })
        .await;
        member.stop().await;
        voter.stop().await;
        if !is_abandoned {
            break;
        }
    }
}

/// A plugin would create the network although the call was dropped, and would never be asked to delete it.
#[tokio::test]
async fn removal_of_a_network_does_not_abandon_the_call_that_creates_it() {
    let mut cluster = TestCluster::new();
    let disk = tempdir().unwrap();
    let (spy, _receiver) = Spy::new();
    let node = cluster.start(1, &disk, spy.clone()).await;
    let paused = spy.creation.lock().await;
    let id = cluster.network("app", &[&node]).await.id;
    until(async || spy.called("create_network") == 1).await;

    cluster.remove_network(id, &[&node]).await;
    let is_deleted = || spy.called("delete_network") == 1;
    until(async || node.controller.context.setup(id) == Setup::Removing || is_deleted()).await;
    assert!(!is_deleted());
    drop(paused);

    until(async || is_deleted()).await;
    assert_eq!(spy.called("create_network has ended"), 1);
}

/// An IPAM driver with one pool.
#[derive(Default)]
struct SinglePool {
    is_leased: AtomicBool,
}

impl IpamDriver for SinglePool {
    fn capability(&self) -> IpamCapability {
        IpamCapability::default()
    }

    fn spaces(&self) -> Spaces {
        Spaces::default()
    }

    fn request_pool<'a>(&'a self, _: &'a PoolRequest) -> BoxFuture<'a, Result<Pool, IpamError>> {
        Box::pin(async {
            self.is_leased.store(true, Relaxed);
            tokio::task::yield_now().await;
            Ok(Pool {
                id: "only".to_owned(),
                prefix: Prefix("198.51.100.0/24".parse().unwrap()),
                gateway: None,
            })
        })
    }

    fn release_pool<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<(), IpamError>> {
        self.is_leased.store(false, Relaxed);
        Box::pin(ready(Ok(())))
    }

    fn request_address<'a>(
        &'a self,
        _: &'a Pool,
        _: AddressRequest,
    ) -> BoxFuture<'a, Result<IpAddr, IpamError>> {
        Box::pin(ready(Ok(IpAddr::from([198, 51, 100, 1]))))
    }

    fn release_address<'a>(
        &'a self,
        _: &'a str,
        _: IpAddr,
    ) -> BoxFuture<'a, Result<(), IpamError>> {
        Box::pin(ready(Ok(())))
    }

    fn holds(&self, _: &str) -> bool {
        self.is_leased.load(Relaxed)
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }
}

async fn leader_with_ipam(disk: &TempDir) -> (Node, Arc<SinglePool>) {
    let cluster = TestCluster::new();
    let node = cluster.start(1, disk, Spy::new().0).await;
    cluster.init_cluster(&node).await;
    node.until_leader().await;
    let ipam = Arc::<SinglePool>::default();
    let registry = &node.controller.cluster.parts.registry;
    let registered = registry.register_ipam("single", Origin::BuiltIn, ipam.clone());
    registered.unwrap();
    (node, ipam)
}

fn network_with_ipam() -> CreateNetwork {
    CreateNetwork {
        driver: name("spy"),
        ipam: Some(CreateIpam {
            driver: name("single"),
            options: Default::default(),
        }),
        ..CreateNetwork::overlay(name("app"))
    }
}

/// Returns whether the cluster has a network after the running operations.
async fn has_network(node: &Node) -> bool {
    node.controller.context.drain().await;
    let raft = &node.controller.cluster.parts.raft;
    raft.read(|state| !state.networks().is_empty())
}

async fn replace_primary_key(voter: &Node) {
    let parts = &voter.controller.cluster.parts;
    let key = ClusterKey::random(&mut entropy());
    let Ok(ActionResult::Key(id)) = propose(&parts.raft, Action::AddKey { key }).await else {
        panic!("no key was added");
    };
    propose(&parts.raft, Action::PromoteKey { id })
        .await
        .unwrap();
    let ring = parts.raft.read(|state| state.ring()).unwrap();
    parts.handle.set_keyring(ring.keys).await.unwrap();
}

async fn until(condition: impl AsyncFn() -> bool) {
    let reached = async {
        while !condition().await {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(SOON, reached).await.unwrap();
}

/// Drops a future at its suspension with this number. Returns `false` if it has ended before.
async fn abandon_at(mut suspension: usize, future: impl Future) -> bool {
    let mut future = pin!(future);
    poll_fn(|context| match future.as_mut().poll(context) {
        Poll::Ready(_) => Poll::Ready(false),
        Poll::Pending if suspension == 0 => Poll::Ready(true),
        Poll::Pending => {
            suspension -= 1;
            Poll::Pending
        }
    })
    .await
}
