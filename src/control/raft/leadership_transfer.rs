//! Leadership transfer: a leader that stops, or is about to be removed, makes an up-to-date voter the next leader without
//! waiting for its lease to expire.
//!
//! A follower grants no vote while it has a leader, so that a disconnected node cannot depose a working leader (Ongaro,
//! §4.2.3). A leadership transfer is the exception (§3.10). The leader stops accepting proposals and waits until the target has
//! its complete log. Then every other voter, the leader included, promises its vote in the next term to the target, and the
//! target starts an election. The target needs a majority and an up-to-date log, as in every election; only the wait for the
//! lease is omitted.

use std::{
    io::Cursor,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use openraft::Snapshot;
use tokio::{sync::Notify, time::timeout};

use super::{
    Role,
    context::RaftContext,
    transport::RaftService,
    types::{SnapshotMeta, Vote},
    wire::{self, RaftMessage, RaftReply},
};
use crate::core::model::NodeId;

/// Time limit for the target to receive the rest of the log.
const CATCH_UP: Duration = Duration::from_millis(500);

/// Timeout of a request to another voter.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);

/// Time limit for the election of the target.
const ELECTION: Duration = Duration::from_secs(1);

/// Time limit for a requested transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval at which the request is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Transfers the leadership of this node to another voter.
pub(super) struct LeadershipTransfer {
    context: Arc<RaftContext>,
    /// Notified when this node must transfer its leadership.
    pub(super) requested: Arc<Notify>,
    is_running: AtomicBool,
}

impl LeadershipTransfer {
    pub(super) fn new(context: Arc<RaftContext>) -> Self {
        Self {
            context,
            requested: Arc::default(),
            is_running: AtomicBool::new(false),
        }
    }

    /// Transfers the leadership from `node` to another voter, if `node` is the leader. Returns whether it is no longer the
    /// leader, as far as this node knows.
    pub(super) async fn replace_leader(&self, node: NodeId) -> bool {
        let transferred = async {
            while self.context.leader() == Some(node) {
                if node == self.context.node {
                    self.requested.notify_one();
                } else {
                    self.send(&[node], &RaftMessage::RequestTransfer).await;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        timeout(TRANSFER_TIMEOUT, transferred).await.is_ok()
    }

    /// Transfers the leadership on request. This node remains a voter.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = self.requested.notified() => {}
            }
            self.is_running.store(true, Ordering::Relaxed);
            self.transfer().await;
            self.is_running.store(false, Ordering::Relaxed);
        }
    }

    /// Returns whether a transfer is in progress. Then this node accepts no proposals: the next leader must have its complete
    /// log.
    pub(super) fn is_active(&self) -> bool {
        self.context.stop.is_cancelled() || self.is_running.load(Ordering::Relaxed)
    }

    /// Transfers the leadership, if this node is the leader and there is another voter. Limited by the timeouts of this module.
    pub(super) async fn transfer(&self) {
        let status = self.context.status();
        let others: Vec<NodeId> = status
            .voters
            .into_iter()
            .filter(|voter| *voter != self.context.node)
            .collect();
        if status.role != Role::Leader || others.is_empty() {
            return;
        }
        let Some(target) = self.wait_for_target(&others).await else {
            // No voter has the complete log in time: an election follows when the lease has expired.
            self.send(&others, &RaftMessage::LeaderStopping).await;
            return;
        };
        let term = status.term;
        let transfer = RaftMessage::Transfer { term, to: target };
        let voters: Vec<NodeId> = others
            .into_iter()
            .filter(|voter| *voter != target)
            .collect();
        self.send(&voters, &transfer).await;
        self.promise_vote(term, target).await;
        self.send(&[target], &transfer).await;
        let mut metrics = self.context.raft.metrics();
        let elected = metrics.wait_for(|metrics| metrics.current_leader == Some(target.0));
        match timeout(ELECTION, elected).await {
            Ok(_) => tracing::info!(to = %target, term = term + 1, "leadership transferred"),
            Err(_late) => {
                tracing::warn!(to = %target, "leadership transfer timed out; the voters elect a leader after the lease");
            }
        }
    }

    /// Waits until another voter has the complete log.
    async fn wait_for_target(&self, others: &[NodeId]) -> Option<NodeId> {
        let mut metrics = self.context.raft.metrics();
        let find = async {
            loop {
                let target = {
                    let metrics = metrics.borrow_and_update();
                    let last = metrics.last_log_index;
                    let matched = |node: &NodeId| {
                        let matched = metrics.replication.as_ref()?.get(&node.0)?.as_ref()?;
                        Some(matched.index)
                    };
                    others.iter().copied().find(|node| matched(node) == last)
                };
                if target.is_some() || metrics.changed().await.is_err() {
                    return target;
                }
            }
        };
        timeout(CATCH_UP, find).await.ok().flatten()
    }

    async fn send(&self, nodes: &[NodeId], message: &RaftMessage) {
        let request = wire::encode(message);
        let send = |node: &NodeId| {
            let call = self.context.transport.call(
                *node,
                RaftService::Raft,
                request.clone(),
                ANSWER_TIMEOUT,
            );
            async move { call.await.is_ok() }
        };
        // A voter that misses the message notices the missing heartbeats.
        join_all(nodes.iter().map(send)).await;
    }

    /// Handles the leader's request to make `to` the next leader.
    pub(super) async fn handle_message(&self, from: NodeId, term: u64, to: NodeId) -> RaftReply {
        let is_leader = {
            let metrics = self.context.raft.metrics();
            let vote = metrics.borrow().vote;
            vote == Vote::new_committed(term, from.0)
        };
        if !is_leader {
            return RaftReply::Refused("the sender is not the leader of that term".to_owned());
        }
        if to != self.context.node {
            self.promise_vote(term, to).await;
            return RaftReply::Noted;
        }
        tracing::info!(leader = %from, "leadership transfer to this node: starting an election");
        match self.context.raft.trigger().elect().await {
            Ok(()) => RaftReply::Noted,
            Err(_stopped) => RaftReply::Stopped,
        }
    }

    /// Stores the vote for `to` in the next term. The current leader steps down when a majority has done so.
    async fn promise_vote(&self, term: u64, to: NodeId) {
        // openraft has no call that only stores a vote, but accepts one with a snapshot. It ignores this empty snapshot.
        let nothing = Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: Box::new(Cursor::new(Vec::new())),
        };
        let vote = Vote::new(term + 1, to.0);
        if let Err(error) = self.context.raft.install_full_snapshot(vote, nothing).await {
            tracing::debug!(%error, "vote for the next leader not stored");
        }
    }
}
