//! The attachment to the built-in network `_cluster`.
//!
//! With a shared secret, each node carries it from its start. With tokens, the nodes attach when one of them uses it.

use weft_protocol::{
    model::{NetworkId, TableName},
    netdb::ATTACH_TABLE,
    watch::WatchFilter,
};
use weft_transport::{Stopped, WatcherEvent};

use super::Tables;
use crate::AgentError;

impl Tables {
    pub(super) async fn carry_built_in(&self) -> Result<(), AgentError> {
        if self
            .agent
            .handle
            .synced()
            .borrow()
            .contains_key(&NetworkId::BUILT_IN)
        {
            return Ok(());
        }
        // The cluster scope shows which members have its entries.
        self.agent
            .readiness
            .wait_during_start(NetworkId::CLUSTER)
            .await?;
        Ok(self.agent.attach(NetworkId::BUILT_IN).await?)
    }

    /// Attaches this node as soon as another one has attached.
    pub async fn follow_built_in(self) -> Result<(), Stopped> {
        let attachments = WatchFilter {
            network: Some(NetworkId::CLUSTER),
            table: Some(TableName::new(ATTACH_TABLE).expect("letters are a name")),
            prefix: NetworkId::BUILT_IN.0.to_be_bytes().to_vec(),
        };
        let mut watcher = self.agent.handle.watch(attachments, None);
        loop {
            let is_used = match watcher.next().await? {
                WatcherEvent::Snapshot { entries, .. } => !entries.is_empty(),
                WatcherEvent::Change(_) => true,
                WatcherEvent::State { .. } | WatcherEvent::Lagged => false,
            };
            if is_used {
                match self.carry_built_in().await {
                    Ok(()) => return Ok(()),
                    Err(AgentError::Stopped) => return Err(Stopped),
                    Err(error) => {
                        tracing::warn!(%error, "cannot attach to the built-in network: its next use retries that");
                    }
                }
            }
        }
    }
}
