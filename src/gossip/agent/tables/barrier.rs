//! Barrier: waits until all live members of a network have applied the changes of this node.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use weft_protocol::{
    model::{Generation, Name, NetworkId, NodeId},
    netdb::BarrierResult,
    tables::{CAPABILITIES, NODES},
};
use weft_transport::Stopped;

use crate::{Agent, AgentError, members::capabilities::carries};

/// Interval at which a barrier is repeated while members have not attached.
const REPEAT_EVERY: Duration = Duration::from_millis(50);

/// `POST /v1/networks/{network}/applied`: whether all live members have applied the changes that this node had written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Applied {
    /// The network.
    pub network: NetworkId,
    /// The last of these changes.
    pub version: LogPosition,
    /// Whether all live members have applied it.
    pub applied: bool,
    /// Live members that have not confirmed it in time.
    pub lacking: Vec<LaggingMember>,
}

/// Position in the log of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LogPosition {
    /// Generation: one start of the node's process.
    pub generation: Generation,
    /// Attach epoch: one attachment of the node to the network.
    pub epoch: u64,
    /// Number of the log entry: 1, 2, 3 …; 0 if there is none.
    pub seq: u64,
}

/// A member that may lack a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LaggingMember {
    /// The node.
    pub node: NodeId,
    /// Name of the node, if known.
    pub name: Option<Name>,
}

impl Agent {
    /// Repeats a barrier until all live members have acknowledged it, and they are at least `min_nodes`, or until `limit`. Also returns
    /// the number of those that have. Every member with networks attaches to all of them, so one that has not yet counts as lacking.
    pub(crate) async fn counted_barrier(
        &self,
        network: NetworkId,
        limit: Duration,
        min_nodes: usize,
    ) -> Result<(Applied, usize), AgentError> {
        let deadline = self.clock.now().instant + limit;
        let left = || deadline.saturating_duration_since(self.clock.now().instant);
        let mut members = self.handle.members_changed();
        loop {
            members.mark_unchanged();
            let (applied, started) = tokio::join!(
                self.barrier(network, left()),
                self.handle.until_start_is_applied(left())
            );
            started?;
            let mut applied = applied?;
            let mut confirmed = self
                .handle
                .acknowledged(network, applied.version.seq)
                .await?;
            for lacking in &applied.lacking {
                confirmed.remove(&lacking.node);
            }
            let live = self.handle.live_members().await?.into_iter();
            let lacking = live
                .map(|(node, _)| node)
                .filter(|node| *node != self.node && !confirmed.contains(node));
            let lacking = self.carriers(network, lacking.collect()).await?;
            applied.applied = lacking.is_empty();
            if (applied.applied && confirmed.len() >= min_nodes) || left().is_zero() {
                applied.lacking = self.lagging_members(lacking).await?;
                return Ok((applied, confirmed.len()));
            }
            if applied.applied {
                // Only a further member can help. After the time limit, the next round returns.
                let _ = timeout(left(), members.changed()).await;
            } else {
                sleep(REPEAT_EVERY.min(left())).await;
            }
        }
    }

    /// Leaves out the nodes that do not carry a network, because they are light nodes or too old.
    async fn carriers(
        &self,
        network: NetworkId,
        mut nodes: Vec<NodeId>,
    ) -> Result<Vec<NodeId>, AgentError> {
        if !nodes.is_empty() {
            let published = self.handle.records(CAPABILITIES, &nodes).await?;
            nodes.retain(|node| {
                let record = published.get(node);
                record.is_none_or(|record| carries(&record.capabilities, network))
            });
        }
        Ok(nodes)
    }

    /// Waits for all earlier changes. While a removal is still pending, no member counts as up to date.
    pub async fn barrier(
        &self,
        network: NetworkId,
        limit: Duration,
    ) -> Result<Applied, AgentError> {
        let began = self.clock.now().instant;
        let until_done = self.removals.until_done(network);
        let until_done = timeout(limit, until_done).await.is_ok();
        let left = limit.saturating_sub(self.clock.now().instant.saturating_duration_since(began));
        let (version, applied) = self.handle.applied(network, left).await?;
        let lacking: Vec<NodeId> = match applied {
            BarrierResult::Everywhere if until_done => Vec::new(),
            BarrierResult::Everywhere => self.other_members(network).await?,
            BarrierResult::TimedOut(nodes) => nodes.into_iter().collect(),
        };
        Ok(Applied {
            network,
            version: LogPosition {
                generation: version.log.generation,
                epoch: version.log.epoch,
                seq: version.seq,
            },
            applied: lacking.is_empty(),
            lacking: self.lagging_members(lacking).await?,
        })
    }

    async fn lagging_members(&self, nodes: Vec<NodeId>) -> Result<Vec<LaggingMember>, AgentError> {
        let mut records = self.handle.records(NODES, &nodes).await?;
        let named = |node| LaggingMember {
            node,
            name: records.remove(&node).map(|record| record.name),
        };
        Ok(nodes.into_iter().map(named).collect())
    }

    /// Returns the other live nodes that are attached to a network.
    pub async fn other_members(&self, network: NetworkId) -> Result<Vec<NodeId>, Stopped> {
        let mut members = self.handle.attached(network).await?;
        members.retain(|member| *member != self.node);
        Ok(members)
    }
}
