//! Reads of the change history that wait in the event loop for a matching change (long polling).
//!
//! A change costs nothing for the readers of other networks, and wakes no reader of another table. A waiting reader cannot lag.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::oneshot;

use crate::core::{
    model::{NetworkId, inserted},
    netdb::SyncState,
    watch::{ChangeBatch, ChangeHistory, EntryScope, Lagged, WatchFilter},
};

/// Maximum number of changes to examine for one response. The reader then sends another request.
const EXAMINED_MAX: usize = 512;

/// The synchronisation state of a network; `None` if this node is not attached to it.
pub(super) type AttachState = Option<SyncState>;

/// A request for the changes after a revision.
pub(super) struct WaitingRead {
    pub(super) after: u64,
    pub(super) filter: WatchFilter,
    pub(super) scope: EntryScope,
    /// The state of the filter's network that the reader has received, if any. Another state also ends the wait.
    pub(super) known: Option<AttachState>,
    pub(super) reply: oneshot::Sender<Result<ReadChanges, Lagged>>,
}

/// The response to a read.
#[derive(Debug)]
pub struct ReadChanges {
    /// The matching changes; may be empty.
    pub batch: ChangeBatch,
    /// The new state of the filter's network, if the reader has all earlier changes. The inner value is `None` if this node is not
    /// attached to the network.
    pub new_state: Option<Option<SyncState>>,
}

/// The data that reads are answered from.
pub(super) struct ReadSource<'a> {
    pub(super) history: &'a ChangeHistory,
    pub(super) states: &'a BTreeMap<NetworkId, SyncState>,
}

/// The waiting reads, at most one for each reader.
#[derive(Default)]
pub(super) struct WaitingReads {
    /// By the network of the filter.
    reads: BTreeMap<Option<NetworkId>, Vec<WaitingRead>>,
    /// Up to this revision, no change matches a waiting read.
    checked: u64,
}

impl WaitingReads {
    /// Answers a read, or keeps it until there is an answer.
    pub(super) fn add(&mut self, source: &ReadSource<'_>, read: WaitingRead) {
        if let Some(read) = answer(source, read) {
            let reads = self.reads.entry(read.filter.network).or_default();
            if reads.len() == reads.capacity() {
                reads.retain(|read| !read.reply.is_closed());
            }
            reads.push(read);
        }
    }

    /// Answers the reads that match the changes since the last call.
    pub(super) fn handle_changes(&mut self, source: &ReadSource<'_>) {
        let Ok(networks) = source.history.networks_since(self.checked) else {
            return self.check_all(source);
        };
        let networks: BTreeSet<_> = inserted(networks.map(Some).chain([None]));
        self.check(source, networks);
    }

    /// Checks all reads, for example after a change of the synchronisation states.
    pub(super) fn check_all(&mut self, source: &ReadSource<'_>) {
        self.check(source, inserted(self.reads.keys().copied()));
    }

    fn check(&mut self, source: &ReadSource<'_>, networks: BTreeSet<Option<NetworkId>>) {
        for network in networks {
            for mut read in self.reads.remove(&network).unwrap_or_default() {
                read.after = read.after.max(self.checked);
                self.add(source, read);
            }
        }
        self.checked = source.history.revision();
    }
}

/// Returns the read if it has to wait.
fn answer(source: &ReadSource<'_>, read: WaitingRead) -> Option<WaitingRead> {
    let batch = source
        .history
        .since_in(read.scope, read.after, &read.filter, EXAMINED_MAX);
    let is_complete = matches!(&batch, Ok(batch) if batch.next == source.history.revision());
    let network = read.filter.network.filter(|_| is_complete);
    let state = network.map(|network| source.states.get(&network).copied());
    let new_state = state.filter(|_| state != read.known);
    let is_empty = matches!(&batch, Ok(batch) if batch.changes.is_empty());
    if is_complete && is_empty && new_state.is_none() && !read.reply.is_closed() {
        return Some(read);
    }
    // The reader may have been dropped.
    let _ = read
        .reply
        .send(batch.map(|batch| ReadChanges { batch, new_state }));
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{
        model::{Boot, Hlc, Key, NodeId, TableName},
        netdb::{EntryChange, EntryChangeKind},
        watch::HISTORY_MAX,
    };

    const WATCHED: NetworkId = NetworkId(1);

    #[test]
    fn waiting_reader_is_not_woken_by_other_changes_and_does_not_lag() {
        let mut node = TestNode::new();
        let mut reply = node.read();

        node.change(WATCHED, "other", 1);
        for _ in 0..=HISTORY_MAX {
            node.change(NetworkId(2), "watched", 1);
        }
        assert!(reply.try_recv().is_err());
        node.change(WATCHED, "watched", 1);

        let batch = reply.try_recv().unwrap().unwrap().batch;
        assert_eq!(batch.changes.len(), 1);
        assert_eq!(batch.next, node.history.revision());
    }

    #[test]
    fn reader_lags_if_one_step_changes_more_than_the_history_holds() {
        let mut node = TestNode::new();
        let mut reply = node.read();

        node.change(WATCHED, "watched", HISTORY_MAX + 1);

        assert!(reply.try_recv().unwrap().is_err());
    }

    #[test]
    fn state_is_reported_only_with_the_last_change() {
        for (count, expected) in [(1, Some(Some(SyncState::Synced))), (EXAMINED_MAX + 1, None)] {
            let mut node = TestNode::new();
            let mut reply = node.read();

            node.states.insert(WATCHED, SyncState::Synced);
            node.change(WATCHED, "watched", count);

            assert_eq!(reply.try_recv().unwrap().unwrap().new_state, expected);
        }
    }

    #[test]
    fn reads_of_dropped_readers_do_not_accumulate() {
        let mut node = TestNode::new();

        for _ in 0..100 {
            drop(node.read());
        }

        assert!(node.waiting.reads[&Some(WATCHED)].len() < 10);
    }

    struct TestNode {
        history: ChangeHistory,
        states: BTreeMap<NetworkId, SyncState>,
        waiting: WaitingReads,
    }

    impl TestNode {
        fn new() -> Self {
            Self {
                history: ChangeHistory::of_boot(Boot(0)),
                states: BTreeMap::new(),
                waiting: WaitingReads::default(),
            }
        }

        fn read(&mut self) -> oneshot::Receiver<Result<ReadChanges, Lagged>> {
            let (history, states) = (&self.history, &self.states);
            let (reply, replied) = oneshot::channel();
            let filter = WatchFilter {
                network: Some(WATCHED),
                table: Some(TableName::new("watched").unwrap()),
                prefix: Vec::new(),
            };
            let read = WaitingRead {
                after: history.revision(),
                filter,
                scope: EntryScope::Visible,
                known: Some(None),
                reply,
            };
            self.waiting.add(&ReadSource { history, states }, read);
            replied
        }

        fn change(&mut self, network: NetworkId, table: &str, count: usize) {
            for _ in 0..count {
                self.history.record(EntryChange {
                    network,
                    table: TableName::new(table).unwrap(),
                    key: Key::new([1]).unwrap(),
                    kind: EntryChangeKind::Created,
                    value: None,
                    previous: None,
                    owner: NodeId(1),
                    written: Hlc::default(),
                    ours: false,
                });
            }
            let (history, states) = (&self.history, &self.states);
            self.waiting.handle_changes(&ReadSource { history, states });
        }
    }
}
