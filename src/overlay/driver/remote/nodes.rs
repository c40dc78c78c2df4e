//! Notifications about nodes. As in libnetwork, there is one call for each node that is added or removed.

use std::collections::BTreeSet;

use weft_contract::{DriverError, NodePlace};
use weft_plugin::CallError;

use super::{
    Remote,
    message::{Discovery, EmptyReply},
};

impl Remote {
    /// Reports the changes since the last call. An error response of the plugin is logged and not retried, because the
    /// protocol does not define its meaning.
    pub(super) async fn send_node_changes(&self, nodes: &[NodePlace]) -> Result<(), DriverError> {
        let mut notified = self.notified.lock().await;
        let now: BTreeSet<NodePlace> = nodes.iter().copied().collect();
        let gone: Vec<NodePlace> = notified.difference(&now).copied().collect();
        for node in gone {
            self.send_node("DiscoverDelete", node).await?;
            notified.remove(&node);
        }
        for node in now {
            if !notified.contains(&node) {
                self.send_node("DiscoverNew", node).await?;
                notified.insert(node);
            }
        }
        Ok(())
    }

    async fn send_node(&self, method: &str, node: NodePlace) -> Result<(), DriverError> {
        match self
            .link
            .ask::<EmptyReply>(method, &Discovery::of(node))
            .await?
        {
            Ok(EmptyReply {}) | Err(CallError::NotImplemented { .. }) => Ok(()),
            Err(refused @ CallError::Failed { .. }) => {
                tracing::warn!(driver = self.link.name(), method, address = %node.address, %refused, "a plugin rejected a node notification, ignored");
                Ok(())
            }
            Err(error) => Err(self.link.failure(&error)),
        }
    }
}
