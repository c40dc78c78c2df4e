//! A test cluster in one process: the nodes exchange Raft messages by function calls, and each has its own data file.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use rand::{SeedableRng, rngs::StdRng};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use tracing_mutex::stdsync::Mutex;

use crate::{
    Raft, RaftConfig, RaftService, RaftTimings, RaftTransport, Role, TransportError, VotersWait,
    core::{
        allocator::{Action, ActionResult, NetworkSpec, Secret, TokenSecret},
        model::{ClusterId, Name, NetworkId, NodeId, UnixMillis},
        wire::keyring::{ClusterKey, KeyId, Keyring},
    },
    store::Store,
    wire::{self, ProposeReply, RaftMessage},
};

/// Timeout of expected events; far more than a slow machine needs.
const SOON: Duration = Duration::from_secs(30);

/// A cluster of running and stopped nodes.
pub(super) struct RaftRig {
    timings: RaftTimings,
    voters: usize,
    running: Running,
    faults: Faults,
    pages: Pages,
    requests: Requests,
    disks: BTreeMap<u64, (TempDir, Store)>,
    /// Number of node starts, used as random seeds.
    starts: u64,
}

type Running = Arc<Mutex<BTreeMap<u64, Raft>>>;

/// Disturbed connections, by sender and receiver.
type Faults = Arc<Mutex<BTreeMap<(u64, u64), ConnectionFault>>>;

/// Number of transmitted snapshot chunks, and their limit.
type Pages = Arc<Mutex<(usize, usize)>>;

/// Number of requests, by receiver.
type Requests = Arc<Mutex<BTreeMap<u64, u32>>>;

/// Disturbance of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ConnectionFault {
    /// There is no connection.
    Blocked,
    /// The request arrives, and the answer is lost.
    AnswerLost,
    /// The receiver runs a version that cannot decode this node's proposals.
    OldVersion,
}

impl RaftRig {
    pub(super) fn new(voters: usize, lease: Duration) -> Self {
        Self {
            timings: RaftTimings {
                lease,
                turn: (lease / 4).min(Duration::from_millis(150)),
                propose: Duration::from_secs(10),
                voter_down_timeout: Duration::from_secs(60),
                voter_min_uptime: Duration::ZERO,
                autopilot: Duration::from_millis(50),
                snapshot_every: 1_000,
            },
            voters,
            running: Running::default(),
            faults: Faults::default(),
            pages: Arc::new(Mutex::new((0, usize::MAX))),
            requests: Requests::default(),
            disks: BTreeMap::new(),
            starts: 0,
        }
    }

    /// Sets the timeout of proposals.
    pub(super) fn propose_within(&mut self, limit: Duration) {
        self.timings.propose = limit;
    }

    /// Sets the time after which a voter that is down is replaced.
    pub(super) fn replace_voters_after(&mut self, gone: Duration) {
        self.timings.voter_down_timeout = gone;
    }

    /// Sets the number of log entries between two snapshots.
    pub(super) fn snapshot_every(&mut self, entries: u64) {
        self.timings.snapshot_every = entries;
    }

    /// Disturbs the connection from one node to another; `None` restores it.
    pub(super) fn set_fault(&self, from: u64, to: u64, way: Option<ConnectionFault>) {
        let mut faults = self.faults.lock().unwrap();
        match way {
            Some(way) => faults.insert((from, to), way),
            None => faults.remove(&(from, to)),
        };
    }

    /// Limits the total number of transmitted snapshot chunks.
    pub(super) fn limit_pages(&self, most: usize) {
        self.pages.lock().unwrap().1 = most;
    }

    /// Returns the number of transmitted snapshot chunks.
    pub(super) fn pages(&self) -> usize {
        self.pages.lock().unwrap().0
    }

    /// Returns the number of requests that were sent to a node.
    pub(super) fn requests_to(&self, node: u64) -> u32 {
        self.requests.lock().unwrap()[&node]
    }

    /// Cuts off everything that is sent to a node, while its own requests still arrive; or restores it.
    pub(super) fn isolate(&self, node: u64, deaf: bool) {
        for other in self.rafts().into_keys().filter(|other| *other != node) {
            self.set_fault(node, other, deaf.then_some(ConnectionFault::AnswerLost));
            self.set_fault(other, node, deaf.then_some(ConnectionFault::Blocked));
        }
    }

    /// Assigns a data file to a node.
    pub(super) fn add_disk(&mut self, node: u64, directory: TempDir, store: Store) {
        self.disks.insert(node, (directory, store));
    }

    /// Starts a node on its data file, which is created if necessary.
    pub(super) async fn start(&mut self, node: u64) -> Raft {
        if !self.disks.contains_key(&node) {
            let directory = tempfile::tempdir().unwrap();
            let store = Store::open(directory.path()).unwrap();
            self.add_disk(node, directory, store);
        }
        self.starts += 1;
        let wire = TestTransport {
            from: node,
            running: Arc::clone(&self.running),
            faults: Arc::clone(&self.faults),
            pages: Arc::clone(&self.pages),
            requests: Arc::clone(&self.requests),
        };
        let (raft, _updates) = Raft::start(RaftConfig {
            node: NodeId(node),
            store: self.store(node).clone(),
            transport: Arc::new(wire),
            clock: Arc::new(|| UnixMillis(1)),
            seed: self.starts,
            timings: self.timings,
            voters: self.voters,
        })
        .await
        .unwrap();
        self.running.lock().unwrap().insert(node, raft.clone());
        self.update_members();
        raft
    }

    /// Initialises a cluster on node 1 and adds nodes until there are that many voters.
    pub(super) async fn init_cluster(&mut self, nodes: u64) {
        let first = self.start(1).await;
        let genesis = Action::Genesis {
            cluster: ClusterId(7),
            ca_cert_der: vec![1],
            ca_key_der: Secret(vec![2]),
            keyring: Keyring::new(KeyId(0), ClusterKey::random(&mut StdRng::seed_from_u64(1))),
            token_secret: TokenSecret([3; 16]),
            founder: NodeId(1),
            name: name("n1"),
        };
        first.bootstrap(genesis).await.unwrap();
        for node in 2..=nodes {
            self.add(node).await;
        }
        self.until_voting(self.voters.min(nodes.try_into().unwrap()))
            .await;
    }

    /// Admits a node to the cluster and starts it.
    pub(super) async fn add(&mut self, node: u64) {
        let action = Action::AdmitNode {
            node: NodeId(node),
            name: name(&format!("n{node}")),
            key: [7; 32],
        };
        let leader = self.leader().unwrap();
        self.raft(leader).propose(action).await.unwrap();
        self.start(node).await;
    }

    /// Returns whether a node runs.
    pub(super) fn runs(&self, node: u64) -> bool {
        self.rafts().contains_key(&node)
    }

    pub(super) fn store(&self, node: u64) -> &Store {
        &self.disks[&node].1
    }

    pub(super) fn raft(&self, node: u64) -> Raft {
        self.running.lock().unwrap()[&node].clone()
    }

    fn rafts(&self) -> BTreeMap<u64, Raft> {
        self.running.lock().unwrap().clone()
    }

    /// Updates the list of live nodes on every node.
    pub(super) fn update_members(&self) {
        let rafts = self.rafts();
        let alive: Vec<NodeId> = rafts.keys().copied().map(NodeId).collect();
        for raft in rafts.values() {
            let all: Vec<NodeId> = raft.read(|state| state.members().keys().copied().collect());
            raft.set_members(&alive, &all, &BTreeMap::new());
        }
    }

    /// Stops a node as its operator would.
    pub(super) async fn stop(&self, node: u64) {
        let raft = self.raft(node);
        raft.shutdown().await;
        self.running.lock().unwrap().remove(&node);
        self.update_members();
    }

    /// Stops a node without a leadership transfer.
    pub(super) async fn kill(&self, node: u64) {
        let raft = self.running.lock().unwrap().remove(&node).unwrap();
        self.update_members();
        raft.shutdown().await;
    }

    /// Returns the node that is leader according to its own status.
    pub(super) fn leader(&self) -> Option<u64> {
        let rafts = self.rafts();
        let is_leader = |raft: &Raft| raft.status().role == Role::Leader;
        rafts
            .iter()
            .find(|(_, raft)| is_leader(raft))
            .map(|(node, _)| *node)
    }

    /// Waits until there are that many voters, all with the complete log, and no membership change is in progress. During a
    /// change, a majority of the old voters is needed too (joint consensus: Ongaro, §4.3).
    pub(super) async fn until_voting(&self, voters: usize) {
        self.until("all nodes are voters", || {
            self.update_members();
            let rafts = self.rafts();
            let Some(leader) = self.leader() else {
                return false;
            };
            let known = rafts[&leader].status();
            let wait = rafts[&leader].voters_wait();
            matches!(wait, Some(VotersWait::Nothing | VotersWait::Nodes))
                && known.voters.len() == voters
                && known.voters.iter().all(|voter| {
                    let status = rafts.get(&voter.0).map(Raft::status);
                    status.is_some_and(|status| {
                        status.applied == known.last_log && status.leader == Some(NodeId(leader))
                    })
                })
        })
        .await;
    }

    pub(super) async fn until(&self, what: &str, mut is_so: impl FnMut() -> bool) {
        let seen = async {
            while !is_so() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        let seen = timeout(SOON, seen).await;
        let statuses: Vec<_> = self.rafts().values().map(Raft::status).collect();
        assert!(seen.is_ok(), "timeout waiting until {what}: {statuses:#?}");
    }

    /// Creates a network with a proposal from `through`.
    pub(super) async fn create(&self, through: u64, called: &str) -> NetworkId {
        let made = self.raft(through).propose(network(called)).await;
        match made {
            Ok(ActionResult::Network(record)) => record.id,
            other => panic!("{called}: {other:?}"),
        }
    }

    /// Returns the names of the networks in the state of a node.
    pub(super) fn networks(&self, node: u64) -> BTreeSet<String> {
        self.raft(node).read(|state| {
            let networks = state.networks().values();
            networks.map(|record| record.name.to_string()).collect()
        })
    }
}

pub(super) fn network(called: &str) -> Action {
    Action::AllocateNetwork(NetworkSpec {
        name: name(called),
        driver: name("overlay"),
        options: BTreeMap::new(),
        subnets: Vec::new(),
        vxlan: true,
        v6: false,
        avoid: Vec::new(),
    })
}

pub(super) fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

/// The connections of one node to the others.
struct TestTransport {
    from: u64,
    running: Running,
    faults: Faults,
    pages: Pages,
    requests: Requests,
}

impl TestTransport {
    /// Counts a snapshot chunk; returns whether the request may pass.
    fn count(&self, service: RaftService, request: &Bytes) -> bool {
        let is_page = service == RaftService::Raft
            && matches!(wire::decode(request), Ok(RaftMessage::Snapshot { .. }));
        let (passed, most) = &mut *self.pages.lock().unwrap();
        let may = !is_page || *passed < *most;
        *passed += usize::from(is_page && may);
        may
    }
}

impl RaftTransport for TestTransport {
    fn call(
        &self,
        to: NodeId,
        service: RaftService,
        request: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Bytes, TransportError>> {
        let from = NodeId(self.from);
        *self.requests.lock().unwrap().entry(to.0).or_default() += 1;
        let raft = {
            let running = self.running.lock().unwrap();
            // A killed node sends no more requests.
            let speaks = running.contains_key(&self.from) || running.is_empty();
            running.get(&to.0).filter(|_| speaks).cloned()
        };
        let way = self.faults.lock().unwrap().get(&(self.from, to.0)).copied();
        Box::pin(async move {
            let raft = raft.ok_or(TransportError::NoAddress(to))?;
            if way == Some(ConnectionFault::Blocked) || !self.count(service, &request) {
                let (node, reason) = (to, "the connection is blocked".to_owned());
                return Err(TransportError::Unreachable { node, reason });
            }
            if way == Some(ConnectionFault::OldVersion) && service == RaftService::Propose {
                return Ok(wire::encode(&ProposeReply::Malformed(
                    "a new action".to_owned(),
                )));
            }
            let answer = async {
                match service {
                    RaftService::Raft => raft.handle_raft(from, request).await,
                    RaftService::Propose => raft.handle_propose(from, request).await,
                }
            };
            let answer = timeout(deadline, answer).await;
            let answer = answer.map_err(|_late| TransportError::TimedOut(to))?;
            if way == Some(ConnectionFault::AnswerLost) {
                let (node, reason) = (to, "the answer is lost".to_owned());
                return Err(TransportError::Broken { node, reason });
            }
            Ok(answer)
        })
    }
}
