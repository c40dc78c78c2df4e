//! What all services share: the identity of this node, lookups, the setup state of networks, faults, and the execution of operations.

mod agent_store;
mod allocator;
pub mod barrier;
mod disconnected;
pub mod disk_faults;
mod error_names;
pub mod faults;
pub mod local_store;
pub mod lookups;
pub mod network_locks;
mod readiness;
pub mod setup_state;
pub mod tasks;

use std::{collections::BTreeMap, future::Future, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use rand::{SeedableRng, rngs::StdRng};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_agent::{Agent, Defects};
use weft_contract::defects;
use weft_raft::{ProposeError, Raft};
use weft_state::{
    allocator::{Action, ActionResult, AllocatorError},
    diagnosis::fault::NodeFault,
    model::{ClusterId, Instant, Name, NetworkId, NetworkRecord, NodeId, Now},
    wire::founding::Founding,
};
use weft_transport::{
    Handle,
    clock::{self, Clock},
};

use self::{
    disconnected::Disconnections, faults::FaultRegistry, local_store::LocalStore,
    setup_state::SetupState, tasks::TaskMonitor,
};
use super::{ControllerError, Dependencies, Setup};

/// The data plane of this driver is part of the node's status.
pub const OVERLAY: &str = "overlay";

/// How long other operations wait for the setup of a network.
const SETUP_DEADLINE: Duration = Duration::from_secs(5);

/// What the services share. It can be restored from the disk and the database.
#[derive(Clone)]
pub struct Context {
    node: NodeId,
    name: Name,
    cluster: ClusterId,
    /// `None` in a cluster with tokens.
    founding: Option<Founding>,
    needs_registration: watch::Sender<bool>,
    /// Cancelled when this node starts the allocator.
    started_allocator: CancellationToken,
    clock: Clock,
    handle: Handle,
    raft: Raft,
    store: LocalStore,
    agent: Arc<Agent>,
    setup_states: watch::Sender<BTreeMap<NetworkId, SetupState>>,
    /// The same for the API. It changes under the lock of `setup_states`.
    setups: watch::Sender<BTreeMap<NetworkId, Setup>>,
    /// A cache of the ids of networks by name. An entry may be stale.
    network_ids: watch::Sender<BTreeMap<String, NetworkId>>,
    faults: FaultRegistry,
    disconnected: Arc<Disconnections>,
    disk_faults: Arc<disk_faults::DiskFaults>,
    monitor: TaskMonitor,
}

impl Context {
    pub(super) fn new(parts: &Dependencies) -> Self {
        let faults = FaultRegistry::default();
        let agent = Agent::new(
            parts.name.clone(),
            parts.handle.clone(),
            parts.dialer.clone(),
            parts.clock,
            Defects(defects::is_active),
        );
        Self {
            node: parts.node,
            name: parts.name.clone(),
            cluster: parts.cluster,
            founding: parts
                .tls
                .allocator_guard()
                .map(|guard| guard.founding().clone()),
            needs_registration: watch::Sender::new(
                !parts.tls.has_shared_secret() || !parts.node.is_ephemeral(),
            ),
            started_allocator: CancellationToken::new(),
            clock: parts.clock,
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            store: LocalStore::new(&parts.store),
            agent: faults.register(agent),
            setup_states: watch::Sender::default(),
            setups: watch::Sender::default(),
            network_ids: watch::Sender::default(),
            disconnected: faults.register(Disconnections::new(parts.clock)),
            disk_faults: faults.register(disk_faults::DiskFaults::new(&parts.store)),
            faults,
            monitor: TaskMonitor::default(),
        }
    }

    /// Returns the id of this node.
    #[doc(hidden)]
    pub fn node(&self) -> NodeId {
        self.node
    }

    #[doc(hidden)]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the parts of gossip that all kinds of nodes share.
    #[doc(hidden)]
    pub fn agent(&self) -> &Agent {
        &self.agent
    }

    /// Called when a network no longer exists on this node.
    pub(super) fn remove_setup(&self, network: NetworkId) {
        self.setup_states.send_modify(|states| {
            states.remove(&network);
            self.setups.send_modify(|setups| {
                setups.remove(&network);
            });
        });
    }

    pub(super) fn set_setup(&self, network: NetworkId, state: SetupState) {
        self.setup_states.send_modify(|states| {
            states.insert(network, state.clone());
            self.setups.send_modify(|setups| {
                setups.insert(network, state.into());
            });
        });
    }

    /// As [`Self::setups`], with the causes of delays.
    pub(super) fn setup_states(&self) -> watch::Receiver<BTreeMap<NetworkId, SetupState>> {
        self.setup_states.subscribe()
    }

    /// Logs that endpoints were disconnected without a request, and shows it in the status.
    pub(super) fn report_disconnected(&self, fault: NodeFault) {
        self.disconnected.report(fault);
    }

    /// Returns the registry with which features register their faults.
    #[doc(hidden)]
    pub fn faults(&self) -> &FaultRegistry {
        &self.faults
    }

    pub(super) async fn disk_fault(&self) -> Option<NodeFault> {
        self.disk_faults.fault().await
    }

    #[doc(hidden)]
    pub fn monitor(&self) -> &TaskMonitor {
        &self.monitor
    }

    /// Follows the setup state of each network on this node.
    pub fn setups(&self) -> watch::Receiver<BTreeMap<NetworkId, Setup>> {
        self.setups.subscribe()
    }

    /// Returns the name of this node.
    pub fn own_name(&self) -> &Name {
        &self.name
    }

    /// Reads the monotonic clock.
    #[doc(hidden)]
    pub fn now(&self) -> Instant {
        self.clock.now().instant
    }

    /// Reads the monotonic clock and the wall clock.
    #[doc(hidden)]
    pub fn time(&self) -> Now {
        self.clock.now()
    }

    /// Waits until the running operations have ended.
    #[doc(hidden)]
    pub async fn drain(&self) {
        self.agent.operations.drain().await;
    }

    /// Runs `work` to its end even if the caller stops waiting. Fails only after a panic, or if the daemon stops.
    #[doc(hidden)]
    pub async fn run_in_task<T: Send + 'static>(
        &self,
        work: BoxFuture<'static, T>,
    ) -> Result<T, ControllerError> {
        Ok(self.agent.operations.run(work).await?)
    }

    /// As [`Self::run_in_task`], and replaces the ids in the error of `work` by names.
    #[doc(hidden)]
    pub async fn run_to_completion<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, ControllerError>> + Send + 'static,
    ) -> Result<T, ControllerError> {
        match self.run_in_task(work.boxed()).await? {
            Ok(answer) => Ok(answer),
            Err(error) => Err(self.with_names(error).boxed().await),
        }
    }

    /// Finds a network, and waits until it is set up on this node.
    #[doc(hidden)]
    pub async fn ready_network(&self, wanted: &str) -> Result<NetworkRecord, ControllerError> {
        let record = self.network(wanted).await?;
        self.ready(record).await
    }

    /// Waits until a network is set up on this node. Returns `false` after the time limit.
    #[doc(hidden)]
    pub async fn until_ready(&self, network: NetworkId) -> bool {
        let is_ready = |setup: Option<&Setup>| setup == Some(&Setup::Ready);
        self.until(network, SETUP_DEADLINE, is_ready).await
    }

    /// Waits until a network is set up on this node.
    #[doc(hidden)]
    pub async fn ready(&self, record: NetworkRecord) -> Result<NetworkRecord, ControllerError> {
        if self.until_ready(record.id).await {
            return Ok(record);
        }
        let reason = match self.setup(record.id) {
            Setup::Pending { reason } => {
                reason.unwrap_or_else(|| "the setup is in progress".to_owned())
            }
            Setup::Removing => "the network is being removed".to_owned(),
            Setup::Ready => return Ok(record),
        };
        Err(ControllerError::NetworkNotReady {
            network: record.name,
            reason,
        })
    }

    #[doc(hidden)]
    pub fn setup(&self, network: NetworkId) -> Setup {
        let setups = self.setups.borrow();
        let setup = setups.get(&network).cloned();
        setup.unwrap_or(Setup::Pending { reason: None })
    }

    /// Waits until the setup state of a network fulfils a condition. Returns `false` after the time limit.
    #[doc(hidden)]
    pub async fn until(
        &self,
        network: NetworkId,
        deadline: Duration,
        wanted: impl Fn(Option<&Setup>) -> bool,
    ) -> bool {
        let mut setups = self.setups.subscribe();
        let reached = setups.wait_for(|setups| wanted(setups.get(&network)));
        matches!(tokio::time::timeout(deadline, reached).await, Ok(Ok(_)))
    }
}

/// Proposes an action to the Raft leader.
pub fn propose(
    raft: &Raft,
    action: Action,
) -> BoxFuture<'_, Result<ActionResult, ControllerError>> {
    Box::pin(async { raft.propose(action).await.map_err(proposal_error) })
}

pub(super) fn proposal_error(error: ProposeError) -> ControllerError {
    match error {
        ProposeError::NoLeader => ControllerError::NoLeader,
        late @ ProposeError::Timeout => ControllerError::Timeout(late),
        ProposeError::Stopped => ControllerError::Stopped,
        full @ ProposeError::DiskFull => ControllerError::DiskFull(full.to_string()),
        ProposeError::Older(node) => ControllerError::Older(node.into()),
        ProposeError::Refused(AllocatorError::NetworkExists { name, .. }) => {
            ControllerError::NetworkExists(name)
        }
        ProposeError::Refused(AllocatorError::NoSuchNetwork(id)) => {
            ControllerError::NoSuchNetwork(id.to_string())
        }
        ProposeError::Refused(other) => ControllerError::Refused(other),
    }
}

/// Creates a random number generator for secrets, seeded by the operating system.
pub fn entropy() -> StdRng {
    let mut seed = [0; 32];
    for part in seed.chunks_exact_mut(size_of::<u64>()) {
        part.copy_from_slice(&clock::seed().to_le_bytes());
    }
    StdRng::from_seed(seed)
}
