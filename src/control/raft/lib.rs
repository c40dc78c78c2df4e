//! Raft consensus on openraft: log store, transport, proposals, and the choice of voters.
//!
//! Every node runs it. Voters store the log and the allocator's state. They elect the leader, which alone appends to the log.
//! Each voter derives the same numbered log entries from the applied commands, so any of them can publish the cluster log.
//!
//! **Invariants:** a proposal that was answered with success is on the disks of a majority. A proposal is applied at most once,
//! however often it is sent. Source: Ongaro, "Consensus: Bridging Theory and Practice" (2014), as implemented by openraft;
//! §6.4.1 for leader leases.

use weft_state as core;
use weft_store as store;

mod autopilot;
mod client;
mod config;
mod confirm;
mod context;
mod disk;
mod election;
mod handle;
mod leadership_transfer;
mod log_store;
mod peer_logs;
mod propose;
mod recover;
mod runtime;
mod state_machine;
mod status;
mod transport;
mod types;
mod vote_release;
mod voters;
mod wire;

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::error::RaftError as OpenError;
use rand::{SeedableRng, rngs::StdRng};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing_mutex::stdsync::Mutex;

pub use autopilot::{VoterReason, VoterReport, VoterRole, VotersReport, VotersWait};
pub use config::{RaftConfig, RaftError, RaftTimings};
pub use confirm::Confirmed;
pub use propose::ProposeError;
pub use recover::{RaftBackup, RecoverError, Recovery};
pub use state_machine::{ClusterLogUpdate, LoadError};
pub use status::{Leadership, RaftHint, RaftStatus, Role};
pub use transport::{RaftService, RaftTransport, TransportError};
pub use wire::{decode_any, is_query};

use self::{
    client::RaftClientFactory,
    context::{RaftContext, follow_leadership},
    disk::RaftDisk,
    election::{Elections, FailedLeader},
    leadership_transfer::LeadershipTransfer,
    log_store::RaftLogStore,
    peer_logs::{LogComparison, PeerLogs},
    propose::Proposals,
    state_machine::{AllocatorMachine, SharedState},
    voters::VoterService,
    wire::{ProposeReply, RaftMessage, RaftReply},
};
use crate::core::{
    allocator::{Action, ActionResult, Allocator, AllocatorError, Proposal},
    model::NodeId,
};

/// Capacity of the channel for cluster log updates. When it is full, updates are merged, see [`ClusterLogUpdate`].
const CLUSTER_LOG_QUEUE: usize = 16;

/// Handle to the Raft instance of this node. Clones share it.
#[derive(Clone)]
pub struct Raft {
    inner: Arc<Inner>,
}

struct Inner {
    context: Arc<RaftContext>,
    proposals: Proposals,
    elections: Arc<Elections>,
    transfer: Arc<LeadershipTransfer>,
    voters: VoterService,
    log: Arc<LogComparison>,
    peer_logs: PeerLogs,
    tasks: TaskTracker,
}

impl Raft {
    /// Starts Raft from the data file. The receiver gets the cluster log: first all of it, if there is any, then updates.
    pub fn start(
        config: RaftConfig,
    ) -> BoxFuture<'static, Result<(Self, mpsc::Receiver<ClusterLogUpdate>), RaftError>> {
        // Boxed, so that openraft is compiled in this package, and not again with each change of the daemon.
        Box::pin(Self::load(config))
    }

    async fn load(
        config: RaftConfig,
    ) -> Result<(Self, mpsc::Receiver<ClusterLogUpdate>), RaftError> {
        let (node, store, timings) = (config.node, config.store, config.timings);
        let transport = config.transport;
        let open_config = Arc::new(timings.openraft()?);
        log_store::create_tables(&store)?;
        log_store::repair_gap(&store)?;
        let stop = CancellationToken::new();
        let disk = RaftDisk::new(store.clone(), stop.clone());
        let (machine, shared) = AllocatorMachine::load(&store, disk.clone())?;
        let peer_logs = PeerLogs::load(&store)?;
        let network = RaftClientFactory::new(transport.clone(), &peer_logs);
        let log = RaftLogStore::new(node.0, disk.clone(), machine.snapshot_end(), &peer_logs);
        let (leadership_sender, leadership) = watch::channel(Leadership::default());
        let raft = openraft::Raft::new(node.0, open_config, network, log, machine);
        let raft = runtime::with_leadership(leadership.clone(), raft)
            .await
            .map_err(|fatal| RaftError::Log(fatal.to_string()))?;
        // openraft's metrics are empty until its task has started, which this answer shows.
        raft.with_raft_state(|_| ())
            .await
            .map_err(|fatal| RaftError::Log(fatal.to_string()))?;
        let (missed_leader, missed_leader_changes) = watch::channel(FailedLeader::default());
        let tasks = TaskTracker::new();
        tasks.spawn(follow_leadership(
            raft.clone(),
            missed_leader_changes,
            timings.quorum_timeout(),
            leadership_sender,
            stop.clone(),
        ));
        let (updates, updates_receiver) = mpsc::channel(CLUSTER_LOG_QUEUE);
        let publish = publish_cluster_log(Arc::clone(&shared), updates, stop.clone());
        tasks.spawn(publish);
        let context = Arc::new(RaftContext {
            node,
            raft,
            shared,
            disk,
            transport,
            timings,
            started: Instant::now(),
            leadership,
            missed_leader,
            members: watch::Sender::default(),
            members_changed_at: Mutex::default(),
            hint: Mutex::default(),
            stop,
        });
        let mut rng = StdRng::seed_from_u64(config.seed);
        let log = Arc::new(LogComparison::new(Arc::clone(&context)));
        let elections = Arc::new(Elections::new(Arc::clone(&context), Arc::clone(&log)));
        let transfer = Arc::new(LeadershipTransfer::new(Arc::clone(&context)));
        tasks.spawn(Arc::clone(&log).run());
        tasks.spawn(Arc::clone(&elections).run(StdRng::from_rng(&mut rng)));
        tasks.spawn(Arc::clone(&elections).send_heartbeats());
        tasks.spawn(Arc::clone(&transfer).run());
        let proposals = Proposals::new(
            Arc::clone(&context),
            Arc::clone(&transfer),
            config.clock,
            rng,
        );
        let transfer_requested = Arc::clone(&transfer.requested);
        let voters = VoterService::start(&context, config.voters, transfer_requested, &tasks);
        let inner = Arc::new(Inner {
            context,
            proposals,
            elections,
            transfer,
            voters,
            log,
            peer_logs,
            tasks,
        });
        Ok((Self { inner }, updates_receiver))
    }

    /// Initialises a new cluster with this node as its only voter and applies the genesis action. Safe to repeat after a crash.
    pub async fn bootstrap(&self, genesis: Action) -> Result<(), ProposeError> {
        let voters = std::collections::BTreeSet::from([self.inner.context.node.0]);
        match self.inner.context.raft.initialize(voters).await {
            Ok(()) | Err(OpenError::APIError(_)) => {}
            Err(OpenError::Fatal(_)) => return Err(ProposeError::Stopped),
        }
        // Until this node leads, a proposal would go to other members.
        let context = &self.inner.context;
        let is_initialised = || self.read(|state| state.cluster().is_some());
        let mut leadership = self.leadership();
        let elected =
            leadership.wait_for(|known| known.leader == Some(context.node) || is_initialised());
        match tokio::time::timeout(context.timings.propose, elected)
            .await
            .map(|elected| elected.is_ok())
        {
            _ if is_initialised() => Err(ProposeError::Refused(AllocatorError::AlreadyInitialised)),
            Ok(true) => self.propose(genesis).await.map(|_done| ()),
            Ok(false) => Err(ProposeError::Stopped),
            Err(_elapsed) => Err(ProposeError::NoLeader),
        }
    }

    /// Reads the applied state. It is meaningful on voters and learners only; a follower may be slightly behind the leader.
    pub fn read<T>(&self, query: impl FnOnce(&Allocator) -> T) -> T {
        query(&self.inner.context.shared.lock().allocator)
    }

    /// Returns a copy of the applied state.
    pub fn backup(&self) -> RaftBackup {
        RaftBackup::of(&self.inner.context.shared.lock())
    }

    /// Rejects all proposals until the next start, because the state lacks committed decisions.
    pub fn reject_proposals(&self) {
        self.inner.proposals.reject_all();
    }

    /// Returns the leader that this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.inner.context.leader()
    }

    /// Returns a receiver that is notified of changes of the leader.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.context.leadership.clone()
    }

    /// Waits until [`Self::status`] shows the state from disk: directly after the start it shows no voters.
    pub async fn until_loaded(&self) {
        // The call fails only if Raft has stopped; then there is nothing to wait for.
        let _stopped = self.inner.context.raft.with_raft_state(|_state| ()).await;
    }

    /// Returns the state of Raft as this node knows it.
    pub fn status(&self) -> RaftStatus {
        self.inner.context.status()
    }

    /// Sets the live nodes, all members of the cluster, and their zones. The leader changes the set of voters accordingly.
    pub fn set_members(&self, alive: &[NodeId], all: &[NodeId], zones: &BTreeMap<NodeId, String>) {
        self.inner.context.set_members(alive, all, zones);
    }

    /// Sets the nodes that some member reaches only through a tunnel. The leader prefers other voters.
    #[doc(hidden)]
    pub fn set_behind_nat(&self, nodes: impl Iterator<Item = NodeId>) {
        self.inner.context.set_behind_nat(nodes);
    }

    /// Sets the leader and the voters according to the cluster log. Only a node that is neither voter nor learner needs it.
    pub fn hint(&self, hint: RaftHint) {
        let known = self.inner.context.hint.lock();
        *known.unwrap_or_else(PoisonError::into_inner) = hint;
    }

    /// Reports that a node is down. If it is the leader, an election starts when its lease has expired.
    pub fn report_down(&self, node: NodeId) {
        self.inner.elections.report_leader_down(node);
    }

    /// Proposes an action and waits until the leader has applied it. Works on every node; the timeout is
    /// [`propose`](RaftTimings::propose).
    pub async fn propose(&self, action: Action) -> Result<ActionResult, ProposeError> {
        self.inner.proposals.propose(action).await
    }

    /// Sets the [version of actions](Action::version) that each node can read. The leader proposes no action that a voter cannot
    /// read.
    pub fn set_versions(&self, versions: BTreeMap<NodeId, u8>) {
        self.inner.proposals.set_versions(versions);
    }

    /// Asks the leader for the end of the cluster log (Ongaro, §6.4). `None` if there is no leader, or it does not answer.
    pub async fn confirmed(&self) -> Option<Confirmed> {
        self.inner.context.confirmed().await
    }

    /// Asks the leader for the report about the voters. Without a leader, the report contains what this node knows.
    pub async fn voters(&self) -> VotersReport {
        self.inner.voters.report().await
    }

    /// Returns what the next change of the voters waits for, if this node is the leader.
    pub fn voters_wait(&self) -> Option<VotersWait> {
        let report = self.inner.voters.report_of_leader();
        report.map(|report| report.wait)
    }

    /// Replaces the vote of a node, and waits until the cluster makes decisions without it. Otherwise returns what the leader waits
    /// for; it continues for a minute, so that a later call can succeed at once.
    ///
    /// Also succeeds if the leader runs release 0.1.0, which replaces the vote only after the node was removed.
    pub async fn release_vote(&self, node: NodeId) -> Result<(), VotersWait> {
        self.inner.voters.release(node).await
    }

    /// Returns how long [`Self::release_vote`] needs without a failure, if the successor has just started.
    #[doc(hidden)]
    pub fn vote_transfer_time(&self) -> Duration {
        let timings = &self.inner.context.timings;
        timings.voter_min_uptime + timings.lease * 3
    }

    /// Transfers the leadership from `node` to another voter, if `node` is the leader. Returns whether it is no longer the
    /// leader, as far as this node knows.
    pub async fn transfer_leadership(&self, node: NodeId) -> bool {
        self.inner.transfer.replace_leader(node).await
    }

    /// Answers a request of another node, which the transport has authenticated.
    pub async fn handle_raft(&self, from: NodeId, request: Bytes) -> Bytes {
        let reply = match wire::decode::<RaftMessage>(&request) {
            Ok(message) => self.inner.answer(from, message).await,
            Err(error) => RaftReply::Refused(error.to_string()),
        };
        wire::encode(&reply)
    }

    /// Handles a proposal that another node forwarded.
    pub async fn handle_propose(&self, from: NodeId, request: Bytes) -> Bytes {
        let reply = match wire::decode::<Proposal>(&request) {
            Ok(command) => self.inner.proposals.handle_forwarded(from, command).await,
            Err(error) => ProposeReply::Malformed(error.to_string()),
        };
        wire::encode(&reply)
    }

    /// Waits until Raft has stopped without a request, and returns the cause. It does not start again.
    #[doc(hidden)]
    pub async fn until_failed(&self) -> String {
        let context = &self.inner.context;
        let mut metrics = context.raft.metrics();
        let failed = metrics.wait_for(|known| known.running_state.is_err()).await;
        let fatal = failed
            .ok()
            .and_then(|known| known.running_state.clone().err());
        if context.stop.is_cancelled() {
            std::future::pending::<()>().await;
        }
        fatal.map_or_else(
            || "its task has panicked".to_owned(),
            |fatal| fatal.to_string(),
        )
    }

    /// Stops Raft. A leader transfers its leadership first, so that the other voters need not wait for its lease to expire.
    pub async fn shutdown(&self) {
        self.inner.context.stop.cancel();
        self.inner.transfer.transfer().await;
        if let Err(error) = self.inner.context.raft.shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }
}

/// Sends cluster log updates to the receiver. Updates that arrive while the channel is full are merged.
async fn publish_cluster_log(
    shared: Arc<SharedState>,
    updates: mpsc::Sender<ClusterLogUpdate>,
    stop: CancellationToken,
) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = shared.updates.notified() => {}
        }
        let permit = tokio::select! {
            () = stop.cancelled() => return,
            permit = updates.reserve() => permit,
        };
        let Ok(permit) = permit else {
            return;
        };
        if let Some(log) = shared.take_update() {
            permit.send(log);
        }
    }
}
