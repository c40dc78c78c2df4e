//! Barrier: waits until all live members of a network have applied the changes of this node.

use std::time::Duration;

use super::{AppliedView, Context, ControllerError};
use crate::core::{
    model::{NetworkId, NodeId},
    netdb::BarrierResult,
};

/// Position of this node in the cluster log, compared with the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Freshness {
    /// The leader that confirmed the position.
    pub leader: Option<NodeId>,
    /// Number of events of the cluster log that this node has applied.
    pub here: u64,
    /// Number of committed events, as confirmed by the leader; `None` without an answer.
    pub agreed: Option<u64>,
}

impl Context {
    /// Waits at most `limit` until every live member of a network has applied all changes of this node.
    pub async fn applied(
        &self,
        network: &str,
        limit: Duration,
    ) -> Result<AppliedView, ControllerError> {
        let network = self.network(network).await?;
        self.barrier(network.id, limit).await
    }

    /// Waits for all earlier changes. While a removal is still pending, no member counts as up to date.
    pub(super) async fn barrier(
        &self,
        network: NetworkId,
        limit: Duration,
    ) -> Result<AppliedView, ControllerError> {
        let began = self.now();
        let until_done = self.removals.until_done(network);
        let until_done = tokio::time::timeout(limit, until_done).await.is_ok();
        let left = limit.saturating_sub(self.now().saturating_duration_since(began));
        let (version, applied) = self.parts.handle.applied(network, left).await?;
        let lacking: Vec<NodeId> = match applied {
            BarrierResult::Everywhere if until_done => Vec::new(),
            BarrierResult::Everywhere => self.other_members(network).await?,
            BarrierResult::TimedOut(nodes) => nodes.into_iter().collect(),
        };
        let mut names = self.node_names().await?;
        let lacking = lacking.into_iter();
        Ok(AppliedView {
            network,
            version,
            lacking: lacking.map(|node| (node, names.remove(&node))).collect(),
        })
    }

    async fn other_members(&self, network: NetworkId) -> Result<Vec<NodeId>, ControllerError> {
        let mut members = self.parts.handle.attached(network).await?;
        members.retain(|member| *member != self.parts.node);
        Ok(members)
    }

    /// Asks the leader for the committed position, and waits at most `limit` until this node has applied it. Later reads are at
    /// least as fresh.
    pub async fn confirm(&self, limit: Duration) -> Result<Freshness, ControllerError> {
        let (raft, handle) = (&self.parts.raft, &self.parts.handle);
        let confirmed = raft.confirmed().await;
        let agreed = confirmed.map(|confirmed| confirmed.last_entry_seq);
        let mut revision = handle.revision();
        let reached = async {
            loop {
                revision.borrow_and_update();
                let here = handle.agreed().await?;
                if agreed.is_none_or(|agreed| here >= agreed) || revision.changed().await.is_err() {
                    return Ok::<u64, ControllerError>(here);
                }
            }
        };
        let here = match tokio::time::timeout(limit, reached).await {
            Ok(here) => here?,
            Err(_late) => handle.agreed().await?,
        };
        Ok(Freshness {
            leader: confirmed.map(|confirmed| confirmed.leader),
            here,
            agreed,
        })
    }
}
