//! Test nodes in one process: real event loops over loopback, real data files, and a driver that records its calls.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing_mutex::stdsync::Mutex;
use weft_cluster::{Dependencies, Lifetimes, RaftStreams};
use weft_core::{
    allocator::{
        Action, ActionResult, Allocator, LeaseReply, LeaseRequest, NetworkSpec, Proposal, Secret,
        TokenSecret,
    },
    membership::MembershipConfig,
    model::{
        ClusterId, EndpointId, EndpointRecord, Family, Generation, Hlc, Instant, Key, Labels, Name,
        NetworkId, NetworkRecord, NodeId, Prefix, TableEntry, TableName, Value,
    },
    netdb, node,
    wire::keyring::{ClusterKey, CommittedKeyring, KeyId, Keyring},
};
use weft_driver::{
    Agreed, Capability, Driver, DriverError, EventBatch, Joined, ObjectType, Origin, Progress,
    Registry, Scope, TableEvent, TableInterest,
};
use weft_raft::{Raft, RaftConfig, RaftTimings};
use weft_store::{NodeIdentity, Store, StoreError};
use weft_transport as runtime;
use weft_transport::{
    Sockets,
    clock::{self, Clock},
    streams::{self, Dialer, Limits, Tls},
    trust::{Ca, CertifiedName, Credentials, NodeKey, VALID_FOR},
};

use crate::{Controller, reads_actions};

/// Time limit for expected events.
pub(super) const SOON: Duration = Duration::from_secs(10);

/// The join token's secret of a founded cluster.
pub(super) const SECRET: [u8; 16] = [9; 16];

/// Raft timings, shorter than in production.
pub(super) const TIMINGS: RaftTimings = RaftTimings {
    lease: Duration::from_millis(600),
    turn: Duration::from_millis(150),
    propose: Duration::from_secs(3),
    voter_down_timeout: Duration::from_secs(60),
    voter_min_uptime: Duration::from_millis(100),
    autopilot: Duration::from_millis(100),
    snapshot_every: 1_000,
};

/// Test nodes with shared state that a leader would have committed.
pub(super) struct TestCluster {
    cluster: ClusterId,
    ca: Ca,
    keyring: Keyring,
    allocator: Allocator,
    requests: u128,
    /// Labels for nodes that are started from now on.
    pub(super) labels: Labels,
    /// Whether a node holds its entries until it is ready, as a daemon does.
    pub(super) holds_entries: bool,
}

impl TestCluster {
    pub(super) fn new() -> Self {
        let cluster = ClusterId(7);
        let ca = Ca::create(cluster).unwrap();
        let key = ClusterKey::random(&mut weft_cluster::context::entropy());
        let mut this = Self {
            cluster,
            keyring: Keyring::new(KeyId(1), key),
            ca,
            allocator: Allocator::default(),
            requests: 0,
            labels: Labels::default(),
            holds_entries: false,
        };
        this.agree(Action::Genesis {
            cluster,
            ca_cert_der: this.ca.cert_der.clone(),
            ca_key_der: Secret(Vec::new()),
            keyring: this.keyring.clone(),
            token_secret: TokenSecret([0; 16]),
            founder: NodeId(1),
            name: name("n1"),
        });
        for node in 2..=3 {
            this.agree(Action::AdmitNode {
                node: NodeId(node),
                name: name(&format!("n{node}")),
                key: [7; 32],
            });
        }
        this
    }

    /// Replaces the authority's key with an invalid one for clusters that are founded later. Running nodes keep their certificates.
    pub(super) fn damage_authority(&mut self) {
        self.ca.key_der = b"no key".to_vec().into();
    }

    /// Bootstraps a real Raft cluster with this node as its only voter.
    pub(super) async fn init_cluster(&self, node: &Node) {
        let genesis = Action::Genesis {
            cluster: self.cluster,
            ca_cert_der: self.ca.cert_der.clone(),
            ca_key_der: Secret(self.ca.key_der.to_vec()),
            keyring: self.keyring.clone(),
            token_secret: TokenSecret(SECRET),
            founder: node.controller.cluster.parts.node,
            name: node.controller.cluster.parts.name.clone(),
        };
        let founded = node.controller.cluster.parts.raft.bootstrap(genesis);
        founded.await.unwrap();
    }

    fn agree(&mut self, action: Action) -> ActionResult {
        self.requests += 1;
        let command = Proposal {
            at: Hlc::default().tick(clock::wall()),
            request: self.requests,
            action,
        };
        self.allocator.apply(&command).unwrap()
    }

    /// Creates a network of the driver `spy` with an address block for each node.
    pub(super) async fn network(&mut self, text: &str, nodes: &[&Node]) -> NetworkRecord {
        let made = self.agree(Action::AllocateNetwork(NetworkSpec {
            name: name(text),
            driver: name("spy"),
            options: BTreeMap::new(),
            subnets: Vec::new(),
            vxlan: true,
            v6: false,
            avoid: Vec::new(),
        }));
        let ActionResult::Network(record) = made else {
            panic!("a network: {made:?}")
        };
        for node in nodes {
            self.lease(&record, node).await;
        }
        self.publish(nodes).await;
        record
    }

    /// Leases another block to a node, as a leader would.
    pub(super) async fn lease(&mut self, network: &NetworkRecord, node: &Node) {
        let leased = self.agree(Action::LeaseBlock {
            network: network.id,
            node: node.controller.cluster.parts.node,
            family: Family::V4,
        });
        let id = node.controller.cluster.parts.node;
        let expected = ActionResult::Leases {
            network: network.id,
            node: id,
            blocks: Vec::new(),
        };
        let mut leases = node.controller.cluster.locks.lock(network.id).await;
        for outcome in [expected, leased] {
            let answer = (LeaseRequest::Confirm, LeaseReply::Applied(outcome));
            leases.handle_answer((network, id), answer, &[], Instant::default());
        }
    }

    pub(super) async fn remove_network(&mut self, id: NetworkId, nodes: &[&Node]) {
        self.agree(Action::RemoveNetwork { id });
        self.publish(nodes).await;
    }

    /// Sends the cluster log to these nodes.
    pub(super) async fn publish(&mut self, nodes: &[&Node]) {
        let (log_entries, floor) = self.allocator.cluster_log();
        let through = log_entries.last().map_or(floor, |log_entry| log_entry.seq);
        for node in nodes {
            let handle = &node.controller.cluster.parts.handle;
            handle
                .cluster_log(log_entries.clone(), floor, through)
                .await
                .unwrap();
        }
    }

    /// Returns a member's identity, as stored on its disk.
    pub(super) fn identity(&self, node: NodeId) -> NodeIdentity {
        NodeIdentity {
            node,
            name: name(&format!("n{}", node.0)),
            cluster: self.cluster,
            credentials: self.credentials(node).to_bytes(),
            ring: CommittedKeyring {
                version: 0,
                keys: self.keyring.clone(),
            },
        }
    }

    /// Starts a server that answers calls as this member, and returns its address.
    pub(super) fn answer_as(&self, node: NodeId, handler: Arc<dyn streams::Handler>) -> SocketAddr {
        let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (tcp, tls) = (sockets.tcp, self.tls(node));
        TaskTracker::new().spawn(streams::serve(tcp, tls, handler, CancellationToken::new()));
        sockets.addr
    }

    pub(super) fn ca(&self) -> &Ca {
        &self.ca
    }

    fn tls(&self, node: NodeId) -> Tls {
        Tls::new(&self.credentials(node)).unwrap()
    }

    fn credentials(&self, node: NodeId) -> Credentials {
        let key = NodeKey::generate().unwrap();
        let cluster = self.cluster;
        let name = CertifiedName { node, cluster };
        let csr = key.csr(node).unwrap();
        let signed = self.ca.sign(&csr, name, (clock::wall(), VALID_FOR));
        let credentials = key.certified(self.ca.cert_der.clone(), signed.unwrap());
        credentials.unwrap()
    }

    /// Starts a node with a data directory. An earlier node with this directory must have stopped.
    pub(super) async fn start(&self, number: u64, disk: &tempfile::TempDir, spy: Spy) -> Node {
        let id = NodeId(number);
        // A blocking access of the earlier node can end after its task.
        let mut opened = Store::open(disk.path());
        for _ in 0..1_000 {
            if !matches!(opened, Err(StoreError::InUse { .. })) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
            opened = Store::open(disk.path());
        }
        let store = opened.unwrap();
        let (generation, boot) = store.start(clock::wall().0 / 1000).unwrap();
        let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let tls = self.tls(id);
        let dialer = Dialer::new(tls.clone(), &Limits::default());
        let config = node::NodeConfig {
            cluster: self.cluster,
            node: id,
            addr: sockets.addr,
            boot,
            generation: Generation(generation.0),
            keyring: self.keyring.clone(),
            membership: MembershipConfig::local(),
            signer: tls.signer().clone(),
            newest: weft_core::wire::versions::NEWEST,
            netdb: netdb::NetDbConfig::default(),
            seed: number,
        };
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let (handle, _ended) =
            runtime::start(config, sockets.udp, dialer.clone(), &tasks, stop.clone());
        if self.holds_entries {
            handle.begin_start(Duration::ZERO).await.unwrap();
        }
        let (raft, updates) = Raft::start(RaftConfig {
            node: id,
            store: store.clone(),
            transport: Arc::new(RaftStreams::new(handle.clone(), dialer.clone())),
            clock: Arc::new(clock::wall),
            // A random seed for each start, as in the daemon: it makes request ids unique.
            seed: clock::seed(),
            timings: TIMINGS,
            voters: 3,
        })
        .await
        .unwrap();
        let controller = Controller::new(Dependencies {
            node: id,
            name: name(&format!("n{number}")),
            labels: self.labels.clone(),
            capabilities: vec![reads_actions()],
            cluster: self.cluster,
            handle,
            raft: raft.clone(),
            store,
            registry: Arc::new(registry(spy)),
            dialer,
            tls: tls.clone(),
            lifetimes: Lifetimes::default(),
            clock: Clock::start(),
        });
        controller.attachments.check_sandboxes().await.unwrap();
        let handler = Arc::new(controller.clone());
        tasks.spawn(streams::serve(sockets.tcp, tls, handler, stop.clone()));
        tasks.spawn(controller.clone().run(updates, stop.clone()));
        Node {
            controller,
            tasks,
            stop,
        }
    }
}

/// Returns the driver registry of a node, which contains only the spy.
fn registry(spy: Spy) -> Registry {
    let registry = Registry::new();
    registry
        .register("spy", Origin::BuiltIn, Arc::new(spy))
        .unwrap();
    let needs = Arc::new(Agreed::OVERLAY);
    registry
        .register_allocator("spy", Origin::BuiltIn, needs)
        .unwrap();
    registry
}

/// A running node.
pub(super) struct Node {
    pub(super) controller: Controller,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Node {
    /// Adds the members that another node knows to this one.
    pub(super) async fn connect(&self, other: &Self) {
        let states = other
            .controller
            .cluster
            .parts
            .handle
            .member_states()
            .await
            .unwrap();
        self.controller
            .cluster
            .parts
            .handle
            .apply_members(states)
            .await
            .unwrap();
    }

    /// Waits until the node knows a leader.
    pub(super) async fn until_leader(&self) {
        self.until(NetworkId::CLUSTER, "leader", |entries| entries == 1)
            .await;
        let raft = &self.controller.cluster.parts.raft;
        let led = async {
            let mut revision = self.controller.cluster.parts.handle.revision();
            while raft.leader().is_none() {
                revision.changed().await.unwrap();
            }
        };
        tokio::time::timeout(SOON, led).await.unwrap();
    }

    /// Stops the node without a leave message, as a power failure would. Other nodes have to detect it.
    pub(super) fn stop_responding(&self) {
        self.stop.cancel();
    }

    /// Stops the node and closes its data file.
    pub(super) async fn stop(self) {
        self.controller.cluster.parts.raft.shutdown().await;
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Waits until the number of entries in a table of this node fulfils a condition.
    pub(super) async fn until(
        &self,
        network: NetworkId,
        table: &str,
        wanted: impl Fn(usize) -> bool,
    ) {
        let handle = &self.controller.cluster.parts.handle;
        let table = TableName::new(table).unwrap();
        let mut revision = handle.revision();
        let reached = async {
            loop {
                revision.borrow_and_update();
                let entries = handle.list(network, Some(table.clone())).await.unwrap();
                if wanted(entries.len()) {
                    return;
                }
                revision.changed().await.unwrap();
            }
        };
        tokio::time::timeout(SOON, reached).await.unwrap();
    }
}

/// A driver that publishes one entry for each endpoint in the table `spied`, and records its calls and events.
#[derive(Clone)]
pub(super) struct Spy {
    pub(super) received: mpsc::Sender<TableEvent>,
    pub(super) scope: Scope,
    pub(super) table: &'static str,
    /// If set, all endpoints have the key `shared`. The value is the name of the endpoint and this text.
    pub(super) shared: Option<&'static str>,
    /// The tables of the cluster scope that it follows.
    pub(super) cluster_tables: Vec<TableName>,
    /// Whether it outlives the daemon, like a plugin.
    pub(super) is_older: bool,
    /// Maximum number of events that it accepts at once.
    pub(super) takes: usize,
    /// The creation of a network waits for this lock.
    pub(super) creation: Arc<tokio::sync::Mutex<()>>,
    pub(super) calls: Arc<Mutex<Vec<String>>>,
}

impl Spy {
    pub(super) fn new() -> (Self, EventReceiver) {
        let (received, events) = mpsc::channel(1024);
        let spy = Self {
            received,
            scope: Scope::Global,
            table: "spied",
            shared: None,
            cluster_tables: Vec::new(),
            is_older: false,
            takes: usize::MAX,
            creation: Arc::default(),
            calls: Arc::default(),
        };
        (spy, EventReceiver { events })
    }

    fn note(&self, call: &str) {
        self.calls.lock().unwrap().push(call.to_owned());
    }

    pub(super) fn called(&self, call: &str) -> usize {
        let calls = self.calls.lock().unwrap();
        calls.iter().filter(|made| *made == call).count()
    }
}

/// Receiver of the events that a spy records.
pub(super) struct EventReceiver {
    events: mpsc::Receiver<TableEvent>,
}

impl EventReceiver {
    pub(super) async fn next(&mut self) -> TableEvent {
        let event = tokio::time::timeout(SOON, self.events.recv());
        event
            .await
            .expect("no event within the time limit")
            .unwrap()
    }

    pub(super) fn received_no_event(&mut self) -> bool {
        self.events.try_recv().is_err()
    }
}

fn done<T: Default + Send + 'static>() -> BoxFuture<'static, Result<T, DriverError>> {
    Box::pin(std::future::ready(Ok(T::default())))
}

impl Driver for Spy {
    fn capability(&self) -> Capability {
        Capability {
            data_scope: Scope::Global,
            connectivity_scope: self.scope,
        }
    }

    fn check_options(&self, _: &BTreeMap<String, String>) -> Result<(), DriverError> {
        Ok(())
    }

    fn create_network<'a>(
        &'a self,
        _: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<Vec<TableInterest>, DriverError>> {
        self.note("create_network");
        let interest = TableInterest {
            table: TableName::new("spied").unwrap(),
            object: ObjectType::Endpoint,
        };
        Box::pin(async {
            drop(self.creation.lock().await);
            self.note("create_network has ended");
            Ok(vec![interest])
        })
    }

    fn delete_network(&self, _: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        self.note("delete_network");
        done()
    }

    fn create_endpoint<'a>(
        &'a self,
        _: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Vec<Prefix>, DriverError>> {
        self.note("create_endpoint");
        done()
    }

    fn delete_endpoint(
        &self,
        _: NetworkId,
        _: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        self.note("delete_endpoint");
        done()
    }

    fn join<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Joined, DriverError>> {
        self.note("join");
        let mut entry = TableEntry {
            table: TableName::new(self.table).unwrap(),
            key: key(endpoint.name.as_str()),
            value: Value::new(endpoint.mac.0).unwrap(),
        };
        if let Some(text) = self.shared {
            entry.key = key("shared");
            entry.value = Value::new(format!("{} {text}", endpoint.name)).unwrap();
        }
        let joined = Joined {
            entries: vec![entry],
            ..Joined::default()
        };
        Box::pin(std::future::ready(Ok(joined)))
    }

    fn leave(&self, _: NetworkId, _: EndpointId) -> BoxFuture<'_, Result<(), DriverError>> {
        self.note("leave");
        done()
    }

    fn cluster_tables(&self) -> Vec<TableInterest> {
        let interest = |table| TableInterest {
            table,
            object: ObjectType::Opaque,
        };
        self.cluster_tables.iter().cloned().map(interest).collect()
    }

    fn event_notify<'a>(
        &'a self,
        events: &'a [TableEvent],
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        for event in events {
            // The test may have dropped the receiver.
            let _ = self.received.try_send(event.clone());
        }
        done()
    }

    fn event_batch<'a>(
        &'a self,
        batch: EventBatch<'a>,
    ) -> BoxFuture<'a, Result<Progress, DriverError>> {
        Box::pin(async move {
            let count = batch.events.len().min(self.takes);
            self.event_notify(&batch.events[..count]).await?;
            Ok(Progress {
                through: batch.after.revision + count as u64,
                pause: None,
            })
        })
    }

    fn outlives_daemon(&self) -> bool {
        self.is_older
    }

    fn decode_table_entry(
        &self,
        _: &TableName,
        _: &Key,
        _: &Value,
    ) -> Option<(EndpointId, BTreeMap<String, String>)> {
        None
    }

    fn inspect(&self, _: NetworkId) -> BoxFuture<'_, serde_json::Value> {
        Box::pin(std::future::ready(serde_json::Value::Null))
    }
}

pub(super) fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

pub(super) fn key(text: &str) -> Key {
    Key::new(text.as_bytes()).unwrap()
}
