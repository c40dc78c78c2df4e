//! Barrier: waits until all live members of a network have applied the changes of this node.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_agent::tables::Applied;
use weft_state::{
    model::{NetworkId, NodeId},
    node::PropagationDelays,
};

use crate::{Context, ControllerError};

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

    /// See [`Agent::barrier`](weft_agent::Agent::barrier).
    #[doc(hidden)]
    pub async fn barrier(
        &self,
        network: NetworkId,
        limit: Duration,
    ) -> Result<Applied, ControllerError> {
        Ok(self.agent.barrier(network, limit).await?)
    }

    /// Returns how long the entries of other nodes have taken to arrive.
    #[doc(hidden)]
    pub async fn propagation_delays(&self) -> Result<PropagationDelays, ControllerError> {
        Ok(self.handle.propagation_delays().await?)
    }

    /// Returns the metrics that the status of a node lacks, in the text format of Prometheus.
    #[doc(hidden)]
    pub async fn metrics_beyond_status(&self) -> Result<String, ControllerError> {
        Ok(weft_agent::metrics::render_beyond_status(&self.handle).await?)
    }

    /// Returns the other live nodes that are attached to a network.
    #[doc(hidden)]
    pub async fn other_members(&self, network: NetworkId) -> Result<Vec<NodeId>, ControllerError> {
        Ok(self.agent.other_members(network).await?)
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
