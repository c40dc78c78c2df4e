//! One cluster node. It connects the modules of `core` in the direction of the data flow.
//!
//! ```text
//! datagram ──► envelope ──► records ──► membership ──► up, down ──┐
//!                              └──────────────────────────► netdb ◄┘──► changes ──► stale entries ──► watch history
//! datagrams ◄── envelope ◄── one batch per destination ◄── membership, netdb
//! ```
//!
//! The same state machine runs under tokio in production and, in thousands of instances, in the simulator.

mod backlog;
mod clock_offsets;
mod completeness;
mod compression;
mod io;
mod member_list;
mod paths;
mod propagation;
#[cfg(test)]
mod restart_tests;
mod sending;
mod shared_secret;
mod stale;
mod streamed_datagrams;
mod traffic;
mod udp_paths;

use std::collections::{BTreeSet, VecDeque};

pub use clock_offsets::ClockComparison;
pub use io::{DatagramError, NodeConfig, NodeEvent, NodeStats, NodeStreamError, Transmit};
#[doc(hidden)]
pub use member_list::SeedList;
pub use member_list::decode_member_list;
#[doc(hidden)]
pub use paths::PortTransmit;
pub use propagation::PropagationDelays;
pub use udp_paths::BlockedUdp;

use self::{
    backlog::Backlog,
    clock_offsets::{ASKED_FOR_WRITE, ClockOffsets},
    member_list::MemberListRequests,
    traffic::SentBytes,
    udp_paths::UdpPaths,
};
use super::{
    membership::{Identity, MemberStatus, MemberUpdate, Membership, MembershipEvent},
    model::{Boot, Hlc, Instant, Key, NetworkId, NodeId, Now, OwnedLogEntry, TableName, Value},
    netdb::{
        BarrierId, CallId, EntryView, NetDb, NetworkListing, PutMode, RejectReason, StreamCall,
        WriteError, WriteId,
    },
    paths::{PathInput, Paths},
    stale::StaleEntries,
    watch::{ChangeHistory, WatchFilter},
    wire::{
        codec,
        envelope::{OpenedDatagram, Opener, Sealer},
        keyring::Keyring,
        record::{RecordKind, records},
        versions::{ACCEPTS_FUTURE_SINCE, PeerVersions},
    },
};

/// Maximum number of queued events. At the limit, the oldest is dropped; its receiver can read the current state
/// instead.
const EVENTS_MAX: usize = 65_536;
/// Capacity that the empty event queue keeps.
const EVENTS_KEPT: usize = 64;

/// First byte of a stream request and of its reply: the type of the request.
const SYNC: u8 = 0;
const MEMBERS: u8 = 1;
const PING: u8 = 2;
const DATAGRAMS: u8 = 3;
const LAST_DATAGRAM: u8 = 4;
/// Replaces [`MEMBERS`] in a reply while many nodes start. Only clusters with a shared secret use it.
const MEMBERS_IN_BURST: u8 = 5;
const COMPRESSED_SYNC: u8 = 6;
/// Stream request for the member list. A joining node sends it when it only knows an address.
pub const MEMBERS_REQUEST: &[u8] = &[MEMBERS];

/// The state machine of one cluster node: membership, network DB and watch history.
pub struct Node {
    started: Instant,
    /// From this time on, a node that has reached no peer serves its own entries.
    isolated_at: Instant,
    /// The networks that count as synced only because all other members were down.
    synced_alone: BTreeSet<NetworkId>,
    sealer: Sealer,
    opener: Opener,
    versions: PeerVersions,
    udp_paths: UdpPaths,
    paths: Paths,
    clocks: ClockOffsets,
    membership: Membership,
    netdb: NetDb,
    stale: StaleEntries,
    history: ChangeHistory,
    backlog: Backlog,
    delays: PropagationDelays,
    ready: VecDeque<Transmit>,
    port_transmits: VecDeque<PortTransmit>,
    events: VecDeque<NodeEvent>,
    calls: VecDeque<StreamCall>,
    /// Records of [`Self::send_record`], not yet sent.
    custom_records: VecDeque<(NodeId, RecordKind, Vec<u8>)>,
    member_lists: MemberListRequests,
    oversized_records: u64,
    /// See [`Self::carry_only_built_in`].
    is_light: bool,
    stats: NodeStats,
    sent: SentBytes,
}

impl Node {
    /// Creates a node that knows no other member.
    pub fn new(config: NodeConfig, now: Now) -> Self {
        let NodeConfig {
            cluster,
            node,
            addr,
            boot,
            generation,
            keyring,
            signer,
            newest,
            membership,
            netdb,
            seed,
        } = config;
        let versions = PeerVersions::new(newest);
        let netdb_seed = seed.rotate_left(32);
        let identity = Identity {
            node,
            addr,
            boot,
            rejoin: 0,
        };
        Self {
            started: now.instant,
            isolated_at: now.instant + completeness::ISOLATED_AFTER,
            synced_alone: BTreeSet::new(),
            sealer: Sealer::new(cluster, node, boot, &keyring),
            opener: Opener::new(cluster, node, keyring).reading_up_to(versions.newest()),
            versions,
            udp_paths: UdpPaths::default(),
            paths: Paths::new(signer.clone(), seed.rotate_left(16)),
            clocks: ClockOffsets::default(),
            membership: Membership::new(membership, identity, seed, now.instant),
            netdb: NetDb::new(netdb, (node, generation), signer, netdb_seed, now),
            stale: StaleEntries::new(node),
            history: ChangeHistory::new(node, boot, netdb_seed),
            backlog: Backlog::default(),
            delays: PropagationDelays::default(),
            ready: VecDeque::new(),
            port_transmits: VecDeque::new(),
            events: VecDeque::new(),
            calls: VecDeque::new(),
            custom_records: VecDeque::new(),
            member_lists: MemberListRequests::new(now.instant),
            oversized_records: 0,
            is_light: false,
            stats: NodeStats::default(),
            sent: SentBytes::default(),
        }
    }

    /// Replaces the keys for encryption and decryption. Datagrams that are already encrypted do not change.
    pub fn set_keyring(&mut self, keyring: Keyring) {
        self.sealer.set_keyring(&keyring);
        self.opener.set_keyring(keyring);
    }

    /// Sends a record of any type to a node. Nodes that do not know the type skip it.
    ///
    /// It is sent before all other records for that node. If the queue is full, it is dropped.
    pub fn send_record(&mut self, to: NodeId, kind: RecordKind, body: Vec<u8>) {
        if self.custom_records.len() < EVENTS_MAX {
            self.custom_records.push_back((to, kind, body));
        }
    }

    /// Handles a datagram that was received over UDP.
    pub fn handle_datagram(&mut self, now: Now, datagram: &[u8]) -> Result<(), DatagramError> {
        let received = self.receive_datagram(now, datagram);
        self.handle_backlog(now, usize::MAX);
        received
    }

    /// As [`Self::handle_datagram`], but only queues the records of the network DB for [`Self::handle_backlog`]. So probes are answered
    /// before signatures are verified.
    pub fn receive_datagram(&mut self, now: Now, datagram: &[u8]) -> Result<(), DatagramError> {
        let opened = self.opener.open(datagram)?;
        self.udp_paths.record_datagram(now.instant, opened.from);
        self.handle_opened(now, &opened)
    }

    fn handle_opened(&mut self, now: Now, opened: &OpenedDatagram) -> Result<(), DatagramError> {
        if self.membership.is_removed(opened.from) {
            self.stats.from_removed += 1;
            return Err(DatagramError::Removed { from: opened.from });
        }
        self.membership.record_datagram(now.instant, opened.from);
        let sender = self.membership.member(opened.from);
        if sender.is_some_and(|sender| sender.state == MemberStatus::Down) {
            self.udp_paths
                .handle_datagram_of_down_member(now.instant, opened.from);
        }
        let from = (opened.from, opened.boot);
        self.versions.handle_sealed(from.0, from.1, opened.version);
        let mut is_for_this_boot = true;
        for record in records(&opened.payload) {
            let Ok((kind, body)) = record else {
                self.netdb
                    .count_rejected_from(opened.from, RejectReason::Malformed);
                self.process_outputs(now);
                return Err(DatagramError::Truncated { from: opened.from });
            };
            if kind == RecordKind::VERSION {
                // A later version may send more bytes than the newest version that it supports.
                if let Some(newest) = body.first() {
                    self.versions.handle_announced(from.0, from.1, *newest);
                }
            } else if kind == RecordKind::RECIPIENT_BOOT {
                is_for_this_boot =
                    *body == self.membership.as_member().identity.boot.0.to_be_bytes();
            } else if !is_for_this_boot && !is_membership_record(kind) {
                self.stats.for_former_start += 1;
            } else {
                self.handle_record(now, opened.from, kind, body);
            }
        }
        self.process_outputs(now);
        Ok(())
    }

    fn handle_record(&mut self, now: Now, from: NodeId, kind: RecordKind, body: &[u8]) {
        match kind {
            RecordKind::FOCA | RecordKind::MEMBERS => {
                let taken = if kind == RecordKind::FOCA {
                    self.membership.handle_datagram(now.instant, from, body)
                } else {
                    self.membership.handle_update(now.instant, from, body)
                };
                if let Err(error) = taken {
                    self.stats.membership_errors += 1;
                    tracing::debug!(%from, %error, "invalid membership record, dropped");
                }
            }
            RecordKind::PUSH
            | RecordKind::IHAVE
            | RecordKind::PULL
            | RecordKind::DIGEST
            | RecordKind::CHECKS_PUSHES
            | RecordKind::PROGRESS_QUERY
            | RecordKind::PROGRESS_REPORT => self.backlog.push(from, kind, body),
            RecordKind::CLOCK => {
                if let Some(answer) = self.clocks.handle_record(now, from, body) {
                    self.send_record(from, RecordKind::CLOCK, answer);
                }
                self.update_clock_offset();
            }
            RecordKind::PATH => self.handle_path_record(now.instant, from, None, None, body),
            _ => self.stats.unknown_records += 1,
        }
    }

    /// Answers a stream request from another node: a sync request, a request for the member list, a stream ping, or
    /// datagrams that UDP does not deliver.
    pub fn handle_stream(
        &mut self,
        now: Now,
        from: NodeId,
        request: &[u8],
    ) -> Result<Vec<u8>, NodeStreamError> {
        let request = compression::unpack(request).inspect_err(|_| {
            self.netdb
                .count_rejected_from(from, RejectReason::Malformed);
        })?;
        let reply = match request.split_first() {
            Some((&SYNC, request)) => {
                let reply = self
                    .netdb
                    .handle_stream(from, request)
                    .map_err(NodeStreamError::Sync)?;
                Ok(self.pack_sync_response(&reply))
            }
            Some((&MEMBERS, [])) => Ok(with_type(
                if self.netdb.reports_start_burst() {
                    MEMBERS_IN_BURST
                } else {
                    MEMBERS
                },
                &codec::encode(&self.membership.list_for(from)),
            )),
            Some((&PING, [])) => Ok(with_type(
                PING,
                &codec::encode(&self.membership.as_member()),
            )),
            Some((&DATAGRAMS, datagrams)) => self.handle_streamed_datagrams(now, from, datagrams),
            Some((&LAST_DATAGRAM, [])) => Ok(self.report_last_datagram(now.instant, from)),
            Some(_) | None => {
                self.netdb
                    .count_rejected_from(from, RejectReason::Malformed);
                Err(NodeStreamError::Unknown)
            }
        };
        reply.inspect(|reply| self.sent.add_stream_message(reply))
    }

    /// Handles the reply to a [`StreamCall`].
    pub fn handle_stream_reply(
        &mut self,
        now: Now,
        call: CallId,
        reply: &[u8],
    ) -> Result<(), NodeStreamError> {
        self.paths.handle_stream_reply(call.to);
        if call.is_datagrams() {
            return self.handle_datagrams_reply(now.instant, call.to, reply);
        }
        // An empty reply has no type, and is rejected below.
        let reply = compression::unpack(reply).unwrap_or_default();
        // A node that its seed has not answered in time may learn of the others only from this list.
        if reply.first() == Some(&MEMBERS_IN_BURST) && !self.netdb.has_start_burst() {
            self.netdb.begin_start_burst(now.instant);
        }
        let taken = match (call.started_at(), reply.split_first()) {
            (None, Some((&SYNC, reply))) => self
                .netdb
                .handle_stream_reply(now, call, reply)
                .map_err(NodeStreamError::Sync),
            (Some(asked), Some((&MEMBERS | &MEMBERS_IN_BURST, list))) => codec::decode(list)
                .map(|members| self.apply_member_list(now.instant, asked, members))
                .map_err(NodeStreamError::Members),
            (Some(asked), Some((&PING, member))) => {
                self.handle_pong(now.instant, asked, call.to, member)
            }
            _ => {
                self.netdb.handle_stream_failed(now.instant, call);
                Err(NodeStreamError::Unknown)
            }
        };
        if let Err(NodeStreamError::Members(_) | NodeStreamError::Unknown) = &taken {
            self.netdb
                .count_rejected_from(call.to, RejectReason::Malformed);
        }
        self.process_outputs(now);
        taken
    }

    /// Compares all shared networks with a member at once: see [`NetDb::sync_with`].
    pub fn sync_with(&mut self, now: Now, node: NodeId) {
        self.netdb.sync_with(now.instant, node);
    }

    /// Handles a [`StreamCall`] that failed or timed out.
    pub fn handle_stream_failed(&mut self, now: Now, call: CallId) {
        // The paths know of a ping since it was sent.
        if call.started_at().is_none() {
            self.inform_paths(now.instant, PathInput::Failure(call.to));
        }
        self.cancel_call(now, call);
    }

    fn cancel_call(&mut self, now: Now, call: CallId) {
        if call.is_datagrams() {
            self.udp_paths.handle_failed(now.instant, call.to);
        }
        self.netdb.handle_stream_failed(now.instant, call);
    }

    /// Handles a [`StreamCall`] that the release of the other node does not offer.
    pub fn handle_stream_not_offered(&mut self, now: Now, call: CallId) {
        if call.is_datagrams() && self.udp_paths.handle_not_offered(now.instant, call.to) {
            self.netdb.sync_with(now.instant, call.to);
        }
        self.cancel_call(now, call);
    }

    /// Performs all actions whose deadline has expired.
    pub fn handle_timeout(&mut self, now: Now) {
        if let Some(deadline) = self.poll_timeout().filter(|at| *at <= now.instant) {
            self.netdb.record_wake(now.instant, deadline);
        }
        if self.clocks.handle_time(now) {
            self.update_clock_offset();
        }
        if self
            .membership
            .poll_timeout()
            .is_some_and(|at| at <= now.instant)
        {
            self.membership.handle_timeout(now.instant);
            if let Some(node) = self.membership.poll_probe_target() {
                self.netdb.piggyback_digests(now, node);
                if let Some(time) = self.clocks.poll_exchange(now) {
                    self.send_record(node, RecordKind::CLOCK, time);
                    self.update_clock_offset();
                }
            }
        }
        self.check_udp_paths(now.instant);
        if self
            .paths
            .poll_timeout()
            .is_some_and(|at| at <= now.instant)
        {
            self.inform_paths(now.instant, PathInput::Timeout);
        }
        if self
            .netdb
            .poll_timeout()
            .is_some_and(|at| at <= now.instant)
        {
            self.netdb.handle_timeout(now);
        }
        if self.member_lists.next.is_some_and(|at| at <= now.instant) {
            self.request_member_list(now.instant);
        }
        self.process_outputs(now);
    }

    /// Returns the next deadline for [`Self::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        let timeouts = [
            self.membership.poll_timeout(),
            self.netdb.poll_timeout(),
            self.member_lists.next,
            self.udp_paths.poll_timeout(),
            self.paths.poll_timeout(),
        ];
        timeouts.into_iter().flatten().min()
    }

    /// Returns the next stream request to send.
    pub fn poll_stream(&mut self) -> Option<StreamCall> {
        let call = self.calls.pop_front();
        let call = call.or_else(|| self.poll_streamed_datagrams()).or_else(|| {
            let StreamCall { id, request } = self.netdb.poll_stream()?;
            let request = self.pack_sync_request(&request);
            Some(StreamCall { id, request })
        });
        call.inspect(|call| self.sent.add_stream_message(&call.request))
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<NodeEvent> {
        let event = self.events.pop_front();
        if event.is_none() {
            self.events.shrink_to(EVENTS_KEPT);
        }
        event
    }

    fn boot_of(&self, node: NodeId) -> Boot {
        let member = self.membership.member(node);
        member.map_or_else(Boot::default, |member| member.identity.boot)
    }

    /// Passes membership events to the network DB, and its changes to the watch history.
    fn process_outputs(&mut self, now: Now) {
        self.netdb.set_lossy(self.membership.is_lossy());
        let unresponsive = self.membership.unresponsive();
        self.follow_membership(now.instant, &unresponsive);
        self.netdb.set_silent(unresponsive);
        let mut up = Vec::new();
        while let Some(event) = self.membership.poll_event() {
            if let MembershipEvent::Down(node)
            | MembershipEvent::Left(node)
            | MembershipEvent::Moved(node, _) = event
            {
                self.udp_paths.forget(node);
                self.clocks.forget(node);
            }
            match event {
                // A node that restarted before its failure was detected is reported as moved, even at the same
                // address.
                MembershipEvent::Up(node) | MembershipEvent::Moved(node, _) => {
                    self.udp_paths.handle_rejoin(node);
                    self.inform_paths(now.instant, PathInput::MemberUp(node));
                    self.delays.ignore_existing(now.wall);
                    up.push((node, self.boot_of(node)));
                }
                MembershipEvent::Down(node) => {
                    self.netdb
                        .handle_members_up_at(now.instant, &std::mem::take(&mut up));
                    self.netdb.handle_member_down(now.instant, node);
                    self.inform_paths(now.instant, PathInput::MemberDown(node));
                }
                MembershipEvent::Left(node) => {
                    self.netdb
                        .handle_members_up_at(now.instant, &std::mem::take(&mut up));
                    self.netdb.handle_member_left(node, self.boot_of(node));
                    self.release_stale(now, node);
                    self.inform_paths(now.instant, PathInput::Removed(node));
                }
                MembershipEvent::Rejoined(_) | MembershipEvent::DuplicateId { .. } => {}
            }
            self.emit(NodeEvent::Member(event));
        }
        self.netdb.handle_members_up_at(now.instant, &up);
        self.follow_merge(now, up.len());
        self.forget_departed(now);
        if let Some(root) = self.netdb.poll_introduction() {
            self.membership.introduce(root);
        }
        while let Some(to) = self.membership.poll_stream_ping() {
            self.calls.push_back(StreamCall {
                id: CallId::external(to, now.instant),
                request: vec![PING],
            });
            self.inform_paths(now.instant, PathInput::Failure(to));
        }
        self.process_path_events(now.instant);
        self.record_changes(now);
        while let Some((network, state)) = self.netdb.poll_synced() {
            self.record_sync_state(network, state);
            self.emit(NodeEvent::Synced(network, state));
        }
        while let Some((id, applied)) = self.netdb.poll_barrier() {
            self.emit(NodeEvent::Barrier(id, applied));
        }
    }

    fn emit(&mut self, event: NodeEvent) {
        if self.events.len() == EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(event);
    }

    /// Applies a member list from disk or from a stream.
    pub fn apply_members(&mut self, now: Now, members: Vec<MemberUpdate>) {
        self.membership.apply(now.instant, members);
        self.process_outputs(now);
    }

    /// Removes a node from the cluster for good: its datagrams are rejected and its entries removed.
    pub fn remove_member(&mut self, now: Now, node: NodeId) {
        self.membership.remove(now.instant, node);
        self.inform_paths(now.instant, PathInput::Removed(node));
        self.process_outputs(now);
        self.release_stale(now, node);
    }

    /// Leaves the cluster and notifies all members. The node must keep running for about a second, so that the
    /// notification arrives.
    pub fn leave(&mut self, now: Now) {
        self.membership.leave(now.instant);
        self.process_outputs(now);
    }

    /// Writes an entry owned by this node.
    pub fn put(
        &mut self,
        now: Now,
        address: (NetworkId, &TableName, &Key),
        value: &Value,
        mode: PutMode,
    ) -> Result<WriteId, WriteError> {
        let written = self.netdb.put(now, address, value, mode);
        self.process_outputs(now);
        written
    }

    /// The first step of [`Self::put`], for an entry that is stored on disk: checks the mode, and returns the timestamp.
    #[doc(hidden)]
    pub fn prepare_put(
        &mut self,
        now: Now,
        address: (NetworkId, &TableName, &Key),
        mode: Option<PutMode>,
    ) -> Result<Hlc, WriteError> {
        self.netdb.prepare_put(now, address, mode)
    }

    /// The second step, which is repeated after each restart: writes the entry with that timestamp.
    #[doc(hidden)]
    pub fn put_at(
        &mut self,
        now: Now,
        address: (NetworkId, &TableName, &Key),
        value: &Value,
        written: Hlc,
    ) -> Result<WriteId, WriteError> {
        let write = self.netdb.put_at(now, address, value, written);
        self.process_outputs(now);
        write
    }

    /// Deletes an entry owned by this node.
    pub fn delete(
        &mut self,
        now: Now,
        address: (NetworkId, &TableName, &Key),
    ) -> Result<WriteId, WriteError> {
        let written = self.netdb.delete(now, address);
        self.process_outputs(now);
        written
    }

    /// Attaches this node to a network.
    pub fn attach(&mut self, now: Now, network: NetworkId) -> Result<(), WriteError> {
        let attached = self.netdb.attach(now, network);
        self.delays.ignore_existing(now.wall);
        self.process_outputs(now);
        attached
    }

    /// States that this node calls [`Self::attach_listed`] for each network of the cluster log. Call it before any write.
    #[doc(hidden)]
    pub fn carry_listed_networks(&mut self) {
        self.netdb.carry_listed_networks();
    }

    /// As [`Self::carry_listed_networks`], but only for the built-in network. Of the cluster scope, such a node watches only members.
    #[doc(hidden)]
    pub fn carry_only_built_in(&mut self) {
        self.is_light = true;
        self.netdb.carry_only_built_in();
    }

    /// As [`Self::attach`], for a network of the cluster log. It writes no entry if all members carry the listed networks.
    #[doc(hidden)]
    pub fn attach_listed(&mut self, now: Now, network: NetworkId) -> Result<(), WriteError> {
        let attached = self.netdb.attach_listed(now, network);
        self.delays.ignore_existing(now.wall);
        self.process_outputs(now);
        attached
    }

    /// Detaches this node from a network.
    pub fn detach(&mut self, now: Now, network: NetworkId) -> Result<(), WriteError> {
        self.synced_alone.remove(&network);
        let detached = self.netdb.detach(now, network);
        self.process_outputs(now);
        detached
    }

    /// See [`NetDb::hold_until_ready`].
    pub fn hold_until_ready(&mut self, now: Now) {
        self.netdb.hold_until_ready(now.instant);
    }

    /// As [`Self::hold_until_ready`], however long the start takes. [`Self::end_hold`] also ends it.
    #[doc(hidden)]
    pub fn hold_without_limit(&mut self) {
        self.netdb.hold_without_limit();
    }

    /// Sends the writes that are held.
    #[doc(hidden)]
    pub fn end_hold(&mut self, now: Now) {
        self.netdb.release_own_entries(now.instant);
    }

    /// Announces that the current generation has written all of this node's entries again after a restart.
    pub fn ready(&mut self, now: Now) -> Result<(), WriteError> {
        let written = self.netdb.ready(now);
        self.process_outputs(now);
        written
    }

    /// Waits until all live members of the version's network have applied it. [`NodeEvent::Barrier`] reports the result,
    /// at the latest at `deadline`.
    pub fn applied(&mut self, now: Now, version: WriteId, deadline: Instant) -> BarrierId {
        let id = self.netdb.applied(now, version, deadline);
        self.process_outputs(now);
        id
    }

    /// Ends a barrier whose result is no longer needed.
    #[doc(hidden)]
    pub fn cancel_barrier(&mut self, id: BarrierId) {
        self.netdb.cancel_barrier(id);
    }

    /// Signs this node's logs again and requests the same from others; see [`NetDb::renew_trust`].
    pub fn renew_trust(&mut self, now: Now) -> Result<(), WriteError> {
        let renewed = self.netdb.renew_trust(now);
        self.process_outputs(now);
        renewed
    }

    /// See [`NetDb::set_direct_up_to`].
    pub fn set_direct_up_to(&mut self, members: usize) {
        self.netdb.set_direct_up_to(members);
    }

    /// Turns off the protection of failure detection against slow nodes, so that an experiment can measure its effect.
    #[doc(hidden)]
    pub fn ignore_overload(&mut self) {
        self.membership.ignore_overload();
    }

    /// See [`NetDb::record_deliveries`].
    pub fn record_deliveries(&mut self, network: NetworkId, table: TableName) {
        self.netdb.record_deliveries(network, table);
    }

    /// Sets whether another voter leads, and therefore sends the cluster log to all nodes.
    pub fn set_follower(&mut self, is_follower: bool) {
        self.netdb.set_follower(is_follower);
    }

    /// Applies entries of the cluster log that Raft has committed; see [`NetDb::handle_cluster_log`].
    pub fn handle_cluster_log(
        &mut self,
        now: Now,
        log_entries: &[OwnedLogEntry],
        floor: u64,
        through: u64,
    ) {
        self.netdb
            .handle_cluster_log(now, log_entries, floor, through);
        self.process_outputs(now);
    }

    /// Returns the visible entries that match a filter, and the revision from which to watch changes.
    pub fn list(&self, filter: &WatchFilter) -> (Vec<EntryView>, u64) {
        let listings = self.listings(filter);
        let entries = listings
            .iter()
            .flat_map(|listing| listing.entries(filter.table.as_ref(), &filter.prefix));
        (entries.collect(), self.history.revision())
    }

    /// Returns copies of the networks in which a filter can match.
    #[doc(hidden)]
    pub fn listings(&self, filter: &WatchFilter) -> Vec<NetworkListing> {
        let listing = |network| self.netdb.listing(network, filter.table.as_ref());
        match filter.network {
            Some(network) => Vec::from_iter(listing(network)),
            None => self
                .netdb
                .networks()
                .filter_map(|(network, _)| listing(network))
                .collect(),
        }
    }

    /// Returns the history of changes.
    pub fn history(&self) -> &ChangeHistory {
        &self.history
    }

    /// Drops the history of changes.
    pub fn forget_changes(&mut self) {
        self.history.forget();
    }

    /// Returns the network database for queries.
    pub fn netdb(&self) -> &NetDb {
        &self.netdb
    }

    /// Returns the membership state machine for queries.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the hash of a network's visible logs. Equal hashes mean equal entries.
    pub fn root(&mut self, network: NetworkId) -> Option<u64> {
        self.netdb.root(network)
    }

    /// Compares the wall clock of this node with those of other members.
    pub fn compare_clocks(&self) -> ClockComparison {
        self.clocks.compare()
    }

    /// Returns whether a write should wait, because this node has just started or its clock was set, and it lacks the time of the
    /// majority. The first call requests that time. An entry keeps its timestamp, so a wrong one would last.
    #[doc(hidden)]
    pub fn poll_clock_comparison(&mut self, now: Now) -> bool {
        if self.clocks.handle_time(now) {
            self.update_clock_offset();
        }
        let members: Vec<NodeId> = self.membership.alive().take(ASKED_FOR_WRITE).collect();
        if !members.is_empty()
            && let Some(time) = self.clocks.poll_exchange_for_write(now)
        {
            for member in members {
                self.send_record(member, RecordKind::CLOCK, time.clone());
            }
        }
        self.clocks.awaits_answers(now.instant)
    }

    /// Returns whether [`Self::poll_clock_comparison`] still waits for answers.
    #[doc(hidden)]
    pub fn awaits_clock_answers(&self, now: Instant) -> bool {
        self.clocks.awaits_answers(now)
    }

    /// Uses the time of the majority for timestamps if this node's clock is wrong.
    fn update_clock_offset(&mut self) {
        let correction = self.clocks.compare().correction();
        self.netdb.set_clock_offset(correction);
        let rejects = self.versions.has_peer_before(ACCEPTS_FUTURE_SINCE);
        self.netdb.set_peers_reject_future(rejects);
        self.delays.set_correction(correction);
    }

    /// Returns how long the entries of other nodes have taken to arrive.
    pub fn propagation_delays(&self) -> &PropagationDelays {
        &self.delays
    }

    /// Returns the size of the sent messages for each kind of content.
    #[doc(hidden)]
    pub fn sent_by_kind(&self) -> Vec<(&'static str, u64)> {
        self.sent.by_kind()
    }

    /// Returns the number of messages that were encrypted with an unknown key, or signed by an unknown authority.
    pub fn messages_with_unknown_key(&self) -> u64 {
        self.opener.rejections().unknown_key + self.netdb.rejected(RejectReason::NotCaSigned)
    }

    /// Returns the counters.
    pub fn stats(&self) -> NodeStats {
        NodeStats {
            datagrams_opened: self.opener.opened(),
            rejections: *self.opener.rejections(),
            negotiated: self.versions.negotiated(),
            blocked_udp: self.udp_paths.blocked(),
            clocks: self.clocks.compare(),
            netdb: self.netdb.stats(),
            membership: self.membership.stats(),
            ..self.stats.clone()
        }
    }
}

/// Returns whether a record belongs to membership. Its updates contain the identity that they are valid for.
fn is_membership_record(kind: RecordKind) -> bool {
    kind == RecordKind::FOCA || kind == RecordKind::MEMBERS
}

fn with_type(tag: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + body.len());
    bytes.push(tag);
    bytes.extend_from_slice(body);
    bytes
}
