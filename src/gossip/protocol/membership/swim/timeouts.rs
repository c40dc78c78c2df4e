//! The actions of [`Swim`] that have a deadline: probes, suspicions, and contact with members that do not answer.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use foca::{Header, Message, Timer};
use rand::RngExt;

use super::{
    MembershipTimer, Swim,
    changes::{PUSH_MEMBERS_MAX, UpdateContext},
};
use crate::membership::{
    Identity, MemberStatus, MemberUpdate,
    history::UpdateSource,
    local_pause::Postponement,
    neighbours::NeighbourStep,
    outbox::swim_record,
    overload::{CHECK_EVERY, SLIGHT_FACTOR_MAX},
    packet::Packet,
    suspicions::Suspect,
};
use crate::model::{Instant, Mutation, NodeId};

/// Probe number of the pings to silent neighbours. Only foca's own probes are matched by number.
const PROBE_NUMBER: u8 = 0;

/// Number of members that are contacted at once.
const ANNOUNCE_TO: usize = 3;

/// Age limit for failures and leaves in the reply to an announcement. The requesting node knows older ones.
const DEPARTED_MAX_AGE: Duration = Duration::from_mins(10);

/// Limit of members in that reply: half of a large cluster. The most recent ones are sent.
const DEPARTED_SENT_MAX: usize = 8 * PUSH_MEMBERS_MAX;

/// How often members that have left are checked for removal.
const REMOVAL_INTERVAL: Duration = Duration::from_mins(1);

/// Number of notifications that a suspect gets while its suspicion lasts.
const NOTIFICATIONS: u32 = 8;

/// Multiples of `suspect_for` that a member gets in addition to refute a claim from the time of a partition. At its end, all members
/// are busy with such claims at the same moment.
const AFTER_PARTITION_FACTOR: u32 = 6;

impl Swim {
    /// Schedules the periodic actions.
    pub(super) fn start_timers(&mut self, now: Instant) {
        let every = self.config.announce_down_every;
        self.schedule(now, every, MembershipTimer::ContactDownMember);
        self.timers
            .add(now + REMOVAL_INTERVAL, MembershipTimer::RemoveDeparted);
    }

    /// Returns the next deadline, except those of copies.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let deadlines = [
            self.timers.next(),
            self.probe.next(),
            self.neighbours.next_deadline(self.slowdown.config()),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Extends deadlines after a pause of this node, so that answers that have already arrived are read first.
    pub(super) fn postpone(&mut self, postponement: Postponement) {
        match postponement {
            Postponement::All(delay) => {
                self.stats.stalls += 1;
                self.timers.postpone(delay, |_| true);
                self.neighbours.postpone(delay);
                self.probe.postpone(delay);
            }
            Postponement::FailureDecisions(delay) => {
                self.timers.postpone(delay, is_failure_decision);
            }
        }
    }

    /// Performs an action that was due at `due`, unless overload extends its deadline. The extension is determined only now, so it
    /// includes overload that began after the action was scheduled.
    pub(super) fn handle_or_extend(&mut self, now: Instant, due: Instant, timer: MembershipTimer) {
        let until = due + self.extension(due, &timer);
        if until <= now {
            return self.handle_timer(now, timer);
        }
        let extended = MembershipTimer::Extended(due, Box::new(timer));
        self.timers.add(until.min(now + CHECK_EVERY), extended);
    }

    /// Returns how much longer an action waits for the answer of a member.
    fn extension(&self, due: Instant, timer: &MembershipTimer) -> Duration {
        let (normal, stretched) = (&self.config, self.slowdown.config());
        let (identity, incarnation) = match timer {
            MembershipTimer::Foca(Timer::ProbeRandomMember(_)) if self.probe.is_pending() => {
                return stretched.probe_period - normal.probe_period;
            }
            MembershipTimer::ConfirmationTimeout(node) => {
                return self.time_to_refute_added(*node, due);
            }
            MembershipTimer::Foca(Timer::ChangeSuspectToDown {
                member_id,
                incarnation,
                ..
            }) => (*member_id, *incarnation),
            MembershipTimer::ConfirmDown((identity, incarnation)) => {
                let claim = self.suspicions.claim((*identity, *incarnation));
                let by = claim.and_then(|(by, _)| by);
                return match self.table.is_suspect(identity, *incarnation) {
                    true => self.time_to_confirm_added(identity.node, by, due),
                    false => Duration::ZERO,
                };
            }
            MembershipTimer::SuspicionTimeout(suspect) => *suspect,
            MembershipTimer::Foca(_)
            | MembershipTimer::NotifySuspect(..)
            | MembershipTimer::Extended(..)
            | MembershipTimer::RetryAnnouncement
            | MembershipTimer::ContactDownMember
            | MembershipTimer::ContactFailedMembers
            | MembershipTimer::RemoveDeparted => return Duration::ZERO,
        };
        match self.table.is_suspect(&identity, incarnation) {
            true => self.time_to_refute_added(identity.node, due),
            false => Duration::ZERO,
        }
    }

    /// Returns the time that overload adds to a suspicion that would end at `due`.
    fn time_to_refute_added(&self, node: NodeId, due: Instant) -> Duration {
        let own = self.slowdown.config().suspect_for - self.config.suspect_for;
        own.max(self.slow_members.grace(node, due))
    }

    /// The same if the node `by` has reported the member as down. The reports of one failure make a few nodes of a large cluster slightly
    /// late, and these would keep its entries for seconds.
    pub(super) fn time_to_confirm_added(
        &self,
        node: NodeId,
        by: Option<NodeId>,
        due: Instant,
    ) -> Duration {
        let added = match self.slowdown.factor() > SLIGHT_FACTOR_MAX {
            true => self.time_to_refute_added(node, due),
            false => self.slow_members.grace(node, due),
        };
        let was_partitioned = |node| {
            let member = self.table.member(node);
            member.is_some_and(|member| member.state == MemberStatus::Down)
                || self.slow_members.was_partitioned(node, due)
        };
        let is_renewed = self.slow_members.is_renewed(node, due);
        if !is_renewed && by.into_iter().chain([node]).any(was_partitioned) {
            return added + self.config.suspect_for * AFTER_PARTITION_FACTOR;
        }
        added
    }

    fn handle_timer(&mut self, now: Instant, timer: MembershipTimer) {
        match timer {
            MembershipTimer::Extended(due, timer) => self.handle_or_extend(now, due, *timer),
            MembershipTimer::Foca(timer) => {
                if matches!(timer, Timer::ProbeRandomMember(_)) {
                    // foca expects the previous timer before the next probe. It has no effect after the ack.
                    self.start_indirect_probe(now);
                }
                self.handle_foca_timer(now, timer);
            }
            MembershipTimer::NotifySuspect(suspect, until) => {
                self.notify_suspect(now, suspect, until);
            }
            MembershipTimer::ConfirmDown(suspect) => {
                if let Some((by, state)) = self.suspicions.remove_claim(suspect) {
                    let origin = UpdateSource::UnrefutedClaim(by);
                    self.end_suspicion(now, suspect, state, origin);
                }
            }
            MembershipTimer::SuspicionTimeout(suspect) => {
                self.end_suspicion(now, suspect, MemberStatus::Down, UpdateSource::Timer);
            }
            MembershipTimer::RetryAnnouncement => {
                if self.contact.continue_retries(&self.table) {
                    self.announce(now);
                    let after = self.contact.retry_delay(self.config.announce_retry);
                    self.schedule(now, after, MembershipTimer::RetryAnnouncement);
                }
            }
            MembershipTimer::ContactDownMember => {
                let down: Vec<Identity> = self.table.down().collect();
                if !down.is_empty() && self.table.alive_count() > 0 {
                    let chosen = down[self.rng.random_range(0..down.len())];
                    self.announce_to(now, chosen);
                }
                let every = self.config.announce_down_every;
                self.schedule(now, every, MembershipTimer::ContactDownMember);
            }
            MembershipTimer::ContactFailedMembers => self.contact_failed_members(now),
            MembershipTimer::RemoveDeparted => {
                self.remove_departed(now);
                self.timers
                    .add(now + REMOVAL_INTERVAL, MembershipTimer::RemoveDeparted);
            }
            MembershipTimer::ConfirmationTimeout(node) => {
                self.handle_confirmation_timeout(now, node);
            }
        }
    }

    fn handle_foca_timer(&mut self, now: Instant, timer: Timer<Identity>) {
        let mut is_partitioned = false;
        if let Timer::ChangeSuspectToDown {
            member_id,
            incarnation,
            ..
        } = &timer
        {
            is_partitioned = self.is_partitioned(now);
            self.suspicions.stop_notifying((*member_id, *incarnation));
            let guarded = !self.config.mutated.has(Mutation::RunRefutedTimer);
            if guarded && !self.table.is_suspect(member_id, *incarnation) {
                // foca 2.0 would keep the member, but still notify it that it is down.
                self.stats.refuted += 1;
                return;
            }
            if self.config.mutated.has(Mutation::NeverExpireSuspicion) {
                return;
            }
        }
        let is_unchanged = matches!(
            timer,
            Timer::SendIndirectProbe { .. } | Timer::PeriodicGossip(_) | Timer::PeriodicAnnounce(_)
        );
        let is_probe = matches!(timer, Timer::ProbeRandomMember(_));
        let is_needless = matches!(timer, Timer::PeriodicAnnounce(_)) && self.knows_members(now);
        let mut output = self.foca.handle_timer(timer);
        if is_partitioned || is_needless {
            // A partitioned node does not announce failures, not even to the member itself.
            output.packets.clear();
        }
        // A timer shows that the member of the last probe became a suspect.
        let unchanged = is_unchanged || (is_probe && !output.has_new_suspect());
        let context = UpdateContext {
            unchanged,
            known_elsewhere: is_partitioned,
            ..UpdateContext::default()
        };
        self.apply_output(now, output, context);
        if is_partitioned {
            self.mark_down_unconfirmed();
        }
    }

    /// Returns whether the long member list of a large cluster would contain no news.
    fn knows_members(&self, now: Instant) -> bool {
        self.table.is_large()
            && self.is_agreed
            && self.table.suspects().is_empty()
            && self.recently_departed(now).is_empty()
    }

    /// Records an accepted packet. Its sender has answered, and it may contain the ack of a probe.
    pub(super) fn record_packet(&mut self, now: Instant, header: &Header<Identity>) {
        self.contact.record_answer(now);
        self.probe.handle_packet(header);
        if let Message::ForwardedAck { origin, .. } = &header.message {
            self.neighbours.record_packet(now, origin.node);
        }
        if let Message::IndirectPing { origin, .. } = &header.message {
            self.indirect_pinger = Some(origin.node);
        }
        let period = self.config.probe_period;
        self.probe_stats.handle_ack(now, header, period);
    }

    /// Repeats the ping while the ack is missing. When `probe_timeout` has passed, starts the indirect probe and the
    /// stream ping.
    pub(super) fn continue_probe(&mut self, now: Instant) {
        if let Some(ping) = self.probe.next_ping(now) {
            self.outbox.send_once(ping);
        }
        if self.probe.is_overdue(now) {
            if self.config.stream_ping {
                self.probe.request_stream_ping_of_target();
            }
            self.start_indirect_probe(now);
        }
    }

    fn start_indirect_probe(&mut self, now: Instant) {
        if let Some(timer) = self.probe.take_indirect_probe() {
            self.handle_foca_timer(now, timer);
        }
    }

    /// Selects the neighbours to monitor, and returns them. Suspected successors are included, because only the node that has started a
    /// suspicion ends it, and its report may be lost.
    pub(super) fn update_neighbours(&mut self, now: Instant) -> BTreeSet<NodeId> {
        let us = self.own.identity.node;
        let predecessors = self.table.predecessors(us);
        let mut nodes = BTreeSet::from_iter(self.table.successors(us));
        nodes.retain(|node| self.table.suspects().contains(node));
        nodes.extend(&predecessors);
        // A node that is cut off would soon suspect the whole ring.
        let behind_suspects = predecessors.get(1..).filter(|_| !self.is_partitioned(now));
        self.neighbours
            .replace(now, &nodes, behind_suspects.unwrap_or_default());
        nodes
    }

    /// Probes neighbours that have been silent for too long.
    pub(super) fn check_neighbours(&mut self, now: Instant) {
        let next = self.neighbours.next_deadline(self.slowdown.config());
        if next.is_none_or(|due| due > now) {
            return;
        }
        for node in self.update_neighbours(now) {
            let Some(member) = self.table.get(node).map(|row| row.member) else {
                continue;
            };
            let neighbour = member.identity;
            let step = self.neighbours.advance(now, node, self.slowdown.config());
            match step {
                None => continue,
                Some(NeighbourStep::Suspect) => {
                    self.suspect(now, (neighbour, member.incarnation));
                    continue;
                }
                Some(NeighbourStep::StartProbe) => self.stats.neighbours_asked += 1,
                Some(NeighbourStep::Ping) => {}
                Some(NeighbourStep::ProbeIndirectly) => {
                    self.request_indirect_probes(now, neighbour);
                    if self.config.stream_ping {
                        self.probe.request_stream_ping(node);
                        self.probe_stats.record_stream_ping(node);
                    }
                }
            }
            // Any packet from the member counts as an answer.
            let ping = self.packet_to(neighbour, Message::Ping(PROBE_NUMBER));
            self.outbox.send_once(swim_record(neighbour, ping));
        }
    }

    /// Requests an indirect probe from a few random members.
    fn request_indirect_probes(&mut self, now: Instant, target: Identity) {
        let others = self.table.alive().map(|member| member.identity);
        let mut others: Vec<Identity> = others.filter(|other| *other != target).collect();
        for _ in 0..self.config.indirect_probes.min(others.len()) {
            let chosen = others.swap_remove(self.rng.random_range(0..others.len()));
            let ask = Message::PingReq {
                target,
                probe_number: PROBE_NUMBER,
            };
            let request = swim_record(chosen, self.packet_to(chosen, ask));
            self.outbox.send(now, &mut self.rng, request);
        }
    }

    fn packet_to(&self, to: Identity, message: Message<Identity>) -> Bytes {
        Packet::from_member(&self.own.to_update(), to, message).to_body()
    }

    /// Starts to suspect a member, as foca does after a failed probe.
    fn suspect(&mut self, now: Instant, (identity, incarnation): Suspect) {
        let suspicion = MemberUpdate {
            identity,
            incarnation,
            state: MemberStatus::Suspect,
        };
        let output = self.foca.apply([suspicion], true);
        self.apply_output(now, output, UpdateContext::default());
        if self.start_notifying(now, (identity, incarnation)) {
            self.stats.suspected += 1;
        }
        if self.config.mutated.has(Mutation::NeverExpireSuspicion) {
            return;
        }
        // foca only ends suspicions that it started itself.
        let end = MembershipTimer::SuspicionTimeout((identity, incarnation));
        self.timers.add(now + self.config.suspect_for, end);
    }

    /// Notifies a suspect, and schedules the next notification until it refutes or the suspicion ends.
    fn notify_suspect(&mut self, now: Instant, suspect: Suspect, until: Instant) {
        let (identity, incarnation) = suspect;
        let is_disabled = self.config.mutated.has(Mutation::SkipSuspectNotification);
        let is_expired = now >= until + self.time_to_refute_added(identity.node, until);
        if is_disabled || is_expired || !self.table.is_suspect(&identity, incarnation) {
            self.suspicions.stop_notifying(suspect);
            return;
        }
        let suspicion = MemberUpdate {
            identity,
            incarnation,
            state: MemberStatus::Suspect,
        };
        self.send_redundant(now, identity, &[suspicion]);
        let after = self.slowdown.config().suspect_for / NOTIFICATIONS;
        let again = MembershipTimer::NotifySuspect(suspect, until);
        self.timers.add(now + after, again);
    }

    /// Announces this node to a few known members, and pushes its own state as an update. Live members are preferred
    /// over those that are down. The announcement is repeated until a member answers.
    pub(super) fn announce(&mut self, now: Instant) {
        if self.own.has_left {
            return;
        }
        let mut known: Vec<Identity> = self.table.alive().map(|member| member.identity).collect();
        if known.is_empty() {
            known = self.table.down().collect();
        }
        self.announce_to_some(now, known);
        self.push(now, None, &[self.own.to_update()]);
        self.schedule_retry(now);
    }

    /// Announces this node to a few random members of the list.
    fn announce_to_some(&mut self, now: Instant, mut members: Vec<Identity>) {
        for _ in 0..ANNOUNCE_TO.min(members.len()) {
            let chosen = members.swap_remove(self.rng.random_range(0..members.len()));
            self.announce_to(now, chosen);
        }
    }

    /// Contacts a few of the members that failed recently, so that a healed partition is noticed at once.
    ///
    /// A member that is down is contacted by its neighbours on the ring of live members. Each neighbour contacts a few
    /// members at a time, so the cost does not grow with the cluster. Both sides of a partition do this. A node without
    /// any live member contacts all members that it lost.
    fn contact_failed_members(&mut self, now: Instant) {
        let memory = self.config.announce_lost_for;
        let since = Instant::from_start(now.since_start().saturating_sub(memory));
        if !self.contact.has_failure_since(since) {
            return;
        }
        let us = self.own.identity.node;
        let failed = self.table.failed_neighbours(us, since);
        self.announce_to_some(now, failed);
        let every = self.config.announce_lost_every;
        self.schedule(now, every, MembershipTimer::ContactFailedMembers);
    }

    /// Sends recently failed and departed members to a known member that asks for the member list. foca's own reply
    /// only contains live members.
    pub(super) fn send_departed_members(&mut self, now: Instant, requester: Identity) {
        for gone in self.recently_departed(now).chunks(PUSH_MEMBERS_MAX) {
            self.outbox
                .send_members(now, &mut self.rng, requester, gone);
        }
    }

    fn recently_departed(&self, now: Instant) -> Vec<MemberUpdate> {
        let since = Instant::from_start(now.since_start().saturating_sub(DEPARTED_MAX_AGE));
        self.table.departed_since(since, DEPARTED_SENT_MAX)
    }

    /// Sends the state of this node to a known member.
    pub(super) fn send_own_state(&mut self, now: Instant, to: Option<NodeId>) {
        if let Some(row) = to.and_then(|node| self.table.get(node)) {
            let own = [self.own.to_update()];
            self.outbox
                .send_members(now, &mut self.rng, row.member.identity, &own);
        }
    }
}

/// Returns whether an action marks a member suspect, down or left because it has not answered.
fn is_failure_decision(timer: &MembershipTimer) -> bool {
    match timer {
        MembershipTimer::Foca(timer) => matches!(timer, Timer::ChangeSuspectToDown { .. }),
        MembershipTimer::Extended(_, timer) => is_failure_decision(timer),
        MembershipTimer::ConfirmDown(_)
        | MembershipTimer::SuspicionTimeout(_)
        | MembershipTimer::ConfirmationTimeout(_) => true,
        MembershipTimer::NotifySuspect(..)
        | MembershipTimer::RetryAnnouncement
        | MembershipTimer::ContactDownMember
        | MembershipTimer::ContactFailedMembers
        | MembershipTimer::RemoveDeparted => false,
    }
}
