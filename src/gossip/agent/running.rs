//! What the front of the library knows of a node: its current start.

use std::{any::Any, net::SocketAddr, sync::Arc};

use futures_util::future::BoxFuture;
use weft_protocol::{
    fault::{NodeFault, Severity},
    model::{Name, NodeId},
};

use crate::{
    Agent, AgentError, faults::FaultInputs, members::Members, metrics, search::SeedSearch,
    tables::Tables,
};

/// The current or last start of a node.
#[derive(Clone)]
pub struct NodeState {
    pub node: NodeId,
    pub name: Name,
    pub address: SocketAddr,
    /// `None` while the node starts again, and after its end.
    pub running: Option<Arc<RunningNode>>,
}

/// The parts of a node that is up.
pub struct RunningNode {
    pub agent: Agent,
    pub tables: Tables,
    pub members: Members,
    /// `None` in a cluster with tokens.
    pub search: Option<Arc<SeedSearch>>,
    /// `None` in a light node.
    pub extension: Option<Box<dyn NodeExtension>>,
}

/// The packages above, which know more of the node than its gossip.
pub trait NodeExtension: Any + Send + Sync {
    /// Replaces [`RunningNode::problems`].
    fn problems(&self) -> BoxFuture<'_, Result<Vec<String>, AgentError>>;

    /// Replaces [`RunningNode::metrics`].
    fn metrics(&self) -> BoxFuture<'_, Result<String, AgentError>>;
}

impl RunningNode {
    /// Returns the faults of gossip.
    pub fn faults(&self) -> BoxFuture<'_, Result<Vec<NodeFault>, AgentError>> {
        Box::pin(async move {
            let status = self.agent.handle.status().await?;
            let inputs = FaultInputs {
                networks: &[],
                members: &self.members.list().await?,
                stats: &status.stats,
            };
            let mut faults = self.agent.faults(inputs).await?;
            faults.sort_by_key(|fault| fault.code);
            Ok(faults)
        })
    }

    /// Returns why the node cannot do its job.
    pub async fn problems(&self) -> Result<Vec<String>, AgentError> {
        if let Some(extension) = &self.extension {
            return extension.problems().await;
        }
        let faults = self.faults().await?.into_iter();
        let problems = faults.filter(|fault| fault.severity == Severity::Problem);
        Ok(problems.map(|fault| fault.text()).collect())
    }

    /// Returns the metrics in the text format of Prometheus.
    pub async fn metrics(&self) -> Result<String, AgentError> {
        match &self.extension {
            Some(extension) => extension.metrics().await,
            None => Ok(metrics::render(&self.agent, &self.faults().await?, &[]).await?),
        }
    }
}
