//! Proposals from any node. They are forwarded to the leader, retried until the timeout, and applied at most once.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::error::{ClientWriteError, RaftError};
use rand::{RngExt, rngs::StdRng};
use tokio::time::{Instant, timeout};
use tracing_mutex::stdsync::Mutex;

use super::{
    Role,
    context::RaftContext,
    leadership_transfer::LeadershipTransfer,
    transport::{RaftService, TransportError},
    types::ApplyResult,
    wire::{self, ProposeReply},
};
use crate::core::{
    allocator::{Action, ActionResult, AllocatorError, PlannedLeases, Proposal},
    model::{Hlc, NodeId, UnixMillis},
};

/// Delay before a retry while there is no leader.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Error of a proposal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No majority of voters is reachable; temporary. The action was not applied.
    #[error("no leader: a majority of the voters is unreachable")]
    NoLeader,
    /// The allocator rejected the action. The action was not applied.
    #[error(transparent)]
    Refused(#[from] AllocatorError),
    /// No answer after the proposal was sent. It may have been applied, or may be applied later.
    #[error(
        "the leader did not answer in time: the change may have been applied, check before you retry"
    )]
    Timeout,
    /// This node is shutting down, or its disk failed. The action was not applied.
    #[error("Raft has stopped on this node: it is shutting down, or its disk failed")]
    Stopped,
    /// The disk of this node is full or not writable, and no other node is the leader. The action was not applied.
    #[error(
        "disk full or not writable on this node, and no other node is the leader: free some disk space, or check the disk"
    )]
    DiskFull,
    /// That node, a voter or the leader, runs an older version that cannot decode the action. The action was not applied.
    #[error("node {0} runs an older version of weft that does not support this: upgrade it first")]
    Older(NodeId),
}

/// Result of one attempt.
enum ProposeAttempt {
    Applied(ApplyResult),
    /// Not applied. The node may be the leader.
    NotLeader(Option<NodeId>),
    /// The node is unreachable. Not applied.
    Unreachable,
    /// No answer. It may have been applied.
    Unanswered,
    /// Raft has stopped on the node. Not applied.
    Stopped,
    /// That node, the leader or a voter, cannot decode the command. Not applied.
    Older(NodeId),
}

/// Sends proposals of this node to the leader, and applies those of other nodes while this node leads.
pub(super) struct Proposals {
    context: Arc<RaftContext>,
    transfer: Arc<LeadershipTransfer>,
    clock: Arc<dyn Fn() -> UnixMillis + Send + Sync>,
    /// For the ids of the requests.
    rng: Mutex<StdRng>,
    /// The newest version of actions that each node can read, as far as known.
    versions: Mutex<BTreeMap<NodeId, u8>>,
    /// Whether this node appends no proposal to the log.
    rejects_all: AtomicBool,
    planned: Mutex<PlannedLeases>,
}

/// Forgets the planned lease of a request, also if the proposal is cancelled.
struct PlanGuard<'a> {
    planned: &'a Mutex<PlannedLeases>,
    request: u128,
}

impl Drop for PlanGuard<'_> {
    fn drop(&mut self) {
        let mut planned = self.planned.lock().unwrap_or_else(PoisonError::into_inner);
        planned.finish(self.request);
    }
}

impl Proposals {
    pub(super) fn new(
        context: Arc<RaftContext>,
        transfer: Arc<LeadershipTransfer>,
        clock: Arc<dyn Fn() -> UnixMillis + Send + Sync>,
        rng: StdRng,
    ) -> Self {
        Self {
            context,
            transfer,
            clock,
            rng: Mutex::new(rng),
            versions: Mutex::default(),
            rejects_all: AtomicBool::new(false),
            planned: Mutex::default(),
        }
    }

    pub(super) fn reject_all(&self) {
        self.rejects_all.store(true, Ordering::Relaxed);
    }

    /// Sets the [version of actions](crate::core::allocator::Action::version) that each node can read.
    pub(super) fn set_versions(&self, versions: BTreeMap<NodeId, u8>) {
        *self.versions.lock().unwrap_or_else(PoisonError::into_inner) = versions;
    }

    fn command(&self, action: Action) -> Proposal {
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        // The node id is one half, so that equal seeds on two nodes cause no equal request ids.
        let request = (u128::from(self.context.node.0) << 64) | u128::from(rng.random::<u64>());
        Proposal {
            at: Hlc::default().tick((self.clock)()),
            request,
            action,
        }
    }

    /// Proposes an action and waits until the leader has applied it.
    pub(super) async fn propose(&self, action: Action) -> Result<ActionResult, ProposeError> {
        let command = self.command(action);
        let deadline = Instant::now() + self.context.timings.propose;
        let mut hint = None;
        let mut turn = 0;
        let mut unanswered = false;
        let mut unresponsive = None;
        while !self.context.has_no_majority() {
            if self.context.disk.is_full() && self.context.is_only_voter() && !unanswered {
                return Err(ProposeError::DiskFull);
            }
            // A leader that did not answer may be down, and our information about the leader stale: ask another node.
            let leader = self
                .context
                .leader()
                .filter(|leader| unresponsive.take() != Some(*leader));
            let target = hint.take().or(leader).or_else(|| self.next_candidate(turn));
            turn += 1;
            let left = deadline.saturating_duration_since(Instant::now());
            let attempt = match target {
                Some(target) if !left.is_zero() => self.attempt(target, &command, left).await,
                Some(_) | None => ProposeAttempt::Unreachable,
            };
            match attempt {
                ProposeAttempt::Applied(applied) => return applied.map_err(Into::into),
                ProposeAttempt::NotLeader(other) if other.is_some() && other != target => {
                    hint = other;
                    // After some redirects, wait before the next attempt: two nodes with stale information could redirect each
                    // other's requests in a loop.
                    if turn < 4 {
                        continue;
                    }
                }
                ProposeAttempt::NotLeader(_) => {}
                ProposeAttempt::Stopped if target == Some(self.context.node) && !unanswered => {
                    return Err(ProposeError::Stopped);
                }
                ProposeAttempt::Older(node)
                    if !unanswered && (target != Some(node) || self.context.leader() == target) =>
                {
                    return Err(ProposeError::Older(node));
                }
                // The leader may be able to decode it.
                ProposeAttempt::Unreachable
                | ProposeAttempt::Stopped
                | ProposeAttempt::Older(_) => unresponsive = target,
                ProposeAttempt::Unanswered => {
                    unanswered = true;
                    unresponsive = target;
                }
            }
            if Instant::now() + RETRY_AFTER >= deadline {
                break;
            }
            tokio::select! {
                () = self.context.stop.cancelled() => match unanswered {
                    true => break,
                    false => return Err(ProposeError::Stopped),
                },
                () = tokio::time::sleep(RETRY_AFTER) => {}
                () = self.wait_for_new_leader(None) => {}
            }
        }
        Err(match unanswered {
            true => ProposeError::Timeout,
            false if self.context.disk.is_full() => ProposeError::DiskFull,
            false => ProposeError::NoLeader,
        })
    }

    /// Waits until a new leader, other than `but`, is known.
    async fn wait_for_new_leader(&self, but: Option<NodeId>) {
        let mut leadership = self.context.leadership.clone();
        leadership.mark_unchanged();
        while leadership.changed().await.is_ok() {
            let leader = leadership.borrow_and_update().leader;
            if leader.is_some() && leader != but {
                return;
            }
        }
        // Raft has stopped: there will be no new leader.
        std::future::pending::<()>().await;
    }

    /// Handles a proposal that another node forwarded.
    pub(super) async fn handle_forwarded(&self, from: NodeId, command: Proposal) -> ProposeReply {
        if let Action::Genesis { .. } = command.action {
            tracing::warn!(node = %from, "rejected a genesis action from another node: the cluster exists");
            return ProposeReply::Refused(AllocatorError::AlreadyInitialised);
        }
        // The timestamps of the cluster log come from the leader's clock, not from the clock of the requesting node.
        let command = Proposal {
            at: Hlc::default().tick((self.clock)()),
            ..command
        };
        match self
            .attempt_locally(&command, self.context.timings.propose)
            .await
        {
            ProposeAttempt::Applied(Ok(outcome)) => ProposeReply::Done(outcome),
            ProposeAttempt::Applied(Err(refused)) => ProposeReply::Refused(refused),
            ProposeAttempt::NotLeader(leader) => ProposeReply::NotLeader(leader),
            ProposeAttempt::Unreachable | ProposeAttempt::Unanswered => ProposeReply::TimedOut,
            ProposeAttempt::Stopped => ProposeReply::Stopped,
            ProposeAttempt::Older(node) => ProposeReply::Older(node),
        }
    }

    async fn attempt(&self, target: NodeId, command: &Proposal, left: Duration) -> ProposeAttempt {
        if target == self.context.node {
            return self.attempt_locally(command, left).await;
        }
        let request = wire::encode(command);
        // Not the complete remaining time: if the target is unreachable, another node may become leader in the meantime.
        let within = left.min(self.context.timings.quorum_timeout());
        let asked = self
            .context
            .transport
            .call(target, RaftService::Propose, request, within);
        let answer = tokio::select! {
            answer = asked => answer,
            // The target may have failed. The new leader knows whether the command was applied.
            () = self.wait_for_new_leader(Some(target)) => return ProposeAttempt::Unanswered,
        };
        let answer = match answer {
            Ok(answer) => answer,
            Err(
                TransportError::NoAddress(_)
                | TransportError::Unreachable { .. }
                | TransportError::Refused { .. },
            ) => return ProposeAttempt::Unreachable,
            Err(TransportError::Broken { .. } | TransportError::TimedOut(_)) => {
                return ProposeAttempt::Unanswered;
            }
        };
        match wire::decode(&answer) {
            Ok(ProposeReply::Done(outcome)) => ProposeAttempt::Applied(Ok(outcome)),
            Ok(ProposeReply::Refused(refused)) => ProposeAttempt::Applied(Err(refused)),
            Ok(ProposeReply::NotLeader(leader)) => ProposeAttempt::NotLeader(leader),
            Ok(ProposeReply::TimedOut) => ProposeAttempt::Unanswered,
            Ok(ProposeReply::Stopped) => ProposeAttempt::Stopped,
            Ok(ProposeReply::Malformed(reason)) => {
                tracing::warn!(node = %target, reason, "node cannot decode a proposal; it may run an older version");
                ProposeAttempt::Older(target)
            }
            Ok(ProposeReply::Older(node)) => ProposeAttempt::Older(node),
            Err(error) => {
                tracing::warn!(node = %target, %error, "invalid answer to a proposal");
                ProposeAttempt::Unanswered
            }
        }
    }

    async fn attempt_locally(&self, command: &Proposal, left: Duration) -> ProposeAttempt {
        // During a leadership transfer the leader accepts no proposals: its successor must have the complete log.
        if self.context.leads_without_quorum()
            || self.context.disk.is_full()
            || self.transfer.is_active()
            || self.rejects_all.load(Ordering::Relaxed)
        {
            return ProposeAttempt::NotLeader(None);
        }
        if self.context.status().role == Role::Stopped {
            return ProposeAttempt::Stopped;
        }
        if let Some(older) = self.too_old_for(&command.action) {
            return ProposeAttempt::Older(older);
        }
        let (planned, _guard) = self.plan(command);
        let written = match timeout(left, self.context.raft.client_write(planned)).await {
            Ok(written) => written,
            Err(_late) => return ProposeAttempt::Unanswered,
        };
        match written {
            Ok(response) => {
                ProposeAttempt::Applied(PlannedLeases::reply(&command.action, response.data))
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(leader))) => {
                ProposeAttempt::NotLeader(leader.leader_id.map(NodeId))
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(_))) => {
                ProposeAttempt::NotLeader(None)
            }
            // The entry may be in the log, and already replicated.
            Err(RaftError::Fatal(_)) => ProposeAttempt::Unanswered,
        }
    }

    /// Returns the proposal to append to the log: see [`PlannedLeases::plan`].
    fn plan(&self, command: &Proposal) -> (Proposal, PlanGuard<'_>) {
        let mut planned = self.planned.lock().unwrap_or_else(PoisonError::into_inner);
        let proposal = planned.plan(&self.context.shared.lock().allocator, command);
        let guard = PlanGuard {
            planned: &self.planned,
            request: command.request,
        };
        (proposal, guard)
    }

    /// Returns a voter that cannot decode the action, if this node is the leader. Such an action would stop that
    /// voter from applying the log. For an action that concerns all members, also returns one that would ignore it.
    fn too_old_for(&self, action: &Action) -> Option<NodeId> {
        let status = self.context.status();
        if status.role != Role::Leader {
            return None;
        }
        let versions = self.versions.lock().unwrap_or_else(PoisonError::into_inner);
        let is_older = |node: &NodeId| {
            versions
                .get(node)
                .is_some_and(|reads| *reads < action.version())
        };
        match action.concerns_all_members() {
            true => versions.keys().copied().find(is_older),
            false => status.voters.into_iter().find(is_older),
        }
    }

    /// Returns a live node that may know the leader: a different one for each `turn`.
    fn next_candidate(&self, turn: usize) -> Option<NodeId> {
        let members = self.context.members.borrow();
        let others: Vec<u64> = members
            .alive
            .iter()
            .copied()
            .filter(|id| *id != self.context.node.0)
            .collect();
        if others.is_empty() {
            return Some(self.context.node);
        }
        others.get(turn % others.len()).copied().map(NodeId)
    }
}
