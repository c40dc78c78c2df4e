//! The watch of a table. It remembers what it has reported, so that a gap in the history becomes ordinary changes.

use std::{collections::BTreeMap, sync::Arc};

use tokio::task::coop::consume_budget;
use weft_agent::{AgentError, RunningNode};
use weft_protocol::{
    model::{Key, TableName},
    netdb::{EntryChange, EntryChangeKind},
};
use weft_transport::{Stopped, Watcher, WatcherEvent};

use crate::{Entry, RemovalCause, retries::WatchRetries, runtime::NodeRuntime, watch::WatchSender};

/// An item of a table's watch. A map to which a program applies them equals the table.
///
/// ```no_run
/// # async fn example(table: weft_gossip::Table) {
/// use weft_gossip::Change;
///
/// let mut copy = std::collections::BTreeMap::new();
/// let mut changes = table.watch();
/// while let Some(change) = changes.next().await {
///     match change {
///         Change::Put(entry) => drop(copy.insert(entry.key().to_vec(), entry)),
///         Change::Removed(entry) => drop(copy.remove(entry.key())),
///         Change::Synced => println!("the table has {} entries", copy.len()),
///     }
/// }
/// # }
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// The entry exists, is new, or has another value or owner.
    Put(Entry),
    /// The entry was deleted or has expired, its endpoint has left, or its node is down or has left. It has its last value, and
    /// the [cause](Entry::removal_cause).
    Removed(Entry),
    /// The entries before this item were the whole table. It comes once.
    Synced,
}

/// Feeds a watch until the network is removed, also across restarts of the node.
pub(crate) async fn follow(
    runtime: NodeRuntime,
    network: Arc<str>,
    table: TableName,
    prefix: Vec<u8>,
    sender: WatchSender<Change>,
) {
    let mut reported = ReportedEntries {
        entries: BTreeMap::new(),
        is_synced: false,
        sender,
    };
    let mut retries = WatchRetries::new(format!("table {table} in {}", &*network));
    loop {
        let node = runtime.until_running().await;
        let watcher = node
            .tables
            .watch(&network, Some(table.clone()), prefix.clone(), None)
            .await;
        let error = match watcher {
            Ok(watcher) => {
                retries.reset();
                match reported.until_removed(&node, watcher).await {
                    Ok(()) => break,
                    Err(stopped) => stopped.into(),
                }
            }
            Err(AgentError::NoSuchNetwork(_)) => break,
            Err(error) => error,
        };
        retries.wait(&runtime, node, &error).await;
    }
    reported.replace(Vec::new(), RemovalCause::Detached).await;
}

struct ReportedEntries {
    entries: BTreeMap<Key, Entry>,
    is_synced: bool,
    sender: WatchSender<Change>,
}

impl ReportedEntries {
    async fn until_removed(
        &mut self,
        node: &RunningNode,
        mut watcher: Watcher,
    ) -> Result<(), Stopped> {
        loop {
            match watcher.next().await? {
                WatcherEvent::Snapshot { entries, .. } => {
                    self.replace(Entry::named(node, entries).await?, RemovalCause::Unknown)
                        .await;
                    if !std::mem::replace(&mut self.is_synced, true) {
                        self.sender.send(Change::Synced).await;
                    }
                }
                WatcherEvent::Change(revised) => self.apply(node, revised.change).await?,
                WatcherEvent::State { state: None, .. } => return Ok(()),
                WatcherEvent::State { .. } | WatcherEvent::Lagged => {}
            }
        }
    }

    async fn apply(
        &mut self,
        node: &RunningNode,
        EntryChange {
            kind,
            key,
            value,
            owner,
            written,
            ..
        }: EntryChange,
    ) -> Result<(), Stopped> {
        if let Some(value) = value {
            let entry = Entry {
                key: key.clone(),
                value,
                owner,
                owner_name: node.members.owner_name(owner).await?,
                written,
                removal_cause: None,
            };
            self.entries.insert(key, entry.clone());
            self.sender.send(Change::Put(entry)).await;
        } else if let (Some(entry), EntryChangeKind::Deleted(reason)) =
            (self.entries.remove(&key), kind)
        {
            self.report_removal(Entry { written, ..entry }, RemovalCause::of(reason))
                .await;
        }
        Ok(())
    }

    async fn replace(&mut self, entries: Vec<Entry>, cause: RemovalCause) {
        let mut former = std::mem::take(&mut self.entries);
        for entry in entries {
            self.entries.insert(entry.key.clone(), entry.clone());
            if former.remove(&entry.key).as_ref() == Some(&entry) {
                // Lets the other tasks of the node run.
                consume_budget().await;
            } else {
                self.sender.send(Change::Put(entry)).await;
            }
        }
        for entry in former.into_values() {
            self.report_removal(entry, cause).await;
        }
    }

    async fn report_removal(&self, mut entry: Entry, cause: RemovalCause) {
        entry.removal_cause = Some(cause);
        self.sender.send(Change::Removed(entry)).await;
    }
}
