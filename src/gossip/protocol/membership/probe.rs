//! The probe of the current period: its target, the expected ack, and the next repetition of its ping.
//!
//! A ping without an ack is repeated soon, long before the probe fails, and the target acknowledges each ping. So one
//! lost datagram does not cause a suspicion, and without packet loss no ping is repeated. Loss is measured by
//! comparing the number of pings of a probe with the number of their acks.

use std::{collections::BTreeSet, time::Duration};

use foca::{Header, Message, Timer};

use super::{Identity, MembershipConfig, OutgoingRecord};
use crate::model::{Instant, NodeId};

/// Window of the moving average of packet loss, in probes.
const LOSS_WINDOW: f64 = 25.0;
/// Minimum number of answered probes for an estimate.
const LOSS_WINDOW_MIN: f64 = 3.0;
/// Share of probes with a lost packet above which the path is lossy. At a loss of one datagram in sixty, about one
/// probe in thirty loses a packet.
const LOSSY_SHARE: f64 = 0.03;

/// State of the current probe.
#[derive(Debug, Default)]
pub(super) struct CurrentProbe {
    /// Target and number of the probe whose ack is missing.
    awaited: Option<(Identity, u8)>,
    /// Pings of the current or the previous probe.
    sent: Option<ProbePings>,
    /// Target of a probe that has just started.
    started: Option<NodeId>,
    /// foca's timer for the indirect probe, and its deadline. It only matters while the ack is missing.
    indirect_probe: Option<(Instant, Timer<Identity>)>,
    /// Members to ask on a stream.
    stream_pings: BTreeSet<NodeId>,
    /// Moving averages: answered probes, and those of them that lost a packet.
    answered: f64,
    lossy: f64,
}

/// The pings of one probe.
#[derive(Debug)]
struct ProbePings {
    of: (Identity, u8),
    ping: OutgoingRecord,
    pings: u32,
    acks: u32,
    /// Time of the next repetition, and number of repetitions left; `None` after the ack.
    next: Option<(Instant, u32)>,
    every: Duration,
}

impl CurrentProbe {
    /// Records the first ping of a probe, and schedules its repetitions. A repetition is cheaper than an indirect probe,
    /// which involves several members, or a false suspicion, which reaches all.
    ///
    /// The first repetition waits until the ack is late for `round_trip`, but not longer than the indirect probe does.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        target: Identity,
        number: u8,
        ping: OutgoingRecord,
        round_trip: Option<Duration>,
        config: &MembershipConfig,
    ) {
        let of = (target, number);
        let every = config.ping_every();
        let first = round_trip.map_or(every, |trip| {
            (trip + trip / 2).min(config.probe_timeout).max(every)
        });
        let more = config.answer_within().div_duration_f64(every).ceil() as u32 - 1;
        self.awaited = Some(of);
        self.started = Some(target.node);
        let sent = ProbePings {
            of,
            ping,
            pings: 1,
            acks: 0,
            next: (more > 0).then_some((now + first, more)),
            every,
        };
        let before = self.sent.replace(sent);
        // Without any ack the member may be down, which is no packet loss. A slow member still acknowledges each
        // ping.
        if let Some(before) = before.filter(|before| before.acks > 0) {
            let kept = 1.0 - 1.0 / LOSS_WINDOW;
            let has_lost = before.acks < before.pings;
            self.answered = self.answered * kept + 1.0;
            self.lossy = self.lossy * kept + f64::from(u8::from(has_lost));
        }
    }

    /// Returns whether about one datagram in sixty or more is lost.
    pub(super) fn is_lossy(&self) -> bool {
        self.answered >= LOSS_WINDOW_MIN && self.lossy > self.answered * LOSSY_SHARE
    }

    /// Matches a received packet with the pending ack.
    pub(super) fn handle_packet(&mut self, header: &Header<Identity>) {
        if let Message::Ack(number) = header.message
            && let Some(sent) = &mut self.sent
            && sent.of == (header.src, number)
        {
            sent.acks = sent.acks.saturating_add(1);
        }
        let is_match = match (self.awaited, &header.message) {
            (Some((member, number)), Message::Ack(of)) => member == header.src && number == *of,
            (
                Some((member, number)),
                Message::ForwardedAck {
                    origin,
                    probe_number,
                },
            ) => member == *origin && number == *probe_number,
            _ => false,
        };
        if is_match {
            self.end();
        }
    }

    /// Stops the repetition of the ping, because the member has answered or the probe has ended.
    pub(super) fn end(&mut self) {
        self.awaited = None;
        if let Some(sent) = &mut self.sent {
            sent.next = None;
        }
    }

    /// Returns whether an ack is missing.
    pub(super) fn is_pending(&self) -> bool {
        self.awaited.is_some()
    }

    /// Returns the number of the probe if the ack of this member is pending.
    pub(super) fn awaited(&self, of: Identity) -> Option<u8> {
        let awaited = self.awaited.filter(|(member, _)| *member == of);
        awaited.map(|(_, number)| number)
    }

    /// Sets the deadline for the indirect probe.
    pub(super) fn schedule_indirect_probe(&mut self, at: Instant, timer: Timer<Identity>) {
        self.indirect_probe = Some((at, timer));
    }

    /// Extends the deadline for the indirect probe.
    pub(super) fn postpone(&mut self, by: Duration) {
        if let Some((at, _)) = &mut self.indirect_probe {
            *at += by;
        }
    }

    /// Requests a stream ping.
    pub(super) fn request_stream_ping(&mut self, node: NodeId) {
        self.stream_pings.insert(node);
    }

    /// Requests a stream ping of the member that has not acknowledged the probe.
    pub(super) fn request_stream_ping_of_target(&mut self) {
        let target = self.awaited.map(|(member, _)| member.node);
        self.stream_pings.extend(target);
    }

    /// Returns the next member to ask on a stream.
    pub(super) fn poll_stream_ping(&mut self) -> Option<NodeId> {
        self.stream_pings.pop_first()
    }

    /// Returns the next deadline for a missing ack.
    pub(super) fn next(&self) -> Option<Instant> {
        let again = self.sent.as_ref().and_then(|sent| sent.next);
        let again = again.map(|(at, _)| at);
        again
            .into_iter()
            .chain(self.indirect_probe_deadline())
            .min()
    }

    fn indirect_probe_deadline(&self) -> Option<Instant> {
        let (at, _) = self.indirect_probe.as_ref()?;
        self.awaited.is_some().then_some(*at)
    }

    /// Returns whether the ack is missing and the indirect probe is due.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.indirect_probe_deadline().is_some_and(|at| at <= now)
    }

    /// Returns foca's timer for the indirect probe, once.
    pub(super) fn take_indirect_probe(&mut self) -> Option<Timer<Identity>> {
        self.indirect_probe.take().map(|(_, timer)| timer)
    }

    /// Returns the target of a probe that has just started, once.
    pub(super) fn poll_started(&mut self) -> Option<NodeId> {
        self.started.take()
    }

    /// Returns the ping if its repetition is due.
    pub(super) fn next_ping(&mut self, now: Instant) -> Option<OutgoingRecord> {
        let sent = self.sent.as_mut()?;
        let (_, more) = sent.next.filter(|(at, _)| *at <= now)?;
        sent.pings += 1;
        sent.next = (more > 1).then_some((now + sent.every, more - 1));
        Some(sent.ping.clone())
    }
}
