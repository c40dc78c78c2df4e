//! Detection of a data directory that was rolled back: restored from a backup, or from a snapshot of a virtual machine.
//!
//! Raft relies on each voter's disk. A voter that has lost acknowledged entries could elect a leader without them, and committed
//! changes would be undone. Therefore each node records which committed entries the other voters have acknowledged. A node that
//! starts asks the others for its own position. Until its log reaches this position again, it does not start an election, and
//! votes only for candidates with a log up to this position. The leader sends the missing entries.
//!
//! A rollback is not detected if the nodes that know the position are down.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

use super::{
    context::RaftContext,
    log_store::STATE,
    types::LogId,
    wire::{RaftMessage, WireLogId},
};
use crate::{
    core::{model::NodeId, wire::codec},
    store::{Store, StoreError},
};

/// Name of the stored positions.
pub(super) const PEER_LOGS: &str = "peer_logs";

/// Limit of known nodes; more than a cluster has voters. At the limit, the node with the oldest position is forgotten.
const PEERS_MAX: usize = 64;

/// Interval at which nodes that have not answered are asked again.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// Minimum time between two responses to the leader that wait for a comparison. If the leader's request times out meanwhile,
/// the next one is answered at once.
const DELAY_EVERY: Duration = Duration::from_secs(10);

/// The newest committed entry that each other node has acknowledged. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerLogs(Arc<Mutex<BTreeMap<u64, LogId>>>);

impl PeerLogs {
    /// Loads the positions from disk.
    pub(super) fn load(store: &Store) -> Result<Self, StoreError> {
        let stored: Vec<(u64, WireLogId)> = store.read(|transaction| {
            let stored = transaction.open_table(STATE)?.get(PEER_LOGS)?;
            let stored = stored.map(|bytes| codec::decode(bytes.value()));
            Ok(stored.transpose()?.unwrap_or_default())
        })?;
        let positions = stored.into_iter().map(|(node, last)| (node, last.into()));
        Ok(Self(Arc::new(Mutex::new(positions.collect()))))
    }

    /// Returns the positions as stored on disk.
    pub(super) fn encode(&self) -> Vec<u8> {
        let positions = self.lock();
        let positions = positions.iter().map(|(node, last)| (*node, last.into()));
        codec::encode(&positions.collect::<Vec<(u64, WireLogId)>>())
    }

    /// Records that a node has the log up to `last` on its disk, and that a majority has it.
    pub(super) fn record(&self, node: u64, last: Option<LogId>) {
        let Some(last) = last else {
            return;
        };
        let mut positions = self.lock();
        let known = positions.entry(node).or_insert(last);
        *known = last.max(*known);
        if positions.len() > PEERS_MAX {
            let oldest = positions.iter().min_by_key(|(_, last)| **last);
            if let Some(oldest) = oldest.map(|(node, _)| *node) {
                positions.remove(&oldest);
            }
        }
    }

    /// Returns the newest committed entry that a node has acknowledged, as far as known.
    pub(super) fn get(&self, node: NodeId) -> Option<LogId> {
        self.lock().get(&node.0).copied()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, LogId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Compares the log of this node with what the other voters know about it.
pub(super) struct LogComparison {
    context: Arc<RaftContext>,
    known: Mutex<AcknowledgedEnd>,
    /// Notified when the log does not continue where the leader expects it.
    conflict: Notify,
}

#[derive(Clone, Copy, Debug, Default)]
struct AcknowledgedEnd {
    /// The newest entry that this node has acknowledged.
    last: Option<LogId>,
    /// Whether all other voters have answered.
    is_complete: bool,
    /// The newest acknowledged entry that was missing in the log.
    lost: Option<LogId>,
    /// When a response to the leader last waited for a comparison.
    delayed_at: Option<Instant>,
}

impl LogComparison {
    pub(super) fn new(context: Arc<RaftContext>) -> Self {
        Self {
            context,
            known: Mutex::default(),
            conflict: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, AcknowledgedEnd> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a node with a log up to `last` may become the leader, as far as the acknowledged entries of this node
    /// require. After the start this node waits for the answers of the other voters, at most for the lease.
    pub(super) fn may_lead_with(&self, last: Option<LogId>) -> bool {
        let acknowledged = *self.lock();
        let is_known = acknowledged.is_complete
            || self.context.started.elapsed() >= self.context.timings.lease;
        is_known && last >= acknowledged.last
    }

    /// Handles a log that does not continue where the leader expects it. The response must wait for this call: afterwards the
    /// leader repairs the log, and a rollback can no longer be detected.
    pub(super) async fn handle_conflict(&self, leader: NodeId) {
        self.conflict.notify_one();
        if self
            .lock()
            .delayed_at
            .is_some_and(|at| at.elapsed() < DELAY_EVERY)
        {
            return;
        }
        self.lock().delayed_at = Some(Instant::now());
        self.compare_with(leader).await;
    }

    #[cfg(test)]
    pub(super) fn lost(&self) -> Option<LogId> {
        self.lock().lost
    }

    /// Asks the other voters which entries this node has acknowledged: at the start, and when the log does not continue where the
    /// leader expects it, because a virtual machine can be rolled back while the program runs.
    pub(super) async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.context.stop.cancelled() => {}
            // openraft has stopped.
            () = self.ask_for_acknowledged() => {}
        }
    }

    async fn ask_for_acknowledged(&self) {
        let mut answered = BTreeSet::from([self.context.node]);
        // The voters are known after the first call.
        while self.context.raft.with_raft_state(|_state| ()).await.is_ok() {
            let voters = self.context.status().voters.into_iter();
            let waiting: Vec<NodeId> = voters.filter(|id| !answered.contains(id)).collect();
            let compared = waiting
                .iter()
                .map(|&voter| async move { self.compare_with(voter).await.map(|()| voter) });
            answered.extend(join_all(compared).await.into_iter().flatten());
            let is_complete = waiting.iter().all(|voter| answered.contains(voter));
            self.lock().is_complete |= is_complete;
            tokio::select! {
                () = sleep(ASK_EVERY), if !is_complete => {}
                () = self.conflict.notified() => {
                    answered = BTreeSet::from([self.context.node]);
                    sleep(ASK_EVERY).await;
                }
            }
        }
    }

    /// Compares the log with the position that a voter has recorded. `None` without an answer.
    async fn compare_with(&self, voter: NodeId) -> Option<()> {
        let request = RaftMessage::Acknowledged;
        let reply = self
            .context
            .ask(voter, &request, self.context.timings.lease);
        let theirs = reply.await?.acknowledged();
        // Read it after the answer, which can include entries that were appended in the meantime.
        let ours = self.context.log_end().await?;
        let mut known = self.lock();
        if theirs > ours.max(known.lost) {
            known.lost = theirs;
            tracing::warn!(
                %voter,
                last = ours.map(|last| last.index),
                acknowledged = theirs.map(|last| last.index),
                "the Raft log on disk lacks entries that this node has acknowledged: the data directory was restored or rolled \
                 back; the node votes for up-to-date candidates only, and receives the entries from the leader"
            );
        }
        known.last = theirs.max(known.last);
        Some(())
    }
}
