//! The SWIM protocol of one node: foca, the member table, probes and suspicions.
//!
//! This file is the interface. `incoming` checks received claims, `timeouts` performs the actions with a deadline, and `changes`
//! applies the results of both.

mod changes;
mod incoming;
mod timeouts;

use std::{
    collections::{BTreeSet, VecDeque},
    net::SocketAddr,
};

use foca::Timer;
use rand::{SeedableRng, rngs::StdRng};

use self::changes::{PUSH_MEMBERS_MAX, UpdateContext};
use super::{
    ClusterSizeTuning, Identity, MemberHealth, MemberHistory, MemberStatus, MemberUpdate,
    MembershipConfig, MembershipError, MembershipEvent, MembershipStats, OutgoingRecord,
    SwimMember,
    contact::Contact,
    direct_confirmation::PendingConfirmations,
    foca_adapter::FocaAdapter,
    history::{TransitionCause, TransitionKind, TransitionLog},
    identity::OwnState,
    local_pause::PauseDetector,
    neighbours::RingNeighbours,
    outbox::{Outbox, members_record},
    overload::{SlowMembers, Slowdown},
    packet::Packet,
    probe::CurrentProbe,
    probe_stats::ProbeStats,
    push_batch::PushBatch,
    suspicions::{Suspect, Suspicions},
    table::MemberTable,
    timer_queue::TimerQueue,
};
use crate::model::{Instant, NodeId, first_revision};

/// Capacity that the empty event queue keeps.
const EVENTS_KEPT: usize = 64;

/// An action with a deadline.
#[derive(Debug, Clone)]
enum MembershipTimer {
    /// Return a timer to foca.
    Foca(Timer<Identity>),
    /// Notify a suspect, until the given time or until it refutes.
    NotifySuspect(Suspect, Instant),
    /// Mark a member down that another node claims to be down, unless it has refuted.
    ConfirmDown(Suspect),
    /// Suspect a member that did not confirm whether it left.
    ConfirmationTimeout(NodeId),
    /// Mark a ring neighbour down that this node suspects, unless it has refuted.
    SuspicionTimeout(Suspect),
    /// Perform an action that was due at the given time, unless overload extends its deadline.
    Extended(Instant, Box<Self>),
    /// Contact known members while none has answered.
    RetryAnnouncement,
    /// Contact a member that is down.
    ContactDownMember,
    /// Contact members that failed recently.
    ContactFailedMembers,
    /// Remove members that left long ago.
    RemoveDeparted,
}

/// The SWIM protocol of one node. Its inputs are decoded and free of duplicates.
///
/// A call into foca is always followed by [`Self::apply_output`], which keeps the fields consistent.
pub(super) struct Swim {
    config: MembershipConfig,
    own: OwnState,
    foca: FocaAdapter,
    table: MemberTable,
    history: TransitionLog,
    timers: TimerQueue<MembershipTimer>,
    outbox: Outbox,
    pushes: PushBatch,
    events: VecDeque<MembershipEvent>,
    /// See [`Self::poll_forgotten`].
    forgotten: Vec<NodeId>,
    probe: CurrentProbe,
    probe_stats: ProbeStats,
    neighbours: RingNeighbours,
    suspicions: Suspicions,
    /// Members that were asked on a stream to confirm a claim about themselves.
    confirmations: PendingConfirmations,
    contact: Contact,
    /// Whether the sender of the last ack has seen the same live members.
    is_agreed: bool,
    /// The last member that has needed others to probe this node.
    indirect_pinger: Option<NodeId>,
    pauses: PauseDetector,
    slowdown: Slowdown,
    slow_members: SlowMembers,
    /// Whether the three fields above get their inputs. Only experiments turn that off.
    adapts_to_overload: bool,
    rng: StdRng,
    stats: MembershipStats,
}

impl Swim {
    pub(super) fn new(
        config: MembershipConfig,
        identity: Identity,
        seed: u64,
        now: Instant,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut swim = Self {
            foca: FocaAdapter::new(&config, identity, StdRng::from_rng(&mut rng)),
            outbox: Outbox::new(&config),
            pushes: PushBatch::default(),
            slowdown: Slowdown::new(&config, now),
            slow_members: SlowMembers::default(),
            adapts_to_overload: true,
            config,
            own: OwnState::new(identity),
            table: MemberTable::default(),
            history: TransitionLog::new(first_revision(identity.node, identity.boot, seed)),
            timers: TimerQueue::new(),
            events: VecDeque::new(),
            forgotten: Vec::new(),
            probe: CurrentProbe::default(),
            probe_stats: ProbeStats::default(),
            neighbours: RingNeighbours::default(),
            suspicions: Suspicions::default(),
            confirmations: PendingConfirmations::default(),
            contact: Contact::new(now),
            is_agreed: false,
            indirect_pinger: None,
            pauses: PauseDetector::default(),
            rng,
            stats: MembershipStats::default(),
        };
        swim.record_own_transition(now, TransitionKind::Joined, TransitionCause::Started);
        swim.start_timers(now);
        swim
    }

    /// Handles a packet. `bytes` contains its encoding, which is rewritten if updates must be kept from foca. Returns whether the
    /// packet was accepted.
    pub(super) fn handle_packet(
        &mut self,
        now: Instant,
        mut packet: Packet,
        bytes: &mut Vec<u8>,
    ) -> Result<bool, MembershipError> {
        let from = packet.header.src.node;
        self.stats.packets += 1;
        if !self.accept(now, &packet)? {
            self.stats.stale += 1;
            return Ok(false);
        }
        self.record_packet(now, &packet.header);
        if packet.header.message == foca::Message::TurnUndead {
            self.mark_down_unconfirmed();
        }

        let accepted = self.filter_updates(now, Some(from), packet.members.clone());
        if packet.members != accepted {
            packet.members = accepted;
            bytes.clear();
            packet.write(bytes);
        }
        let about = packet.mentioned_nodes();
        let context = UpdateContext {
            from: Some(from),
            known_elsewhere: packet.header.message == foca::Message::Feed,
            unchanged: packet.header.message != foca::Message::TurnUndead
                && self.table.agrees_with(&packet.sender())
                && packet
                    .members
                    .iter()
                    .all(|update| self.table.agrees_with(update)),
            about: Some(&about),
            ..UpdateContext::default()
        };
        let output = self.foca.handle_packet(bytes);
        self.apply_output(now, output, context);
        if packet.header.message == foca::Message::Announce && context.unchanged {
            self.send_departed_members(now, packet.header.src);
        }
        Ok(true)
    }

    /// Counts a further ack of a probe, for the estimate of packet loss.
    pub(super) fn handle_repeated_ack(&mut self, ack: &Packet) {
        self.probe.handle_packet(&ack.header);
    }

    /// Handles pushed updates, and forwards those that are new.
    pub(super) fn handle_updates(
        &mut self,
        now: Instant,
        from: NodeId,
        updates: Vec<MemberUpdate>,
    ) {
        self.contact.record_answer(now);
        if updates.iter().any(|claim| self.own.is_declared_down(claim)) {
            self.mark_down_unconfirmed();
        }
        if let Some(row) = self.table.get(from)
            && row.member.state == MemberStatus::Down
            && !self.table.is_unconfirmed(from)
        {
            // The sender is alive. After this notification it rejoins with a new identity.
            let (sender, update) = (row.member.identity, row.to_update());
            self.send_correction(now, sender, update);
        }
        self.apply_updates(now, Some(from), updates);
    }

    /// Records the hash of the live members in an ack. Returns whether this node has the same.
    pub(super) fn compare_hash(&mut self, hash: u32) -> bool {
        self.is_agreed = hash == self.short_hash();
        self.is_agreed
    }

    /// Requests the member list of a member, because this node may have missed an update.
    pub(super) fn repair_from(&mut self, now: Instant, member: Identity) {
        self.stats.repairs += 1;
        self.announce_to(now, member);
    }

    /// If this node has left, notifies the sender of a datagram again. Returns whether it has left.
    pub(super) fn notify_left(&mut self, now: Instant, sender: NodeId) -> bool {
        let has_left = self.own.has_left;
        if let Some(sender) = self.table.member(sender).filter(|_| has_left) {
            self.send_correction(now, sender.identity, self.as_member());
        }
        has_left
    }

    /// Handles the answer to a stream ping: it confirms a claim, or counts as the ack of the current probe.
    pub(super) fn handle_stream_pong(&mut self, now: Instant, member: MemberUpdate) {
        if self.own.has_left {
            return;
        }
        self.contact.record_answer(now);
        self.probe_stats.record_stream_answer(now, member.identity);
        let node = member.identity.node;
        self.neighbours.record_packet(now, node);
        let is_confirmation = self.handle_confirmation(now, member);
        let awaited = self.probe.awaited(member.identity);
        let Some(number) = awaited.filter(|_| member.state == MemberStatus::Alive) else {
            // The answer is too late for the probe, or has another identity.
            if !is_confirmation {
                self.apply_updates(now, Some(node), vec![member]);
            }
            return;
        };
        self.probe.end();
        self.stats.stream_pongs += 1;
        let ack = Packet::from_member(&member, self.own.identity, foca::Message::Ack(number));
        let mut bytes = Vec::new();
        ack.write(&mut bytes);
        let output = self.foca.handle_packet(&bytes);
        let context = UpdateContext {
            from: Some(node),
            ..UpdateContext::default()
        };
        self.apply_output(now, output, context);
    }

    /// Records that an authenticated datagram of any type arrived from `node`.
    pub(super) fn record_datagram(&mut self, now: Instant, node: NodeId) {
        self.contact.record_datagram(now);
        self.neighbours.record_packet(now, node);
        if self.table.suspects().contains(&node)
            && let Some(update) = self.table.get(node).map(|row| row.to_update())
        {
            // The suspect is alive. It is notified so that it refutes: the suspecting node may be unable to reach it,
            // and foca does not end a suspicion that it only received.
            self.send_correction(now, update.identity, update);
        }
    }

    /// Applies a member list, and announces this node if no member has answered yet.
    pub(super) fn apply_list(&mut self, now: Instant, members: Vec<MemberUpdate>) {
        if self.own.has_left {
            return;
        }
        self.apply_updates(now, None, members);
        self.table.pack();
        if !self.contact.has_answer() {
            self.announce(now);
        }
    }

    /// Applies the member list of a node that may belong to another group, and sends each group the members of the other one.
    pub(super) fn merge_list(&mut self, now: Instant, from: NodeId, members: Vec<MemberUpdate>) {
        let alive = members.iter().filter(|member| member.state.is_alive());
        let listed: BTreeSet<NodeId> = alive.map(|member| member.identity.node).collect();
        let own_group = self.table.alive().map(SwimMember::to_update);
        let unlisted: Vec<MemberUpdate> = own_group
            .filter(|member| !listed.contains(&member.identity.node))
            .collect();
        if unlisted.is_empty() || self.own.has_left {
            return self.apply_list(now, members);
        }
        self.apply_updates(now, Some(from), members);
        if let Some(peer) = self.table.member(from).map(|member| member.identity) {
            for chunk in unlisted.chunks(PUSH_MEMBERS_MAX) {
                self.outbox.send_members(now, &mut self.rng, peer, chunk);
            }
        }
    }

    pub(super) fn use_shared_secret(&mut self) {
        self.table.use_shared_secret();
    }

    pub(super) fn keep_listed(&mut self, member: NodeId, is_kept: bool) {
        self.table.keep_listed(member, is_kept);
    }

    /// Returns the next member that is no longer listed, in a cluster with a shared secret.
    pub(super) fn poll_forgotten(&mut self) -> Option<NodeId> {
        self.forgotten.pop()
    }

    /// Announces this node to a member that has just become reachable.
    pub(super) fn contact(&mut self, now: Instant, node: NodeId) {
        if let Some(member) = self.table.member(node).filter(|_| !self.own.has_left) {
            self.announce_to(now, member.identity);
            self.send_own_state(now, Some(node));
        }
    }

    pub(super) fn introduce(&mut self, node: NodeId) {
        if let Some(member) = self.table.member(node) {
            let record = members_record(member.identity, &[self.own.to_update()]);
            self.outbox.send_once(record);
        }
    }

    pub(super) fn is_agreed(&self) -> bool {
        self.is_agreed
    }

    pub(super) fn poll_indirect_pinger(&mut self) -> Option<NodeId> {
        self.indirect_pinger.take()
    }

    pub(super) fn set_distant(&mut self, node: NodeId, is_distant: bool) {
        let added = (MembershipConfig::wan().suspect_for).saturating_sub(self.config.suspect_for);
        self.slow_members
            .set_distant(node, is_distant.then_some(added));
    }

    /// Removes a node from the cluster for good. Later claims that it is alive are ignored.
    pub(super) fn remove(&mut self, now: Instant, node: NodeId) {
        self.table.exclude(node);
        let known = self.table.get(node).map(|row| row.to_update());
        if let Some(known) = known.filter(|known| known.state != MemberStatus::Left) {
            let state = MemberStatus::Left;
            self.apply_updates(now, None, vec![MemberUpdate { state, ..known }]);
        }
    }

    /// Leaves the cluster and notifies all live members.
    pub(super) fn leave(&mut self, now: Instant) {
        if self.own.has_left {
            return;
        }
        self.own.has_left = true;
        self.record_own_transition(now, TransitionKind::Left, TransitionCause::SelfReport);
        self.timers.clear();
        self.neighbours = RingNeighbours::default();
        self.probe = CurrentProbe::default();
        self.pushes = PushBatch::default();
        for member in self.table.alive() {
            let own = [self.own.to_update()];
            self.outbox
                .send_members(now, &mut self.rng, member.identity, &own);
        }
    }

    pub(super) fn ignore_overload(&mut self) {
        self.adapts_to_overload = false;
    }

    /// Extends deadlines if this node has woken up late.
    fn adapt_to_overload(&mut self, now: Instant) {
        let (earliest, deadline) = (self.poll_timeout(), self.next_deadline());
        self.slowdown
            .record_wake(now, earliest.unwrap_or(now), &self.config);
        let postponement = deadline.and_then(|at| self.pauses.check(now, at, &self.config));
        if let Some(postponement) = postponement {
            self.postpone(postponement);
        }
    }

    /// Performs all actions that are due.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.adapts_to_overload {
            self.adapt_to_overload(now);
        }
        self.outbox.send_copies(now, &mut self.rng);
        self.continue_probe(now);
        self.check_neighbours(now);
        while let Some(timer) = self.timers.take(now) {
            self.handle_or_extend(now, now, timer);
        }
        self.push(now, None, &[]);
    }

    /// Returns the next deadline for [`Self::handle_timeout`].
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let timeouts = [
            self.outbox.next_copy(),
            self.pushes.poll_timeout(),
            self.next_deadline(),
            self.slowdown.next_check(),
        ];
        timeouts.into_iter().flatten().min()
    }

    /// Returns the next record to send.
    pub(super) fn poll_transmit(&mut self) -> Option<OutgoingRecord> {
        self.outbox.poll_transmit()
    }

    /// Returns the next event.
    pub(super) fn poll_event(&mut self) -> Option<MembershipEvent> {
        let event = self.events.pop_front();
        if event.is_none() {
            // One member list can add as many events as there are members.
            self.events.shrink_to(EVENTS_KEPT);
        }
        event
    }

    /// Returns the target of a probe that has just started, once.
    pub(super) fn poll_probe_target(&mut self) -> Option<NodeId> {
        self.probe.poll_started()
    }

    /// Returns the next member to ask on a stream.
    pub(super) fn poll_stream_ping(&mut self) -> Option<NodeId> {
        let node = self.probe.poll_stream_ping()?;
        self.stats.stream_pings += 1;
        self.probe_stats.record_stream_ping(node);
        Some(node)
    }

    /// Returns the settings for the current size of the cluster.
    pub(super) fn size_tuning(&self) -> ClusterSizeTuning {
        self.foca.size_tuning(&self.config)
    }

    /// Returns this node's own state, as other nodes should see it.
    pub(super) fn as_member(&self) -> MemberUpdate {
        self.own.to_update()
    }

    /// Returns the address of a known node.
    pub(super) fn address(&self, node: NodeId) -> Option<SocketAddr> {
        if node == self.own.identity.node {
            return Some(self.own.identity.addr);
        }
        self.table.member(node).map(|member| member.identity.addr)
    }

    /// Returns the claimed address of a member while the claim is being verified, otherwise the known one.
    pub(super) fn stream_address(&self, node: NodeId) -> Option<SocketAddr> {
        let claimed = self.confirmations.claimed_address(node);
        claimed.or_else(|| self.address(node))
    }

    /// Returns the suspects and the neighbours that do not answer.
    pub(super) fn unresponsive(&self) -> BTreeSet<NodeId> {
        let mut unresponsive = self.table.suspects().clone();
        unresponsive.extend(self.neighbours.unresponsive());
        unresponsive
    }

    /// Returns whether datagrams to this node are lost, judged by repeated pings and their acks.
    pub(super) fn is_lossy(&self) -> bool {
        self.config.copies > 1 && self.probe.is_lossy()
    }

    /// Returns the factor by which overload slows failure detection down.
    pub(super) fn slowdown(&self) -> u32 {
        self.slowdown.factor()
    }

    /// Returns the probe statistics of a member.
    pub(super) fn health(&self, node: NodeId) -> MemberHealth {
        self.probe_stats.health(node)
    }

    /// Returns the state changes of all members.
    pub(super) fn history(&self) -> MemberHistory<'_> {
        MemberHistory::new(&self.history, &self.table)
    }

    /// Returns the counters.
    pub(super) fn stats(&self) -> MembershipStats {
        MembershipStats {
            overflows: self.outbox.overflows(),
            ..self.stats
        }
    }

    /// Returns the settings.
    pub(super) fn config(&self) -> &MembershipConfig {
        &self.config
    }

    /// Returns the other members.
    pub(super) fn members(&self) -> &MemberTable {
        &self.table
    }

    /// Returns a hash of the live members. Nodes that see the same live members have the same hash.
    pub(super) fn hash(&self) -> u64 {
        let own = (!self.own.has_left).then_some(&self.own.identity);
        self.table.hash_with(own)
    }

    /// Returns the lower half of the hash, which acks carry.
    pub(super) fn short_hash(&self) -> u32 {
        self.hash() as u32
    }
}

#[cfg(test)]
impl Swim {
    pub(super) fn inject(
        &mut self,
        now: Instant,
        from: Option<NodeId>,
        updates: Vec<MemberUpdate>,
    ) {
        self.apply_updates(now, from, updates);
    }

    pub(super) fn history_mut(&mut self) -> &mut TransitionLog {
        &mut self.history
    }

    pub(super) fn is_notifying(&self) -> bool {
        self.suspicions.is_notifying()
    }

    pub(super) fn agrees_with_foca(&self) -> bool {
        self.foca
            .members()
            .all(|member| self.table.agrees_with(&member))
    }
}
