//! Recovery from a permanent loss of quorum: one node becomes the only voter, with the state in its log or in a backup.
//!
//! Every entry in the log on the node's disk is applied, whether a majority had it or not: any of them may have been
//! acknowledged. The result is a snapshot with this node as the only voter, and an empty log.
//!
//! **Invariant:** term and index of the snapshot are higher than any that the lost voters can have reached. The upper half of a
//! term increases with each recovery; elections only increase the lower half. A former voter that receives the snapshot replaces its state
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
        allocator::{
            Action, Allocator, NodeAdmission, Proposal, SnapshotError, TokenSecret,
            recovery_seconds, recovery_skip,
        },
        model::{Hlc, NodeId},
        wire::codec,
    },
    store::{StorageFault, Store, StoreError},
};

/// Position of the epoch in a term.
const EPOCH_BITS: u32 = 32;

/// Number of skipped indexes if the clock is wrong: more than the lost voters can have committed without this node.
const INDEX_SKIPPED: u64 = 1 << 32;

/// Seconds of the clock for each epoch, see [`recovery_seconds`]. Terms stay below 2⁵³, so they are exact in JSON.
const EPOCH_SECONDS: u64 = 3_600;

/// The applied state of a voter or learner.
#[derive(Debug)]
pub struct RaftBackup {
    meta: SnapshotMeta,
    allocator: Allocator,
}

impl RaftBackup {
    pub(super) fn of(state: &AppliedState) -> Self {
        Self {
            meta: SnapshotMeta {
                last_log_id: state.last,
                last_membership: state.membership.clone(),
                snapshot_id: String::new(),
            },
            allocator: state.allocator.clone(),
        }
    }

    /// Returns the state of the allocator.
    pub fn state(&self) -> &Allocator {
        &self.allocator
    }

    /// Returns the position in the log, and the snapshot, in the encodings of the data file.
    pub fn encode(&self) -> (Vec<u8>, Vec<u8>) {
        let meta = codec::encode(&WireMeta::from(&self.meta));
        (meta, self.allocator.snapshot())
    }

    /// Decodes the result of [`Self::encode`].
    pub fn decode(meta: &[u8], snapshot: &[u8]) -> Result<Self, SnapshotError> {
        Ok(Self {
            meta: codec::decode::<WireMeta>(meta)?.into(),
            allocator: Allocator::restore(snapshot)?,
        })
    }
}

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
    /// Those of the others that vote.
    voters: BTreeSet<NodeId>,
    /// Whether the log has not changed since the last recovery.
    is_recovered: bool,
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
        let mut found = Self::of(state, node, vote.map_or(0, |vote| vote.term))?;
        // Each start of the only voter begins a term.
        let is_unstarted = vote.is_some_and(|vote| !vote.committed && vote.node == node.0);
        found.is_recovered = found.is_done() && is_unstarted && epoch(found.vote_term) > 0;
        Ok(found)
    }

    /// Uses the backup that the node `former` has made. The node `successor` takes its place and its name: other nodes have newer
    /// entries of the former one than the backup.
    pub fn from_backup(
        backup: RaftBackup,
        former: NodeId,
        successor: &NodeAdmission,
        (at, request): (Hlc, u128),
    ) -> Result<Self, RecoverError> {
        let mut state = AppliedState::default();
        state.allocator = backup.allocator;
        state.last = backup.meta.last_log_id;
        state.membership = backup.meta.last_membership;
        let mut recovery = Self::of(state, former, 0)?;
        let actions = [
            Action::RemoveMember { node: former },
            Action::AdmitNodes(vec![successor.clone()]),
        ];
        for (request, action) in (request..).zip(actions) {
            recovery.apply((at, request), action);
        }
        if !recovery.allocator.has_admitted(successor) {
            return Err(RecoverError::Removed);
        }
        recovery.node = successor.node;
        Ok(recovery)
    }

    fn of(state: AppliedState, node: NodeId, vote_term: u64) -> Result<Self, RecoverError> {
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
        let is_other = |other: &NodeId| *other != node;
        Ok(Self {
            node,
            others: nodes.into_iter().filter(is_other).collect(),
            voters: membership
                .voter_ids()
                .map(NodeId)
                .filter(is_other)
                .collect(),
            is_recovered: false,
            vote_term,
            last,
            allocator: state.allocator,
        })
    }

    /// Returns whether this node is the only voter, and so can make decisions without a recovery.
    pub fn is_done(&self) -> bool {
        self.voters.is_empty()
    }

    /// Returns whether the state is the unchanged result of a recovery.
    pub fn is_recovered(&self) -> bool {
        self.is_recovered
    }

    /// Returns the nodes that a recovery removes: the other voters, except those in `keep`.
    pub fn lost(&self, keep: &BTreeSet<NodeId>) -> Vec<NodeId> {
        self.voters.difference(keep).copied().collect()
    }

    /// Replaces the secret of the join token, which may have been revoked in the lost decisions.
    pub fn replace_token(&mut self, secret: TokenSecret, id: (Hlc, u128)) {
        self.apply(id, Action::RotateToken { secret });
    }

    fn apply(&mut self, (at, request): (Hlc, u128), action: Action) {
        // The callers check the resulting state, or use actions that an initialised state accepts.
        let _ = self.allocator.apply(&Proposal {
            at,
            request,
            action,
        });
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

    /// Makes this node the only voter, and removes the other voters from the cluster, except those in `keep`.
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
        log_store::create_tables(store)?;
        let lost = self.lost(keep);
        self.allocator.recover(at, request, &lost);
        let seconds = u64::from(recovery_seconds(at));
        let term = self.vote_term.max(self.last.leader_id.term);
        let term = ((epoch(term) + 1).max(seconds / EPOCH_SECONDS) << EPOCH_BITS) + seconds;
        let skipped = recovery_skip(self.last.index, at, INDEX_SKIPPED);
        let id = LogId::new(
            openraft::LeaderId::new(term, self.node.0),
            self.last.index.saturating_add(skipped),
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

/// Returns a number that increases with each recovery.
pub(super) fn epoch(term: u64) -> u64 {
    term >> EPOCH_BITS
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
