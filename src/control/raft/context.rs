//! What this node knows about the leader, the voters and the other members. The components of Raft share it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError},
    time::Duration,
};

use openraft::{EmptyNode, RaftMetrics, ServerState};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing_mutex::stdsync::Mutex;

use super::{
    Leadership, RaftHint, RaftService, RaftStatus, RaftTimings, RaftTransport, Role,
    autopilot::Members,
    disk::RaftDisk,
    election::FailedLeader,
    log_store::log_state,
    state_machine::SharedState,
    types::{LogId, RaftTypes},
    wire::{self, RaftMessage, RaftReply},
};
use crate::core::{model::NodeId, prevote::is_joint_majority};

/// State that the components of Raft share.
pub(super) struct RaftContext {
    pub(super) node: NodeId,
    pub(super) raft: openraft::Raft<RaftTypes>,
    /// The allocator's state.
    pub(super) shared: Arc<SharedState>,
    pub(super) disk: RaftDisk,
    pub(super) transport: Arc<dyn RaftTransport>,
    pub(super) timings: RaftTimings,
    /// Start time, for the first lease.
    pub(super) started: Instant,
    pub(super) leadership: watch::Receiver<Leadership>,
    /// A leader that has stopped sending heartbeats.
    pub(super) missed_leader: watch::Sender<FailedLeader>,
    pub(super) members: watch::Sender<Members>,
    /// When the set of live nodes last changed.
    pub(super) members_changed_at: Mutex<Option<Instant>>,
    /// Leader and voters according to the cluster log, for a node that is neither voter nor learner.
    pub(super) hint: Mutex<RaftHint>,
    pub(super) stop: CancellationToken,
}

impl RaftContext {
    /// Sends a message to another node. Returns `None` without a valid answer.
    pub(super) async fn ask(
        &self,
        node: NodeId,
        message: &RaftMessage,
        deadline: Duration,
    ) -> Option<RaftReply> {
        let request = wire::encode(message);
        let call = self
            .transport
            .call(node, RaftService::Raft, request, deadline);
        wire::decode(&call.await.ok()?).ok()
    }

    /// Sets the live nodes, all members of the cluster, and their zones.
    pub(super) fn set_members(
        &self,
        alive: &[NodeId],
        all: &[NodeId],
        zones: &BTreeMap<NodeId, String>,
    ) {
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
        let zones = zones.iter().map(|(node, zone)| (node.0, zone.clone()));
        let members = Members {
            alive: ids(alive),
            all: ids(all),
            zones: zones.collect(),
            behind_nat: self.members.borrow().behind_nat.clone(),
        };
        self.members.send_if_modified(|known| {
            let is_new = *known != members;
            if known.alive != members.alive {
                let members_changed_at = self.members_changed_at.lock();
                *members_changed_at.unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
            }
            *known = members;
            is_new
        });
    }

    pub(super) fn set_behind_nat(&self, nodes: impl Iterator<Item = NodeId>) {
        let nodes = nodes.map(|node| node.0).collect();
        self.members.send_if_modified(|known| {
            let before = std::mem::replace(&mut known.behind_nat, nodes);
            before != known.behind_nat
        });
    }

    pub(super) fn is_alive(&self, node: NodeId) -> bool {
        self.members.borrow().alive.contains(&node.0)
    }

    /// Returns whether this node is the only voter.
    pub(super) fn is_only_voter(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let mut voters = metrics.membership_config.voter_ids();
        voters.all(|voter| voter == self.node.0)
    }

    /// Returns whether no leader can exist, as far as this node knows: the majority of the voters, or all other nodes, have
    /// been down for longer than an election takes. A node that is neither voter nor learner knows the voters from the cluster
    /// log.
    pub(super) fn has_no_majority(&self) -> bool {
        let members_changed_at = *self
            .members_changed_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let is_settled =
            members_changed_at.is_some_and(|at| at.elapsed() >= self.timings.quorum_timeout());
        if !is_settled {
            return false;
        }
        // Read these first: a borrowed channel is a held lock.
        let is_voter = self.is_voter();
        let membership = self.raft.metrics().borrow().membership_config.clone();
        let (leader, voters): (_, BTreeSet<u64>) = {
            let hint = self.hint.lock().unwrap_or_else(PoisonError::into_inner);
            (
                hint.leader,
                hint.voters.iter().map(|voter| voter.0).collect(),
            )
        };
        // After a recovery from a backup, this node may count voters that the leader does not have.
        let is_unknown = |leader: &NodeId| membership.voter_ids().all(|voter| voter != leader.0);
        if is_voter
            && leader
                .filter(is_unknown)
                .is_some_and(|it| self.is_alive(it))
        {
            return false;
        }
        let members = self.members.borrow();
        let is_up = |node: &u64| *node == self.node.0 || members.alive.contains(node);
        if !is_voter {
            let others = |nodes: &BTreeSet<u64>| nodes.iter().any(|node| *node != self.node.0);
            let is_alone = others(&members.all) && !others(&members.alive);
            return is_alone || (!voters.is_empty() && !is_joint_majority([&voters], is_up));
        }
        !is_joint_majority(membership.membership().get_joint_config(), is_up)
    }

    /// Returns the last log id of this node; the outer `None` means that the disk cannot be read.
    pub(super) async fn log_end(&self) -> Option<Option<LogId>> {
        let state = self.disk.run(log_state).await;
        state.ok().map(|state| state.last_log_id)
    }

    /// Returns the leader according to gossip.
    pub(super) fn hinted_leader(&self) -> Option<NodeId> {
        let hint = self.hint.lock();
        hint.unwrap_or_else(PoisonError::into_inner).leader
    }

    /// Returns the leader that this node knows.
    pub(super) fn leader(&self) -> Option<NodeId> {
        let hint = self.hinted_leader();
        let known = self.leadership.borrow().leader;
        // The Raft state of a node with a full disk is stale.
        let known = known.filter(|leader| *leader != self.node || !self.disk.is_full());
        // A node that lost its vote receives no Raft messages, so the hint is more recent.
        if self.is_voter() {
            known.or(hint)
        } else {
            hint.or(known)
        }
    }

    pub(super) fn is_voter(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let mut voters = metrics.membership_config.voter_ids();
        voters.any(|voter| voter == self.node.0)
    }

    /// Returns whether this node considers itself leader without the acknowledgement of a quorum: a proposal would wait for
    /// long.
    pub(super) fn leads_without_quorum(&self) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.current_leader == Some(metrics.id)
            && leader(&metrics, self.timings.quorum_timeout(), None).is_none()
    }

    /// Returns the state of Raft as this node knows it.
    pub(super) fn status(&self) -> RaftStatus {
        let missed_leader = *self.missed_leader.borrow();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        let role = match metrics.state {
            _ if metrics.running_state.is_err() => Role::Stopped,
            _ if self.disk.is_full() => Role::DiskFull,
            ServerState::Learner => Role::Learner,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Leader => Role::Leader,
            ServerState::Shutdown => Role::Stopped,
        };
        let index = |id: Option<openraft::LogId<u64>>| id.map_or(0, |id| id.index);
        RaftStatus {
            role,
            term: metrics.current_term,
            leader: leader(&metrics, self.timings.quorum_timeout(), missed_leader),
            voters: membership.voter_ids().map(NodeId).collect(),
            learners: membership.learner_ids().map(NodeId).collect(),
            applied: index(metrics.last_applied),
            last_log: metrics.last_log_index.unwrap_or(0),
            snapshot: index(metrics.snapshot),
            purged: index(metrics.purged),
        }
    }
}

/// Returns the leader. This node is leader only while a quorum acknowledges it. Another node is leader until its heartbeats are missed.
pub(super) fn leader(
    metrics: &RaftMetrics<u64, EmptyNode>,
    quorum_timeout: Duration,
    missed_leader: FailedLeader,
) -> Option<NodeId> {
    let known = metrics.millis_since_quorum_ack.map(Duration::from_millis);
    let leader = NodeId(metrics.current_leader?);
    let counts = match leader.0 == metrics.id {
        true => known.is_some_and(|before| before <= quorum_timeout),
        false => missed_leader != Some((leader, metrics.vote.leader_id.term)),
    };
    counts.then_some(leader)
}

/// Publishes each change of the leader.
pub(super) async fn follow_leadership(
    raft: openraft::Raft<RaftTypes>,
    mut missed_leader: watch::Receiver<FailedLeader>,
    quorum_timeout: Duration,
    sender: watch::Sender<Leadership>,
    stop: CancellationToken,
) {
    let mut metrics = raft.metrics();
    loop {
        let leadership = {
            let missed_leader = *missed_leader.borrow_and_update();
            let metrics = metrics.borrow_and_update();
            Leadership {
                leader: leader(&metrics, quorum_timeout, missed_leader),
                term: metrics.vote.leader_id.term,
            }
        };
        sender.send_if_modified(|known| {
            let is_new = *known != leadership;
            *known = leadership;
            is_new
        });
        let changed = tokio::select! {
            () = stop.cancelled() => return,
            changed = metrics.changed() => changed,
            changed = missed_leader.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}
