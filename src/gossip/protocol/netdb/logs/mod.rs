//! The signed logs of all owners, and which of them are visible.
//!
//! A log of another node changes only from one signed head to the next ([`LogStore::advance`]). Log entries that
//! arrive too early are buffered (`pending.rs`). `visibility.rs` shows, hides and drops logs when members, generations
//! or attachments change.
//!
//! New log entries are queued for other nodes: see [`LogStore::poll_forward`].

mod clock;
mod cow_map;
mod hash_tree;
mod key_table;
mod key_versions;
mod listing;
mod log;
mod merkle;
mod owners;
mod pending;
mod replica;
mod returning;
mod ring;
mod seq_set;
mod signing;
mod slots;
mod small_map;
mod sorted_keys;
mod tables;
mod tombstone_gc;
mod validation;
mod view;
mod visibility;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use self::{
    clock::WriteClock, replica::ApplyResult, returning::ReturningLogs, signing::Verifier,
    tombstone_gc::AckTracker, visibility::ReadyHeads,
};
pub(super) use self::{
    hash_tree::{BucketSet, Sums, WIDTH, differing},
    log::Log,
    merkle::LogUpdate,
    owners::Owners,
    pending::{BURST_TIMEOUT, PendingLogs},
    replica::{Replica, VisibleChange, VisibleEntry},
    ring::Ring,
    seq_set::{RANGES_MAX, join},
    signing::{ENTRY_LEN, HashedEntry, IDENTITY_TABLE, SignedHead, read_entries},
    view::{copy_entries, view},
};
pub use self::{listing::NetworkListing, view::LogView};
#[cfg(test)]
pub(super) use self::{merkle::NextHead, signing::LogHead};
use super::{
    ATTACH_TABLE, NetDbConfig, READY_TABLE, RejectReason, RemovalReason, WriteError, WriteId,
    attach::{LISTED_TABLE, attached_network},
    change::ChangeQueue,
    message::{LogEntry, LogId},
    rejection::RejectCounters,
};
use crate::{
    model::{
        Generation, Hlc, Instant, Key, NetworkId, NodeId, Now, OwnedLogEntry, TableName, Value,
    },
    wire::signature::Signer,
};

/// Limit of members that are asked for their progress at once.
const ASK_MEMBERS: usize = 16;

/// The origin of an update.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogUpdateSource {
    pub(crate) from: NodeId,
    /// Whether to forward new log entries.
    pub(crate) is_forwarded: bool,
}

/// A received update of a log: a signed head, and log entries that may lead to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SignedUpdate<'a> {
    pub(crate) log: LogId,
    pub(crate) signed_head: &'a SignedHead,
    /// Sorted by number.
    pub(crate) entries: &'a [HashedEntry<'a>],
    /// For a snapshot: the log entries up to the floor that still exist. All others are deleted.
    pub(crate) kept: Option<&'a [(u64, u64)]>,
}

/// The result of an update.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum UpdateResult {
    /// The log has reached the signed head.
    Advanced,
    /// The log had already reached this head or a later one.
    AlreadyKnown,
    /// The log entries do not lead to the signed head: some are missing or not written by the owner.
    HeadMismatch,
}

/// A new log entry to send to other nodes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewEntry {
    pub(crate) log: LogId,
    /// The number of the log entry. With 0 only the signed head is sent.
    pub(crate) seq: u64,
    /// The node that sent it; `None` for own writes.
    pub(crate) from: Option<NodeId>,
}

/// Counters of log changes.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct LogStats {
    pub(crate) applied: u64,
    pub(crate) duplicates: u64,
    pub(crate) floors_raised: u64,
    pub(crate) snapshots: u64,
    pub(crate) generations_replaced: u64,
}

/// The signed logs of all networks that this node carries.
#[derive(Debug)]
pub(crate) struct LogStore {
    me: NodeId,
    generation: Generation,
    config: Arc<NetDbConfig>,
    pub(crate) clock: WriteClock,
    /// Seed of the hash function for keys.
    secret: u64,
    owners: Owners,
    replicas: BTreeMap<NetworkId, Replica>,
    ready_heads: BTreeMap<NodeId, ReadyHeads>,
    returning: ReturningLogs,
    verifier: Verifier,
    acks: AckTracker,
    changes: ChangeQueue,
    new_entries: VecDeque<NewEntry>,
    /// New log entries of this node that other nodes must not receive yet, and the end of that time.
    held: Option<(Vec<NewEntry>, Option<Instant>)>,
    /// See [`Self::is_passed_on`].
    pub(crate) passes_on_only_live_owners: bool,
    /// Whether this node receives the cluster log from Raft. Other nodes only pass on the heads that they have received.
    pub(crate) signs_cluster_log: bool,
    pub(crate) rejections: RejectCounters,
    pub(crate) stats: LogStats,
}

impl LogStore {
    /// Creates the logs of node `me`, which carries only the cluster scope.
    pub(crate) fn new(
        config: Arc<NetDbConfig>,
        me: NodeId,
        generation: Generation,
        signer: Arc<dyn Signer>,
        secret: u64,
        now: Now,
    ) -> Self {
        let mut store = Self {
            me,
            generation,
            clock: WriteClock::new(now.wall),
            secret,
            owners: Owners::new(me, generation),
            replicas: BTreeMap::new(),
            ready_heads: BTreeMap::new(),
            returning: ReturningLogs::default(),
            verifier: Verifier::new(signer),
            acks: AckTracker::default(),
            changes: ChangeQueue::new(me),
            new_entries: VecDeque::new(),
            held: None,
            passes_on_only_live_owners: false,
            signs_cluster_log: false,
            rejections: RejectCounters::default(),
            stats: LogStats::default(),
            config,
        };
        store.add_network(NetworkId::CLUSTER);
        store
    }

    pub(crate) fn our_id(&self) -> NodeId {
        self.me
    }

    /// Returns the networks that this node carries, starting with the cluster scope.
    pub(crate) fn networks(&self) -> Vec<NetworkId> {
        self.replicas.keys().copied().collect()
    }

    pub(crate) fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.values()
    }

    pub(crate) fn replica(&self, network: NetworkId) -> Option<&Replica> {
        self.replicas.get(&network)
    }

    pub(crate) fn replica_mut(&mut self, network: NetworkId) -> Option<&mut Replica> {
        self.replicas.get_mut(&network)
    }

    /// Returns the hash of the shown logs of a network.
    pub(crate) fn root(&mut self, network: NetworkId) -> Option<u64> {
        self.replicas.get_mut(&network).map(Replica::root)
    }

    pub(crate) fn owners(&self) -> &Owners {
        &self.owners
    }

    pub(crate) fn returning(&self) -> &ReturningLogs {
        &self.returning
    }

    /// Returns the ring of a network.
    pub(crate) fn ring(&mut self, network: NetworkId) -> &Ring {
        self.owners.ring(network)
    }

    /// See [`Owners::nearest`].
    pub(crate) fn nearest(&mut self, network: NetworkId, distance: usize) -> Vec<NodeId> {
        self.owners.nearest(network, distance)
    }

    /// Returns this node's log in the cluster scope.
    pub(crate) fn our_scope(&self) -> LogId {
        LogId {
            network: NetworkId::CLUSTER,
            owner: self.me,
            generation: self.generation,
            epoch: 0,
        }
    }

    /// Returns this node's log in a network, if the node is explicitly attached to it.
    pub(crate) fn our_log(&self, network: NetworkId) -> Option<LogId> {
        let epoch = self.owners.our_epoch(network)?;
        self.replicas.contains_key(&network).then_some(LogId {
            network,
            owner: self.me,
            generation: self.generation,
            epoch,
        })
    }

    /// Returns the newest entry number and the floor of a log on this node.
    pub(crate) fn position(&self, log: &LogId) -> (u64, u64) {
        let replica = self.replicas.get(&log.network);
        let stored = replica.and_then(|replica| replica.log(log));
        stored.map_or((0, 0), |log| (log.through, log.floor))
    }

    /// Returns whether a log entry has not been superseded.
    pub(crate) fn entry_exists(&self, log: &LogId, seq: u64) -> bool {
        let stored = self.replicas.get(&log.network);
        stored
            .and_then(|replica| replica.log(log))
            .is_some_and(|log| log.entries.contains_key(&seq))
    }

    /// Returns the queue of changes of visible entries.
    pub(crate) fn changes(&mut self) -> &mut ChangeQueue {
        &mut self.changes
    }

    /// Returns the next log entry to send to other nodes.
    pub(crate) fn poll_forward(&mut self) -> Option<NewEntry> {
        loop {
            let new = self.new_entries.pop_front()?;
            match &mut self.held {
                Some((held, _)) if new.log.owner == self.me => held.push(new),
                Some(_) | None => return Some(new),
            }
        }
    }

    /// Neither forwards nor signs the logs of this node, until [`Self::release_own_entries`].
    pub(crate) fn hold_own_entries(&mut self, until: Option<Instant>) {
        self.held.get_or_insert((Vec::new(), until));
    }

    /// Returns when [`Self::release_own_entries`] is due.
    pub(crate) fn held_until(&self) -> Option<Instant> {
        self.held.as_ref().and_then(|(_, until)| *until)
    }

    pub(crate) fn release_own_entries(&mut self) {
        if let Some((held, _)) = self.held.take() {
            self.new_entries.extend(held);
        }
    }

    /// Releases unused memory, and completes the data that [`Self::clone_logs_from`] shares.
    pub(crate) fn pack(&mut self) {
        self.owners.pack();
        self.replicas.values_mut().for_each(Replica::pack);
        for network in self.networks() {
            self.ring(network);
        }
    }

    /// Replaces the logs of all networks that both nodes carry by those of `other`. Returns these networks.
    pub(crate) fn clone_logs_from(&mut self, other: &Self) -> Vec<NetworkId> {
        self.owners = other.owners.viewed_by(&self.owners);
        self.clock.observe(other.clock.latest());
        let mut cloned = Vec::new();
        for (network, replica) in &mut self.replicas {
            if let Some(theirs) = other.replicas.get(network) {
                *replica = theirs.clone();
                cloned.push(*network);
            }
        }
        cloned
    }

    /// Starts to carry a network.
    pub(crate) fn add_network(&mut self, network: NetworkId) {
        let replica = Replica::new(network, self.config.mutated, self.secret);
        self.replicas.insert(network, replica);
        self.owners.forget_ring(network);
    }

    /// Records that this node carries all listed networks.
    pub(crate) fn carry_listed(&mut self) {
        self.owners.attach(self.our_scope(), 1, true);
    }

    /// Records that this node carries no listed network but the built-in one.
    pub(crate) fn carry_only_built_in(&mut self) {
        self.carry_listed();
        self.owners.restrict_to_built_in(self.our_id());
    }

    /// Records that a network is listed.
    pub(crate) fn add_listed(&mut self, network: NetworkId) {
        self.owners.set_listed(network, true);
    }

    /// Records that this node has attached to a network in the log entry `made`. Returns its new log there.
    pub(crate) fn attach(&mut self, network: NetworkId, made: WriteId) -> LogId {
        let log = LogId {
            network,
            epoch: made.seq,
            ..made.log
        };
        self.owners.attach(log, made.seq, true);
        log
    }

    /// Drops the log of this node's former attachment to a network.
    pub(crate) fn drop_former_log(&mut self, former: &LogId) {
        if let Some(replica) = self.replicas.get_mut(&former.network) {
            let gone = replica.drop_log(former);
            self.changes
                .report(former.network, gone, RemovalReason::Removed);
        }
        self.acks.forget_network(former.network);
    }

    /// Returns copies of all entries of a log, lowest number first.
    pub(crate) fn entries(&self, log: &LogId) -> Vec<OwnedLogEntry> {
        let replica = self.replicas.get(&log.network);
        let found = replica.and_then(|replica| Some((replica, replica.log(log)?)));
        found.map_or_else(Vec::new, |(replica, log)| copy_entries(replica, log))
    }

    /// Records that this node has ended its attachment to a network in the log entry `made`.
    pub(crate) fn detach(&mut self, network: NetworkId, made: WriteId) {
        let log = LogId {
            network,
            ..made.log
        };
        self.owners.attach(log, made.seq, false);
    }

    /// Drops the entries of all owners in a network.
    pub(crate) fn remove_network(&mut self, network: NetworkId) {
        self.owners.set_listed(network, false);
        if let Some(mut replica) = self.replicas.remove(&network) {
            let logs: Vec<_> = replica.logs().map(|log| log.id).collect();
            for log in logs {
                self.returning.remove(&log);
                let gone = replica.drop_log(&log);
                self.changes.report(network, gone, RemovalReason::Detached);
            }
        }
        self.owners.forget_ring(network);
        self.acks.forget_network(network);
    }

    /// Appends an entry to one of this node's logs. On an error no state was changed.
    pub(crate) fn append(
        &mut self,
        now: Now,
        log: LogId,
        table: &TableName,
        key: &Key,
        value: Option<&Value>,
        written: Hlc,
    ) -> Result<WriteId, WriteError> {
        let replica = self.replicas.get_mut(&log.network);
        let replica = replica.ok_or(WriteError::NotAttached(log.network))?;
        let at = replica
            .open_log(log, true)
            .ok_or(WriteError::Backpressure)?;
        let seq = replica.log(&log).map_or(1, |log| log.through + 1);
        let entry = LogEntry {
            seq,
            written,
            table: table.as_str(),
            key: key.as_bytes(),
            value: value.map(Value::as_bytes),
        };
        match replica.apply(
            at,
            &HashedEntry::new(entry, &mut Vec::with_capacity(2 * ENTRY_LEN)),
        ) {
            ApplyResult::New(difference) => {
                self.clock.record_write(written);
                self.stats.applied += 1;
                self.changes
                    .report(log.network, difference, RemovalReason::Removed);
            }
            ApplyResult::AlreadyKnown | ApplyResult::LimitReached => {
                return Err(WriteError::Backpressure);
            }
        }
        if value.is_none() {
            self.acks.record_delete(now.instant, log, seq);
        }
        let from = None;
        self.new_entries.push_back(NewEntry { log, seq, from });
        Ok(WriteId { log, seq, written })
    }

    /// Returns the newest write in a log. Its number is 0 if there is none.
    pub(crate) fn newest_write(&self, log: LogId) -> WriteId {
        WriteId {
            log,
            seq: self.position(&log).0,
            written: self.clock.latest(),
        }
    }

    /// Returns the signed head of a log for its current state. Signs it if this node owns the log, or may sign for
    /// the cluster.
    pub(crate) fn signed_head(&mut self, id: &LogId) -> Option<SignedHead> {
        let replica = self.replicas.get_mut(&id.network)?;
        if let Some(signed_head) = replica.log(id)?.current_signed_head() {
            return Some(signed_head);
        }
        if (self.held.is_some() && id.owner == self.me)
            || (id.owner == NodeId::CLUSTER && !self.signs_cluster_log)
        {
            return None;
        }
        let head = replica.current_head(id)?;
        let signed_head = self.verifier.sign(id, head)?;
        replica.set_signed_head(id, signed_head);
        Some(signed_head)
    }

    /// Verifies the signature of a head: see [`Verifier::verify`].
    pub(crate) fn verify_head(
        &mut self,
        log: &LogId,
        entries: &[HashedEntry<'_>],
        signed_head: &SignedHead,
    ) -> Result<bool, RejectReason> {
        let cluster = &self.replicas[&NetworkId::CLUSTER];
        self.verifier.verify(cluster, log, entries, signed_head)
    }

    pub(crate) fn verifier(&mut self) -> &mut Verifier {
        &mut self.verifier
    }

    /// Advances a log to a signed head if the log entries lead to it.
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        source: LogUpdateSource,
        SignedUpdate {
            log,
            signed_head,
            entries,
            kept,
        }: SignedUpdate<'_>,
    ) -> Result<UpdateResult, RejectReason> {
        let (through, floor) = self.position(&log);
        let head = signed_head.head;
        if !head.is_after(through, floor) {
            return Ok(UpdateResult::AlreadyKnown);
        }
        let replica = self.replicas.get_mut(&log.network);
        let replica = replica.ok_or(RejectReason::NotCarried)?;
        let from = entries.partition_point(|hashed| hashed.entry.seq <= through);
        let to = entries.partition_point(|hashed| hashed.entry.seq <= head.through);
        let next = LogUpdate {
            entries: &entries[from..to.max(from)],
            through: head.through,
            floor: head.floor,
            kept,
        };
        let stored = replica.log(&log).map_or(0, |log| log.entries.len());
        let are_too_few = ((stored + next.entries.len()) as u64) < head.entries;
        if are_too_few {
            return Ok(UpdateResult::HeadMismatch);
        }
        let next_head = replica.compute_head(&log, &next);
        if next_head.head != head {
            return Ok(UpdateResult::HeadMismatch);
        }
        self.record_owner(now, &log)?;
        self.apply_update(log, &next)?;
        if let Some(replica) = self.replicas.get_mut(&log.network) {
            replica.store_head(&log, next_head, *signed_head);
        }
        if source.is_forwarded {
            self.forward(Some(source.from), log, &next);
        }
        self.retire_former_if_ready(log.owner);
        self.show_if_caught_up(&log);
        Ok(UpdateResult::Advanced)
    }

    /// Applies an update that was checked before.
    pub(crate) fn apply_update(
        &mut self,
        log: LogId,
        next: &LogUpdate<'_>,
    ) -> Result<(), RejectReason> {
        if next.floor > 0 && self.owners.end_former_generation(&log) {
            // Tombstones of the new generation cover deleted entries of the former one, so these are hidden first.
            self.update_visibility(log.owner, RemovalReason::Removed);
        }
        let shown = self.owners.is_shown(&log);
        let replica = self.replicas.get_mut(&log.network);
        let replica = replica.ok_or(RejectReason::NotCarried)?;
        let at = replica.open_log(log, shown).ok_or(RejectReason::NoRoom)?;
        let stored = replica.log(&log);
        let (applied, floor) = stored.map_or((0, 0), |log| (log.through, log.floor));
        self.changes.reserve(next.entries.len());
        for hashed in next.entries {
            match replica.apply(at, hashed) {
                ApplyResult::AlreadyKnown => {}
                ApplyResult::LimitReached => return Err(RejectReason::NoRoom),
                ApplyResult::New(difference) => {
                    self.stats.applied += 1;
                    self.clock.observe(hashed.entry.written);
                    self.changes
                        .report(log.network, difference, RemovalReason::Removed);
                }
            }
        }
        let gone = replica.finish_update(at, next);
        self.changes
            .report(log.network, gone, RemovalReason::Removed);
        self.stats.floors_raised += u64::from(next.floor > floor);
        self.stats.snapshots += u64::from(next.kept.is_some());
        if log.network == NetworkId::CLUSTER {
            for hashed in next.entries {
                self.handle_cluster_entry(log, hashed);
            }
            if applied < next.floor {
                // A garbage-collected tombstone may have ended an attachment.
                self.refresh_attachments(log);
            }
            self.owners.record_scope(&log);
        }
        Ok(())
    }

    /// Handles the tables of the cluster scope that control the database itself.
    fn handle_cluster_entry(&mut self, log: LogId, HashedEntry { entry, .. }: &HashedEntry<'_>) {
        match entry.table {
            ATTACH_TABLE => {
                let Some(network) = attached_network(entry.key, log.owner) else {
                    return self.rejections.count(RejectReason::Malformed);
                };
                if self
                    .owners
                    .attach(LogId { network, ..log }, entry.seq, entry.value.is_some())
                {
                    self.acks.forget_member(network, log.owner);
                    self.update_visibility(log.owner, RemovalReason::OwnerLeft);
                }
            }
            LISTED_TABLE => {
                if entry.value.is_some_and(|value| !value.is_empty()) {
                    self.owners.restrict_to_built_in(log.owner);
                }
                self.owners.attach(log, entry.seq, entry.value.is_some());
                self.owners.update_rings(log.owner);
            }
            READY_TABLE => {
                if let Some(value) = entry.value {
                    self.handle_ready(log, entry.seq, value);
                }
            }
            _ => {}
        }
    }

    /// Queues new log entries for other nodes. If all of them have been superseded, queues only the signed head.
    pub(crate) fn forward(&mut self, from: Option<NodeId>, log: LogId, next: &LogUpdate<'_>) {
        let before = self.new_entries.len();
        for HashedEntry { entry, .. } in next.entries {
            if self.entry_exists(&log, entry.seq) {
                let seq = entry.seq;
                self.new_entries.push_back(NewEntry { log, seq, from });
            }
        }
        if self.new_entries.len() == before {
            self.new_entries.push_back(NewEntry { log, seq: 0, from });
        }
    }

    /// Records the progress of a member in this node's log. Messages of nodes that are not members are ignored.
    pub(crate) fn record_progress(&mut self, network: NetworkId, from: NodeId, prefix: u64) {
        if self.owners.is_attached(from, network) {
            self.acks.record_progress(network, from, prefix);
        }
    }

    /// Returns the highest entry number that a member has acknowledged in this node's log.
    pub(crate) fn progress(&self, network: NetworkId, node: NodeId) -> u64 {
        self.acks.progress(network, node)
    }

    /// Raises the floors of this node's logs as far as possible. Returns the members whose progress in a log must be
    /// known before its floor can rise further, and the needed entry number.
    pub(crate) fn raise_own_floors(&mut self, now: Now) -> Vec<(NodeId, LogId, u64)> {
        let mut unknown = Vec::new();
        let mut floors = self
            .acks
            .expire_deletes(now.instant, self.config.floor_after);
        for network in self.networks() {
            let Some(log) = self.our_log(network) else {
                continue;
            };
            let first = self.replicas[&network]
                .log(&log)
                .and_then(Log::first_tombstone);
            let Some(tombstone) = first else {
                continue;
            };
            let others: Vec<NodeId> = self.ring(network).others().collect();
            let progress = |node: &NodeId| self.acks.progress(network, *node);
            let all = others.iter().map(progress).min();
            let all = all.unwrap_or_else(|| self.position(&log).0);
            if tombstone > all {
                let behind = others.iter().filter(|node| progress(node) < tombstone);
                unknown.extend(behind.take(ASK_MEMBERS).map(|node| (*node, log, tombstone)));
            }
            let floor = floors.entry(log).or_default();
            *floor = all.max(*floor);
        }
        for (log, floor) in floors {
            self.raise_own_floor(log, floor);
        }
        unknown
    }

    fn raise_own_floor(&mut self, log: LogId, floor: u64) {
        let Some(replica) = self.replicas.get_mut(&log.network) else {
            return;
        };
        let passes = replica.log(&log).and_then(|log| log.first_tombstone());
        if passes.is_none_or(|tombstone| tombstone > floor) {
            return;
        }
        let Some(at) = replica.open_log(log, true) else {
            return;
        };
        let gone = replica.raise_floor(at, floor);
        debug_assert!(gone.is_empty(), "a tombstone is not visible");
        self.stats.floors_raised += 1;
        let (seq, from) = (0, None);
        self.new_entries.push_back(NewEntry { log, seq, from });
    }
}
