//! Tables of the cluster scope in which each node has one record about itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
};

use bincode::{Decode, Encode};
use tokio::sync::watch;

use crate::{
    controller::context::{
        pending_removals::FIRST_RETRY,
        table_names::{cluster_table, node_key},
    },
    core::{
        model::{NetworkId, NodeId, TableName, Value},
        netdb::{PutMode, SyncState},
        watch::RevisedChange,
        wire::codec,
    },
    runtime::{Handle, PutError, Stopped, Watcher, WatcherEvent},
};

/// Writes the record of this node.
pub(crate) async fn put(
    handle: &Handle,
    node: NodeId,
    table: TableName,
    record: impl Encode,
) -> Result<(), PutError> {
    let value = Value::new(codec::encode(&record)).expect("the record of a node is short");
    let entry = (table, node_key(node), value);
    handle
        .put(NetworkId::CLUSTER, entry, PutMode::Upsert)
        .await
        .map(drop)
}

/// Publishes the record of this node, and again after each change of its source.
pub(crate) async fn publish<S, R: Encode>(
    handle: &Handle,
    node: NodeId,
    table: TableName,
    mut source: watch::Receiver<S>,
    record: impl Fn(&S) -> R,
) -> Result<Infallible, Stopped> {
    loop {
        let record = record(&source.borrow_and_update());
        match put(handle, node, table.clone(), record).await {
            Ok(()) => source.changed().await.map_err(|_gone| Stopped)?,
            Err(PutError::Stopped(stopped)) => return Err(stopped),
            Err(PutError::Write(error)) => {
                tracing::debug!(%table, %error, "cannot publish the record of this node, retrying");
                tokio::time::sleep(FIRST_RETRY).await;
            }
        }
    }
}

/// An event of [`NodeRecords`].
pub(crate) enum NodeRecordEvent<R> {
    /// Changed records; `None` if one is removed or invalid.
    Changed(BTreeMap<NodeId, Option<R>>),
    /// The records of all nodes have arrived.
    Synced,
}

/// Follows the records of the other nodes.
pub(crate) struct NodeRecords {
    own: NodeId,
    watcher: Watcher,
    /// The nodes that have a record.
    known: BTreeSet<NodeId>,
}

impl NodeRecords {
    pub(crate) fn follow(handle: &Handle, node: NodeId, table: TableName) -> Self {
        Self {
            own: node,
            watcher: handle.watch(cluster_table(table), None),
            known: BTreeSet::new(),
        }
    }

    pub(crate) async fn next<R: Decode<()>>(&mut self) -> Result<NodeRecordEvent<R>, Stopped> {
        let decode = |value: &Value| codec::decode(value.as_bytes()).ok();
        let mut changed = BTreeMap::new();
        match self.watcher.next().await? {
            WatcherEvent::Snapshot { entries, .. } => {
                changed.extend(self.known.iter().map(|node| (*node, None)));
                changed.extend(
                    entries
                        .iter()
                        .map(|entry| (entry.owner, decode(&entry.value))),
                );
            }
            WatcherEvent::Change(RevisedChange { change, .. }) => {
                changed.insert(change.owner, change.value.as_ref().and_then(decode));
            }
            WatcherEvent::State {
                state: Some(SyncState::Synced),
                ..
            } => return Ok(NodeRecordEvent::Synced),
            // Missing entries arrive as changes. After a lag, a snapshot follows.
            WatcherEvent::State { .. } | WatcherEvent::Lagged => {}
        }
        changed.remove(&self.own);
        for (node, record) in &changed {
            match record {
                Some(_) => self.known.insert(*node),
                None => self.known.remove(node),
            };
        }
        Ok(NodeRecordEvent::Changed(changed))
    }
}
