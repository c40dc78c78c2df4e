//! What watches need to know about members after the database has dropped it: their names, and whether they had labels.

use std::collections::{BTreeMap, BTreeSet};

use weft_protocol::{
    model::{Name, NodeId},
    tables::{LABELS, MEMBERS, NODES, TableRecord},
};
use weft_transport::{RowEvent, Stopped, TableWatcher};

use super::Members;

/// Limit of removed members with a name; the member list keeps as many. At the limit, the oldest name is dropped.
const REMOVED_MAX: usize = 4_096;

#[derive(Default)]
pub(super) struct FormerRecords {
    admitted: BTreeMap<NodeId, Name>,
    /// Oldest first. These names are stored on disk. With a shared secret, they are those of the members that are down or have left.
    removed: Vec<(NodeId, Name)>,
    /// The members that have had labels since the start of this node.
    labelled: BTreeSet<NodeId>,
}

impl FormerRecords {
    fn remove(&mut self, node: NodeId) {
        self.removed.retain(|(removed, _)| *removed != node);
        self.removed.extend(self.admitted.remove_entry(&node));
        if self.removed.len() > REMOVED_MAX {
            let (oldest, _) = self.removed.remove(0);
            if !self.admitted.contains_key(&oldest) {
                self.labelled.remove(&oldest);
            }
        }
    }
}

impl Members {
    /// Returns the name of a member, also after its removal.
    pub(super) fn last_name(&self, node: NodeId) -> Option<Name> {
        let former = self.former.borrow();
        let removed = || former.removed.iter().find(|(removed, _)| *removed == node);
        let name = former.admitted.get(&node);
        name.or_else(|| removed().map(|(_, name)| name)).cloned()
    }

    pub(super) fn admitted_name(&self, node: NodeId) -> Option<Name> {
        self.former.borrow().admitted.get(&node).cloned()
    }

    pub(super) fn has_had_labels(&self, node: NodeId) -> bool {
        self.former.borrow().labelled.contains(&node)
    }

    /// Updates the records until the node stops.
    pub async fn follow_former_records(self) -> Result<(), Stopped> {
        if self.agent.has_secret() {
            return self
                .follow_names(self.agent.handle.watch_table(NODES), |record| record.name)
                .await;
        }
        match self.store.former_names().await {
            Ok(names) => self.former.send_modify(|former| former.removed = names),
            Err(error) => {
                tracing::warn!(%error, "cannot read the names of removed members, ignored");
            }
        }
        self.follow_names(self.agent.handle.watch_table(MEMBERS), |record| record.name)
            .await
    }

    async fn follow_names<V: TableRecord>(
        &self,
        mut members: TableWatcher<NodeId, V>,
        name: fn(V) -> Name,
    ) -> Result<(), Stopped> {
        let mut labels = self.agent.handle.watch_table(LABELS);
        loop {
            let event = tokio::select! {
                biased;
                event = members.next() => event?,
                event = labels.next() => {
                    let nodes = event?.into_rows().into_iter().map(|row| row.key);
                    self.former.send_modify(|former| former.labelled.extend(nodes));
                    continue;
                }
            };
            if let RowEvent::Removed { key, .. } = event {
                self.former.send_modify(|former| former.remove(key));
                if !self.agent.has_secret() {
                    self.store_former_names().await;
                }
            } else {
                let names = event
                    .into_rows()
                    .into_iter()
                    .map(|row| (row.key, name(row.record)));
                self.former
                    .send_modify(|former| former.admitted.extend(names));
            }
        }
    }

    /// Keeps the members that are registered with the allocator in the member list, however long they are down. They have addresses.
    pub async fn keep_registered_listed(self) -> Result<(), Stopped> {
        let mut watcher = self.agent.handle.watch_table(MEMBERS);
        let mut kept = BTreeSet::new();
        loop {
            let event = watcher.next().await?;
            let removed = match &event {
                RowEvent::Snapshot(_) => Vec::from_iter(std::mem::take(&mut kept)),
                RowEvent::Removed { key, .. } => Vec::from_iter(kept.take(key)),
                RowEvent::Put { .. } | RowEvent::Synced => Vec::new(),
            };
            let added = Vec::from_iter(event.into_rows().into_iter().map(|row| row.key));
            kept.extend(&added);
            self.agent.handle.keep_listed(removed, added).await?;
        }
    }

    async fn store_former_names(&self) {
        let names = self.former.borrow().removed.clone();
        if let Err(error) = self.store.set_former_names(names).await {
            tracing::warn!(%error, "cannot store the name of a removed member: a restart loses it");
        }
    }
}
