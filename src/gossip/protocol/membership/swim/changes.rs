//! Applies the output of foca: its packets and timers, and everything that a change of a member causes.

use std::{net::SocketAddr, time::Duration};

use foca::Timer;
use rand::RngExt;

use super::{MembershipTimer, Swim};
use crate::{
    membership::{
        Identity, MemberStatus, MemberUpdate, MembershipEvent, SwimMember,
        foca_adapter::FocaOutput,
        history::{ChangeSource, TransitionCause, TransitionKind, UpdateSource},
        identity::OwnState,
        outbox::{members_record, swim_record},
        packet::{self, MEMBER_LEN_MAX},
        suspicions::Suspect,
        table::{DEPARTED_MAX, RowChange},
    },
    model::{Boot, Instant, Mutation, NodeId},
    wire::record::BODY_MAX,
};

/// Number of members in one pushed record.
pub(super) const PUSH_MEMBERS_MAX: usize = BODY_MAX / MEMBER_LEN_MAX;

/// Number of random members that receive a pushed update, besides both ring neighbours.
const RANDOM_TARGETS: usize = 2;

/// Context of a call into foca: which members it can change, and the source of the change.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UpdateContext<'a> {
    /// The node that sent the updates. They are not sent back to it.
    pub(super) from: Option<NodeId>,
    /// Members that foca considers down, but that have left.
    pub(super) left: &'a [Identity],
    /// Whether other nodes already have the updates, so that they are not pushed.
    pub(super) known_elsewhere: bool,
    /// Whether no member can have changed.
    pub(super) unchanged: bool,
    /// Sorted ids of the members that can have changed; `None` if any can.
    pub(super) about: Option<&'a [NodeId]>,
    /// Source of the change if no node sent it.
    pub(super) origin: UpdateSource,
}

impl Swim {
    /// Applies updates that were checked before. With `from` set they are forwarded; updates from a list are already known
    /// elsewhere.
    pub(super) fn apply(
        &mut self,
        now: Instant,
        from: Option<NodeId>,
        mut updates: Vec<MemberUpdate>,
    ) {
        if updates.iter().all(|update| self.table.agrees_with(update)) {
            // Without new information, skip the comparison with foca's members, which walks through all of them.
            return self.schedule_retry(now);
        }
        // foca searches all its members for each update.
        updates.retain(|update| {
            update.state != MemberStatus::Alive || !self.table.agrees_with(update)
        });
        let mut about: Vec<NodeId> = updates.iter().map(|update| update.identity.node).collect();
        about.sort_unstable();
        let has_left = |update: &MemberUpdate| update.state == MemberStatus::Left;
        let (gone, others): (Vec<_>, Vec<_>) = updates.into_iter().partition(has_left);
        let left: Vec<Identity> = gone.iter().map(|update| update.identity).collect();
        // At the end of a partition the rings differ, so pushes alone miss some members.
        let has_returned = |update: &MemberUpdate| {
            let known = self.table.member(update.identity.node);
            update.state.is_alive() && known.is_some_and(|known| known.state == MemberStatus::Down)
        };
        let is_gossiped = self.needs_redundancy() || others.iter().any(has_returned);
        let mut output = self.foca.apply(others, from.is_some() && is_gossiped);
        // foca would gossip a leave as a failure, which loses information.
        output.append(self.foca.apply(gone, false));
        let context = UpdateContext {
            from,
            left: &left,
            known_elsewhere: from.is_none(),
            unchanged: false,
            about: Some(&about),
            origin: UpdateSource::MemberList,
        };
        self.apply_output(now, output, context);
    }

    /// Marks a suspect as down or left, unless it has refuted.
    pub(super) fn end_suspicion(
        &mut self,
        now: Instant,
        (identity, incarnation): Suspect,
        state: MemberStatus,
        origin: UpdateSource,
    ) {
        if !self.table.is_suspect(&identity, incarnation) {
            return;
        }
        let is_partitioned = origin == UpdateSource::Timer && self.is_partitioned(now);
        let has_left = state == MemberStatus::Left;
        let update = MemberUpdate {
            identity,
            incarnation,
            state,
        };
        // foca would gossip a leave as a failure, which loses information.
        let output = self.foca.apply([update], !has_left && !is_partitioned);
        let left = [identity];
        let context = UpdateContext {
            known_elsewhere: is_partitioned,
            left: if has_left { &left } else { &[] },
            origin,
            ..UpdateContext::default()
        };
        self.apply_output(now, output, context);
        if is_partitioned {
            self.mark_down_unconfirmed();
        }
    }

    /// Sends the packets and schedules the timers that foca requested, then applies the changes that foca made.
    pub(super) fn apply_output(
        &mut self,
        now: Instant,
        output: FocaOutput,
        context: UpdateContext<'_>,
    ) {
        self.execute(now, output);
        if self.foca.identity() != self.own.identity {
            self.handle_rejoin(now, context.from);
        }
        if !context.unchanged {
            self.apply_foca_changes(now, context);
        }
        self.foca.tune(&self.config, self.table.alive_count() + 1);
        self.schedule_retry(now);
    }

    /// Uses the new identity of this node. The node that reported the old one as down and all other members are notified.
    fn handle_rejoin(&mut self, now: Instant, from: Option<NodeId>) {
        self.own = OwnState::new(self.foca.identity());
        self.record_own_transition(
            now,
            TransitionKind::Returned,
            TransitionCause::PeerReport(from),
        );
        self.events
            .push_back(MembershipEvent::Rejoined(self.own.identity));
        // foca only counts as connected again after an update; an empty one is enough.
        let mut output = self.foca.apply([], false);
        let reporter = from.and_then(|node| Some(self.table.get(node)?.member.identity));
        if let Some(reporter) = reporter {
            output.append(self.foca.announce(reporter));
        }
        self.execute(now, output);
        self.push(now, None, &[self.own.to_update()]);
    }

    /// Compares foca's members with the member table. Differences become events and pushed updates.
    fn apply_foca_changes(&mut self, now: Instant, context: UpdateContext<'_>) {
        let ours = self.own.identity.node;
        let is_about = |node: NodeId| {
            let about = context.about;
            about.is_none_or(|about| about.binary_search(&node).is_ok())
        };
        let is_new =
            |update: &MemberUpdate| update.identity.node != ours && !self.table.agrees_with(update);
        let members = self.foca.members();
        let changed: Vec<MemberUpdate> = members
            .filter(|update| is_about(update.identity.node) && is_new(update))
            .collect();
        debug_assert!(
            self.foca
                .members()
                .all(|update| is_about(update.identity.node) || !is_new(&update)),
            "a member changed that was not part of the update"
        );
        let mut updates = Vec::new();
        for mut update in changed {
            let has_left = context.left.contains(&update.identity)
                || self.table.is_removed(update.identity.node);
            if update.state == MemberStatus::Down && has_left {
                update.state = MemberStatus::Left;
            }
            self.apply_change(now, update, context, &mut updates);
        }
        for identity in context.left {
            let row = self.table.get(identity.node);
            if let Some(mut update) = row.map(|row| row.to_update())
                && update.identity == *identity
                && update.state == MemberStatus::Down
            {
                update.state = MemberStatus::Left;
                self.apply_change(now, update, context, &mut updates);
            }
        }
        if !updates.is_empty() {
            self.update_neighbours(now);
        }
        if !context.known_elsewhere {
            self.push(now, context.from, &updates);
        }
        if self.table.departed_count() > DEPARTED_MAX {
            self.remove_departed(now);
        }
    }

    /// Applies one change to the member table, emits its events, and adds it to `updates` if other nodes need it.
    fn apply_change(
        &mut self,
        now: Instant,
        update: MemberUpdate,
        context: UpdateContext<'_>,
        updates: &mut Vec<MemberUpdate>,
    ) {
        let RowChange {
            before,
            after,
            alternates_with,
            was_hidden,
        } = self.table.set(now, update);
        let node = after.identity.node;
        let claim = self.suspicions.claim((after.identity, after.incarnation));
        let source = ChangeSource {
            from: context.from,
            origin: context.origin,
            claimed_by: claim.map(|(by, _)| by),
            is_removed: self.table.is_removed(node),
            asked_on_stream: self.probe_stats.was_stream_pinged(node),
        };
        if !self.table.is_hidden(node) {
            let listed = before.as_ref().filter(|_| !was_hidden);
            self.history.record_change(now, listed, &after, &source);
        }
        if let Some(before) = before.as_ref().filter(|_| self.adapts_to_overload) {
            self.slow_members
                .record_change(now, before, &after, &self.config);
        }
        if let Some(other) = alternates_with {
            self.report_duplicate_id(node, after.identity.addr, other);
        }
        let was_alive = before.is_some_and(|before| before.state.is_alive());
        let is_alive = after.state.is_alive();
        let moved = is_alive
            && before.is_some_and(|before| address_and_boot(&before) != address_and_boot(&after));
        if moved {
            let addr = after.identity.addr;
            self.events.push_back(MembershipEvent::Moved(node, addr));
        }
        if is_alive && !was_alive {
            self.events.push_back(MembershipEvent::Up(node));
        }
        let known = before.is_some();
        match after.state {
            MemberStatus::Down if was_alive => {
                if self.contact.record_failure(now) {
                    let every = self.config.announce_lost_every;
                    self.schedule(now, every, MembershipTimer::ContactFailedMembers);
                }
                self.events.push_back(MembershipEvent::Down(node));
            }
            MemberStatus::Left if known => self.events.push_back(MembershipEvent::Left(node)),
            MemberStatus::Suspect if self.table.is_near(self.own.identity.node, node) => {
                self.start_notifying(now, (after.identity, after.incarnation));
            }
            MemberStatus::Alive
            | MemberStatus::Suspect
            | MemberStatus::Down
            | MemberStatus::Left => {}
        }
        let renamed = before.is_some_and(|before| before.identity != after.identity);
        let refuted = after.state == MemberStatus::Alive
            && before.is_some_and(|before| before.state == MemberStatus::Suspect);
        let left = known && after.state == MemberStatus::Left;
        // A late suspicion delays confirming the member down.
        let suspected = known && after.state == MemberStatus::Suspect;
        if was_alive != is_alive || (is_alive && renamed) || refuted || suspected || left {
            updates.push(update);
        }
    }

    pub(super) fn report_duplicate_id(
        &mut self,
        node: NodeId,
        holder: SocketAddr,
        other: SocketAddr,
    ) {
        self.events.push_back(MembershipEvent::DuplicateId {
            node,
            holder,
            other,
        });
    }

    /// Stores a transition of this node.
    pub(super) fn record_own_transition(
        &mut self,
        now: Instant,
        kind: TransitionKind,
        cause: TransitionCause,
    ) {
        self.history
            .record_own(now, self.own.to_update(), kind, cause);
    }

    /// Removes members that left long ago, and the oldest of those that are down or gone above their limit.
    pub(super) fn remove_departed(&mut self, now: Instant) {
        let memory = self.config.remember_left_for;
        for identity in self.table.expired_members(now, memory) {
            if !self.table.is_hidden(identity.node) {
                self.history.record_expired(now, identity);
            }
            self.foca.forget(identity);
            self.table.remove(identity.node);
            self.forget(identity.node);
        }
        for identity in self.table.hide_departed(now) {
            self.history.record_expired(now, identity);
            self.forget(identity.node);
        }
    }

    /// Releases the state of a member that is no longer listed.
    fn forget(&mut self, node: NodeId) {
        self.probe_stats.forget(node);
        self.slow_members.forget(node);
        if self.table.has_shared_secret() {
            self.forgotten.push(node);
        }
    }

    /// Returns whether this node has received no packets since well before a suspicion that ends now.
    pub(super) fn is_partitioned(&self, now: Instant) -> bool {
        let config = &self.config;
        !config.mutated.has(Mutation::IgnoreOwnPartition)
            && self.contact.silence(now) >= config.suspect_for + config.probe_timeout * 2
    }

    /// Marks all members that are down as unconfirmed, because this node may have been partitioned.
    ///
    /// They stay hidden, but this node does not gossip them as down. The next packet from the member, or an update from any node
    /// that still sees it, marks it alive with its current identity; the member does not have to rejoin.
    pub(super) fn mark_down_unconfirmed(&mut self) {
        if self.config.mutated.has(Mutation::IgnoreOwnPartition) {
            return;
        }
        let confirmed: Vec<Identity> = self.table.confirmed_down().collect();
        if !confirmed.is_empty() && !self.table.has_unconfirmed() {
            tracing::warn!(
                "this node was partitioned: members it marked down may be alive, and are not gossiped as down"
            );
        }
        for identity in confirmed {
            // foca ignores updates for members that it considers down, so it must forget them.
            self.foca.forget(identity);
            self.table.mark_unconfirmed(identity.node);
        }
    }

    /// Sends the packets that foca requested, and schedules its timers.
    fn execute(&mut self, now: Instant, output: FocaOutput) {
        if let Some(incarnation) = output.incarnation {
            self.own.incarnation = incarnation;
        }
        for (to, packet) in output.packets {
            let is_unconfirmed = |update: &MemberUpdate| {
                let node = update.identity.node;
                update.state == MemberStatus::Down && self.table.is_unconfirmed(node)
            };
            let mut body = match self.table.has_unconfirmed() {
                true => packet::without_updates(&packet, is_unconfirmed),
                false => packet::without_preamble(&packet).to_vec(),
            };
            if packet::is_ack(&body) {
                body.extend_from_slice(&self.short_hash().to_be_bytes());
                // One copy is enough: if the ack is lost, the ping is repeated.
                self.outbox.send_once(swim_record(to, body.into()));
            } else if let Some(number) = packet::ping_number(&packet) {
                let ping = swim_record(to, body.into());
                // The settings may be those of one site, although a tunnel leads to another.
                let is_distant = self.slow_members.is_distant(to.node);
                let round_trip = self.probe_stats.health(to.node).rtt.filter(|_| is_distant);
                self.probe.begin(
                    now,
                    to,
                    number,
                    ping.clone(),
                    round_trip,
                    self.slowdown.config(),
                );
                self.outbox.send_once(ping);
                let period = self.config.probe_period;
                self.probe_stats.begin(now, (to, number), period);
            } else if packet::is_feed(&body) || packet::is_gossip(&body) {
                // One copy is enough: a member list is long and will be requested again; gossip goes to many members.
                self.outbox.send_once(swim_record(to, body.into()));
            } else {
                self.outbox
                    .send(now, &mut self.rng, swim_record(to, body.into()));
            }
        }
        for (timer, after) in output.timers {
            self.schedule_foca_timer(now, timer, after);
        }
        let gossip = self.foca.release_gossip(now, self.config.gossip_every);
        if let Some((at, timer)) = gossip {
            self.timers.add(at, MembershipTimer::Foca(timer));
        }
    }

    fn schedule_foca_timer(&mut self, now: Instant, timer: Timer<Identity>, mut after: Duration) {
        let stretched = after * self.slowdown.factor();
        match &timer {
            Timer::PeriodicGossip(_) => return self.foca.hold_gossip(now + stretched, timer),
            Timer::SendIndirectProbe { .. } => {
                return self.probe.schedule_indirect_probe(now + stretched, timer);
            }
            Timer::ChangeSuspectToDown {
                member_id,
                incarnation,
                ..
            } => {
                if self.start_notifying(now, (*member_id, *incarnation)) {
                    self.stats.suspected += 1;
                }
            }
            // Slightly early, so that nodes that started together do not stay synchronised.
            Timer::ProbeRandomMember(_) => {
                after = after.mul_f64(self.rng.random_range(0.96..1.0));
            }
            Timer::RemoveDown(_) | Timer::PeriodicAnnounce(_) | Timer::PeriodicAnnounceDown(_) => {}
        }
        self.timers.add(now + after, MembershipTimer::Foca(timer));
    }

    /// Starts to notify a suspect. Returns whether it was not notified before.
    pub(super) fn start_notifying(&mut self, now: Instant, suspect: Suspect) -> bool {
        let is_new = self.suspicions.start_notifying(suspect);
        if is_new {
            let until = now + self.config.suspect_for;
            self.timers
                .add(now, MembershipTimer::NotifySuspect(suspect, until));
        }
        is_new
    }

    /// Sends updates to both ring neighbours and to random members. In a large cluster they may wait for the next batch.
    pub(super) fn push(&mut self, now: Instant, except: Option<NodeId>, updates: &[MemberUpdate]) {
        if self.config.mutated.has(Mutation::SkipUpdatePush) {
            return;
        }
        let is_waiting = self.pushes.poll_timeout().is_some();
        if !is_waiting && !self.table.is_large() {
            return self.push_now(now, except, updates);
        }
        self.pushes.add(updates);
        let batch = self.pushes.take(now, self.config.gossip_every);
        self.push_now(now, except.filter(|_| !is_waiting), &batch);
    }

    fn push_now(&mut self, now: Instant, except: Option<NodeId>, updates: &[MemberUpdate]) {
        let us = self.own.identity.node;
        for chunk in updates.chunks(PUSH_MEMBERS_MAX) {
            let targets = self
                .table
                .push_targets(us, except, RANDOM_TARGETS, &mut self.rng);
            for node in targets {
                if let Some(row) = self.table.get(node) {
                    let to = row.member.identity;
                    self.stats.pushes += 1;
                    self.send_redundant(now, to, chunk);
                }
            }
        }
    }

    /// Sends updates that the receiver also gets in other datagrams.
    pub(super) fn send_redundant(&mut self, now: Instant, to: Identity, updates: &[MemberUpdate]) {
        if self.needs_redundancy() {
            self.outbox.send_members(now, &mut self.rng, to, updates);
        } else {
            self.outbox.send_once(members_record(to, updates));
        }
    }

    /// Returns whether pushed updates are sent twice, and gossiped too. In a large cluster, that would be most of the work after a change.
    fn needs_redundancy(&self) -> bool {
        let is_pushed = !self.config.mutated.has(Mutation::SkipUpdatePush);
        !self.table.is_large() || self.is_lossy() || !is_pushed
    }

    /// Sends a node the current state of a member, unless it got a correction less than a second ago.
    pub(super) fn send_correction(
        &mut self,
        now: Instant,
        receiver: Identity,
        update: MemberUpdate,
    ) -> bool {
        let may = self.outbox.may_correct(now, receiver.node);
        if may {
            self.outbox
                .send_members(now, &mut self.rng, receiver, &[update]);
        }
        may
    }

    /// Requests the member list of a member, and announces this node to it.
    pub(super) fn announce_to(&mut self, now: Instant, member: Identity) {
        let output = self.foca.announce(member);
        self.execute(now, output);
    }

    /// Schedules another announcement if no node has answered, unless one is scheduled or no member is known.
    pub(super) fn schedule_retry(&mut self, now: Instant) {
        if !self.own.has_left && self.contact.start_retries(&self.table) {
            let after = self.contact.retry_delay(self.config.announce_retry);
            self.schedule(now, after, MembershipTimer::RetryAnnouncement);
        }
    }

    /// Schedules an action with a random jitter of a quarter of the delay, so that nodes do not synchronise.
    pub(super) fn schedule(&mut self, now: Instant, after: Duration, timer: MembershipTimer) {
        let after = after.mul_f64(self.rng.random_range(0.75..1.25));
        self.timers.add(now + after, timer);
    }
}

/// Returns the address and boot of a member. If either changes, the member must be contacted differently.
fn address_and_boot(member: &SwimMember) -> (SocketAddr, Boot) {
    (member.identity.addr, member.identity.boot)
}
