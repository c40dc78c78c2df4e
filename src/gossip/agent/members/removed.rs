//! The nodes that the cluster has removed. This node ignores their messages.

use std::collections::BTreeSet;

use tokio::sync::watch;
use weft_protocol::{model::NodeId, tables::REMOVED};
use weft_transport::{Handle, Stopped};

/// Answer to every request of a removed node. Nodes compare this text, so it must not change.
pub const REMOVED_ANSWER: &str = "the node was removed from the cluster";

/// All clones share their state.
#[derive(Clone)]
pub struct RemovedNodes {
    handle: Handle,
    nodes: watch::Sender<BTreeSet<NodeId>>,
}

impl RemovedNodes {
    pub(crate) fn new(handle: Handle) -> Self {
        Self {
            handle,
            nodes: watch::Sender::default(),
        }
    }

    pub fn contains(&self, node: NodeId) -> bool {
        self.nodes.borrow().contains(&node)
    }

    /// Ignores all messages of another node from now on.
    pub async fn exclude(&self, node: NodeId) -> Result<(), Stopped> {
        self.nodes.send_modify(|nodes| {
            nodes.insert(node);
        });
        self.handle.remove_member(node).await
    }

    /// Follows the cluster log, on a node that stores nothing and is never registered itself.
    pub(crate) async fn follow(self) -> Result<(), Stopped> {
        let mut watcher = self.handle.watch_table(REMOVED);
        loop {
            for row in watcher.next().await?.into_rows() {
                self.exclude(row.key).await?;
            }
        }
    }
}
