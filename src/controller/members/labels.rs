//! Labels and capabilities that a node publishes. Labels can change at any time; capabilities are fixed at the start.
//!
//! Both are entries of the node in the cluster scope, so they disappear with the node. Labels that were changed at run time are
//! stored on disk. Labels from the start options are not stored, and override the stored ones.

use std::collections::BTreeMap;

use weft_core::{
    model::{
        CapabilitiesRecord, LabelChange, Labels, LabelsRecord, Name, NetworkId, NodeId, TableEntry,
    },
    tables::{CAPABILITIES, LABELS},
};

use crate::{ControllerError, MemberDirectory, context::pending_removals::remove_entry};

/// Maximum number of capabilities of a node that are shown. No version has as many.
const CAPABILITIES_MAX: usize = 64;

impl MemberDirectory {
    /// Returns the labels of this node.
    pub async fn labels(&self) -> Result<Labels, ControllerError> {
        let mut kept = self.labels.lock().await;
        self.labels_in(&mut kept).await
    }

    /// Returns the labels of all live nodes that have any, including this one.
    pub async fn node_labels(&self) -> Result<BTreeMap<NodeId, Labels>, ControllerError> {
        let rows = self.handle.rows(LABELS).await?.into_iter();
        Ok(rows.map(|row| (row.key, row.record.labels)).collect())
    }

    /// Returns the name and the labels of a member; `None` while it is down or starting.
    #[doc(hidden)]
    pub async fn published_labels(
        &self,
        node: NodeId,
    ) -> Result<Option<(Name, Labels)>, ControllerError> {
        Ok(self.handle.published_labels(node).await?)
    }

    /// Returns the capabilities of all live nodes.
    pub(crate) async fn node_capabilities(
        &self,
    ) -> Result<BTreeMap<NodeId, Vec<Name>>, ControllerError> {
        let rows = self.handle.rows(CAPABILITIES).await?.into_iter();
        let capabilities = rows.map(|mut row| {
            row.record.capabilities.truncate(CAPABILITIES_MAX);
            (row.key, row.record.capabilities)
        });
        Ok(capabilities.collect())
    }

    /// Changes labels of this node in the given order, all or none. Returns the new labels.
    pub async fn change_labels(
        &self,
        changes: Vec<LabelChange>,
    ) -> Result<Labels, ControllerError> {
        let this = self.clone();
        self.context
            .run_to_completion(async move { this.change_labels_now(&changes).await })
            .await
    }

    async fn change_labels_now(&self, changes: &[LabelChange]) -> Result<Labels, ControllerError> {
        let mut kept = self.labels.lock().await;
        let before = self.labels_in(&mut kept).await?;
        let after = before.after(changes)?;
        if after != before {
            self.remember_labels(after.clone()).await?;
            if let Err(error) = self.publish_labels(&after).await {
                self.remember_labels(before).await?;
                return Err(error);
            }
            tracing::info!(labels = %after, "labels of this node changed");
            *kept = Some(after.clone());
            self.context.readiness().send_early_write().await?;
        }
        Ok(after)
    }

    /// Returns the labels of this node. Reads them from disk on the first call.
    async fn labels_in(&self, kept: &mut Option<Labels>) -> Result<Labels, ControllerError> {
        if kept.is_none() {
            let on_disk = self.store.access(|store| store.labels()).await?;
            *kept = Some(self.configured_labels.clone().over(&on_disk));
        }
        Ok(kept.clone().unwrap_or_default())
    }

    /// Stores the labels on disk, except for those from the start options.
    async fn remember_labels(&self, labels: Labels) -> Result<(), ControllerError> {
        let is_configured = |key: &str, value: &str| self.configured_labels.get(key) == Some(value);
        let gone: Vec<LabelChange> = labels
            .iter()
            .filter(|(key, value)| is_configured(key, value))
            .map(|(key, _)| LabelChange::Remove(key.to_owned()))
            .collect();
        let kept = labels.after(&gone)?;
        self.store
            .access(move |store| store.set_labels(&kept))
            .await
    }

    async fn publish_labels(&self, labels: &Labels) -> Result<(), ControllerError> {
        let Some(entry) = self.labels_entry(labels) else {
            let place = (
                NetworkId::CLUSTER,
                LABELS.name(),
                LABELS.key(&self.context.node()),
            );
            return match remove_entry(&self.handle, &place).await {
                true => Ok(()),
                false => Err(ControllerError::Backpressure),
            };
        };
        Ok(self.handle.put_entry(NetworkId::CLUSTER, entry).await?)
    }

    fn labels_entry(&self, labels: &Labels) -> Option<TableEntry> {
        let labels = labels.clone();
        (!labels.is_empty()).then(|| LABELS.entry(&self.context.node(), &LabelsRecord { labels }))
    }

    /// Returns the labels and capabilities of this node, to publish at the start.
    pub(crate) async fn initial_entries(&self) -> Result<Vec<TableEntry>, ControllerError> {
        let labels = self.labels().await?;
        let record = CapabilitiesRecord {
            capabilities: self.capabilities.to_vec(),
        };
        let capabilities = CAPABILITIES.entry(&self.context.node(), &record);
        let labels = self.labels_entry(&labels);
        Ok(labels.into_iter().chain([capabilities]).collect())
    }
}
