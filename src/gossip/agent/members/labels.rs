//! Labels and capabilities that a node publishes. Labels can change at any time; capabilities are fixed at the start.
//!
//! Both are entries of the node in the cluster scope, so they disappear with the node. Labels that were changed at run time are
//! stored. Labels from the start options are not stored, and override the stored ones.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use weft_protocol::{
    model::{
        CapabilitiesRecord, LabelChange, Labels, LabelsRecord, Name, NetworkId, NodeId, NodeRecord,
        TableEntry, inserted,
    },
    tables::{CAPABILITIES, LABELS, NODES},
};
use weft_transport::Stopped;

use super::Members;
use crate::{
    Agent, AgentError, VERSION,
    tables::{pending_removals::remove_entry, put_until_done},
};

/// A message in the log that is followed by the values of labels. A support bundle removes them, also in logs of earlier releases.
pub const LABELS_CHANGED: &str = "labels of this node changed";

impl Members {
    /// Returns the labels of this node.
    pub async fn labels(&self) -> Result<Labels, AgentError> {
        let mut kept = self.labels.lock().await;
        self.labels_in(&mut kept).await
    }

    /// Returns the labels of all live nodes that have any, including this one.
    pub fn node_labels(&self) -> BoxFuture<'_, Result<BTreeMap<NodeId, Labels>, Stopped>> {
        Box::pin(async move {
            let rows = self.agent.handle.rows(LABELS).await?.into_iter();
            Ok(inserted(rows.map(|row| (row.key, row.record.labels))))
        })
    }

    /// Changes labels of this node in the given order, all or none. Returns the new labels.
    pub async fn change_labels(&self, changes: Vec<LabelChange>) -> Result<Labels, AgentError> {
        let this = self.clone();
        let changed = async move { this.change_labels_now(&changes).await };
        self.agent.operations.run(Box::pin(changed)).await?
    }

    async fn change_labels_now(&self, changes: &[LabelChange]) -> Result<Labels, AgentError> {
        let mut kept = self.labels.lock().await;
        let before = self.labels_in(&mut kept).await?;
        let after = before.after(changes)?;
        if after != before {
            self.remember_labels(after.clone()).await?;
            if let Err(error) = self.publish_labels(&after).await {
                self.remember_labels(before).await?;
                return Err(error);
            }
            tracing::info!(labels = %after, "{LABELS_CHANGED}");
            *kept = Some(after.clone());
            self.agent.readiness.send_early_write().await?;
        }
        Ok(after)
    }

    /// Returns the labels of this node. Reads them from the store on the first call.
    async fn labels_in(&self, kept: &mut Option<Labels>) -> Result<Labels, AgentError> {
        if kept.is_none() {
            let stored = self.store.labels().await?;
            *kept = Some(self.configured_labels.clone().over(&stored));
        }
        Ok(kept.clone().unwrap_or_default())
    }

    /// Stores the labels, except for those from the start options.
    async fn remember_labels(&self, labels: Labels) -> Result<(), AgentError> {
        let is_configured = |key: &str, value: &str| self.configured_labels.get(key) == Some(value);
        let gone: Vec<LabelChange> = labels
            .iter()
            .filter(|(key, value)| is_configured(key, value))
            .map(|(key, _)| LabelChange::Remove(key.to_owned()))
            .collect();
        let kept = labels.after(&gone)?;
        self.store.set_labels(kept).await
    }

    async fn publish_labels(&self, labels: &Labels) -> Result<(), AgentError> {
        let Some(entry) = self.labels_entry(labels) else {
            let place = (
                NetworkId::CLUSTER,
                LABELS.name(),
                LABELS.key(&self.agent.node),
            );
            let is_removed = remove_entry(&self.agent.handle, &place).await;
            return is_removed.then_some(()).ok_or(AgentError::Backpressure);
        };
        Ok(self
            .agent
            .handle
            .put_entry(NetworkId::CLUSTER, entry)
            .await?)
    }

    fn labels_entry(&self, labels: &Labels) -> Option<TableEntry> {
        let labels = labels.clone();
        (!labels.is_empty()).then(|| LABELS.entry(&self.agent.node, &LabelsRecord { labels }))
    }

    /// Publishes the labels, the capabilities and the name of this node, and ends its start. Call it after the stored entries were
    /// published.
    pub async fn publish_start(&self, capabilities: Vec<Name>) -> Result<(), AgentError> {
        self.publish_start_as(capabilities, false).await
    }

    /// As [`Self::publish_start`]. A node with a new id has no former generation, so no member needs to store its end.
    pub(crate) async fn publish_start_as(
        &self,
        capabilities: Vec<Name>,
        has_new_id: bool,
    ) -> Result<(), AgentError> {
        let Agent { node, handle, .. } = &*self.agent;
        let labels = self.labels_entry(&self.labels().await?);
        let record = NodeRecord {
            name: self.agent.name.clone(),
            version: VERSION.to_owned(),
        };
        // The node counts as ready when its name is published, so that entry is the last one.
        let entries = labels.into_iter().chain([
            CAPABILITIES.entry(node, &CapabilitiesRecord { capabilities }),
            NODES.entry(node, &record),
        ]);
        for entry in entries {
            put_until_done(|| handle.put_entry_deferred(NetworkId::CLUSTER, entry.clone())).await?;
        }
        if has_new_id {
            handle.end_hold().await?;
        } else {
            handle.ready().await?;
        }
        self.agent.readiness.mark_restored();
        Ok(())
    }
}
