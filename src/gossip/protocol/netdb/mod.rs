//! The replicated network database: signed logs, visibility, dissemination and anti-entropy.
//!
//! A node writes only its own entries. Its writes in one network form a log, identified by (network, owner,
//! generation, attach epoch). Each put or delete of a key appends one log entry; log entries are numbered 1, 2, 3 … A
//! replica stores for each log the number of the newest log entry, the newest log entry of each key, and the floor:
//! tombstones up to this number have been garbage-collected.
//!
//! | part | task |
//! |---|---|
//! | `logs` | the signed logs of all owners, and which of them are visible |
//! | `gossip` | sends new log entries to other nodes: push, announcements or checks, send queues |
//! | `sync` | finds and fetches lost log entries: digests, initial sync, anti-entropy; the start of many nodes |
//! | `barrier` | waits until every member has a write |
//!
//! [`NetDb`] routes between them: `attach.rs` and `write.rs` handle this node's own attachments and writes, `receive.rs` the messages of
//! other nodes.
//!
//! Terms: a *generation* is one start of the owner's process, an *attach epoch* one attachment of the owner to the
//! network. The *cluster scope* is the network that every node carries; it contains the attachments, the certificates
//! and the decisions of Raft.
//!
//! - Order: if several owners have written a key, the entry with the greatest ([`Hlc`], owner) among the shown logs
//!   is visible. An entry keeps its timestamp when a new generation writes it again.
//! - Visibility: an entry is visible iff its owner is alive, attached in that epoch, and in that generation
//!   (`logs/owners.rs`). The log of an owner that was down is first brought up to date (`logs/returning.rs`).
//!   Change events are computed from the visible values before and after an update.
//! - Merge: a log advances only from one signed head to a later one (`logs/mod.rs`), so replicas converge. Log entries
//!   that arrive before their predecessors or before the signature are buffered (`logs/pending.rs`).
//! - No resurrection: a tombstone is removed when the floor passes it. A replica that is below the floor gets a
//!   snapshot. This does not depend on clocks.
//!
//! # Malicious members
//!
//! Gossip is forwarded, so the sender of a log entry is not necessarily its author. The owner signs the head of its
//! log with the key of its certificate (ECDSA, P-256). The certificate is the first log entry of the owner's log in
//! the cluster scope. A voter signs the cluster's own log with the key of the certificate authority. Unsigned data is
//! not applied, shown or forwarded. Therefore a node cannot create, change, omit or restore an entry of another node,
//! and cannot claim that another node has left a network or started a new generation. `logs/signing.rs` defines what is
//! signed. One signature covers all writes of a node within a millisecond: 90 bytes, and 40 µs at each receiver.
//!
//! A message is rejected if it exceeds a limit, or contradicts itself, the request, or this node's own logs.
//! Rejections are counted by reason ([`RejectReason`]) and by sender ([`NetDbStats::faulty`], metrics, a log line at most every
//! ten seconds). Every table that messages can fill has a limit; a log has at most 2²⁰ entries.
//!
//! **Not** prevented: a member can stay silent or send outdated data; other members send the current data. A member
//! can claim to be synced, or to have entries that it lacks, and so end a barrier or the state `syncing` too early.
//!
//! Sources: state-based CRDTs (Shapiro et al., 2011), dotted version sets (Preguiça et al., 2012), bimodal multicast
//! (Birman et al., 1999).

mod attach;
mod barrier;
mod change;
mod config;
mod delivery;
mod error;
#[doc(hidden)]
pub mod fingerprints;
mod gossip;
mod logs;
mod message;
mod receive;
mod rejection;
mod republish;
mod settings;
mod sync;
mod write;

use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

pub(crate) use self::attach::LISTED_TABLE;
#[doc(hidden)]
pub use self::sync::{ReplicaLag, SyncFailure};
use self::{
    barrier::Barriers,
    delivery::DeliveryLog,
    gossip::{Gossip, QueuedMessage},
    logs::{LogStore, PendingLogs, Replica, VisibleEntry},
    message::ProgressQuery,
    sync::{AntiEntropy, DELAYS_PER_RESPONSE, Gaps, SyncContext, start_burst},
};
pub use self::{
    barrier::{BarrierId, BarrierResult},
    change::{EntryChange, EntryChangeKind, EntryView, RemovalReason},
    config::{NetDbConfig, PushScheme},
    delivery::Delivery,
    error::WriteError,
    logs::{LogView, NetworkListing},
    message::LogId,
    rejection::RejectReason,
    settings::{GossipSetting, GossipSettingError, GossipSettings},
    sync::{ACCEPT_UNSYNCED_AFTER, CallId, STREAM_RETRIED_AFTER, StreamCall},
    write::PutMode,
};
use crate::{
    model::{Boot, Generation, Hlc, Instant, Key, NetworkId, NodeId, Now, TableName, mix},
    wire::{
        record::{self, RecordKind},
        signature::Signer,
    },
};

/// Table of the cluster scope: the networks that a node is attached to. The key is the network id and the node id (4
/// and 8 bytes, big endian), so two owners never write the same key. The value is empty.
pub const ATTACH_TABLE: &str = "attach";
/// Table of the cluster scope: the log heads at which a new generation has rewritten all entries of the former one.
/// The key is the node id (8 bytes, big endian).
pub const READY_TABLE: &str = "ready";

/// Limit of nodes to which a new log entry is pushed immediately.
pub const PUSHES_MAX: usize = 8;
/// Limit of randomly selected nodes among them.
pub const RANDOM_MAX: usize = 4;
/// Ring distance up to which nodes send a digest to a member that has come up.
const DIGEST_RING_DISTANCE: usize = 2;

/// Counters since the start of the database.
#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub struct NetDbStats {
    /// Log entries applied.
    pub applied: u64,
    /// Received log entries that were already known.
    pub duplicates: u64,
    /// Rejected messages by reason.
    pub refused: BTreeMap<RejectReason, u64>,
    /// The sender of the last rejected message of each reason.
    pub refused_last: BTreeMap<RejectReason, NodeId>,
    /// Protocol violations by sender, for the senders with the most.
    pub faulty: BTreeMap<NodeId, u64>,
    /// Floor increases, of own and of other logs.
    pub floors_raised: u64,
    /// Applied snapshots: responses that list which log entries below the floor still exist.
    pub snapshots: u64,
    /// Generations that replaced a former generation that was still visible.
    pub generations_replaced: u64,
    /// Sync requests sent.
    pub syncs: u64,
    /// Bytes of sync requests sent.
    pub sync_bytes: u64,
    /// Send queues dropped at their limit.
    pub overflows: u64,
    /// Log entries and control messages that wait to be sent, for all nodes.
    pub queued: u64,
}

/// Identifies a write, so that a barrier can wait until other nodes have it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WriteId {
    /// The log that contains the write.
    pub log: LogId,
    /// The number of the log entry.
    pub seq: u64,
    /// The time of the write.
    pub written: Hlc,
}

/// Progress of the initial sync of a network since this node attached to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SyncState {
    /// No member has answered yet.
    Syncing,
    /// The complete state of a member has been received.
    Synced,
    /// There are members, but none of them answers.
    Degraded,
}

impl SyncState {
    /// Returns the value in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Syncing => "syncing",
            Self::Synced => "synced",
            Self::Degraded => "degraded",
        }
    }
}

/// A record to send to the network database of another node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NetDbRecord {
    /// The receiver.
    pub to: NodeId,
    /// The kind of the record.
    pub kind: RecordKind,
    /// The body, at most [`BODY_MAX`] bytes.
    pub body: Vec<u8>,
}

/// The longest body of a record. The datagram also carries the boot id of the recipient.
pub const BODY_MAX: usize = record::BODY_MAX - record::RECIPIENT_BOOT_LEN;

/// The replicated network database of one node.
#[derive(Debug)]
pub struct NetDb {
    config: Arc<NetDbConfig>,
    store: LogStore,
    pending: PendingLogs,
    gossip: Gossip,
    sync: AntiEntropy,
    gaps: Gaps,
    barriers: Barriers,
    /// The writes that a member needs before it drops the entries of this node's former generation.
    ready_writes: Vec<WriteId>,
    /// The networks to which this node is attached without an entry.
    implicit: BTreeSet<NetworkId>,
    is_follower: bool,
    deliveries: Option<DeliveryLog>,
}

impl NetDb {
    /// Creates the database of node `me`. It carries only the cluster scope.
    ///
    /// **Invariant:** each start of a node has a new generation; otherwise one number could identify two log entries.
    pub fn new(
        config: NetDbConfig,
        (me, generation): (NodeId, Generation),
        signer: Arc<dyn Signer>,
        seed: u64,
        now: Now,
    ) -> Self {
        let config = Arc::new(config);
        let mut db = Self {
            store: LogStore::new(Arc::clone(&config), me, generation, signer, mix(seed), now),
            pending: PendingLogs::default(),
            gossip: Gossip::new(Arc::clone(&config), me, seed, now.instant),
            sync: AntiEntropy::new(Arc::clone(&config), now.instant),
            gaps: Gaps::default(),
            barriers: Barriers::default(),
            ready_writes: Vec::new(),
            implicit: BTreeSet::new(),
            is_follower: false,
            deliveries: None,
            config,
        };
        let (sync, mut parts) = db.sync_parts();
        sync.begin_initial_sync(&mut parts, now.instant, NetworkId::CLUSTER);
        db
    }

    /// Returns the anti-entropy, and the parts that it works on.
    fn sync_parts(&mut self) -> (&mut AntiEntropy, SyncContext<'_>) {
        let parts = SyncContext {
            store: &mut self.store,
            pending: &mut self.pending,
            gossip: &mut self.gossip,
        };
        (&mut self.sync, parts)
    }

    /// Returns the visible entry of a key.
    pub fn get(&self, network: NetworkId, table: &str, key: &[u8]) -> Option<EntryView> {
        let entry = self.store.replica(network)?.get(table, key)?;
        Some(self.view(network, entry))
    }

    /// Returns the visible entries of a network, of one table or of all tables, sorted by table and key.
    pub fn list(&self, network: NetworkId, table: Option<&TableName>) -> Vec<EntryView> {
        let listing = self.listing(network, table);
        listing.map_or_else(Vec::new, |listing| listing.entries(table, &[]).collect())
    }

    /// Returns a copy of a network's entries; `None` if this node does not carry it, or if it lacks the table `needed`.
    #[doc(hidden)]
    pub fn listing(
        &self,
        network: NetworkId,
        needed: Option<&TableName>,
    ) -> Option<NetworkListing> {
        let replica = self.store.replica(network)?;
        let has_table = needed.is_none_or(|table| replica.has_table(table));
        has_table.then(|| replica.listing(self.store.our_id()))
    }

    fn view(
        &self,
        network: NetworkId,
        (table, key, visible): (TableName, Key, VisibleEntry),
    ) -> EntryView {
        EntryView {
            network,
            table,
            key,
            ours: visible.owner == self.store.our_id(),
            value: visible.value,
            owner: visible.owner,
            written: visible.written,
        }
    }

    /// Returns the networks that this node carries, starting with the cluster scope.
    pub fn networks(&self) -> impl Iterator<Item = (NetworkId, SyncState)> {
        self.sync.states()
    }

    /// Returns whether the initial sync of a network has ended; `None` if this node does not carry it.
    pub(crate) fn is_synced(&self, network: NetworkId) -> Option<bool> {
        self.store.replica(network)?;
        Some(self.sync.is_synced(network))
    }

    /// Returns the networks that are in their initial sync, with its start.
    pub(crate) fn initial_syncs(&self) -> impl Iterator<Item = (NetworkId, Instant)> {
        self.sync.initial_syncs()
    }

    /// Returns whether a sync or a digest of a peer has confirmed the entries of a network, or no peer can have any.
    pub(crate) fn is_compared(&self, network: NetworkId) -> bool {
        self.sync.is_compared(network) || !self.store.owners().has_other_writer(network)
    }

    /// Returns the live nodes attached to a network, including this node.
    pub fn attached(&self, network: NetworkId) -> impl Iterator<Item = NodeId> {
        self.store.owners().attached(network)
    }

    /// Returns those of the attached nodes that can have entries in a network.
    #[doc(hidden)]
    pub fn writers(&self, network: NetworkId) -> impl Iterator<Item = NodeId> {
        self.store.owners().writers(network)
    }

    /// Returns the number of stored entries and tombstones of all owners.
    pub fn len(&self) -> usize {
        self.store.replicas().map(Replica::len).sum()
    }

    /// Returns whether no entry or tombstone is stored.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the hash of the shown logs of a network. Equal hashes mean equal entries.
    pub fn root(&mut self, network: NetworkId) -> Option<u64> {
        self.store.root(network)
    }

    /// Returns every stored log with the number of its newest log entry and its floor.
    pub fn logs(&self) -> impl Iterator<Item = (LogId, u64, u64)> {
        let logs = self.store.replicas().flat_map(Replica::logs);
        logs.map(|log| (log.id, log.through, log.floor))
    }

    /// Returns copies of all stored logs with their entries.
    pub fn view_logs(&self) -> Vec<LogView> {
        self.store.replicas().flat_map(logs::view).collect()
    }

    /// Returns the number up to which this node has the cluster log without a gap.
    pub fn cluster_log_position(&self) -> u64 {
        self.store.position(&write::CLUSTER_LOG).0
    }

    /// Returns the counters.
    pub fn stats(&self) -> NetDbStats {
        let logs = self.store.stats;
        let (queued, overflows) = self.gossip.counts();
        let (syncs, sync_bytes) = self.sync.counts();
        NetDbStats {
            applied: logs.applied,
            duplicates: logs.duplicates,
            refused: self.store.rejections.counts(),
            refused_last: self.store.rejections.last(),
            faulty: self.store.rejections.faulty(),
            floors_raised: logs.floors_raised,
            snapshots: logs.snapshots,
            generations_replaced: logs.generations_replaced,
            syncs,
            sync_bytes,
            overflows,
            queued,
        }
    }

    /// Returns the number of messages that were rejected for one reason.
    pub(crate) fn rejected(&self, reason: RejectReason) -> u64 {
        self.store.rejections.count_of(reason)
    }

    /// Counts a message that was rejected before it reached the database.
    pub fn count_rejected_from(&mut self, from: NodeId, reason: RejectReason) {
        self.store.rejections.set_peer(self.gossip.now(), from);
        self.store.rejections.count(reason);
    }

    /// Handles a live member: its entries are shown. If it was down, this node first fetches its later writes.
    pub fn handle_member_up(&mut self, node: NodeId, boot: Boot) {
        self.handle_members_up(&[(node, boot)]);
    }

    /// Handles several live members, like [`Self::handle_member_up`].
    pub fn handle_members_up(&mut self, returned: &[(NodeId, Boot)]) {
        self.handle_members_up_at(self.gossip.now(), returned);
    }

    pub(crate) fn handle_members_up_at(&mut self, now: Instant, returned: &[(NodeId, Boot)]) {
        let owners = self.store.owners();
        let starts = returned
            .iter()
            .filter(|(node, boot)| owners.is_new_boot(*node, *boot));
        (self.sync.burst).record_starts(now, starts.count(), self.gossip.delay());
        self.store.handle_members_up(now, returned);
        self.query_returned_owners(now);
        // Only ring neighbours send it a digest: if all nodes did, n nodes starting together would cause n² digests.
        // The cluster scope stands for the listed networks. Each has another ring, and the member syncs with each sender.
        let mut networks = self.store.networks();
        let owners = self.store.owners();
        let sample = owners.sample_of_listed();
        networks.retain(|network| !owners.is_listed(*network) || Some(*network) == sample);
        networks.retain(|network| !self.sync.burst.covers(*network));
        let (sync, mut parts) = self.sync_parts();
        for &(node, _) in returned {
            parts.gossip.set_checking(node, false);
            let is_near = |network: &NetworkId| {
                parts
                    .store
                    .ring(*network)
                    .is_near(node, DIGEST_RING_DISTANCE)
            };
            if networks.iter().any(is_near) {
                sync.send_digest_to(&mut parts, node, false);
            }
        }
    }

    fn query_returned_owners(&mut self, now: Instant) {
        let overload = DELAYS_PER_RESPONSE * self.gossip.delay();
        while let Some(log) = self.store.poll_head_query(now, overload) {
            let (seq, _) = self.store.position(&log);
            let query = QueuedMessage::ProgressQuery(ProgressQuery { log, seq });
            self.gossip.queues().send_control(log.owner, query);
        }
    }

    /// Returns whether this node still hides entries of a member that had returned at this time, in one network or in any.
    #[doc(hidden)]
    pub fn is_catching_up(&self, network: Option<NetworkId>, time: Instant) -> bool {
        let mut networks = self.store.returning().networks_at(time);
        networks.any(|found| network.is_none_or(|network| network == found))
    }

    /// Handles a member that is down: its entries are hidden, and removed after the retention.
    pub fn handle_member_down(&mut self, now: Instant, node: NodeId) {
        self.store.handle_member_down(now, node);
        self.forget_member(node);
    }

    /// Handles a member that has left: the entries that it wrote up to this boot are dropped.
    pub fn handle_member_left(&mut self, node: NodeId, boot: Boot) {
        self.store.handle_member_left(node, boot);
        self.forget_member(node);
    }

    fn forget_member(&mut self, node: NodeId) {
        let owners = self.store.owners();
        self.pending.retain(|log| !owners.is_expired(log));
        self.gossip.queues().forget(node);
        self.gossip.set_checking(node, false);
        self.sync.client().forget(node);
        self.barriers.finish(self.store.owners(), self.gossip.now());
    }

    /// Sets the members that do not answer or are suspected.
    pub fn set_silent(&mut self, silent: BTreeSet<NodeId>) {
        self.gossip.set_silent(silent);
    }

    /// Sets the number of members of a network up to which the owner of a log entry pushes it to all of them.
    pub fn set_direct_up_to(&mut self, members: usize) {
        self.gossip.set_direct_up_to(members);
    }

    /// Returns all [`GossipSettings`] with their current values, separated by commas.
    pub fn gossip_settings(&self) -> String {
        let active = settings::ActiveSettings {
            config: &self.config,
            direct_up_to: self.gossip.direct_up_to(),
        };
        active.to_string()
    }

    /// Records how the entries of a table arrive, until this node detaches from the network. It replaces an earlier recording.
    pub fn record_deliveries(&mut self, network: NetworkId, table: TableName) {
        self.deliveries = Some(DeliveryLog::new(network, table));
    }

    /// Returns the recording of [`Self::record_deliveries`]. An entry that arrived while its owner was down is missing.
    pub fn deliveries(&self) -> Option<&BTreeMap<Key, Delivery>> {
        self.deliveries.as_ref().map(DeliveryLog::deliveries)
    }

    /// Records the changes after the first `known` ones in the queue.
    fn record_delivery(&mut self, known: usize, delivery: impl Fn(NodeId) -> Delivery) {
        if let Some(log) = &mut self.deliveries {
            log.record(self.store.changes().after(known), delivery);
        }
    }

    /// Sets whether membership has detected packet loss.
    pub fn set_lossy(&mut self, is_lossy: bool) {
        self.gossip.set_lossy(is_lossy);
    }

    /// Waits until every live member of the network has the write, or until `deadline`. [`Self::poll_barrier`]
    /// returns the result.
    pub fn applied(&mut self, now: Now, write: WriteId, deadline: Instant) -> BarrierId {
        self.release_own_entries(now.instant);
        let (me, network) = (self.store.our_id(), write.log.network);
        let lacks = |node: &NodeId| {
            write.log.owner != me || self.store.progress(network, *node) < write.seq
        };
        let others = self.attached(network).filter(|node| *node != me);
        let lagging = others.filter(lacks).collect();
        let id = self.barriers.start(now.instant, write, lagging, deadline);
        self.barriers.finish(self.store.owners(), now.instant);
        id
    }

    /// Returns the other live members that have acknowledged this node's log in a network up to an entry number, and the end of its
    /// former generation. A deletion before the restart has no entry in that log.
    #[doc(hidden)]
    pub fn acknowledged(&self, network: NetworkId, seq: u64) -> impl Iterator<Item = NodeId> {
        self.attached(network).filter(move |node| {
            *node != self.store.our_id()
                && self.store.progress(network, *node) >= seq
                && !self
                    .ready_writes
                    .iter()
                    .any(|write| self.lacks(*node, write))
        })
    }

    /// Returns the writes that a live member must still acknowledge to confirm the end of this node's former generation.
    #[doc(hidden)]
    pub fn unacknowledged_ready_writes(&self) -> Vec<WriteId> {
        let mut writes = self.ready_writes.clone();
        writes.retain(|write| {
            self.store
                .owners()
                .alive()
                .any(|node| self.lacks(node, write))
        });
        writes
    }

    /// Returns whether another member of a network has not acknowledged a write in this node's current log there.
    fn lacks(&self, node: NodeId, write: &WriteId) -> bool {
        let network = write.log.network;
        self.store.progress(network, node) < write.seq
            && node != self.store.our_id()
            && self.store.owners().is_attached(node, network)
            && self.store.our_log(network) == Some(write.log)
    }

    pub(crate) fn cancel_barrier(&mut self, id: BarrierId) {
        self.barriers.cancel(id);
    }

    /// Returns the next finished barrier.
    pub fn poll_barrier(&mut self) -> Option<(BarrierId, BarrierResult)> {
        self.barriers.poll()
    }

    /// Returns the next network whose sync state has changed, and its new state.
    pub fn poll_synced(&mut self) -> Option<(NetworkId, SyncState)> {
        self.sync.poll_changed()
    }

    /// Returns the next change of a visible entry.
    pub fn poll_change(&mut self) -> Option<EntryChange> {
        self.store.changes().pop()
    }

    /// Returns the next record to send.
    pub fn poll_transmit(&mut self) -> Option<NetDbRecord> {
        for node in self.gossip.take_overflowed() {
            let (sync, mut parts) = self.sync_parts();
            sync.send_digest_to(&mut parts, node, false);
        }
        self.gossip.poll_transmit(&mut self.store)
    }

    /// Returns the next request to send on a stream.
    pub fn poll_stream(&mut self) -> Option<StreamCall> {
        self.sync.client().poll_call()
    }

    /// Handles the response to a [`StreamCall`]. A response to a cancelled request is ignored.
    pub fn handle_stream_reply(
        &mut self,
        now: Now,
        id: CallId,
        reply: &[u8],
    ) -> Result<(), RejectReason> {
        self.gossip.queues().set_now(now.instant);
        self.store.rejections.set_peer(now.instant, id.to);
        let known = self.store.changes().len();
        let (sync, mut parts) = self.sync_parts();
        let result = sync.handle_reply(&mut parts, now, id, reply);
        self.record_delivery(known, |_| Delivery::AntiEntropy);
        self.forward_new_entries(now.instant, true);
        self.attach_for_older_members(now);
        result
    }

    /// Handles the failure of a [`StreamCall`].
    pub fn handle_stream_failed(&mut self, now: Instant, id: CallId) {
        let (sync, mut parts) = self.sync_parts();
        sync.handle_failed(&mut parts, now, id);
    }

    /// Called when a stream shows that the certificate of a member has expired.
    pub(crate) fn handle_expired_certificate(&mut self, member: NodeId) {
        self.sync.lag.handle_expired(member);
    }

    /// Returns whether no sync with a member has succeeded since its certificate expired.
    pub(crate) fn has_expired_certificate(&self, member: NodeId) -> bool {
        self.sync.lag.has_expired(member)
    }

    /// Returns the networks in which this node lacks changes that a live member has.
    pub(crate) fn lags(&self) -> Vec<ReplicaLag> {
        self.sync.lag.lags(&self.store)
    }

    /// Compares all shared networks with a member immediately instead of at its next digest.
    pub fn sync_with(&mut self, now: Instant, node: NodeId) {
        let (sync, mut parts) = self.sync_parts();
        sync.sync_with(&mut parts, now, node);
    }

    /// Fetches all networks from a member whose attachments are not known yet.
    pub(crate) fn sync_with_seed(&mut self, now: Instant, node: NodeId) {
        let (sync, mut parts) = self.sync_parts();
        for network in parts.store.networks() {
            sync.schedule_sync(parts.store, node, network);
        }
        sync.start_sync(&mut parts, now, node);
    }

    /// Called when the node begins to search its seeds for a synced member.
    pub(crate) fn begin_search(&mut self, now: Instant) {
        let (sync, mut parts) = self.sync_parts();
        sync.begin_search(&mut parts, now);
    }

    pub(crate) fn end_search(&mut self, now: Instant) {
        self.sync.end_search(&self.store, now);
    }

    pub(crate) fn is_searching(&self) -> bool {
        self.sync.is_searching()
    }

    /// Sends other nodes no logs of owners that are down, and uses a tree while many nodes start. Releases before 0.6.0 lack that.
    pub(crate) fn use_shared_secret(&mut self) {
        self.store.passes_on_only_live_owners = true;
        self.sync.burst.enable();
    }

    /// Returns whether many nodes are starting. Their logs then arrive in rounds.
    #[doc(hidden)]
    pub fn has_start_burst(&self) -> bool {
        self.sync.burst.is_active()
    }

    /// Returns whether a new node should leave its first writes to these rounds. Under overload, nodes arrive late.
    pub(crate) fn reports_start_burst(&self) -> bool {
        self.sync.burst.is_reported() || (self.has_start_burst() && self.gossip.is_overloaded())
    }

    /// Called when a member list reports that many nodes are starting.
    pub(crate) fn begin_start_burst(&mut self, now: Instant) {
        self.sync.burst.begin(now);
    }

    /// While many nodes are starting, returns the member to ask for its member list if this node lacks one, and when to check again.
    pub(crate) fn member_list_source(&mut self) -> (Option<NodeId>, Duration) {
        let parent = start_burst::parent(&mut self.store);
        let parent = parent.filter(|_| self.store.owners().has_unknown());
        (parent, start_burst::round_time(&mut self.sync_parts().1))
    }

    /// Returns a member that must know this node, because it collects the logs of starting nodes.
    pub(crate) fn poll_introduction(&mut self) -> Option<NodeId> {
        self.sync.burst.poll_root()
    }

    /// Drops all state of a member that has been gone for long.
    pub(crate) fn forget_owner(&mut self, node: NodeId) {
        self.store.forget_owner(node);
    }

    /// Adds digests that are due soon to a datagram that is sent to this random node anyway.
    pub fn piggyback_digests(&mut self, now: Now, node: NodeId) {
        let (sync, mut parts) = self.sync_parts();
        sync.piggyback_digests(&mut parts, now, node);
        self.push_new_entries(now.instant);
    }

    /// Returns when [`Self::handle_timeout`] must be called next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let timeouts = [
            self.gossip.poll_timeout(),
            self.gaps.poll_timeout(),
            self.store.owners().poll_timeout(),
            self.store.returning().poll_timeout(),
            self.store.held_until(),
            self.sync.poll_timeout(),
            self.barriers.poll_timeout(),
        ];
        timeouts.into_iter().flatten().min()
    }

    /// Records that a timer of the node for `deadline` has expired now. Late timers show overload.
    pub(crate) fn record_wake(&mut self, now: Instant, deadline: Instant) {
        self.gossip.record_wake(now, deadline);
    }

    /// Returns how long this node waits for a processor; zero unless it is overloaded.
    pub fn overload_delay(&self) -> Duration {
        self.gossip.delay()
    }

    /// Runs all expired timers.
    pub fn handle_timeout(&mut self, now: Now) {
        self.gossip.queues().handle_timeout(now.instant);
        self.gossip.repeat_checks(now.instant, &mut self.store);
        self.republish_future_entries(now);
        self.query_returned_owners(now.instant);
        if self.store.held_until().is_some_and(|at| at <= now.instant) {
            self.release_own_entries(now.instant);
        }
        let mut parts = SyncContext {
            store: &mut self.store,
            pending: &mut self.pending,
            gossip: &mut self.gossip,
        };
        let record = |to, log, up_to| {
            if let Some(deliveries) = &mut self.deliveries {
                deliveries.record_pull(to, log, up_to);
            }
        };
        self.gaps.send_due_pulls(
            &mut parts,
            &mut self.sync,
            &self.config,
            now.instant,
            record,
        );
        if parts.store.expire_owners(now.instant) {
            self.sync.client().repeat_in_flight();
        }
        self.barriers.finish(parts.store.owners(), now.instant);
        for (node, query) in self.barriers.due_queries(now.instant) {
            let query = QueuedMessage::ProgressQuery(query);
            parts.gossip.queues().send_control(node, query);
        }
        self.sync.handle_timeout(&mut parts, now);
        if !parts.gossip.reannounce(now.instant, parts.store) {
            self.sync.send_digests(&mut parts, true, None);
        }
        self.push_new_entries(now.instant);
    }

    /// Sends new log entries to other nodes.
    fn push_new_entries(&mut self, now: Instant) {
        self.forward_new_entries(now, false);
    }

    /// The same for log entries that may have been fetched on a stream.
    fn forward_new_entries(&mut self, now: Instant, is_fetched: bool) {
        while let Some(new) = self.store.poll_forward() {
            let network = new.log.network;
            if new.log.owner == self.store.our_id() && self.sync.burst.withholds(now, network) {
                self.sync.burst.announce_soon(now);
                continue;
            }
            let is_repaired = new.from.is_some() && (is_fetched || self.gaps.contains(&new.log));
            // The tree brings it to the others. If each of them passed on each new log, their overload would not end.
            let is_costly = is_repaired || (new.from.is_some() && self.gossip.is_overloaded());
            if is_costly && self.sync.burst.covers(network) {
                continue;
            }
            let ring = self.store.ring(network);
            if is_repaired {
                self.gossip.forward_repaired(now, ring, new);
            } else {
                self.gossip.push_entry(now, ring, new);
            }
            if ring.is_large() {
                self.sync.record_root(&mut self.store, now, network);
            }
        }
    }

    /// Marks all networks as synced, and packs the data that [`Self::clone_state_from`] shares. The simulator
    /// uses both to create clusters that have run for a long time.
    pub(crate) fn mark_synced(&mut self) {
        self.store.pack();
        for network in self.store.networks() {
            self.sync.set_state(network, SyncState::Synced);
        }
    }

    /// Replaces the state of all networks that both nodes carry by that of `other`. `other` must be synced, have all
    /// of this node's logs, and know the same members. Both nodes share the memory until one of them changes it.
    pub(crate) fn clone_state_from(&mut self, other: &Self) {
        for network in self.store.clone_logs_from(&other.store) {
            self.sync.set_state(network, SyncState::Synced);
        }
    }
}

#[cfg(test)]
mod tests;
