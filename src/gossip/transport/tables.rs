//! Reads, writes and watches [typed tables](crate::core::tables). Invalid entries are logged and ignored.

use std::collections::BTreeMap;

use super::{Handle, PutError, Stopped, Watcher, WatcherEvent};
use crate::core::{
    model::{Instant, Key, Labels, Name, NetworkId, NodeId, TableEntry},
    netdb::{EntryChange, EntryChangeKind, EntryView, PutMode, RemovalReason, SyncState},
    node::Node,
    tables::{LABELS, NETWORKS, NODES, Row, RowError, Table, TableKey, TableRecord},
    watch::RevisedChange,
};

/// An event of a [`TableWatcher`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RowEvent<K, V> {
    /// All rows: the first event, and the next one after changes were lost.
    Snapshot(Vec<Row<K, V>>),
    /// A row was created or changed.
    Put {
        /// The new row.
        row: Row<K, V>,
        /// The revision of the change.
        revision: u64,
    },
    /// A key has no row any more.
    Removed {
        /// The key.
        key: K,
        /// Why its entry is not visible; `None` if it was replaced by an invalid one.
        reason: Option<RemovalReason>,
    },
    /// The rows of all nodes have been delivered. A table of all networks does not have this event.
    Synced,
}

impl<K, V> RowEvent<K, V> {
    /// Returns the rows in this event, for a reader that ignores removals.
    pub fn into_rows(self) -> Vec<Row<K, V>> {
        match self {
            Self::Snapshot(rows) => rows,
            Self::Put { row, .. } => vec![row],
            Self::Removed { .. } | Self::Synced => Vec::new(),
        }
    }

    /// Updates a map that has a value for each row for which `value` returns one.
    pub fn apply<T>(self, map: &mut BTreeMap<K, T>, value: impl Fn(V) -> Option<T>)
    where
        K: Ord,
    {
        match &self {
            Self::Snapshot(_) => map.clear(),
            Self::Put { row, .. } => drop(map.remove(&row.key)),
            Self::Removed { key, .. } => drop(map.remove(key)),
            Self::Synced => {}
        }
        let rows = self.into_rows().into_iter();
        map.extend(rows.filter_map(|row| Some((row.key, value(row.record)?))));
    }
}

/// A subscription to the rows of a table.
#[derive(Debug)]
pub struct TableWatcher<K, V> {
    table: Table<K, V>,
    watcher: Watcher,
}

impl Handle {
    /// Returns the visible rows of a table.
    pub async fn rows<K: TableKey, V: TableRecord>(
        &self,
        table: Table<K, V>,
    ) -> Result<Vec<Row<K, V>>, Stopped> {
        let (entries, _) = self.list_filtered(table.filter()).await?;
        Ok(read_all(table, &entries))
    }

    /// Returns the record of a key in a table of the cluster scope.
    pub async fn record<K: TableKey, V: TableRecord>(
        &self,
        table: Table<K, V>,
        key: K,
    ) -> Result<Option<V>, Stopped> {
        let entry = self
            .get(NetworkId::CLUSTER, table.name(), table.key(&key))
            .await?;
        Ok(read_all(table, entry.as_slice())
            .pop()
            .map(|row| row.record))
    }

    /// Returns the records of some keys in a table of the cluster scope, without reading the others.
    pub async fn records<K: TableKey + Ord, V: TableRecord>(
        &self,
        table: Table<K, V>,
        keys: &[K],
    ) -> Result<BTreeMap<K, V>, Stopped> {
        let name = table.name();
        let keys: Vec<_> = keys.iter().map(|key| table.key(key)).collect();
        let entries = self.ask(move |node, _| {
            let get = |key: &Key| {
                node.netdb()
                    .get(NetworkId::CLUSTER, name.as_str(), key.as_bytes())
            };
            keys.iter().filter_map(get).collect::<Vec<_>>()
        });
        let rows = read_all(table, &entries.await?).into_iter();
        Ok(rows.map(|row| (row.key, row.record)).collect())
    }

    /// Returns the name and the labels of a node; `None` while it is down or starting, and its labels are therefore unknown.
    #[doc(hidden)]
    pub async fn published_labels(&self, of: NodeId) -> Result<Option<(Name, Labels)>, Stopped> {
        self.ask(move |node, _| published_labels(node, of)).await
    }

    /// Waits until a key has a record in a table of the cluster scope, or until `gives_up`: see [`Self::until`].
    #[doc(hidden)]
    pub async fn until_record<K: TableKey + 'static, V: TableRecord + 'static>(
        &self,
        table: Table<K, V>,
        key: K,
        gives_up: impl Fn(&Node, Instant) -> bool + Send + 'static,
    ) -> Result<(), Stopped> {
        let (name, key) = (table.as_str(), table.key(&key));
        self.until(move |node, now| {
            let entry = node.netdb().get(NetworkId::CLUSTER, name, key.as_bytes());
            entry.is_some_and(|entry| table.read(&entry).is_ok()) || gives_up(node, now)
        })
        .await
    }

    /// Returns whether the history contains all changes after a revision, and a network is older than they are.
    #[doc(hidden)]
    pub async fn can_resume(&self, network: NetworkId, after: u64) -> Result<bool, Stopped> {
        let mut filter = NETWORKS.filter();
        filter.prefix = NETWORKS.key(&network).as_bytes().to_vec();
        let since = self.ask(move |node, _| node.history().since(after, &filter, usize::MAX));
        Ok(since.await?.is_ok_and(|batch| {
            let mut changes = batch.changes.iter();
            changes.all(|revised| revised.change.kind != EntryChangeKind::Created)
        }))
    }

    /// Creates or replaces an entry of this node.
    pub async fn put_entry(&self, network: NetworkId, entry: TableEntry) -> Result<(), PutError> {
        let TableEntry { table, key, value } = entry;
        self.put(network, (table, key, value), PutMode::Upsert)
            .await
            .map(drop)
    }

    /// Like [`Self::put_entry`], for an entry that others may follow. Such entries wait up to 10 ms for each other, so that
    /// the other nodes verify one signature for all of them.
    pub async fn put_entry_deferred(
        &self,
        network: NetworkId,
        entry: TableEntry,
    ) -> Result<(), PutError> {
        self.put_all(network, vec![entry], true).await
    }

    /// Subscribes to the rows of a table.
    pub fn watch_table<K, V>(&self, table: Table<K, V>) -> TableWatcher<K, V> {
        TableWatcher {
            table,
            watcher: self.watch(table.filter(), None),
        }
    }
}

impl<K: TableKey, V: TableRecord> TableWatcher<K, V> {
    /// Waits for the next event. Cancel-safe.
    pub async fn next(&mut self) -> Result<RowEvent<K, V>, Stopped> {
        loop {
            let event = match self.watcher.next().await? {
                WatcherEvent::Snapshot { entries, .. } => {
                    Some(RowEvent::Snapshot(read_all(self.table, &entries)))
                }
                WatcherEvent::Change(RevisedChange { revision, change }) => {
                    self.read_change(&change, revision)
                }
                WatcherEvent::State { state, .. } => {
                    (state == Some(SyncState::Synced)).then_some(RowEvent::Synced)
                }
                // A snapshot follows.
                WatcherEvent::Lagged => None,
            };
            if let Some(event) = event {
                return Ok(event);
            }
        }
    }

    fn read_change(&self, change: &EntryChange, revision: u64) -> Option<RowEvent<K, V>> {
        let EntryChange { network, owner, .. } = *change;
        let key = self.table.read_key(owner, &change.key);
        if let EntryChangeKind::Deleted(reason) = change.kind {
            return Some(RowEvent::Removed {
                key: key.ok()?,
                reason: Some(reason),
            });
        }
        let value = change.value.as_ref()?;
        match key.and_then(|key| Ok((key, self.table.read_record(value)?))) {
            Ok((key, record)) => Some(RowEvent::Put {
                row: Row {
                    network,
                    owner,
                    key,
                    record,
                },
                revision,
            }),
            Err(error) => {
                log_invalid(self.table.as_str(), owner, &error);
                let key = K::from_bytes(change.key.as_bytes())?;
                Some(RowEvent::Removed { key, reason: None })
            }
        }
    }
}

pub(super) fn published_labels(node: &Node, of: NodeId) -> Option<(Name, Labels)> {
    let get = |table, key: Key| node.netdb().get(NetworkId::CLUSTER, table, key.as_bytes());
    let own = read_all(NODES, get(NODES.as_str(), NODES.key(&of)).as_slice()).pop()?;
    let labels = read_all(LABELS, get(LABELS.as_str(), LABELS.key(&of)).as_slice()).pop();
    let labels = labels.map(|row| row.record.labels).unwrap_or_default();
    Some((own.record.name, labels))
}

fn read_all<K: TableKey, V: TableRecord>(
    table: Table<K, V>,
    entries: &[EntryView],
) -> Vec<Row<K, V>> {
    let read = |entry: &EntryView| {
        let row = table.read(entry);
        row.inspect_err(|error| log_invalid(table.as_str(), entry.owner, error))
            .ok()
    };
    entries.iter().filter_map(read).collect()
}

fn log_invalid(table: &str, owner: NodeId, error: &RowError) {
    tracing::warn!(table, %owner, %error, "invalid entry in the network database, ignored");
}
