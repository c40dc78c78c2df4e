//! Barrier: waits until all live members of a network have applied the changes of this node.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_core::{
    model::{Generation, Name, NetworkId, NodeId},
    netdb::BarrierResult,
    node::PropagationDelays,
    tables::{CAPABILITIES, NODES},
};

use crate::{Context, ControllerError};

/// Interval at which a barrier is repeated while members have not attached, or too few are alive.
const REPEAT_EVERY: Duration = Duration::from_millis(50);
/// The capability of nodes that carry the built-in network.
pub const BUILT_IN_CAPABILITY: &str = "cluster-tables";

/// `POST /v1/networks/{network}/applied`: whether all live members have applied the changes that this node had written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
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
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub struct LogPosition {
    /// Generation: one start of the node's process.
    pub generation: Generation,
    /// Attach epoch: one attachment of the node to the network.
    pub epoch: u64,
    /// Number of the log entry: 1, 2, 3 …; 0 if there is none.
    pub seq: u64,
}

/// A member that may lack a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LaggingMember {
    /// The node.
    pub node: NodeId,
    /// Name of the node, if known.
    pub name: Option<Name>,
}

/// `POST /v1/cluster/confirm`: waits until this node has applied all changes that were committed before the request, or until
/// `wait_ms` has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Freshness {
    /// The leader that confirmed the number; `null` if there is none.
    pub leader: Option<NodeId>,
    /// Number of committed changes that this node has applied.
    pub here: u64,
    /// Number of committed changes in the cluster; `null` if there is no leader.
    pub agreed: Option<u64>,
}

impl Freshness {
    /// Returns whether this node has applied all changes that were committed before the request.
    pub fn is_confirmed(&self) -> bool {
        self.agreed.is_some_and(|agreed| self.here >= agreed)
    }
}

impl Context {
    /// Waits at most `limit` until every live member of a network has applied all changes of this node.
    pub async fn applied(
        &self,
        network: &str,
        limit: Duration,
    ) -> Result<Applied, ControllerError> {
        let network = self.network(network).await?;
        self.barrier(network.id, limit).await
    }

    /// Repeats a barrier until all live members have acknowledged it, and they are at least `min_nodes`, or until `limit`. Also returns
    /// the number of those that have. Every member attaches to every network, so one that has not yet counts as lacking.
    pub(crate) async fn counted_barrier(
        &self,
        network: NetworkId,
        limit: Duration,
        min_nodes: usize,
    ) -> Result<(Applied, usize), ControllerError> {
        let deadline = self.now() + limit;
        let left = || deadline.saturating_duration_since(self.now());
        loop {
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
            tokio::time::sleep(REPEAT_EVERY.min(left())).await;
        }
    }

    /// Leaves out the nodes whose release does not know a network.
    async fn carriers(
        &self,
        network: NetworkId,
        mut nodes: Vec<NodeId>,
    ) -> Result<Vec<NodeId>, ControllerError> {
        if network == NetworkId::BUILT_IN && !nodes.is_empty() {
            let published = self.handle.records(CAPABILITIES, &nodes).await?;
            let is_built_in = |name: &Name| name.as_str() == BUILT_IN_CAPABILITY;
            nodes.retain(|node| {
                published
                    .get(node)
                    .is_none_or(|record| record.capabilities.iter().any(is_built_in))
            });
        }
        Ok(nodes)
    }

    /// Waits for all earlier changes. While a removal is still pending, no member counts as up to date.
    pub(crate) async fn barrier(
        &self,
        network: NetworkId,
        limit: Duration,
    ) -> Result<Applied, ControllerError> {
        let began = self.now();
        let until_done = self.removals.until_done(network);
        let until_done = tokio::time::timeout(limit, until_done).await.is_ok();
        let left = limit.saturating_sub(self.now().saturating_duration_since(began));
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

    async fn lagging_members(
        &self,
        nodes: Vec<NodeId>,
    ) -> Result<Vec<LaggingMember>, ControllerError> {
        let mut records = self.handle.records(NODES, &nodes).await?;
        let named = |node| LaggingMember {
            node,
            name: records.remove(&node).map(|record| record.name),
        };
        Ok(nodes.into_iter().map(named).collect())
    }

    /// Returns how long the entries of other nodes have taken to arrive.
    #[doc(hidden)]
    pub async fn propagation_delays(&self) -> Result<PropagationDelays, ControllerError> {
        Ok(self.handle.propagation_delays().await?)
    }

    /// Returns the other live nodes that are attached to a network.
    #[doc(hidden)]
    pub async fn other_members(&self, network: NetworkId) -> Result<Vec<NodeId>, ControllerError> {
        let mut members = self.handle.attached(network).await?;
        members.retain(|member| *member != self.node);
        Ok(members)
    }

    /// Asks the leader for the committed position, and waits at most `limit` until this node has applied it. Later reads are at
    /// least as fresh.
    pub async fn confirm(&self, limit: Duration) -> Result<Freshness, ControllerError> {
        self.require_allocator().await?;
        let (raft, handle) = (&self.raft, &self.handle);
        let confirmed = raft.confirmed().await;
        let agreed = confirmed.map(|confirmed| confirmed.last_entry_seq);
        let mut revision = handle.revision();
        let reached = async {
            loop {
                revision.borrow_and_update();
                let here = handle.cluster_log_position().await?;
                if agreed.is_none_or(|agreed| here >= agreed) || revision.changed().await.is_err() {
                    return Ok::<u64, ControllerError>(here);
                }
            }
        };
        let here = match tokio::time::timeout(limit, reached).await {
            Ok(here) => here?,
            Err(_late) => handle.cluster_log_position().await?,
        };
        Ok(Freshness {
            leader: confirmed.map(|confirmed| confirmed.leader),
            here,
            agreed,
        })
    }
}
