//! The membership state machine. Inputs are records and deadlines; outputs are records, events and the next deadline.

use std::{collections::BTreeSet, net::SocketAddr};

use super::{
    ClusterSizeTuning, Identity, MemberHealth, MemberHistory, MemberStatus, MemberUpdate,
    MembershipConfig, MembershipError, MembershipEvent, MembershipStats, OutgoingRecord,
    PacketError, SwimMember,
    direct_confirmation::PendingConfirmations,
    duplicates::DuplicateFilter,
    history::{TransitionCause, TransitionKind},
    local_pause::PauseDetector,
    neighbours::RingNeighbours,
    packet::{self, PREAMBLE_LEN, Packet},
    probe::CurrentProbe,
    swim::{MembershipTimer, Swim, UpdateContext},
};
use crate::{
    model::{Instant, Mutation, NodeId},
    wire::record::BODY_MAX,
};

/// Capacity that the empty event queue keeps.
const EVENTS_KEPT: usize = 64;

/// Number of acks in a row with a different hash before the member list is requested. While an update spreads, hashes
/// differ for a moment.
const DIFFERENCES: u32 = 2;

/// The members of the cluster, as this node sees them.
///
/// After each `handle_*`, `apply` or `leave`, call the `poll_*` methods until they return `None`. Events are never dropped, so
/// their queue grows by what one call adds.
pub struct Membership {
    pub(super) swim: Swim,
    duplicates: DuplicateFilter,
    /// Members that were asked on a stream to confirm a claim about themselves.
    pub(super) confirmations: PendingConfirmations,
    pub(super) pauses: PauseDetector,
    /// Number of acks in a row whose hash of members differs from ours.
    differences: u32,
    scratch: Vec<u8>,
}

impl Membership {
    /// Creates the state machine of a node that knows no other member. The same seed and inputs give the same
    /// outputs.
    pub fn new(config: MembershipConfig, identity: Identity, seed: u64, now: Instant) -> Self {
        let identity = Identity {
            // The IPv6 flow label and scope id are not transmitted.
            addr: SocketAddr::new(identity.addr.ip(), identity.addr.port()),
            ..identity
        };
        let mut machine = Self {
            duplicates: DuplicateFilter::new(config.copy_gap.end * 3),
            swim: Swim::new(config, identity, seed, now),
            confirmations: PendingConfirmations::default(),
            pauses: PauseDetector::default(),
            differences: 0,
            scratch: Vec::with_capacity(PREAMBLE_LEN + BODY_MAX),
        };
        machine
            .swim
            .record_own_transition(now, TransitionKind::Joined, TransitionCause::Started);
        machine.swim.start_timers(now);
        machine
    }

    /// Handles a SWIM packet. `from` is its authenticated sender.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), MembershipError> {
        if self.notify_left(now, from) {
            return Ok(());
        }
        let (is_ping, is_ack) = (packet::is_ping(body), packet::is_ack(body));
        let is_duplicate = self.duplicates.is_duplicate(now, from, body);
        if is_duplicate && !is_ping && !is_ack {
            self.swim.stats.copies_dropped += 1;
            return Ok(());
        }
        let (body, hash) = packet::split_hash(body)?;
        let mut packet = self.read_packet(from, body)?;
        if is_duplicate && is_ack {
            self.swim.stats.copies_dropped += 1;
            self.swim.probe.handle_packet(&packet.header);
            return Ok(());
        }
        self.swim.stats.packets += 1;
        if !self.accept(now, &packet)? {
            self.swim.stats.stale += 1;
            return Ok(());
        }
        self.swim.record_packet(now, &packet.header);
        if packet.header.message == foca::Message::TurnUndead {
            self.swim.mark_down_unconfirmed();
        }

        let accepted = self.filter_updates(now, Some(from), packet.members.clone());
        if packet.members != accepted {
            packet.members = accepted;
            self.scratch.clear();
            packet.write(&mut self.scratch);
        }
        let about = packet.mentioned_nodes();
        let context = UpdateContext {
            from: Some(from),
            known_elsewhere: packet.header.message == foca::Message::Feed,
            unchanged: packet.header.message != foca::Message::TurnUndead
                && self.swim.table.agrees_with(&packet.sender())
                && packet
                    .members
                    .iter()
                    .all(|update| self.swim.table.agrees_with(update)),
            about: Some(&about),
            ..UpdateContext::default()
        };
        let output = self.swim.foca.handle_packet(&self.scratch);
        self.swim.apply_output(now, output, context);
        if let Some(hash) = hash {
            self.compare_hash(now, from, hash);
        }
        if packet.header.message == foca::Message::Announce && context.unchanged {
            self.swim.send_departed_members(now, packet.header.src);
        }
        Ok(())
    }

    /// Handles pushed updates. `from` is their authenticated sender. Updates that are new to this node are forwarded.
    pub fn handle_update(
        &mut self,
        now: Instant,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), MembershipError> {
        if self.notify_left(now, from) {
            return Ok(());
        }
        if self.duplicates.is_duplicate(now, from, body) {
            self.swim.stats.copies_dropped += 1;
            return Ok(());
        }
        let updates = packet::read_members(body)?;
        self.swim.contact.record_answer(now);
        if updates
            .iter()
            .any(|claim| self.swim.own.is_declared_down(claim))
        {
            self.swim.mark_down_unconfirmed();
        }
        if let Some(row) = self.swim.table.get(from)
            && row.member.state == MemberStatus::Down
            && !self.swim.table.is_unconfirmed(from)
        {
            // The sender is alive. After this notification it rejoins with a new identity.
            let (sender, update) = (row.member.identity, row.to_update());
            self.swim.send_correction(now, sender, update);
        }
        self.apply_updates(now, Some(from), updates);
        Ok(())
    }

    /// Handles the answer to a stream ping. TLS has authenticated the member.
    ///
    /// An answer before the end of the probe period counts as the ack. A late or missing answer has no effect, so a crash is
    /// detected as fast as without stream pings.
    pub fn handle_stream_pong(&mut self, now: Instant, member: MemberUpdate) {
        if self.swim.own.has_left {
            return;
        }
        self.swim.contact.record_answer(now);
        self.swim
            .probe_stats
            .record_stream_answer(now, member.identity);
        let node = member.identity.node;
        self.swim.neighbours.record_packet(now, node);
        let is_confirmation = self.handle_confirmation(now, member);
        let awaited = self.swim.probe.awaited(member.identity);
        let Some(number) = awaited.filter(|_| member.state == MemberStatus::Alive) else {
            // The answer is too late for the probe, or has another identity.
            if !is_confirmation {
                self.apply_updates(now, Some(node), vec![member]);
            }
            return;
        };
        self.swim.probe.end();
        self.swim.stats.stream_pongs += 1;
        let ack = Packet::from_member(&member, self.swim.own.identity, foca::Message::Ack(number));
        let mut bytes = Vec::new();
        ack.write(&mut bytes);
        let output = self.swim.foca.handle_packet(&bytes);
        let context = UpdateContext {
            from: Some(node),
            ..UpdateContext::default()
        };
        self.swim.apply_output(now, output, context);
    }

    /// Records that an authenticated datagram of any type arrived from `node`.
    pub fn record_datagram(&mut self, now: Instant, node: NodeId) {
        self.swim.neighbours.record_packet(now, node);
        if self.swim.table.suspects().contains(&node)
            && let Some(update) = self.swim.table.get(node).map(|row| row.to_update())
        {
            // The suspect is alive. It is notified so that it refutes: the suspecting node may be unable to reach it,
            // and foca does not end a suspicion that it only received.
            self.swim.send_correction(now, update.identity, update);
        }
    }

    /// Applies a member list from a stream or from disk. Its entries are not forwarded. If no node has answered yet,
    /// this node then announces itself to the members.
    pub fn apply(&mut self, now: Instant, members: Vec<MemberUpdate>) {
        if self.swim.own.has_left {
            return;
        }
        self.apply_updates(now, None, members);
        self.swim.table.pack();
        if !self.swim.contact.has_answer() {
            self.swim.announce(now);
        }
    }

    /// Removes a node from the cluster for good. Later claims that it is alive are ignored.
    pub fn remove(&mut self, now: Instant, node: NodeId) {
        self.swim.table.exclude(node);
        let known = self.swim.table.get(node).map(|row| row.to_update());
        if let Some(known) = known.filter(|known| known.state != MemberStatus::Left) {
            let state = MemberStatus::Left;
            self.apply_updates(now, None, vec![MemberUpdate { state, ..known }]);
        }
    }

    /// Leaves the cluster and notifies all live members. After that, this node stops probing and ignores updates. A
    /// node that still sends to it is notified again.
    pub fn leave(&mut self, now: Instant) {
        let swim = &mut self.swim;
        if swim.own.has_left {
            return;
        }
        swim.own.has_left = true;
        swim.record_own_transition(now, TransitionKind::Left, TransitionCause::SelfReport);
        swim.timers.clear();
        swim.neighbours = RingNeighbours::default();
        swim.probe = CurrentProbe::default();
        for Identity { node, addr, .. } in swim.table.alive().map(|member| member.identity) {
            let goodbye = [swim.own.to_update()];
            swim.outbox
                .send_members(now, &mut swim.rng, (node, addr), &goodbye);
        }
    }

    /// Returns the next deadline for [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Instant> {
        let timeouts = [self.swim.outbox.next_copy(), self.swim.next_deadline()];
        timeouts.into_iter().flatten().min()
    }

    /// Performs all actions that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        let swim = &mut self.swim;
        let deadline = swim.next_deadline();
        let postponement = deadline.and_then(|at| self.pauses.check(now, at, &swim.config));
        if let Some(postponement) = postponement {
            swim.postpone(postponement);
        }
        swim.outbox.send_copies(now, &mut swim.rng);
        swim.continue_probe(now);
        swim.check_neighbours(now);
        while let Some(timer) = self.swim.timers.take(now) {
            if let MembershipTimer::ConfirmationTimeout(node) = timer {
                self.handle_confirmation_timeout(now, node);
            } else {
                self.swim.handle_timer(now, timer);
            }
        }
    }

    /// Returns the next record to send.
    pub fn poll_transmit(&mut self) -> Option<OutgoingRecord> {
        self.swim.outbox.poll_transmit()
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<MembershipEvent> {
        let event = self.swim.events.pop_front();
        if event.is_none() {
            // One member list can add as many events as there are members.
            self.swim.events.shrink_to(EVENTS_KEPT);
        }
        event
    }

    /// Returns the target of a probe that has just started, once. It is a random member.
    pub fn poll_probe_target(&mut self) -> Option<NodeId> {
        self.swim.probe.poll_started()
    }

    /// Returns the next member to ask on a stream. Its answer is its own [`as_member`](Self::as_member).
    ///
    /// Like the TCP ping of memberlist, this distinguishes a node that is down from a network that drops UDP. It runs in parallel
    /// with the indirect probes.
    pub fn poll_stream_ping(&mut self) -> Option<NodeId> {
        let node = self.swim.probe.poll_stream_ping()?;
        self.swim.stats.stream_pings += 1;
        self.swim.probe_stats.record_stream_ping(node);
        Some(node)
    }

    /// Returns the settings.
    pub fn config(&self) -> &MembershipConfig {
        &self.swim.config
    }

    /// Returns the settings for the current size of the cluster.
    pub fn size_tuning(&self) -> ClusterSizeTuning {
        self.swim.foca.size_tuning(&self.swim.config)
    }

    /// Returns this node's own state, as other nodes should see it.
    pub fn as_member(&self) -> MemberUpdate {
        self.swim.own.to_update()
    }

    /// Returns the state of all members, this node included, for streams and for the data file.
    pub fn list(&self) -> Vec<MemberUpdate> {
        let others = self.swim.table.rows().map(|row| row.to_update());
        others.chain([self.as_member()]).collect()
    }

    /// Returns all other members, including those that are down or have left.
    pub fn members(&self) -> impl Iterator<Item = &SwimMember> {
        self.swim.table.rows().map(|row| &row.member)
    }

    /// Returns another member, even if it is down or has left.
    pub fn member(&self, node: NodeId) -> Option<&SwimMember> {
        self.swim.table.get(node).map(|row| &row.member)
    }

    /// Returns the other members that count as alive.
    pub fn alive(&self) -> impl Iterator<Item = NodeId> {
        self.swim.table.alive().map(|member| member.identity.node)
    }

    /// Returns whether a node counts as alive. This node does until it leaves.
    pub fn is_alive(&self, node: NodeId) -> bool {
        if node == self.swim.own.identity.node {
            return !self.swim.own.has_left;
        }
        self.member(node)
            .is_some_and(|member| member.state.is_alive())
    }

    /// Returns whether a member was marked down while this node may have been partitioned, so that it may be alive.
    pub fn is_unconfirmed(&self, node: NodeId) -> bool {
        self.swim.table.is_unconfirmed(node)
    }

    /// Returns whether a node was [removed](Self::remove).
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.swim.table.is_removed(node)
    }

    /// Returns the address of a known node.
    pub fn address(&self, node: NodeId) -> Option<SocketAddr> {
        if node == self.swim.own.identity.node {
            return Some(self.swim.own.identity.addr);
        }
        self.member(node).map(|member| member.identity.addr)
    }

    /// Returns the address for a stream to a member: the claimed new address while a claim is being verified,
    /// otherwise the known one.
    pub fn stream_address(&self, node: NodeId) -> Option<SocketAddr> {
        let claimed = self.confirmations.claimed_address(node);
        claimed.or_else(|| self.address(node))
    }

    /// Returns the suspects and the neighbours that do not answer. Records sent to them may be lost.
    pub fn unresponsive(&self) -> BTreeSet<NodeId> {
        let mut unresponsive = self.swim.table.suspects().clone();
        unresponsive.extend(self.swim.neighbours.unresponsive());
        unresponsive
    }

    /// Returns whether datagrams to this node are lost, judged by repeated pings and their acks.
    pub fn is_lossy(&self) -> bool {
        self.swim.config.copies > 1 && self.swim.probe.is_lossy()
    }

    /// Returns the probe statistics of a member.
    pub fn health(&self, node: NodeId) -> MemberHealth {
        self.swim.probe_stats.health(node)
    }

    /// Returns the state changes of all members.
    pub fn history(&self) -> MemberHistory<'_> {
        MemberHistory::new(&self.swim.history, &self.swim.table)
    }

    /// Returns the counters.
    pub fn stats(&self) -> MembershipStats {
        MembershipStats {
            overflows: self.swim.outbox.overflows(),
            ..self.swim.stats
        }
    }

    /// Decodes a packet. Its bytes and preamble are left in `scratch`, from which foca reads them.
    fn read_packet(&mut self, from: NodeId, body: &[u8]) -> Result<Packet, PacketError> {
        if body.len() > BODY_MAX {
            return Err(PacketError::Trailing(body.len() - BODY_MAX));
        }
        let own = self.swim.own.identity;
        self.scratch.clear();
        packet::write_preamble(&mut self.scratch, from, own);
        self.scratch.extend_from_slice(body);
        let packet = Packet::read(&self.scratch)?;
        let about_us = packet
            .third_party()
            .is_some_and(|third| third.node == own.node);
        if from == own.node || about_us {
            return Err(PacketError::Circular);
        }
        Ok(packet)
    }

    /// If this node has left, notifies the sender of a datagram again. Returns whether it has left.
    fn notify_left(&mut self, now: Instant, sender: NodeId) -> bool {
        let has_left = self.swim.own.has_left;
        if let Some(sender) = self.member(sender).filter(|_| has_left) {
            self.swim
                .send_correction(now, sender.identity, self.as_member());
        }
        has_left
    }

    /// Compares our member hash with that of a node that has answered. If they stay different, requests its member
    /// list: SWIM updates are gossiped a limited number of times, so this node may have missed one.
    fn compare_hash(&mut self, now: Instant, from: NodeId, hash: u32) {
        if hash == self.swim.short_hash() || self.config().mutated.has(Mutation::RepairNothing) {
            self.differences = 0;
            return;
        }
        self.differences += 1;
        let from = self.member(from).map(|member| member.identity);
        if let Some(from) = from.filter(|_| self.differences >= DIFFERENCES) {
            self.differences = 0;
            self.swim.stats.repairs += 1;
            self.swim.announce_to(now, from);
        }
    }
}
