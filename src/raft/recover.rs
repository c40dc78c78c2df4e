//! Recovery from a permanent loss of quorum: one node becomes the only voter, with the state in its log.
//!
//! Every entry in the log on the node's disk is applied, whether a majority had it or not: any of them may have been
//! acknowledged. The result is a snapshot with this node as the only voter, and an empty log.
//!
//! **Invariant:** term and index of the snapshot are higher than any that the lost voters can have reached. The upper half of a
//! term counts recoveries; elections only increase the lower half. A former voter that receives the snapshot replaces its state
//! with it, and its votes are ignored.

use std::collections::BTreeSet;

use super::{
    log_store::{self, COMMITTED, LOG, PURGED, STATE, VOTE},
    peer_logs::PEER_LOGS,
    state_machine::{AppliedState, LoadError, SNAPSHOT, SNAPSHOT_META},
    types::{LogId, SnapshotMeta, StoredMembership},
    wire::{WireEntry, WireLogId, WireMeta, WireVote},
};
use crate::{
    core::{
        allocator::Allocator,
        model::{Hlc, NodeId},
        wire::codec,
    },
    store::{StorageFault, Store, StoreError},
};

/// Position of the recovery counter in a term.
const EPOCH_BITS: u32 = 32;

/// Number of skipped indexes: more than the lost voters can have committed without this node.
const INDEX_SKIPPED: u64 = 1 << 32;

/// Error of a recovery. No data was written.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The data file cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The stored snapshot cannot be used.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// Choose another node.
    #[error(
        "this node has no Raft log: recover on a node that `weft cluster voters` listed as a voter or a learner"
    )]
    NoLog,
    /// Choose another node.
    #[error("this node is no longer a voter, and its log is stale: recover on one of {}", list(.0))]
    NoVoter(Vec<NodeId>),
    /// Choose another node.
    #[error("this node was removed from the cluster: recover on another node")]
    Removed,
    /// The node to keep is neither voter nor learner.
    #[error("node {0} is not one of the other voters")]
    NotVoting(NodeId),
    /// An entry is missing in the log: the file was damaged or changed.
    #[error("entry {0} is missing in the log on disk: recover on another node")]
    Hole(u64),
}

fn list(nodes: &[NodeId]) -> String {
    let nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    nodes.join(", ")
}

/// The state on one node's disk, as input of a recovery.
#[derive(Debug)]
pub struct Recovery {
    node: NodeId,
    others: BTreeSet<NodeId>,
    vote_term: u64,
    last: LogId,
    allocator: Allocator,
}

impl Recovery {
    /// Loads the state from disk. Changes nothing except that missing tables are created.
    pub fn inspect(store: &Store, node: NodeId) -> Result<Self, RecoverError> {
        log_store::create_tables(store)?;
        let state = replayed_state(store)?;
        let vote: Option<WireVote> = store.read(|transaction| {
            let vote = transaction.open_table(STATE)?.get(VOTE)?;
            Ok(vote.map(|bytes| codec::decode(bytes.value())).transpose()?)
        })?;
        let last = state.last.ok_or(RecoverError::NoLog)?;
        let membership = state.membership.membership();
        let nodes: BTreeSet<NodeId> = membership.nodes().map(|(id, _)| NodeId(*id)).collect();
        if state.allocator.cluster().is_none() {
            return Err(RecoverError::NoLog);
        }
        if state.allocator.is_removed(node) {
            return Err(RecoverError::Removed);
        }
        if !nodes.contains(&node) {
            return Err(RecoverError::NoVoter(nodes.into_iter().collect()));
        }
        Ok(Self {
            node,
            others: nodes.into_iter().filter(|other| *other != node).collect(),
            vote_term: vote.map_or(0, |vote| vote.term),
            last,
            allocator: state.allocator,
        })
    }

    /// Returns whether no recovery is necessary: this node is the only voter.
    pub fn is_done(&self) -> bool {
        self.others.is_empty()
    }

    /// Returns the node that the disk belongs to.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the other voters and learners.
    pub fn others(&self) -> &BTreeSet<NodeId> {
        &self.others
    }

    /// Returns the state after all entries of this node's log.
    pub fn state(&self) -> &Allocator {
        &self.allocator
    }

    /// Returns term and index of the last log entry. Of several nodes, the one with the highest pair has the most complete log.
    pub fn reach(&self) -> (u64, u64) {
        (self.last.leader_id.term, self.last.index)
    }

    /// Makes this node the only voter, and removes the others from the cluster, except those in `keep`.
    ///
    /// `at` is the timestamp of the removals, `request` their request id. The write is atomic.
    pub fn perform(
        mut self,
        store: &Store,
        keep: &BTreeSet<NodeId>,
        (at, request): (Hlc, u128),
    ) -> Result<Vec<NodeId>, RecoverError> {
        if let Some(foreign) = keep.difference(&self.others).next() {
            return Err(RecoverError::NotVoting(*foreign));
        }
        let lost: Vec<NodeId> = self.others.difference(keep).copied().collect();
        self.allocator.recover(at, request, &lost);
        let term = next_epoch(self.vote_term.max(self.last.leader_id.term));
        let id = LogId::new(
            openraft::LeaderId::new(term, self.node.0),
            self.last.index.saturating_add(INDEX_SKIPPED),
        );
        let us = BTreeSet::from([self.node.0]);
        let membership = openraft::Membership::new(vec![us.clone()], us);
        let meta = SnapshotMeta {
            last_log_id: Some(id),
            last_membership: StoredMembership::new(Some(id), membership),
            snapshot_id: format!("recovered-{term}-{}", id.index),
        };
        let vote = WireVote {
            term,
            node: self.node.0,
            committed: false,
        };
        let snapshot = self.allocator.snapshot();
        store.write(|transaction| {
            let mut log = transaction.open_table(LOG)?;
            log.retain(|_, _| false)?;
            let mut state = transaction.open_table(STATE)?;
            let purged = codec::encode(&WireLogId::from(&id));
            state.insert(PURGED, purged.as_slice())?;
            state.remove(COMMITTED)?;
            state.remove(PEER_LOGS)?;
            state.insert(VOTE, codec::encode(&vote).as_slice())?;
            state.insert(
                SNAPSHOT_META,
                codec::encode(&WireMeta::from(&meta)).as_slice(),
            )?;
            state.insert(SNAPSHOT, snapshot.as_slice())?;
            Ok(())
        })?;
        Ok(lost)
    }
}

/// Returns the number of recoveries before this term.
pub(super) fn epoch(term: u64) -> u64 {
    term >> EPOCH_BITS
}

/// Returns the first term after another recovery.
fn next_epoch(term: u64) -> u64 {
    (epoch(term) + 1) << EPOCH_BITS
}

/// Returns the snapshot with all entries of the log applied.
fn replayed_state(store: &Store) -> Result<AppliedState, RecoverError> {
    let mut state = AppliedState::load(store)?;
    let from = state.last.map_or(0, |last| last.index + 1);
    let entries = store.read(|transaction| {
        let log = transaction.open_table(LOG)?;
        let mut entries = Vec::new();
        for row in log.range(from..)? {
            let (index, bytes) = row?;
            let entry: WireEntry = codec::decode(bytes.value()).map_err(StorageFault::from)?;
            entries.push((index.value(), entry));
        }
        Ok(entries)
    })?;
    for (expected, (index, entry)) in (from..).zip(entries) {
        if expected != index {
            return Err(RecoverError::Hole(expected));
        }
        // The result of the action is not needed here.
        let _ = state.apply(entry.into());
    }
    Ok(state)
}
